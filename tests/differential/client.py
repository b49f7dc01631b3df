"""A minimal NATS client. Unlike a library, it never retries, reconnects or hides a status."""

import contextlib
import json
import socket
import ssl
from dataclasses import dataclass

from .credentials import tls_context
from .polling import TIMEOUT_SECONDS, Stalled

UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


@dataclass
class Message:
    subject: str
    reply: str
    status: str
    headers: dict
    payload: str


class Disconnected(Stalled):
    pass


class Client:
    def __init__(self, name, connection, login):
        self.name, self.connection = name, connection
        self.input, self.handlers, self.errors = b"", {}, []
        self.last_sid = self.pings_outstanding = 0
        options = {
            "name": name,
            "verbose": False,
            "pedantic": False,
            "protocol": 1,
            "headers": True,
            "no_responders": True,
        }
        self.send(f"CONNECT {json.dumps({**options, **login})}\r\n")

    def fileno(self):
        return self.connection.socket.fileno()

    def close(self):
        self.connection.close()

    def send(self, text):
        self.connection.send(text.encode("latin-1"))

    def ping(self):
        self.pings_outstanding += 1
        self.send("PING\r\n")

    def subscribe(self, subject, handler, queue=""):
        self.last_sid += 1
        self.handlers[self.last_sid] = handler
        self.send(f"SUB {subject} {queue} {self.last_sid}\r\n")
        return self.last_sid

    def unsubscribe(self, sid):
        self.send(f"UNSUB {sid}\r\n")

    def publish(self, subject, payload="", reply="", headers=None):
        """All text is Latin-1, so that lengths in characters are lengths in bytes."""
        target = f"{subject} {reply}".rstrip()
        if not headers:
            return self.send(f"PUB {target} {len(payload)}\r\n{payload}\r\n")
        block = header_block(headers)
        self.send(f"HPUB {target} {len(block)} {len(block + payload)}\r\n{block}{payload}\r\n")

    def handle_readable(self):
        try:
            self.input += self.connection.receive()
        except ConnectionError, ssl.SSLError:
            raise Disconnected(f"{self.name} was disconnected: {self.errors}") from None
        while self.parse_operation():
            pass

    def parse_operation(self):
        line, is_complete, rest = self.input.partition(b"\r\n")
        if not is_complete:
            return False
        verb, *fields = line.decode().split()
        if verb in ("MSG", "HMSG"):
            size = int(fields.pop())
            if len(rest) < size + 2:
                return False
            self.input = rest[size + 2 :]
            header_size = int(fields.pop()) if verb == "HMSG" else 0
            subject, sid, *reply = fields
            message = parse_message(
                subject, "".join(reply), rest[:size].decode("latin-1"), header_size
            )
            self.handlers[int(sid)](message)
            return True
        self.input = rest
        if verb == "PING":
            self.send("PONG\r\n")
        elif verb == "PONG":
            self.pings_outstanding -= 1
        elif verb == "-ERR":
            self.errors.append(" ".join(fields))
        return True


def header_block(headers):
    """The headers of a message on the wire, and in a stream. No headers take no bytes."""
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"NATS/1.0\r\n{lines}\r\n" if lines else ""


def parse_message(subject, reply, body, header_size):
    version, *lines = body[:header_size].split("\r\n")
    headers = {
        name: value.strip() for name, _, value in (line.partition(":") for line in lines) if name
    }
    return Message(
        subject, reply, version.removeprefix("NATS/1.0").strip(), headers, body[header_size:]
    )


class Tcp:
    """A connection that has received the server's INFO. `tls` is an `ssl.SSLContext`."""

    def __init__(self, port, tls=None):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.info = json.loads(self.handshake(tls).removeprefix(b"INFO"))
        self.socket.setblocking(False)

    def handshake(self, tls):
        info, _ = self.read_through(b"\r\n")
        if tls:
            self.socket = tls.wrap_socket(self.socket)
        return info

    def read_through(self, terminator):
        """The input before and after the terminator."""
        data = b""
        while terminator not in data:
            data += Tcp.receive(self)
        return data.split(terminator, 1)

    def close(self):
        if isinstance(self.socket, ssl.SSLSocket):
            with contextlib.suppress(OSError, ValueError):
                self.socket.unwrap()  # sends close_notify, and does not wait for the server's
        self.socket.close()

    def send(self, data):
        self.socket.sendall(data)

    def receive(self):
        try:
            data = self.socket.recv(65536)
        except BlockingIOError, ssl.SSLWantReadError:
            return b""
        if not data:
            raise ConnectionResetError("the server closed the connection")
        return data


class WebSocket(Tcp):
    def handshake(self, tls):
        if tls:
            self.socket = tls.wrap_socket(self.socket)
        self.socket.sendall(UPGRADE)
        _, self.frames = self.read_through(b"\r\n\r\n")
        info = self.take_payloads()
        while not info.endswith(b"\r\n"):
            info += self.receive()
        return info

    def close(self):
        with contextlib.suppress(OSError):
            super().send(b"\x88\x82" + bytes(4) + (1000).to_bytes(2, "big"))
        super().close()

    def send(self, data):
        length = (
            bytes([0x80 | len(data)]) if len(data) < 126 else b"\xfe" + len(data).to_bytes(2, "big")
        )
        # With a masking key of zero, the payload needs no masking.
        super().send(b"\x82" + length + bytes(4) + data)

    def receive(self):
        self.frames += super().receive()
        return self.take_payloads()

    def take_payloads(self):
        data = b""
        while len(self.frames) >= 2:
            start = {126: 4, 127: 10}.get(self.frames[1], 2)
            end = start + (
                int.from_bytes(self.frames[2:start], "big") if start > 2 else self.frames[1]
            )
            if len(self.frames) < end:
                break
            if not self.frames[0] & 0x08:  # not a control frame
                data += self.frames[start:end]
            self.frames = self.frames[end:]
        return data


CONNECTIONS = {"tcp": Tcp, "tls": lambda port: Tcp(port, tls_context()), "websocket": WebSocket}
