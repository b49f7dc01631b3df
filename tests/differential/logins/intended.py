"""The differences in logins that are not failures. Each quotes its entry in a document."""

import contextlib
import copy
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

from .. import credentials
from ..intended import in_force
from .deployment import Deployment
from .registry import BEARER_SCOPE_ACCOUNT, account_key
from .session import Session

# The keys of a result that say what a connection can do.
RIGHTS = ("publishes", "receives")
REVOKED, VIOLATION = "'User Authentication Revoked'", "'Authorization Violation'"


def allows_more(ours, other):
    """Whether a visitor can do anything in the result `ours` that it cannot in `other`."""
    if ours["status"] != "connected":
        return False
    if other["status"] != "connected" or other["account"] != ours["account"]:
        return True
    return any(set(ours.get(key, ())) - set(other.get(key, ())) for key in RIGHTS)


class Case:
    """A visitor whose results differ after the last of the `steps`."""

    def __init__(self, sessions, steps, name, reference, ours):
        self.sessions, self.steps, self.step = sessions, steps, steps[-1]
        self.reference, self.ours = reference, ours
        self.plan, self.registry = sessions[0].plan, sessions[0].registry
        self.visitor = sessions[0].visitors[name]
        self.login, self.user = self.visitor.login, self.visitor.login.user
        self.statuses = reference["status"], ours["status"]
        self.statuses_before_expiry = tuple(
            session.statuses_before_expiry.get(name) for session in sessions
        )

    def differs_only_in(self, *keys):
        others = (self.reference | self.ours).keys() - keys
        return all(self.reference.get(key) == self.ours.get(key) for key in others)

    def allows_more_than(self, result):
        """Whether the visitor can do anything on our server that it cannot in `result`."""
        return allows_more(self.ours, result)

    @cached_property
    def new_login(self):
        """The result of the same login at a new nats-server with our server's account files."""
        reference, ours = (session.deployment for session in self.sessions)
        server = self.login.server
        binary = reference.servers[server].binary
        deployment = Deployment(binary, binary, self.plan, reference.response_timeout)
        vars(deployment.registry).update(copy.deepcopy(vars(self.registry)))
        deployment.configs[server].first_files = ours.account_files(server)
        with contextlib.closing(Session(deployment)) as session:
            session.start_server(server, "restored")
            session.visit("anew", self.login)
            return session.describe("anew")

    @property
    def is_from_callout(self):
        return bool(self.reference["callout"]) and self.reference["callout"] == self.ours["callout"]

    @property
    def is_after_reload(self):
        return self.login.server in self.sessions[0].reloaded

    @property
    def is_rechecked(self):
        return self.is_from_callout and self.is_after_reload and self.login.listener != "leaf"

    @property
    def is_admitted_again(self):
        """Whether the callout service would admit the same login to the visitor's account."""
        # Before 2.15.2, nats-server ignores the connection types in a JWT that the service issues.
        is_barred = self.registry.users[self.user.name].barred_from == self.login.listener
        if is_barred:
            return False
        anew = self.new_login
        return bool(anew["callout"]) and anew.get("account") == self.visitor.account

    @property
    def is_unaffected(self):
        return self.ours == self.visitor.agreed

    @property
    def has_new_rights(self):
        """Whether the visitor's entry in the file, or its account's default, has changed."""
        if not self.plan.has_operator:
            return self.registry.users[self.user.name] != self.user
        uses_default = self.user.permissions == "none" or self.user.signer == "scoped"
        return uses_default and self.user.account in self.registry.with_new_default

    @property
    def has_account_expired(self):
        return self.user.account in self.registry.expired

    @property
    def account(self):
        return self.registry.accounts[self.user.account]

    @property
    def has_lost_signer(self):
        """Whether the account has removed the signing key that signed the user."""
        return self.user.signer not in ("identity", *self.account.signers)

    @property
    def is_barred_by_scope(self):
        """Whether the user's scoped key makes it a bearer, and the account allows no bearers."""
        is_bearer = (self.user.account, self.user.signer) == (BEARER_SCOPE_ACCOUNT, "scoped")
        return is_bearer and self.account.disallow_bearer

    @property
    def is_barred_bearer(self):
        """Whether the user's JWT or scoped key makes it a bearer, and the account allows none."""
        has_bearer_jwt = self.user.credential == "bearer" and self.user.signer != "scoped"
        return self.is_barred_by_scope or (has_bearer_jwt and self.account.disallow_bearer)

    @property
    def is_revoked(self):
        public = credentials.key("user", self.user.name).public
        return not self.account.revocations.keys().isdisjoint({"*", public})

    @property
    def is_at_cache(self):
        return self.plan.resolver(self.login.server) == "cache"

    @property
    def was_ever_reloaded(self):
        reloads = (step for step in self.steps if step.action == "reload")
        return any(step.arguments["server"] == self.login.server for step in reloads)

    @property
    def follows_expired_login(self):
        """Whether a user of the visitor's account has shown an expired JWT to the same server."""
        return any(
            step.arguments.get("flaw") == "expired"
            and step.arguments["server"] == self.login.server
            and self.registry.users[step.arguments["user"]].account == self.user.account
            for step in self.steps[:-1]
        )

    @property
    def has_newer_jwt(self):
        reference, ours = self.stored_issues()
        # nats-server removes the file of an expired account.
        return reference < ours and (reference > 0 or self.has_account_expired)

    def stored_issues(self):
        """The `iat` in each side's file for the visitor's account, or 0 if there is no file."""
        server, public = self.login.server, account_key(self.user.account).public
        jwts = (session.deployment.account_files(server).get(public) for session in self.sessions)
        return [credentials.parse_jwt(jwt)["iat"] if jwt else 0 for jwt in jwts]


