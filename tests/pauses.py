"""The workloads of `scripts/compare --pauses`.

In each scene one account lets one kind of state grow large, and then has it loaded, changed or removed.
Meanwhile a client of another account sends a PING every millisecond. The pause of a step is the longest
round trip of that client, but no more than the CPU time that the server used during the round trip.
Otherwise a single hiccup of the host would decide the result.

A scene is a generator, which yields after each of the steps that its decorator names.
"""

import contextlib
import json
import multiprocessing
import os
import pathlib
import queue
import resource
import socket
import struct
import threading
import time

import launcher
from launcher import Failed

SECOND = 10**9
HOUR = 3600 * SECOND
TIMEOUT_SECONDS = 300
ACCOUNTS = """
accounts {
  BUSY { jetstream: enabled, users: [{ user: busy, password: busy }], imports: [{ stream: { account: QUIET, subject: "news.>" } }] }
  QUIET { users: [{ user: quiet, password: quiet }], exports: [{ stream: "news.>" }] }
}
"""
# The name of each scene, with its function, its steps and its number of servers.
SCENES = {}


def measure(name, start, home, scale):
    """Plays a scene at `scale` times its size. Returns the pause of each step, in milliseconds.

    `start(stack, config)` starts a server that `stack` stops, and returns its port and process id."""
    play, steps, count = SCENES[name]
    pauses = {}
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    try:
        with contextlib.ExitStack() as stack:
            servers = Servers(stack, start, home, count)
            for step, _ in zip(steps, play(servers, lambda size: int(size * scale))):
                # A server may free memory after it has responded.
                time.sleep(1.5)
                pauses[f"{step}_ms"] = servers.take_pause()
    except (OSError, queue.Empty) as error:
        raise Failed(f"{steps[len(pauses)]}: {error!r}") from error
    return pauses


class Servers:
    """A server or a cluster, with a client of the busy account, and a quiet client for each server."""

    def __init__(self, stack, start, home, count):
        reserve = lambda: stack.enter_context(launcher.reserve_port()).getsockname()[1]
        self.mqtt_port, cluster_ports = reserve(), [reserve() for _ in range(count)]
        routes = json.dumps([f"nats://127.0.0.1:{port}" for port in cluster_ports])
        self.configs = []
        for port in cluster_ports:
            cluster = f'cluster {{ name: pauses, listen: "127.0.0.1:{port}", routes: {routes} }}'
            listener = cluster if count > 1 else f'mqtt {{ listen: "127.0.0.1:{self.mqtt_port}" }}'
            self.configs.append(
                f'server_name: s{port}\njetstream {{ store_dir: "{home}/{port}" }}\n{listener}\n{ACCOUNTS}'
            )
        self.start, self.running = start, stack.enter_context(contextlib.ExitStack())
        self.pauses = [multiprocessing.Value("d", lock=False) for _ in range(count)]
        self.restart()

    def restart(self):
        self.running.close()
        self.probes = []
        for config, pause in zip(self.configs, self.pauses):
            self.port, pid = self.start(self.running, config)
            process = multiprocessing.get_context("fork").Process(
                target=probe, args=(self.port, pid, pause)
            )
            process.start()
            self.probes.append(process)
            self.running.callback(process.join)
            self.running.callback(process.kill)
        self.client = Client(self.running.enter_context(connect(self.port, "busy")))

    def reload_stream(self):
        self.restart()
        self.client.retry("s.last")

    def take_pause(self):
        if not all(process.is_alive() for process in self.probes):
            raise Failed("the quiet client has lost its connection")
        longest = max(pause.value for pause in self.pauses)
        for pause in self.pauses:
            pause.value = 0
        return longest


def connect(port, user):
    link = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    options = {"verbose": False, "headers": True, "no_responders": True, "user": user, "pass": user}
    link.sendall(f"CONNECT {json.dumps(options)}\r\n".encode())
    return link


