"""A client for each kind of listener. For these, being disconnected is a result and no failure."""

import contextlib
import json
import select
import socket
import ssl
import time

import paho.mqtt.client as paho

from ..client import Client, Disconnected, Tcp, WebSocket
from ..credentials import LOOPBACK
from ..polling import TIMEOUT_SECONDS, Stalled


def connect(name, listener, port, tls, credentials):
    """Returns once the server has admitted the peer or closed it.

    `credentials(nonce)` gives the fields of a CONNECT.
    """
    try:
        if listener == "mqtt":
            return MqttPeer(name, port, tls, credentials(""))
        connection = (WebSocket if listener == "websocket" else Tcp)(port, tls)
    except ConnectionResetError, BrokenPipeError, ssl.SSLError:
        return FailedHandshake()
    kind = LeafPeer if listener == "leaf" else NatsPeer
    return kind(name, connection, credentials(connection.info.get("nonce", "")))


class Peer:
    """A subclass can `publish`, `listen` to a subject, and `ping`."""

    def __init__(self):
        self.is_admitted = self.is_closed = False
        self.errors, self.pings_outstanding = [], 0
        self.received = set()  # the subject and payload of each message that it has listened to

    def wait(self, condition, seconds=TIMEOUT_SECONDS):
        """Handles input until the condition holds or the peer is closed. False after `seconds`."""
        start = time.monotonic()
        while not self.is_closed and not condition():
            remaining = seconds and max(start + seconds - time.monotonic(), 0)
            if not select.select([self], [], [], remaining)[0]:
                return False
            try:
                self.handle_readable()
            except Disconnected:
                self.is_closed = True
        return True

    def batch(self):
        """A context whose output may be sent as one write, which saves the server wake-ups."""
        return contextlib.nullcontext()

    def expect(self, condition, what):
        if not self.wait(condition):
            raise Stalled(f"timeout: {what}")

    def flush(self):
        """Makes a round trip, and returns whether the peer is still connected."""
        if not self.is_closed:
            self.ping()
            self.expect(lambda: not self.pings_outstanding, "no response to a ping")
        return not self.is_closed


class FailedHandshake(Peer):
    def __init__(self):
        super().__init__()
        self.is_closed = True

    def close(self):
        pass


class NatsPeer(Peer, Client):
    def __init__(self, name, connection, credentials):
        self.batched = None
        Peer.__init__(self)
        Client.__init__(self, name, connection, credentials)
        self.is_admitted = self.flush()

    @contextlib.contextmanager
    def batch(self):
        parts = self.batched = []
        yield
        self.batched = None
        if parts:
            self.send("".join(parts))

    def send(self, text):
        if self.batched is not None:
            return self.batched.append(text)
        # The next read finds that the connection is closed, after the error that says why.
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            super().send(text)

    def listen(self, subject):
        self.subscribe(
            subject, lambda message: self.received.add((message.subject, message.payload))
        )


class LeafPeer(NatsPeer):
    """Acts as a leaf node, which costs far less than a server for each login.

    Like a server, it keeps to the permissions in the hub's INFO: the hub closes it otherwise.
    """

    def __init__(self, name, connection, credentials):
        self.info = {}
        super().__init__(name, connection, {"server_id": name, "cluster": name, **credentials})

    def is_permitted(self, direction, subject):
        rules = self.info.get(direction) or {}
        patterns = {">", f"{subject.partition('.')[0]}.>"}
        allowed, denied = rules.get("allow") or [">"], rules.get("deny") or []
        return not patterns.isdisjoint(allowed) and patterns.isdisjoint(denied)

    def listen(self, subject):
        if self.is_permitted("import", subject):
            self.send(f"LS+ {subject}\r\n")

    def publish(self, subject, payload):
        if self.is_permitted("export", subject):
            self.send(f"LMSG {subject} {len(payload)}\r\n{payload}\r\n")

    def parse_operation(self):
        line, *rest = self.input.split(b"\r\n", 2)
        if line.startswith(b"LMSG"):
            if len(rest) < 2:
                return False
            payload, self.input = rest
            self.received.add((line.split()[1].decode(), payload.decode()))
            return True
        if line.startswith(b"INFO") and rest:
            self.info |= json.loads(line.removeprefix(b"INFO"))
        return super().parse_operation()


class MqttPeer(Peer):
    def __init__(self, name, port, tls, credentials):
        super().__init__()
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, reconnect_on_failure=False)
        self.client = client
        client.on_connect = self.on_connect
        client.on_message = self.on_message
        client.on_unsubscribe = self.on_unsubscribe
        # MQTT has only the password to carry a JWT or a token, and no password without a name.
        password = (
            credentials.get("jwt") or credentials.get("auth_token") or credentials.get("pass")
        )
        if password or "user" in credentials:
            client.username_pw_set(credentials.get("user", "unused"), password)
        if tls:
            client.tls_set_context(tls)
        client.connect_timeout = TIMEOUT_SECONDS
        client.connect(LOOPBACK, port, keepalive=3600)
        self.note_closure()
        self.expect(lambda: self.is_admitted, "no CONNACK")

    def on_connect(self, client, _data, _flags, reason, _properties):
        if reason.is_failure:
            self.errors.append(str(reason))
        else:
            self.is_admitted = True
            client.socket().setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def on_message(self, _client, _data, message):
        self.received.add((message.topic.replace("/", "."), message.payload.decode()))

    def on_unsubscribe(self, *_):
        self.pings_outstanding -= 1

    def note_closure(self):
        self.is_closed = self.client.socket() is None

    def fileno(self):
        return self.client.socket().fileno()

    def handle_readable(self):
        self.client.loop_read()
        # `select` does not see the rest of a TLS record.
        while isinstance(self.client.socket(), ssl.SSLSocket) and self.client.socket().pending():
            self.client.loop_read()
        self.note_closure()

    def ping(self):
        self.pings_outstanding += 1
        self.client.unsubscribe("ping")  # paho has no public way to send a PINGREQ
        self.note_closure()

    def listen(self, subject):
        self.client.subscribe(subject.replace(".", "/"))
        self.note_closure()

    def publish(self, subject, payload):
        self.client.publish(subject.replace(".", "/"), payload)
        self.note_closure()

    def close(self):
        self.client.disconnect()
