"""Executes a program's steps on one deployment, and probes what each connection can do."""

import itertools
import time
from dataclasses import dataclass, field

from ..config import SYSTEM
from ..credentials import key
from ..deployment import is_reference
from ..polling import TIMEOUT_SECONDS, Stalled, attempts, poll_until
from . import peers
from .plan import GLOBAL, TOPICS
from .registry import ALL_ACCOUNTS, CALLOUT, Account, Login, account_key
from .services import Callout

ACCOUNT_NAMES = {account_key(name).public: name for name in ALL_ACCOUNTS}


@dataclass
class Visitor:
    """The connection of a login step, admitted or not."""

    login: Login
    peer: peers.Peer
    callout_requests: list = field(default_factory=list)
    cid: int = None  # the connection id, if a callout service was asked
    account: str = None  # as monitoring showed it after the login
    agreed: dict = None  # the last result that was the same in both deployments


class Session:
    def __init__(self, deployment):
        self.deployment, self.plan, self.registry = deployment, deployment.plan, deployment.registry
        self.visitors, self.staff_peers, self.callouts = {}, {}, {}
        self.tokens = map(str, itertools.count())
        self.reloaded = set()  # the servers that the last step has reloaded
        # If the last step has expired an account: each visitor's status while it was still valid.
        self.statuses_before_expiry = {}

    def execute(self, step):
        self.reloaded.clear()
        self.statuses_before_expiry.clear()
        getattr(self, step.action)(**step.arguments)

    def close(self):
        self.deployment.close()
        for name in list(self.visitors):
            self.dismiss(name)
        for peer in self.staff_peers.values():
            peer.close()

    # Steps

    def start(self):
        for server in self.plan.servers:
            self.start_server(server, "restored")
        self.settle()

    def finish(self):
        self.deployment.check_running()

    def login(self, name, user, server, listener, flaw="", expires=0):
        self.visit(name, Login(self.registry.users[user], server, listener, flaw, expires))

    def visit(self, name, login):
        if callout := self.callouts.get(login.server):
            callout.login, callout.requests, callout.cid = login, [], None
        visitor = self.visitors[name] = Visitor(login, self.connect(name, login))
        if callout:
            callout.login, visitor.callout_requests = None, list(callout.requests)
            visitor.cid = callout.cid
        with visitor.peer.batch():
            for topic in TOPICS if visitor.peer.is_admitted else ():
                visitor.peer.listen(f"{topic}.to.{name}")

    def expire_user(self, name, **arguments):
        """Logs in with a JWT that is about to expire, and waits until it has."""
        for doublings in itertools.count(1):
            expires = int(time.time()) + 2**doublings
            self.login(name, **arguments, expires=expires)
            if time.time() < expires:
                break
            # The login took so long that the JWT may have expired before the server saw it.
            self.dismiss(name)
        seconds = expires + 1 - time.time() + self.deployment.response_timeout
        self.visitors[name].peer.wait(lambda: False, seconds)

    def change_user(self, user, **changes):
        self.registry.change_user(user, **changes)
        if not self.plan.has_operator and self.registry.users[user].is_listed:
            for server in self.plan.servers:
                self.reload(server)

    def reissue(self, user):
        """Gives a user a new password, token or JWT."""
        self.change_user(user, issued=self.registry.tick())

    def push(self, server, account, **changes):
        self.registry.change_account(account, **changes)
        reached = self.plan.servers if self.deployment.is_linked else [server]
        if self.plan.authority == "memory":
            for name in reached:
                self.reload(name)
            return
        peer, inbox, responses = self.staff(server, SYSTEM), f"_INBOX.{next(self.tokens)}", []
        peer.subscribe(inbox, responses.append)
        subject = f"$SYS.REQ.ACCOUNT.{account_key(account).public}.CLAIMS.UPDATE"
        peer.publish(subject, self.registry.account_jwt(account), inbox)
        peer.expect(lambda: len(responses) >= len(reached), "a server does not respond to a push")

    def revoke(self, server, account, user):
        earlier = self.registry.accounts.get(account, Account()).revocations
        revoked = user if user == "*" else key("user", user).public
        self.push(server, account, revocations=earlier | {revoked: self.registry.tick()})

    def expire_account(self, server, account):
        expires = int(time.time()) + 1 + self.deployment.response_timeout
        self.push(server, account, expires=expires)
        time.sleep(max(expires - 0.5 - time.time(), 0))
        statuses = {
            name: "connected" if visitor.peer.flush() else "disconnected"
            for name, visitor in self.visitors.items()
        }
        if time.time() < expires:
            self.statuses_before_expiry = statuses
        # nats-server counts in whole seconds, so its timer fires up to a second after `exp`.
        time.sleep(max(expires + 1.1 - time.time(), 0))

    def reload(self, server):
        self.reloaded.add(server)
        if is_reference(self.deployment.servers[server].binary) or not self.plan.has_operator:
            self.deployment.reload(server)
        elif self.reload_and_await_rechecks(server):
            # Ringmesh asks about a client once more only when it has applied the last response.
            self.reload_and_await_rechecks(server)

    def restart(self, server, files):
        self.deployment.servers[server].stop()
        for name, visitor in list(self.visitors.items()):
            if visitor.login.server == server:
                self.dismiss(name)
        self.start_server(server, files)
        self.settle()

    def cut_link(self):
        self.deployment.cut_link()

    def restore_link(self):
        self.deployment.restore_link()
        self.settle()

    # Connections and barriers

    def start_server(self, server, files):
        self.deployment.start(server, files)
        if "callout" in self.plan.setup:
            peer = self.connect("callout", Login(self.registry.staff(CALLOUT), server))
            if not peer.is_admitted:
                raise Stalled(f"{server} refuses the callout service")
            self.callouts[server] = Callout(self.registry, server, peer)

    def reload_and_await_rechecks(self, server):
        """Waits until each client of the callout service is judged again or closed. Returns whether
        any is still connected."""
        callout = self.callouts.get(server)
        clients = [
            (visitor, callout.rechecks[visitor.cid])
            for visitor in self.visitors.values()
            if visitor.cid and visitor.login.server == server and visitor.login.listener != "leaf"
        ]
        self.deployment.reload(server)
        poll_until(
            lambda: all(
                callout.rechecks[visitor.cid] > before or not visitor.peer.flush()
                for visitor, before in clients
            ),
            "the callout service is not asked again",
        )
        return any(visitor.peer.flush() for visitor, _ in clients)

    def connect(self, name, login):
        port = self.deployment.servers[login.server].port(login.listener)
        credentials = lambda nonce: self.registry.connect_options(login, nonce)
        tls = self.registry.tls_context(login)
        return peers.connect(name, login.listener, port, tls, credentials)

    def dismiss(self, name):
        self.visitors.pop(name).peer.close()

    def staff(self, server, account):
        """A connection of the account's staff. It is closed if the account admits nobody."""
        if peer := self.staff_peers.get((server, account)):
            if peer.flush():
                return peer
            peer.close()
        peer = self.connect("staff", Login(self.registry.staff(account), server))
        self.staff_peers[server, account] = peer
        if peer.is_admitted:
            peer.listen("*.from.*")
            peer.flush()
        elif account == SYSTEM:
            raise Stalled(f"{server} refuses the system account")
        return peer

    def settle(self):
        """Waits until the link is up, unless it is cut, and until full resolvers agree."""
        if not self.deployment.is_linked:
            return
        self.cross_link()
        if self.deployment.synchronizes:
            # If they never agree, the next probes and logins show what that means for users.
            any(self.do_resolvers_agree() for _ in attempts(2 * self.deployment.response_timeout))
            self.cross_link()

    def cross_link(self):
        """Returns once a new subscription and a message have crossed the link in each direction."""
        ends = [self.staff(server, SYSTEM) for server in self.plan.servers]
        for sender, receiver in itertools.permutations(ends):
            subject, arrived = f"link.{next(self.tokens)}", []
            receiver.subscribe(subject, arrived.append)
            for _ in attempts(
                TIMEOUT_SECONDS, lambda seconds: receiver.wait(lambda: arrived, seconds)
            ):
                if arrived:
                    break
                sender.publish(subject)
            else:
                raise Stalled("timeout: the link does not come up")

    def do_resolvers_agree(self):
        hub, edge = map(self.deployment.account_files, self.plan.servers)
        return hub == edge

    # Observations

    def observe(self, names):
        """What each of these visitors can do, or why it is closed."""
        return {name: self.describe(name) for name in names}

    def describe(self, name):
        visitor = self.visitors[name]
        peer = visitor.peer
        rights = self.probe(name) if peer.flush() else {}
        if peer.is_closed:
            errors = [error for error in peer.errors if "Permissions Violation" not in error]
            status = "disconnected" if peer.is_admitted else "refused"
            return {"status": status, "callout": visitor.callout_requests, "error": errors[:1]}
        return {"status": "connected", "callout": visitor.callout_requests, **rights}

    def probe(self, name):
        """Exchanges messages with the staff of the account that monitoring shows for a visitor."""
        visitor = self.visitors[name]
        account = visitor.account = visitor.account or self.account_of(name)
        rights = {"account": account}
        if account and (staff := self.staff(visitor.login.server, account)).is_admitted:
            rights["publishes"] = self.passing_topics(visitor.peer, staff, f"from.{name}")
            rights["receives"] = self.passing_topics(staff, visitor.peer, f"to.{name}")
        return rights

    def passing_topics(self, sender, receiver, suffix):
        token = next(self.tokens)
        messages = {topic: (f"{topic}.{suffix}", token) for topic in TOPICS}
        with sender.batch():
            for message in messages.values():
                sender.publish(*message)
        has_ended = lambda: messages[TOPICS[-1]] in receiver.received
        if not receiver.wait(has_ended, self.deployment.response_timeout):
            sender.flush()  # the server may have closed it meanwhile
        return [topic for topic, message in messages.items() if message in receiver.received]

    def account_of(self, name):
        """None if the server has just closed the visitor."""
        login = self.visitors[name].login
        monitor = self.deployment.servers[login.server].monitor
        if login.listener == "leaf":
            entries = monitor("leafz").get("leafs")
        else:
            entries = monitor("connz?auth=1").get("connections")
        for entry in entries or ():
            if name in (entry.get("name"), entry.get("mqtt_client")):
                account = entry.get("account", GLOBAL)
                return ACCOUNT_NAMES.get(account, account)
        return None
