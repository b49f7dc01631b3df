"""The deployment that a seed runs on. Each seed has servers of its own."""

import random
from dataclasses import dataclass

# All but "single" have two servers, "hub" and "edge".
TOPOLOGIES = ("single", "cluster", "leaf", "gateways")
# With "cache" and two servers, the hub has a full resolver, at which the edge looks accounts up.
RESOLVERS = ("memory", "full", "cache", "url")
# The configuration file has either a list of "users", or a single "secret" for each listener.
AUTHORITIES = ("users", "secret", *RESOLVERS)
FILE_CREDENTIALS = ("password", "token", "nkey", "certificate")
JWT_CREDENTIALS = ("jwt", "bearer")
# Each listener with its name in `allowed_connection_types`.
LISTENERS = {"client": "STANDARD", "websocket": "WEBSOCKET", "mqtt": "MQTT", "leaf": "LEAFNODE"}
TLS_MODES = ("plain", "tls", "verify", "verify_and_map")
# In operator mode, C does not exist until it is pushed.
ACCOUNTS = ("A", "B", "C")
GLOBAL = "$G"
# The form of a name decides which field of the user's certificate holds it.
NAMES = ("ann", "bob", "cy@example.com", "CN=dee,O=Example", "spiffe://example/eve", "fay.example")

# The first tokens of the subjects that a probe tries. All permissions allow the last, so that its
# arrival ends the probe.
TOPICS = ("x", "y", "end")
PERMISSIONS = {
    "none": {},  # the account's default permissions apply
    "all": {"pub": {"allow": [">"]}, "sub": {"allow": [">"]}},
    "allow": {"pub": {"allow": ["x.>", "end.>"]}, "sub": {"allow": ["y.>", "end.>"]}},
    "deny": {"pub": {"deny": ["x.>"]}, "sub": {"deny": ["y.>"]}},
    "reader": {"pub": {"allow": ["y.>", "end.>"], "deny": ["y.>"]}},
    "writer": {"sub": {"allow": ["end.>"]}},
}


@dataclass(frozen=True)
class User:
    name: str
    account: str
    credential: str
    permissions: str = "none"
    barred_from: str = ""  # the listener that `allowed_connection_types` omits
    signer: str = "identity"  # the account's key that signs the JWT, or "signing" or "scoped"
    is_listed: bool = True  # in the configuration file; a callout service knows the others too
    is_removed: bool = False
    issued: int = 1  # the `Registry.clock` of the JWT, password or token

    @property
    def secret(self):
        return f"{self.name.encode().hex()}-{self.issued}"


@dataclass(frozen=True)
class Plan:
    topology: str
    authority: str
    listeners: dict  # the TLS mode of each
    setup: frozenset  # see `draw_setup`
    users: tuple

    @classmethod
    def of_seed(cls, seed):
        rng = random.Random(f"login plan {seed}")
        topology = TOPOLOGIES[seed % len(TOPOLOGIES)]
        (authority,) = rng.choices(AUTHORITIES, (6, 1, 2, 4, 3, 2))
        listeners = {name: rng.choices(TLS_MODES, (8, 1, 2, 3))[0] for name in LISTENERS}
        # MQTT needs JetStream, which would lose its quorum with the link between two servers.
        if topology in ("cluster", "gateways") or rng.random() < 0.4:
            del listeners["mqtt"]
        setup = draw_setup(rng, topology, authority)
        users = tuple(draw_user(rng, name, authority, "callout" in setup) for name in NAMES)
        return cls(topology, authority, listeners, setup, users)

    def __str__(self):
        listeners = (f"{name}={mode}" for name, mode in self.listeners.items())
        return ", ".join([self.topology, self.authority, *sorted(self.setup), *listeners])

    @property
    def features(self):
        return [self.topology, self.authority, *(self.setup & {"callout", "sharded"})]

    @property
    def servers(self):
        return ("hub",) if self.topology == "single" else ("hub", "edge")

    @property
    def has_operator(self):
        return self.authority in RESOLVERS

    @property
    def has_directory(self):
        return self.authority in ("full", "cache")

    def resolver(self, server):
        is_behind_cache = self.authority == "cache" and server != self.servers[-1]
        return "full" if is_behind_cache else self.authority

    def secret_owner(self, listener):
        """The name of the user whose secret opens a listener, if the authority is "secret"."""
        # A reload cannot change the secret of the edge's remote, so that secret is separate.
        is_separate = "listener_auth" in self.setup or listener == self.topology == "leaf"
        return NAMES[list(LISTENERS).index(listener) if is_separate else 0]


def draw_setup(rng, topology, authority):
    chances = {"sharded": 0.25}
    if authority != "secret" and rng.random() < 0.4:
        chances |= {"callout": 1, "xkey": 0.3, "allowed_accounts": 0.3}
        if authority in RESOLVERS:
            chances["default_sentinel"] = 0.5
    if authority in RESOLVERS:
        if topology != "single":
            # That server is a nats-server in both deployments.
            chances[rng.choice(("reference_hub", "reference_edge"))] = 0.25
    else:
        chances["listener_auth"] = 0.25  # `authorization` in the blocks of the listeners
    if authority == "users":
        chances["no_auth_user"] = 0.25
    if authority in ("full", "cache"):
        chances["preload"] = 0.25  # accounts begin in `resolver_preload`, not in the directory
        if topology != "single":
            chances["empty_edge"] = 0.5
    return frozenset(name for name, chance in chances.items() if rng.random() < chance)


def draw_user(rng, name, authority, has_callout):
    if authority == "secret":
        return User(name, GLOBAL, rng.choice(("password", "token")))
    if authority == "users":
        credentials = FILE_CREDENTIALS if has_callout else ("password", "nkey", "certificate")
    else:
        credentials = JWT_CREDENTIALS + (FILE_CREDENTIALS if has_callout else ())
    credential = rng.choice(credentials)
    return User(
        name,
        account=rng.choices(ACCOUNTS, (6, 3, 1))[0],
        credential=credential,
        permissions=rng.choice(("none", *PERMISSIONS)),
        barred_from=rng.choice(list(LISTENERS)) if rng.random() < 0.25 else "",
        signer=rng.choice(("identity", "signing", "scoped")),
        is_listed=credential != "token" and not (has_callout and rng.random() < 0.6),
    )
