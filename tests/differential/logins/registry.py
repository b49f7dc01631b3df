"""The users and accounts as the administrator last defined them, and their credentials.

Besides the users of the plan, each account has a *staff* user, as whom the harness itself logs in.
Staff have no restrictions, bypass the callout, and are never revoked.
"""

from dataclasses import dataclass, field, replace

import nacl.public

from ..config import ACCOUNT_LIMITS, JETSTREAM_LIMITS, SYSTEM, UNLIMITED
from ..credentials import CA, encode_jwt, encode_public, key, tls_context
from .plan import ACCOUNTS, JWT_CREDENTIALS, LISTENERS, NAMES, PERMISSIONS, User

CALLOUT = "AUTH"  # the account of the callout service
BEARER_SCOPE_ACCOUNT = "A"  # its scoped key makes every JWT a bearer JWT
ALL_ACCOUNTS = (SYSTEM, CALLOUT, *ACCOUNTS)
OPERATOR = key("operator", "operator")
# The callout service's key pair for encryption.
XKEY_PRIVATE = nacl.public.PrivateKey.from_seed(bytes(32))
XKEY = encode_public("curve", XKEY_PRIVATE.public_key)
# In operator mode, a client presents this user's JWT in order to reach the callout.
SENTINEL = User("sentinel", CALLOUT, "bearer")
# Seconds since 1970. `Registry.clock` reaches neither, and the real time is between the two.
PAST, FUTURE = 10**9, 4 * 10**9


@dataclass(frozen=True)
class Account:
    issued: int = 1
    expires: int = 0
    revocations: dict = field(default_factory=dict)
    signers: tuple = ("signing", "scoped")
    default_permissions: str = "none"
    scope_permissions: str = "allow"
    disallow_bearer: bool = False


@dataclass(frozen=True)
class Login:
    """An attempt to log in. `flaw` is what is wrong with it, and `expires` the `exp` of its JWT."""

    user: User
    server: str
    listener: str = "client"
    flaw: str = ""
    expires: int = 0


class Registry:
    def __init__(self, plan):
        self.plan = plan
        self.users = {user.name: user for user in plan.users}
        self.accounts = {name: Account() for name in ALL_ACCOUNTS if name != "C"}
        self.accounts["B"] = Account(default_permissions="deny")
        # The `iat` of JWTs and the time of revocations. Real time would need a second per change.
        self.clock = 1
        # The accounts that have ever expired, or have ever got other default permissions.
        self.expired, self.with_new_default = set(), set()

    def tick(self):
        self.clock += 1
        return self.clock

    def change_user(self, name, **changes):
        self.users[name] = replace(self.users[name], **changes)

    def change_account(self, name, expires=0, **changes):
        account = self.accounts.get(name, Account())
        self.accounts[name] = replace(account, issued=self.tick(), expires=expires, **changes)
        if expires:
            self.expired.add(name)
        if self.accounts[name].default_permissions != account.default_permissions:
            self.with_new_default.add(name)

    def staff(self, account):
        if self.plan.authority == "secret":
            return self.users[NAMES[0]]
        credential = "jwt" if self.plan.has_operator else "password"
        return User(f"staff-{account.lower()}", account, credential, "all", issued=PAST)

    def tls_context(self, login):
        if self.plan.listeners[login.listener] == "plain":
            return None
        if login.flaw == "no_certificate":
            return tls_context()
        name = "stranger" if login.flaw == "unknown_certificate" else login.user.name
        return tls_context(name, "CN=impostor" if login.flaw == "untrusted_certificate" else CA)

    def connect_options(self, login, nonce):
        """The credentials in a CONNECT."""
        if login.flaw == "anonymous":
            return {}
        user = replace(login.user, issued=1) if login.flaw == "first_issue" else login.user
        prover = replace(user, name="stranger") if login.flaw == "wrong_secret" else user
        claim, proof = {}, {}
        if user.credential == "password":
            claim, proof = {"user": user.name}, {"pass": prover.secret}
        elif user.credential == "token":
            proof = {"auth_token": prover.secret}
        elif user.credential == "nkey":
            claim = {"nkey": key("user", user.name).public}
        elif user.credential == "certificate" and login.flaw == "no_certificate":
            claim = {"user": user.name}
        if user.credential in ("nkey", "jwt"):
            proof = {"sig": key("user", prover.name).sign(nonce)}
        if user.credential in JWT_CREDENTIALS:
            claim["jwt"] = self.user_jwt(user, login.flaw, login.expires)
        elif self.plan.has_operator and "default_sentinel" not in self.plan.setup:
            claim["jwt"] = self.user_jwt(SENTINEL)
        return claim if login.flaw == "no_secret" else claim | proof

    def user_jwt(self, user, flaw="", expires=0, subject=None):
        """A callout service passes the `subject` that the server has asked for."""
        standard = {"iat": user.issued, "exp": PAST if flaw == "expired" else expires}
        if flaw == "premature":
            standard["nbf"] = FUTURE
        claims = UNLIMITED | PERMISSIONS[user.permissions]
        if self.plan.has_operator:
            signer = account_key(user.account, user.signer)
            claims |= connection_types(user) | {"bearer_token": user.credential == "bearer"}
            if user.signer == "scoped":
                claims = {}
            if user.signer != "identity" or flaw == "foreign_signer":
                claims["issuer_account"] = account_key(user.account).public
        else:
            signer = account_key(CALLOUT)
            standard["aud"] = user.account
        if flaw == "foreign_signer":
            signer = account_key("stranger")
        subject = subject or key("user", user.name).public
        return encode_jwt(signer, subject, user.name, {"type": "user", **claims}, **standard)

    def account_jwts(self, names=ALL_ACCOUNTS):
        """By public key, for those of the accounts that exist."""
        existing = (name for name in names if name in self.accounts)
        return {account_key(name).public: self.account_jwt(name) for name in existing}

    def account_jwt(self, name):
        account, setup = self.accounts[name], self.plan.setup
        template = UNLIMITED | PERMISSIONS[account.scope_permissions]
        signing_keys = {
            "signing": account_key(name, "signing").public,
            "scoped": {
                "kind": "user_scope",
                "key": account_key(name, "scoped").public,
                "role": "scoped",
                "template": template | {"bearer_token": name == BEARER_SCOPE_ACCOUNT},
            },
        }
        claims = {
            "type": "account",
            "limits": ACCOUNT_LIMITS | {"disallow_bearer": account.disallow_bearer},
            "signing_keys": [signing_keys[signer] for signer in account.signers],
            "revocations": account.revocations,
            "default_permissions": PERMISSIONS[account.default_permissions],
        }
        if name in ACCOUNTS and "mqtt" in self.plan.listeners:
            claims["limits"] |= JETSTREAM_LIMITS
        if name == CALLOUT and "callout" in setup:
            allowed = account_key("A").public if "allowed_accounts" in setup else "*"
            claims["authorization"] = {
                "auth_users": [key("user", self.staff(CALLOUT).name).public],
                "allowed_accounts": [allowed],
                **({"xkey": XKEY} if "xkey" in setup else {}),
            }
        subject = account_key(name).public
        return encode_jwt(OPERATOR, subject, name, claims, iat=account.issued, exp=account.expires)


def account_key(account, signer="identity"):
    return key("account", f"{account} {signer}")


def connection_types(user):
    allowed = [kind for listener, kind in LISTENERS.items() if listener != user.barred_from]
    return {"allowed_connection_types": allowed} if user.barred_from else {}
