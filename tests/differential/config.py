"""Server configurations. Each program runs in a tenant: accounts that no other program has used.

A exports the stream `ev.>` and the service `svc.a`, which B imports. `old.*` is mapped into `ev.*`.
A reload switches a tenant between two variants of its mapping and permissions.
"""

import json

from .credentials import LOOPBACK, encode_certificate, encode_creds, encode_jwt, key
from .plan import RESTRICTED_SITE, cluster_of, is_leaf

SYSTEM = "SYS"
PASSWORD = "secret"
# The default of two seconds is too short for a saturated machine.
AUTH_TIMEOUT = {"authorization": {"timeout": 30}}
UNLIMITED = {"subs": -1, "data": -1, "payload": -1}
ACCOUNT_LIMITS = {
    **UNLIMITED,
    "imports": -1,
    "exports": -1,
    "wildcards": True,
    "conn": -1,
    "leaf": -1,
}
JETSTREAM_LIMITS = {"mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1}


class Config:
    def __init__(self, plan, tenants, home, address, extra):
        """`address(server, listener)` gives host and port. `extra` is added to every server."""
        self.plan, self.home, self.address, self.extra = plan, home, address, extra
        self.accounts = [f"{letter}_{n}" for n in range(tenants) for letter in plan.accounts]
        self.switched = set()

    def switch_variant(self, tenant):
        # A reload does not replace the JWTs of connected users.
        if "operator" not in self.plan.setup:
            self.switched ^= {f"{letter}_{tenant}" for letter in self.plan.accounts}

    def uses_jwts(self, server):
        return "operator" in self.plan.setup and not is_leaf(server)

    def account_id(self, server, account):
        return key("account", account).public if self.uses_jwts(server) else account

    def login(self, server, account, site):
        """The credentials in a client's CONNECT."""
        role = "restricted" if site == RESTRICTED_SITE else "user"
        if self.uses_jwts(server):
            return {"jwt": self.user_jwt(account, role)}
        return {"user": f"{account}-{role}", "pass": PASSWORD}

    def denied_subject(self, account):
        """What restricted users may not publish."""
        if "permissions" in self.plan.setup:
            return "ev.b" if account in self.switched else "ev.secret"
        return None

    def render(self, server):
        options = {
            "server_name": server,
            "listen": self.address(server, "client"),
            "http": self.address(server, "monitor"),
            **self.transport(server),
            **self.jetstream(server),
            **self.links(server),
            **(self.operator(server) if self.uses_jwts(server) else self.static_accounts(server)),
            **self.extra,
        }
        return encode_options(options)

    def transport(self, server):
        if self.plan.transport == "websocket":
            return {"websocket": {"listen": self.address(server, "websocket"), "no_tls": True}}
        if self.plan.transport == "tls":
            certificate, private = encode_certificate(LOOPBACK)
            files = {
                "cert_file": self.file("cert.pem", certificate),
                "key_file": self.file("key.pem", private),
            }
            return {"tls": {**files, "timeout": 30}}
        return {}

    def has_jetstream(self, server):
        return self.plan.has_edge_domain or not is_leaf(server)

    def jetstream(self, server):
        if not self.has_jetstream(server):
            return {}
        block = {
            "store_dir": str(self.home / server),
            "max_memory_store": 2**28,
            "max_file_store": 2**30,
        }
        if "domains" in self.plan.setup:
            block["domain"] = "edge" if is_leaf(server) else "hub"
        return {"jetstream": block}

    def links(self, server):
        blocks, peers = {}, self.plan.peers(server)
        if len(peers) > 1:
            routes = [f"nats://{self.address(peer, 'route')}" for peer in peers if peer != server]
            listen = self.address(server, "route")
            blocks["cluster"] = {
                "name": cluster_of(server),
                "listen": listen,
                "routes": routes,
                **AUTH_TIMEOUT,
            }
        if self.plan.topology == "gateways":
            others = [other for other in self.plan.servers if other not in peers]
            urls = [f"nats://{self.address(other, 'gateway')}" for other in others]
            remotes = [{"name": cluster_of(others[0]), "urls": urls}]
            listen = self.address(server, "gateway")
            blocks["gateway"] = {
                "name": cluster_of(server),
                "listen": listen,
                "gateways": remotes,
                **AUTH_TIMEOUT,
            }
        if is_leaf(server):
            blocks["leafnodes"] = {
                "remotes": [
                    self.remote(account) | {"first_info_timeout": "30s"}
                    for account in self.accounts
                ]
            }
        elif any(map(is_leaf, self.plan.servers)):
            listen = self.address(server, "leaf")
            blocks["leafnodes"] = {"listen": listen, "compression": "off", **AUTH_TIMEOUT}
        return blocks

    def remote(self, account):
        hub = self.address("hub", "leaf")
        if not self.uses_jwts("hub"):
            return {"account": account, "url": f"nats://{account}-leaf:{PASSWORD}@{hub}"}
        creds = encode_creds(self.user_jwt(account, "leaf"), key("user", "leaf"))
        return {
            "account": account,
            "url": f"nats://{hub}",
            "credentials": self.file(f"{account}.creds", creds),
        }

    def shared(self, server):
        """(kind, subject) of what B imports from A. Only one side of a leaf connection imports."""
        setup, shared = self.plan.setup, []
        if "stream_imports" in setup and not is_leaf(server):
            shared.append(("stream", "ev.>"))
        if "service_imports" in setup and is_leaf(server) == (self.plan.topology == "leaf_cluster"):
            shared.append(("service", "svc.a"))
        return shared

    def mappings(self, server, account):
        if "mappings" not in self.plan.setup or is_leaf(server):
            return {}
        return {"old.*": "ev.a" if account in self.switched else "ev.{{wildcard(1)}}"}

    def denied(self, account, role):
        """The subjects that a user may not publish, and may not subscribe to."""
        if "permissions" not in self.plan.setup or role == "user":
            return [], []
        return [self.denied_subject(account)] if role == "restricted" else [], ["ev.private"]

    def static_accounts(self, server):
        accounts = {account: self.static_account(server, account) for account in self.accounts}
        accounts[SYSTEM] = {"users": [self.static_user(SYSTEM, "user")]}
        return {"accounts": accounts, "system_account": SYSTEM, **AUTH_TIMEOUT}

    def static_account(self, server, account):
        block = {
            "users": [self.static_user(account, role) for role in ("user", "restricted", "leaf")]
        }
        if self.has_jetstream(server):
            block["jetstream"] = "enabled"
        if mappings := self.mappings(server, account):
            block["mappings"] = mappings
        if account.startswith("A"):
            block["exports"] = [{kind: subject} for kind, subject in self.shared(server)]
        else:
            exporter = "A" + account[1:]
            block["imports"] = [
                {kind: {"account": exporter, "subject": subject}}
                for kind, subject in self.shared(server)
            ]
        return block

    def static_user(self, account, role):
        user = {"user": f"{account}-{role}", "password": PASSWORD}
        rules = zip(("publish", "subscribe"), self.denied(account, role))
        if permissions := {action: {"deny": subjects} for action, subjects in rules if subjects}:
            user["permissions"] = permissions
        return user

    def operator(self, server):
        operator = key("operator", "operator")
        jwts = {
            key("account", name).public: encode_jwt(
                operator, key("account", name).public, name, self.claims(server, name)
            )
            for name in [SYSTEM, *self.accounts]
        }
        return {
            "operator": encode_jwt(operator, operator.public, "operator", {"type": "operator"}),
            "system_account": key("account", SYSTEM).public,
            "resolver": "MEMORY",
            "resolver_preload": jwts,
            **AUTH_TIMEOUT,
        }

    def claims(self, server, account):
        claims = {"type": "account", "limits": ACCOUNT_LIMITS}
        if account == SYSTEM:
            return claims
        if self.has_jetstream(server):
            claims["limits"] = {**ACCOUNT_LIMITS, **JETSTREAM_LIMITS}
        mappings = self.mappings(server, account).items()
        claims["mappings"] = {source: [{"subject": to, "weight": 100}] for source, to in mappings}
        shared = [{"type": kind, "subject": subject} for kind, subject in self.shared(server)]
        if account.startswith("A"):
            return {**claims, "exports": shared}
        exporter = key("account", "A" + account[1:]).public
        return {**claims, "imports": [{**entry, "account": exporter} for entry in shared]}

    def user_jwt(self, account, role):
        rules = zip(("pub", "sub"), self.denied(account, role))
        permissions = {action: {"deny": subjects} for action, subjects in rules if subjects}
        claims = {"type": "user", "bearer_token": role != "leaf", **UNLIMITED, **permissions}
        return encode_jwt(key("account", account), key("user", role).public, role, claims)

    def file(self, name, text):
        path = self.home / name
        if not path.exists():
            path.write_text(text)
        return str(path)


def encode_options(options):
    return "".join(f"{name}: {json.dumps(value, indent=1)}\n" for name, value in options.items())
