"""The clients of one program, and the barriers that order its steps across servers.

A client is named after its account and site: `B2` is in the importing account, at site 2.
"""

import itertools
import select
import time

from .client import CONNECTIONS, Client
from .config import SYSTEM
from .polling import TIMEOUT_SECONDS, Stalled, attempts


class Network:
    def __init__(self, deployment, tenant):
        self.deployment, self.plan, self.tenant = deployment, deployment.plan, tenant
        self.names = [
            f"{letter}{site}"
            for letter in self.plan.accounts
            for site in range(len(self.plan.sites))
        ]
        self.clients, self.inboxes, self.sentinels = {}, {}, set()
        self.tokens = itertools.count()

    def account(self, name):
        return SYSTEM if name[0] == "S" else f"{name[0]}_{self.tenant}"

    def server(self, name):
        return self.plan.sites[int(name[1])]

    def neighbours(self, name):
        """The clients in the same account, including this one."""
        return [other for other in self.names if other[0] == name[0]]

    def open(self, name):
        """A connection that takes no part in barriers."""
        server, transport = self.server(name), self.plan.transport
        port = self.deployment.servers[server].port(
            "websocket" if transport == "websocket" else "client"
        )
        login = self.deployment.config.login(server, self.account(name), int(name[1]))
        client = self.clients[name] = Client(name, CONNECTIONS[transport](port), login)
        return client

    def connect(self, name):
        client = self.open(name)
        client.subscribe(
            f"_INBOX.{name}.*", lambda message: self.inboxes[message.subject].append(message)
        )
        client.subscribe("sync.all", self.sentinel_handler(name))

    def disconnect(self, name):
        self.clients.pop(name).close()

    def close(self):
        for name in list(self.clients):
            self.disconnect(name)

    def sentinel_handler(self, name):
        return lambda message: self.sentinels.add((message.payload, name))

    def receive(self, seconds):
        """Handles the input that is available, or that arrives first within `seconds`."""
        readable = select.select(list(self.clients.values()), [], [], seconds)[0]
        for client in readable:
            client.handle_readable()
        return bool(readable)

    def wait(self, condition, seconds=TIMEOUT_SECONDS):
        deadline = time.monotonic() + seconds
        while not condition():
            if not self.receive(max(deadline - time.monotonic(), 0)):
                return False
        return True

    def send_request(self, name, subject, payload="", headers=None):
        """Returns the list to which responses will be appended."""
        client, inbox = self.clients[name], f"_INBOX.{name}.{next(self.tokens)}"
        responses = self.inboxes[inbox] = []
        client.publish(subject, payload, inbox, headers)
        return responses

    def subscribe_inbox(self, name):
        """A subject with a subscription of its own, and the list that receives its messages."""
        subject, messages = f"_INBOX.{next(self.tokens)}", []
        self.clients[name].subscribe(subject, messages.append)
        self.propagate([name])
        return subject, messages

    def flush(self, names):
        clients = [self.clients[name] for name in names]
        for client in clients:
            client.ping()
        if not self.wait(lambda: not any(client.pings_outstanding for client in clients)):
            raise Stalled("timeout: no PONG")

    def drain(self, senders):
        """Returns once the earlier messages of `senders` have reached all of their account.

        A sentinel follows the same connections as those messages, and cannot overtake them.
        """
        expected = set()
        for sender in senders:
            token = str(next(self.tokens))
            self.clients[sender].publish("sync.all", token)
            expected |= {(token, receiver) for receiver in self.neighbours(sender)}
        if not self.wait(lambda: expected <= self.sentinels):
            raise Stalled("timeout: a sentinel message was lost")

    def propagate(self, subscribers):
        """Returns once all servers know the earlier subscription changes of `subscribers`.

        Each subscribes to a new subject, to which the other clients publish until it arrives.
        """
        probes, sids = {}, {}
        for name in subscribers if len(self.plan.servers) > 1 else []:
            subject = f"sync.{next(self.tokens)}"
            sids[name] = self.clients[name].subscribe(subject, self.sentinel_handler(name))
            for sender in self.neighbours(name):
                if sender != name:
                    probes[str(next(self.tokens)), name] = sender, subject
        self.flush(subscribers)

        def is_complete():
            return probes.keys() <= self.sentinels

        for _ in attempts(TIMEOUT_SECONDS, lambda seconds: self.wait(is_complete, seconds)):
            if is_complete():
                break
            for token, receiver in probes.keys() - self.sentinels:
                sender, subject = probes[token, receiver]
                self.clients[sender].publish(subject, token)
        else:
            raise Stalled("timeout: interest does not propagate")
        for name, sid in sids.items():
            self.clients[name].unsubscribe(sid)
