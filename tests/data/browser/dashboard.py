"""Tests the dashboard in headless Chromium against a live cluster of three servers.

    dashboard.py BROKER CHROMIUM [DIRECTORY]     saves screenshots in DIRECTORY, if given
"""
import base64
import contextlib
import fcntl
import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

sys.dont_write_bytecode = True
sys.path.append(str(pathlib.Path(__file__).resolve().parents[2]))
import launcher

TIMEOUT = 90
HOSTILE = '<img src=x onerror="window.pwned=1">'


def wait_for(what, probe):
    """Polls until `probe` returns a true value. The time is reported, and not asserted."""
    began = time.monotonic()
    while not (found := probe()):
        assert time.monotonic() - began < TIMEOUT, f"timed out waiting for {what}"
        time.sleep(0.1)
    print(f"{what}: {time.monotonic() - began:.1f} s", flush=True)
    return found


class Server(launcher.Server):
    def __init__(self, stack, broker, home, name, seed):
        super().__init__(home, name)
        flags = ["-n", name, "-a", "127.0.0.1", "-p", "-1", "-m", "-1", "-js", "-sd", home / name]
        flags += ["--cluster", "nats://127.0.0.1:-1", "--cluster_name", "shop"]
        flags += ["--routes", f"nats://{seed.address('route')}"] if seed else []
        stack.callback(self.kill)
        self.spawn([broker, *flags])
        self.await_ready()


def spawn(stack, command, **options):
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, **options)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


class Client:
    def __init__(self, server, name, *subjects):
        self.socket = socket.create_connection(("127.0.0.1", server.port("client")), TIMEOUT)
        self.input, self.requests = self.socket.makefile("rb"), 0
        self.send(f"CONNECT {json.dumps({'name': name, 'verbose': False, 'headers': True, 'no_responders': True})}\r\n")
        self.send("".join(f"SUB {subject} {subject}\r\n" for subject in subjects) + "PING\r\n")
        while self.input.readline() != b"PONG\r\n":
            pass

    def send(self, text):
        self.socket.sendall(text.encode())

    def publish(self, subject, body, count=1, reply=""):
        self.send(f"PUB {subject} {reply} {len(body)}\r\n{body}\r\n" * count)

    def api(self, call, request):
        """Whether a JetStream request succeeds."""
        self.publish(f"$JS.API.{call}", json.dumps(request), reply="inbox")
        while not (line := self.input.readline()).startswith((b"MSG", b"HMSG")):
            assert line, "connection closed"
            if line == b"PING\r\n":
                self.send("PONG\r\n")
        body = self.input.read(int(line.split()[-1]) + 2)
        return line.startswith(b"MSG") and "error" not in json.loads(body)


def in_background(step):
    def run():
        with contextlib.suppress(OSError):
            while True:
                step()
    threading.Thread(target=run, daemon=True).start()


class Browser:
    """Drives Chromium through the DevTools protocol, on descriptors 3 and 4."""

    def __init__(self, stack, program, home):
        (commands, self.output), (self.input, responses) = os.pipe(), os.pipe()
        ends = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (commands, responses)]
        flags = ["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync", "--hide-scrollbars",
                 "--disable-background-networking", "--disable-component-update", "--remote-debugging-pipe",
                 "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", f"--user-data-dir={home}/profile"]
        flags += ["--no-sandbox"] if os.geteuid() == 0 else []
        redirect = f'exec "$@" 3<&{ends[0]} 4>&{ends[1]}'
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        spawn(stack, ["bash", "-c", redirect, "bash", program, *flags], pass_fds=ends, **quiet)
        for end in commands, responses, *ends:
            os.close(end)
        self.buffer, self.calls, self.session, self.events = b"", 0, {}, []
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self.session = {"sessionId": self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]}
        for domain in "Network", "Runtime", "Log":
            self.call(f"{domain}.enable")

    def call(self, method, **params):
        self.calls += 1
        os.write(self.output, json.dumps({"id": self.calls, "method": method, "params": params, **self.session}).encode() + b"\0")
        while True:
            while b"\0" not in self.buffer:
                data = os.read(self.input, 1 << 20)
                assert data, "Chromium has exited"
                self.buffer += data
            text, self.buffer = self.buffer.split(b"\0", 1)
            message = json.loads(text)
            if message.get("id") == self.calls:
                return message.get("result", {})
            self.events.append(message)

    def evaluate(self, expression):
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True).get("result", {}).get("value")

    def expect(self, what, selector, pattern):
        text = lambda: self.evaluate(f"document.querySelector('{selector}')?.textContent") or ""
        wait_for(what, lambda: re.search(pattern, text()))

    def resize(self, width, height):
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        fits = "document.documentElement.scrollWidth <= innerWidth && innerWidth"
        wait_for(f"layout at {width} px", lambda: self.evaluate(fits) == width)

    def screenshot(self, directory, name):
        if directory:
            time.sleep(1)
            (directory / f"{name}.png").write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