def probe(port, pid, pause):
    """Keeps the longest pause in `pause`. Only shards serve Ringmesh's clients, but any thread can serve nats-server's."""
    threads = pathlib.Path(f"/proc/{pid}/task").iterdir()
    shards = [
        os.open(thread / "schedstat", os.O_RDONLY)
        for thread in threads
        if (thread / "comm").read_text().startswith("shard")
    ]
    process_clock = ~pid << 3 | 2  # as clock_getcpuclockid(3) returns it

    def clocks():
        cpu = (
            sum(int(os.pread(shard, 64, 0).split()[0]) for shard in shards)
            if shards
            else time.clock_gettime_ns(process_clock)
        )
        return time.monotonic_ns(), cpu

    link = connect(port, "quiet")
    lines = link.makefile("rb")
    while True:
        before = clocks()
        link.sendall(b"PING\r\n")
        while (line := next(lines)) != b"PONG\r\n":
            if line == b"PING\r\n":
                link.sendall(b"PONG\r\n")
        pause.value = max(
            pause.value, min(end - start for start, end in zip(before, clocks())) / 1e6
        )
        time.sleep(0.001)


class Client:
    """A client of the busy account. It counts deliveries, and acknowledges none by itself."""

    def __init__(self, link):
        self.link, self.responses, self.sending = link, queue.SimpleQueue(), threading.Lock()
        self.deliveries, self.last_ack_subject = 0, None
        self.send("SUB inbox inbox\r\nSUB jobs jobs\r\n")
        threading.Thread(target=self.read, daemon=True).start()

    def send(self, text):
        with self.sending:
            self.link.sendall(text.encode())

    def read(self):
        with contextlib.suppress(OSError), self.link.makefile("rb", 1 << 20) as lines:
            for line in lines:
                verb, *fields = line.split()
                body = lines.read(int(fields[-1]) + 2) if verb.endswith(b"MSG") else None
                if verb == b"PING":
                    self.send("PONG\r\n")
                elif verb == b"PONG":
                    self.responses.put({})
                elif body and fields[1] == b"jobs":
                    self.deliveries, self.last_ack_subject = self.deliveries + 1, fields[2]
                elif body:
                    self.responses.put(
                        {"error": body} if verb == b"HMSG" else json.loads(body.strip() or "{}")
                    )

    def response(self, seconds=TIMEOUT_SECONDS):
        response = self.responses.get(timeout=seconds)
        if "error" in response:
            raise Failed(f"the server responds with {response['error']}")
        return response

    def api(self, call, **body):
        self.send(request(f"$JS.API.{call}", **body))
        return self.response()

    def retry(self, subject, **body):
        """Repeats a request until it succeeds, because its stream or the cluster may have no leader yet."""

        def succeeds():
            self.send(request(subject, **body))
            with contextlib.suppress(Failed, queue.Empty):
                return self.response(15)

        wait_until(succeeds)

    def repeat(self, count, line, flush="PING\r\n"):
        """Sends `line(number)` for `count` numbers, and waits for the response to `flush` now and then."""
        for first in range(0, count, 2000):
            self.send("".join(map(line, range(first, min(first + 2000, count)))) + flush)
            self.response()

    def fill(self, count, subject="s.x", headers="", **config):
        """Creates the stream S. `{}` in the subject or the headers stands for a message's number."""

        def line(number):
            block = f"NATS/1.0\r\n{headers.format(number)}\r\n\r\n" if headers else ""
            return f"HPUB {subject.format(number)} {len(block)} {len(block)}\r\n{block}\r\n"

        self.retry("$JS.API.STREAM.CREATE.S", name="S", subjects=["s.>"], **config)
        self.repeat(count, line, request("s.last"))

    def consume(self, count, **fields):
        """Creates or updates the consumer C, and waits for `count` more deliveries."""
        wanted = self.deliveries + count
        config = {
            "durable_name": "C",
            "deliver_subject": "jobs",
            "ack_policy": "explicit",
            "max_ack_pending": -1,
            "ack_wait": HOUR,
        }
        self.api("CONSUMER.CREATE.S.C", stream_name="S", config={**config, **fields})
        wait_until(lambda: self.deliveries >= wanted)


