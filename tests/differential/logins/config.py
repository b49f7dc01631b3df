"""Server configurations."""

import urllib.parse

from ..config import AUTH_TIMEOUT, SYSTEM, encode_options
from ..credentials import (
    CA,
    LOOPBACK,
    encode_certificate,
    encode_creds,
    encode_jwt,
    key,
)
from ..deployment import is_reference
from ..polling import TIMEOUT_SECONDS
from .plan import ACCOUNTS, PERMISSIONS, User
from .registry import (
    ALL_ACCOUNTS,
    CALLOUT,
    OPERATOR,
    SENTINEL,
    XKEY,
    account_key,
    connection_types,
)

GUEST = User("guest", "B", "password", "reader")


class Config:
    """The configuration of one server."""

    def __init__(self, deployment, server):
        self.deployment, self.server = deployment, server
        self.plan, self.registry = deployment.plan, deployment.registry
        self.directory = deployment.home / f"{server.name}-accounts"
        # The account JWTs that a resolver with a directory begins with.
        self.preload, self.first_files = self.registry.account_jwts([SYSTEM, CALLOUT]), {}
        if server.name == "hub" or "empty_edge" not in self.plan.setup:
            place = self.preload if "preload" in self.plan.setup else self.first_files
            place.update(self.registry.account_jwts(ACCOUNTS))

    def render(self):
        name = self.server.name
        options = {
            "server_name": name,
            "http": self.server.address("monitor"),
            **self.listener("client"),
            "websocket": self.listener("websocket"),
            "leafnodes": self.listener("leaf") | {"compression": "off"},
        }
        if "mqtt" in self.plan.listeners:
            options["mqtt"] = self.listener("mqtt") | {"js_api_timeout": f"{TIMEOUT_SECONDS}s"}
            options["jetstream"] = {
                "store_dir": str(self.deployment.home / name),
                "domain": name,
                "max_memory_store": 2**28,
                "max_file_store": 2**30,
            }
        if not is_reference(self.server.binary):
            options["shards"] = 4 if "sharded" in self.plan.setup else 1
        if self.plan.has_operator:
            options |= self.operator()
        elif self.plan.authority == "users":
            options |= self.accounts()
        else:
            options |= {"accounts": {SYSTEM: {}}, "system_account": SYSTEM}
        for block, link in self.link().items():
            options[block] = options.get(block, {}) | link
        return encode_options(options)

    def listener(self, listener):
        block = {
            "listen": self.server.address(listener),
            "authorization": {"timeout": TIMEOUT_SECONDS, **self.authorization(listener)},
        }
        mode = self.plan.listeners[listener]
        if mode != "plain":
            block["tls"] = self.tls(LOOPBACK) | ({} if mode == "tls" else {mode: True})
        elif listener == "websocket":
            block["no_tls"] = True
        return block

    def tls(self, name):
        certificate, private = encode_certificate(name)
        return {
            "cert_file": self.file(f"{name}.pem", certificate),
            "key_file": self.file(f"{name}.key", private),
            "ca_file": self.file("ca.pem", encode_certificate(CA)[0]),
            "timeout": TIMEOUT_SECONDS,
        }

    def authorization(self, listener):
        plan = self.plan
        if plan.authority == "secret":
            user = self.registry.users[plan.secret_owner(listener)]
            if listener != "client" and user.name == plan.secret_owner("client"):
                return {}
            # The `leafnodes` block cannot have a token.
            if user.credential == "token" and listener != "leaf":
                return {"token": user.secret}
            return {"user": user.name, "password": user.secret}
        if plan.authority == "users" and listener == "client" and "callout" in plan.setup:
            return {"auth_callout": self.callout()}
        if listener == "leaf" and "listener_auth" in plan.setup:
            # A reload of nats-server cannot change these, so they are the users of the plan.
            users = [user for user in plan.users if user.credential == "password"]
            users.append(self.registry.staff(SYSTEM))
            return {"users": [identity(user) | {"account": user.account} for user in users]}
        return {}

    def callout(self):
        block = {
            "issuer": account_key(CALLOUT).public,
            "account": CALLOUT,
            "auth_users": [self.registry.staff(account).name for account in ALL_ACCOUNTS],
        }
        if "xkey" in self.plan.setup:
            block["xkey"] = XKEY
        if "allowed_accounts" in self.plan.setup:
            block["allowed_accounts"] = ["A"]
        return block

    def accounts(self):
        accounts = {name: {"users": []} for name in ALL_ACCOUNTS}
        for user in [*map(self.registry.staff, ALL_ACCOUNTS), GUEST, *self.registry.users.values()]:
            entry = identity(user) | connection_types(user)
            if permissions := PERMISSIONS[user.permissions]:
                entry["permissions"] = permissions
            if user.is_listed and not user.is_removed:
                accounts[user.account]["users"].append(entry)
        for name, account in self.registry.accounts.items():
            if permissions := PERMISSIONS[account.default_permissions]:
                accounts[name]["default_permissions"] = permissions
        for name in ACCOUNTS if "mqtt" in self.plan.listeners else ():
            accounts[name]["jetstream"] = "enabled"
        options = {"accounts": accounts, "system_account": SYSTEM}
        if "no_auth_user" in self.plan.setup:
            options["no_auth_user"] = GUEST.name
        return options

    def operator(self):
        options = {
            "operator": encode_jwt(OPERATOR, OPERATOR.public, "operator", {"type": "operator"}),
            "system_account": account_key(SYSTEM).public,
            **self.resolver(),
        }
        if "default_sentinel" in self.plan.setup:
            options["default_sentinel"] = self.registry.user_jwt(SENTINEL)
        return options

    def resolver(self):
        kind = self.plan.resolver(self.server.name)
        if kind == "memory":
            return {"resolver": "MEMORY", "resolver_preload": self.registry.account_jwts()}
        if kind == "url":
            return {"resolver": f"URL(http://{self.deployment.account_server.address}/)"}
        block = {"type": kind, "dir": str(self.directory)}
        block["timeout"] = f"{self.deployment.response_timeout}s"
        if kind == "cache":
            block["ttl"] = "1h"
        elif self.deployment.synchronizes:
            block["interval"] = "500ms"
        return {"resolver": block, "resolver_preload": self.preload}

    def link(self):
        """Each server advertises its relay, or the other server could dial around it."""
        name, topology = self.server.name, self.plan.topology
        if topology == "single":
            return {}
        other = "edge" if name == "hub" else "hub"
        block = {"advertise": self.deployment.relays[name].address}
        address = self.deployment.relays[other].address
        if topology == "leaf":
            return {"leafnodes": block if name == "hub" else {"remotes": [self.remote(address)]}}
        if topology == "cluster":
            block |= {"name": "both", "listen": self.server.address("route"), **AUTH_TIMEOUT}
            return {"cluster": block | {"routes": [f"nats://{address}"] if name == "edge" else []}}
        block |= {"name": name, "listen": self.server.address("gateway"), **AUTH_TIMEOUT}
        return {"gateway": block | {"gateways": [{"name": other, "url": f"nats://{address}"}]}}

    def remote(self, address):
        user, remote = self.registry.staff(SYSTEM), {"first_info_timeout": f"{TIMEOUT_SECONDS}s"}
        if self.plan.authority == "secret":
            user = self.registry.users[self.plan.secret_owner("leaf")]
        if self.plan.listeners["leaf"] != "plain":
            remote["tls"] = self.tls(user.name)
        if not self.plan.has_operator:
            url = f"nats://{urllib.parse.quote(user.name)}:{user.secret}@{address}"
            return remote | {"url": url, "account": user.account}
        creds = encode_creds(self.registry.user_jwt(user), key("user", user.name))
        return remote | {
            "url": f"nats://{address}",
            "account": account_key(SYSTEM).public,
            "credentials": self.file("remote.creds", creds),
        }

    def file(self, name, text):
        path = self.deployment.home / name
        if not path.exists():
            path.write_text(text)
        return str(path)


def identity(user):
    """The keys that make a user's entry match its credential."""
    if user.credential == "nkey":
        return {"nkey": key("user", user.name).public}
    if user.credential == "certificate":
        return {"user": user.name}
    return {"user": user.name, "password": user.secret}