@dataclass(frozen=True)
class Intended:
    quotation: str
    applies: Callable  # takes a `Case`
    since: str = None  # see `in_force`
    # The visitor may keep rights on which both sides have agreed, even if a new login lacks them.
    outlasts_credentials: bool = False


INTENDED = (
    Intended(
        "`allowed_connection_types`, `src` and the limits in the user JWT are enforced",
        lambda case: (
            case.is_from_callout
            and case.ours["status"] == "refused"
            and case.user.barred_from == case.login.listener
        ),
        since="2.15.2",
    ),
    Intended(
        "a reload closes a callout's clients only if it changes the configured users",
        lambda case: (
            case.is_rechecked
            and not case.plan.has_operator
            and (
                case.is_unaffected
                or (case.step.action != "reload" and case.ours.get("error") == [])
            )
        ),
        since="2.15.3",
        outlasts_credentials=True,
    ),
    Intended(
        "A client that a reload does not keep is closed without an error",
        lambda case: (
            case.is_rechecked
            and case.plan.has_operator
            and case.ours["status"] == "disconnected"
            and not case.ours["error"]
            and (case.reference["status"] == "disconnected" or not case.is_admitted_again)
        ),
    ),
    Intended(
        "A reloaded account JWT closes a callout's clients as a push of that JWT would",
        lambda case: (
            case.is_rechecked
            and case.plan.authority == "memory"
            and case.step.arguments.get("account") == case.visitor.account
            and case.ours["status"] == "disconnected"
        ),
    ),
    Intended(
        "A reload keeps the clients of a single `user` or `token` that it has not changed",
        lambda case: (
            case.plan.authority == "secret"
            and case.is_after_reload
            and case.is_unaffected
            and not case.has_new_rights
        ),
    ),
    Intended(
        "A reload keeps a client that has become the `no_auth_user` although it sent an NKey",
        lambda case: (
            "no_auth_user" in case.plan.setup
            and case.user.credential == "nkey"
            and (case.user.is_removed or not case.user.is_listed)  # already at the login
            and case.is_after_reload
            and case.is_unaffected
        ),
    ),
    Intended(
        "An account's `disallow_bearer` also applies to the JWTs that the service issues",
        lambda case: (
            case.is_from_callout and case.ours["status"] != "connected" and case.is_barred_by_scope
        ),
    ),
    Intended(
        "A push of `disallow_bearer` also closes the users whose scoped key makes them bearers",
        lambda case: case.statuses == ("connected", "disconnected") and case.is_barred_by_scope,
        since="2.15.4",
    ),
    Intended(
        "An account outside its validity period has no users",
        lambda case: (
            case.is_from_callout and case.ours["status"] == "refused" and case.has_account_expired
        ),
    ),
    Intended(
        "nats-server keeps its leaf nodes if a reload brings a JWT that has already expired",
        lambda case: (
            case.login.listener == "leaf"
            and case.is_after_reload
            and case.has_account_expired
            and case.statuses == ("connected", "disconnected")
            and case.ours["error"] == ["'Account Authentication Expired'"]
        ),
    ),
    Intended(
        "A resolver keeps an expired JWT, so that an older JWT cannot revive the account",
        lambda case: (
            case.plan.has_directory
            and case.ours["status"] != "connected"
            and case.has_account_expired
            and case.has_newer_jwt
            and case.reference["status"] == "connected"
        ),
    ),
    Intended(
        "A hub applies a leaf node's changed permissions at once",
        lambda case: (
            case.login.listener == "leaf"
            and case.has_new_rights
            and case.statuses == ("connected", "connected")
            and case.differs_only_in(*RIGHTS)
        ),
    ),
    Intended(
        "A hub closes a leaf node whose credentials or limits have changed",
        lambda case: (
            case.login.listener == "leaf"
            and case.has_new_rights
            and (
                case.statuses == ("connected", "disconnected")
                # The JWT that sets an expiry time also brings any change that the hub has missed.
                or case.statuses_before_expiry == ("connected", "disconnected")
                and case.differs_only_in("error")
                and not case.ours["error"]
            )
        ),
    ),
    Intended(
        "An MQTT client that loses its authorization is closed without a second CONNACK",
        lambda case: (
            case.login.listener == "mqtt"
            and case.statuses == ("disconnected", "disconnected")
            and case.differs_only_in("error")
        ),
    ),
    Intended(
        "its cache keeps a JWT whose update it has missed",
        lambda case: case.is_at_cache and case.has_newer_jwt,
    ),
    Intended(
        "A login with an expired user JWT does not make a resolver load the account",
        lambda case: (
            case.plan.authority == "url"
            and case.follows_expired_login
            and case.ours == case.new_login
        ),
    ),
    Intended(
        "A resolver still looks accounts up after a reload",
        lambda case: (
            case.is_at_cache
            and case.was_ever_reloaded
            and case.reference["status"] == "refused"
            and case.stored_issues()[0] == 0
        ),
        since="2.15.4",
    ),
    Intended(
        "The users of a scoped key that is removed are closed without an error",
        lambda case: (
            case.user.signer == "scoped"
            and case.differs_only_in("error")
            and case.reference["error"] == ["'maximum subscriptions exceeded'"]
        ),
    ),
    Intended(
        "A user whose signing key is removed is closed without an error even if the same JWT",
        lambda case: (
            case.has_lost_signer
            and case.statuses == ("disconnected", "disconnected")
            and case.differs_only_in("error")
            and not case.ours["error"]
            and (
                (case.reference["error"] == [REVOKED] and case.is_revoked)
                or (case.reference["error"] == [VIOLATION] and case.is_barred_bearer)
            )
        ),
    ),
    Intended(
        "A bearer whom one JWT both revokes and disallows can get the error of either cause",
        lambda case: (
            case.is_barred_by_scope
            and case.differs_only_in("error")
            and (case.reference["error"], case.ours["error"]) == ([REVOKED], [VIOLATION])
        ),
    ),
)


def explain(reference, case):
    """A line for the summary if the difference is intended, or else None."""
    entry = next((entry for entry in in_force(INTENDED, reference) if entry.applies(case)), None)
    if not entry:
        return None
    is_kept = entry.outlasts_credentials and case.is_unaffected
    if is_kept or not case.allows_more_than(case.reference):
        return f"documented: {entry.quotation}"
    # No document excuses access that nats-server would not grant to the same credentials.
    if case.allows_more_than(case.new_login):
        return None
    return f"documented, as after a new login: {entry.quotation}"