class MqttClient:
    def __init__(self, servers, name, is_clean=True):
        self.link = servers.running.enter_context(
            socket.create_connection(("127.0.0.1", servers.mqtt_port), TIMEOUT_SECONDS)
        )
        self.input = self.link.makefile("rb")
        self.send(
            0x10,
            mqtt_text("MQTT")
            + bytes([4, 0xC0 | 2 * is_clean, 0, 0])
            + mqtt_text(name)
            + 2 * mqtt_text("busy"),
        )
        self.receive()

    def send(self, kind, body=b""):
        head, length = [kind], len(body)
        while length >= 128:
            head.append(length & 127 | 128)
            length >>= 7
        self.link.sendall(bytes([*head, length]) + body)

    def subscribe(self, filters, qos=0):
        self.send(0x82, b"\0\1" + b"".join(mqtt_text(name) + bytes([qos]) for name in filters))

    def receive(self):
        """Skips one packet."""
        if not self.input.read(1):
            raise Failed("the server has closed an MQTT connection")
        length = 0
        for shift in range(0, 28, 7):
            byte = self.input.read(1)[0]
            length |= (byte & 127) << shift
            if byte < 128:
                break
        self.input.read(length)

    def close(self):
        self.link.shutdown(socket.SHUT_RDWR)


def mqtt_text(text):
    return struct.pack(">H", len(text)) + text.encode()


def request(subject, **body):
    text = json.dumps(body) if body else ""
    return f"PUB {subject} inbox {len(text)}\r\n{text}\r\n"


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"a step did not end within {TIMEOUT_SECONDS} s")
        time.sleep(0.05)


def scene(*steps, servers=1):
    return lambda play: SCENES.setdefault(play.__name__.replace("_", "-"), (play, steps, servers))


@scene("grow", "restart", "delete")
def ids(servers, scaled):
    """2 million message ids"""
    yield servers.client.fill(scaled(2e6), headers="Nats-Msg-Id: {}", duplicate_window=HOUR)
    yield servers.reload_stream()
    yield servers.client.api("STREAM.DELETE.S")


@scene("grow", "step_down", servers=3)
def leader_change(servers, scaled):
    """2 million message ids on three replicas"""
    yield servers.client.fill(
        scaled(2e6), headers="Nats-Msg-Id: {}", duplicate_window=HOUR, num_replicas=3
    )
    servers.client.api("STREAM.LEADER.STEPDOWN.S")
    time.sleep(1)
    yield servers.client.retry("s.last")


@scene("grow", "restart", "purge")
def ttls(servers, scaled):
    """a million messages with a TTL"""
    yield servers.client.fill(scaled(1e6), headers="Nats-TTL: 1h", allow_msg_ttl=True)
    yield servers.reload_stream()
    yield servers.client.api("STREAM.PURGE.S")


@scene("grow", "restart", "delete")
def schedules(servers, scaled):
    """500,000 schedules"""
    headers = "Nats-Schedule: @at 2099-01-01T00:00:00Z\r\nNats-Schedule-Target: s.due"
    yield servers.client.fill(scaled(5e5), "s.{}", headers, allow_msg_schedules=True)
    yield servers.reload_stream()
    yield servers.client.api("STREAM.DELETE.S")


@scene("grow", "restart", "purge")
def pending(servers, scaled):
    """a million unacknowledged messages"""
    servers.client.fill(scaled(1e6))
    yield servers.client.consume(scaled(1e6))
    yield servers.reload_stream()
    yield servers.client.api("STREAM.PURGE.S")


