"""What the servers depend on. Each service has threads, so it responds while a session waits."""

import collections
import contextlib
import http.server
import select
import socket
import threading
from dataclasses import replace

import nacl.public

from ..credentials import (
    LOOPBACK,
    encode_certificate,
    encode_jwt,
    key,
    parse_jwt,
    parse_public,
)
from .registry import CALLOUT, XKEY_PRIVATE, account_key

SEALED = b"xkv1"


class Callout:
    """The auth callout service for one server. It ends when the server closes its connection."""

    def __init__(self, registry, server, peer):
        self.registry, self.server, self.peer = registry, server, peer
        # The login in progress, whose flaw and expiry go into the JWT that the service issues.
        self.login = None
        # What the service has learned from each request for that login.
        self.requests = []
        # The connection id of the latest login, and for each id the responses after reloads.
        self.cid, self.rechecks = None, collections.Counter()
        peer.subscribe("$SYS.REQ.USER.AUTH", self.handle_request)
        peer.flush()
        spawn(self.serve)

    def serve(self):
        with contextlib.closing(self.peer):
            self.peer.wait(lambda: False, seconds=None)

    def handle_request(self, message):
        data, box = message.payload.encode("latin-1"), None
        if xkey := message.headers.get("Nats-Server-Xkey"):
            box = nacl.public.Box(XKEY_PRIVATE, nacl.public.PublicKey(parse_public(xkey)))
            data = box.decrypt(data.removeprefix(SEALED))
        request = parse_jwt(data.decode())["nats"]
        if request["server_id"]["name"] != self.server:
            return
        cid = request["client_info"]["id"]
        is_recheck = cid in self.rechecks
        if not is_recheck:
            self.cid = cid
            self.requests.append(summarise(request) + (" sealed" if box else ""))
        response = self.respond(request).encode()
        if box:
            response = SEALED + box.encrypt(response)
        self.peer.publish(message.reply, response.decode("latin-1"))
        self.rechecks[cid] += is_recheck

    def respond(self, request):
        subject, server = request["user_nkey"], request["server_id"]["id"]
        flaw, expires = (self.login.flaw, self.login.expires) if self.login else ("", 0)
        verdict = {"error": "unknown user"}
        for user in self.registry.users.values():
            if not user.is_removed and proves(request, user):
                issued_now = replace(user, issued=self.registry.tick())
                verdict = {"jwt": self.registry.user_jwt(issued_now, flaw, expires, subject)}
        claims = {"type": "authorization_response", **verdict}
        return encode_jwt(account_key(CALLOUT), subject, "response", claims, aud=server)


def proves(request, user):
    """Whether an authorization request has the user's credential."""
    options = request["connect_opts"]
    if user.credential == "certificate":
        chains = request.get("client_tls", {}).get("verified_chains")
        return bool(chains) and chains[0][0] == encode_certificate(user.name)[0]
    if user.credential == "nkey":
        # Ed25519 signatures are deterministic.
        nonce = request["client_info"].get("nonce", "")
        return options.get("sig") == key("user", user.name).sign(nonce)
    return user.secret in (options.get("pass"), options.get("auth_token"))


def summarise(request):
    """The kind of peer, and which credentials the request has."""
    client, fields = request["client_info"], request["connect_opts"] | request.get("client_tls", {})
    names = ("user", "pass", "auth_token", "nkey", "sig", "jwt", "certs", "verified_chains")
    return " ".join([client["kind"], client.get("type", "-"), *filter(fields.get, names)])


class Listener:
    """Calls `serve` with each connection, on a thread of its own."""

    def __init__(self):
        self.socket = socket.create_server((LOOPBACK, 0))
        self.address = f"{LOOPBACK}:{self.socket.getsockname()[1]}"
        spawn(self.accept)

    def accept(self):
        with self.socket, contextlib.suppress(OSError):
            while True:
                spawn(self.serve_and_close, self.socket.accept()[0])

    def serve_and_close(self, connection):
        with connection, contextlib.suppress(OSError):
            self.serve(connection)

    def close(self):
        self.socket.shutdown(socket.SHUT_RDWR)  # unlike `close`, this ends a blocked `accept`


class AccountServer(Listener):
    """Serves the current account JWTs to a URL resolver."""

    def __init__(self, registry):
        self.registry = registry
        super().__init__()

    def serve(self, connection):
        AccountRequest(connection, connection.getpeername(), self)


class AccountRequest(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        public = self.path.lstrip("/")
        jwt = self.server.registry.account_jwts().get(public, "")
        self.send_response_only(200 if jwt or not public else 404)
        self.send_header("Content-Length", len(jwt))
        self.end_headers()
        self.wfile.write(jwt.encode())


class Relay(Listener):
    """Forwards connections to a port while it `is_open`."""

    def __init__(self, port):
        self.port, self.is_open, self.connections = port, True, []
        super().__init__()

    def serve(self, connection):
        # In this order, a concurrent `cut` cannot miss the connection.
        self.connections.append(connection)
        if not self.is_open:
            return
        with socket.create_connection((LOOPBACK, self.port)) as upstream:
            opposite = {connection: upstream, upstream: connection}
            for end in opposite:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                for end in select.select(opposite, [], [])[0]:
                    if not (data := end.recv(65536)):
                        return
                    opposite[end].sendall(data)

    def cut(self):
        self.is_open = False
        while self.connections:
            with contextlib.suppress(OSError):
                self.connections.pop().shutdown(socket.SHUT_RDWR)


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()