def start_traffic(server):
    admin = Client(server, "admin", "inbox")
    stream = {"name": "ORDERS", "subjects": ["orders.>"], "num_replicas": 3, "max_msgs": 100_000}
    wait_for("stream", lambda: admin.api("STREAM.CREATE.ORDERS", stream))
    consumer = {"stream_name": "ORDERS", "config": {"durable_name": "billing", "ack_policy": "explicit"}}
    wait_for("consumer", lambda: admin.api("CONSUMER.CREATE.ORDERS.billing", consumer))
    publisher, subscriber = Client(server, "checkout"), Client(server, "pricing", "quotes.>")

    def publish():
        publisher.publish("quotes.eur", "x" * 64, 20)
        publisher.publish("orders.new", "x" * 256)
        time.sleep(0.01)
    in_background(publish)
    in_background(lambda: subscriber.input.read(4096) or time.sleep(1))


def run(stack, broker, chromium, home, shots):
    servers = []
    for name in "n1", "n2", "n3":
        servers.append(Server(stack, broker, home, name, servers[0] if servers else None))
    start_traffic(servers[0])
    browser, origin = Browser(stack, chromium, home), f"http://127.0.0.1:{servers[0].port('monitor')}/"
    browser.resize(1280, 1100)
    browser.call("Page.navigate", url=origin + "ui")
    browser.expect("latency", "#totals dd", r"\d [nµm]?s")
    browser.expect("busiest connections", "#busiest", "checkout")
    browser.expect("replicas", "#streams", r"ORDERS.*R3, leader n\d")
    browser.expect("consumers", "#streams", r"billing|1 on n\d")
    browser.expect("round-trip times", "#cluster", r"sn2.*sn3")

    stalled = Client(servers[0], "analytics", "ticks.>")
    flood = Client(servers[0], "feed")
    threading.Thread(target=lambda: flood.publish("ticks.all", "x" * 50_000, 400), daemon=True).start()
    browser.expect("stalled subscriber", "#incidents", r"analytics.*ticks\.all")
    if shots:
        time.sleep(30)
    browser.screenshot(shots, "desktop")

    hostile = Client(servers[0], HOSTILE)
    browser.expect("hostile name", "#busiest", re.escape(HOSTILE))
    assert not browser.evaluate("window.pwned || document.querySelector('main img') !== null")
    # Its connections stay open, as they do when a network drops their packets.
    servers[2].process.send_signal(signal.SIGSTOP)
    browser.expect("silent route", "#cluster", r"silent for [\d.]+ sn3")
    servers[2].process.kill()
    browser.expect("cut route", "#cluster", "missing")
    browser.resize(390, 2050)
    browser.screenshot(shots, "phone")

    events = lambda method: [event["params"] for event in browser.events if event.get("method") == method]
    urls = {event["request"]["url"] for event in events("Network.requestWillBeSent")}
    assert urls and all(url.startswith((origin, "data:")) for url in urls), urls
    assert not events("Runtime.exceptionThrown"), events("Runtime.exceptionThrown")
    assert not [event for event in events("Log.entryAdded") if event["entry"]["source"] == "security"]
    servers[0].process.kill()
    browser.expect("lost server", "#health", "unreachable")
    del stalled, hostile


if __name__ == "__main__":
    broker, chromium, *shots = sys.argv[1:]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home, contextlib.ExitStack() as stack:
        run(stack, broker, chromium, pathlib.Path(home), pathlib.Path(shots[0]) if shots else None)