@scene("grow", "expire", "ack_all")
def redeliveries(servers, scaled):
    """a million messages whose ack waits end together"""
    client = servers.client
    client.fill(scaled(1e6))
    yield client.consume(scaled(1e6), ack_policy="all")
    last = client.last_ack_subject.decode()
    yield client.consume(
        scaled(1e6), ack_policy="all", ack_wait=SECOND, backoff=[SECOND, HOUR], max_deliver=9
    )
    client.send(request(last))
    client.response()
    yield client.api("CONSUMER.INFO.S.C")


@scene("grow", "restart", "delete")
def keys(servers, scaled):
    """500,000 busy keys of a consumer with `ringmesh.order_by`, which nats-server ignores"""
    servers.client.fill(scaled(5e5), "s.{}")
    yield servers.client.consume(
        scaled(5e5), max_ack_pending=10**6, metadata={"ringmesh.order_by": "subject"}
    )
    yield servers.reload_stream()
    yield servers.client.api("CONSUMER.DELETE.S.C")


@scene("grow", "restart", "purge", "delete")
def consumers(servers, scaled):
    """20,000 consumers of one stream"""
    servers.client.fill(1, max_consumers=scaled(2e4))
    for first in range(0, scaled(2e4), 100):
        for number in range(first, first + 100):
            config = {
                "durable_name": f"c{number}",
                "filter_subject": f"s.{number}",
                "ack_policy": "explicit",
            }
            servers.client.send(
                request(f"$JS.API.CONSUMER.CREATE.S.c{number}", stream_name="S", config=config)
            )
        for _ in range(100):
            servers.client.response()
    yield
    yield servers.reload_stream()
    yield servers.client.api("STREAM.PURGE.S")
    yield servers.client.api("STREAM.DELETE.S")


@scene("distinct", "identical", "imported", "close")
def subscriptions(servers, scaled):
    """three times 500,000 subscriptions of one client"""
    yield servers.client.repeat(scaled(5e5), "SUB a.{0} a{0}\r\n".format)
    yield servers.client.repeat(scaled(5e5), "SUB b b{0}\r\n".format)
    yield servers.client.repeat(scaled(5e5), "SUB news.{0} c{0}\r\n".format)
    servers.client.link.shutdown(socket.SHUT_RDWR)
    yield time.sleep(3)


@scene("connect", "close")
def connections(servers, scaled):
    """15,000 connections"""
    with contextlib.ExitStack() as links:
        for _ in range(scaled(15_000)):
            links.enter_context(connect(servers.port, "busy")).sendall(b"SUB work workers 1\r\n")
        yield
    yield


@scene("subscribe", "resume", "close")
def mqtt_filters(servers, scaled):
    """24 persistent MQTT sessions with 9,000 filters each"""
    clients = [MqttClient(servers, f"c{number}", is_clean=False) for number in range(24)]
    for client in clients:
        client.subscribe(f"{number}/#" for number in range(scaled(9000)))
    yield [client.receive() for client in clients]
    clients = [MqttClient(servers, f"c{number}", is_clean=False) for number in range(24)]
    yield
    yield [client.close() for client in clients]


@scene("connect", "close")
def mqtt_sessions(servers, scaled):
    """900 clean MQTT sessions, each with a subscription of QoS 1"""
    clients = [MqttClient(servers, f"c{number}") for number in range(scaled(900))]
    for number, client in enumerate(clients):
        client.subscribe([f"device/{number}"], qos=1)
    yield [client.receive() for client in clients]
    yield [client.close() for client in clients]


@scene("grow", "subscribe")
def mqtt_retained(servers, scaled):
    """50,000 retained MQTT messages"""
    client = MqttClient(servers, "c")
    for first in range(0, scaled(5e4), 100):
        for number in range(first, first + 100):
            client.send(
                0x33, mqtt_text(f"state/{number}") + struct.pack(">H", number - first + 1) + b"on"
            )
        for _ in range(100):
            client.receive()
    yield
    client.subscribe(["state/+"])
    yield [client.receive() for _ in range(1 + scaled(5e4))]
