"""Tests the dashboard in headless Chromium against a live cluster of three servers.

    dashboard.py BROKER CHROMIUM failure|faults|scale

With SCREENSHOTS=DIRECTORY, it saves each view at two widths and in both colour schemes.
"""

import base64
import contextlib
import fcntl
import json
import os
import pathlib
import re
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse

sys.dont_write_bytecode = True
sys.path.append(str(pathlib.Path(__file__).resolve().parents[2]))
import launcher

TIMEOUT = 90
HOSTILE = '<img src=x onerror="window.pwned=1">'
HOSTILE_STREAM = '<img"onerror=pwned=1#?%'
PAYLOAD = "confidential"
# A busy machine really does pause the servers, which the page would report as further problems.
WITHOUT_PAUSES = """{
  const json = Response.prototype.json;
  Response.prototype.json = async function () {
    const body = await json.call(this);
    for (const { data } of body.servers) {
      if (data?.incidents) data.incidents = data.incidents.filter(({ type }) => type !== "pause");
      for (const stage of data?.stages ?? []) if (stage.stage === "turn") delete stage.last_minute.max_us;
    }
    return body;
  };
}"""


def wait_for(what, probe, began=None):
    """Polls until `probe` returns a true value. The time is reported, and not asserted."""
    began = began or time.monotonic()
    while not (found := probe()):
        assert time.monotonic() - began < TIMEOUT, f"timed out waiting for {what}"
        time.sleep(0.1)
    if what:
        print(f"{what}: {time.monotonic() - began:.1f} s", flush=True)
    return found


class Server(launcher.Server):
    def __init__(self, stack, broker, home, name, seed, config):
        super().__init__(home, name)
        self.config.write_text(f"server_tags: [{name}]\n{config}\n")
        flags = [
            "-c",
            self.config,
            "-n",
            name,
            "-a",
            "127.0.0.1",
            "-p",
            "-1",
            "-m",
            "-1",
            "-js",
            "-sd",
            home / name,
        ]
        flags += ["--cluster", "nats://127.0.0.1:-1", "--cluster_name", "shop"]
        flags += ["--routes", f"nats://{seed.address('route')}"] if seed else []
        stack.callback(self.kill)
        self.spawn([broker, *flags])
        self.await_ready()

    def page(self, path):
        return f"http://{self.address('monitor')}/ui#/{path}"


def spawn(stack, command, **options):
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, **options)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


class Client:
    def __init__(self, server, name, *subjects, **login):
        self.socket = socket.create_connection(("127.0.0.1", server.port("client")), TIMEOUT)
        self.input, self.requests = self.socket.makefile("rb"), 0
        self.send(
            f"CONNECT {json.dumps({'name': name, 'verbose': False, 'headers': True, 'no_responders': True, **login})}\r\n"
        )
        self.send("".join(f"SUB {subject} {subject}\r\n" for subject in subjects) + "PING\r\n")
        while self.input.readline() != b"PONG\r\n":
            pass

    def send(self, text):
        self.socket.sendall(text.encode())

    def publish(self, subject, body, count=1, reply=""):
        self.send(f"PUB {subject} {reply} {len(body)}\r\n{body}\r\n" * count)

    def respond(self, body):
        """Reads messages in the background, and responds to those that have a reply subject."""

        def step():
            words = self.input.readline().decode().split()
            if not words:
                raise ConnectionError
            if words[0] == "PING":
                self.send("PONG\r\n")
            elif words[0] in ("MSG", "HMSG"):
                self.input.read(int(words[-1]) + 2)
                if words[0] == "MSG" and len(words) == 5:
                    self.publish(words[3], body)

        in_background(step)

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

    def __init__(self, stack, program, home, shows_pauses=False):
        self.shows_pauses = shows_pauses
        (commands, self.output), (self.input, responses) = os.pipe(), os.pipe()
        ends = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (commands, responses)]
        flags = [
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-sync",
            "--hide-scrollbars",
            "--disable-background-networking",
            "--disable-component-update",
            "--remote-debugging-pipe",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            f"--user-data-dir={home}/profile",
        ]
        flags += ["--no-sandbox"] if os.geteuid() == 0 else []
        redirect = f'exec "$@" 3<&{ends[0]} 4>&{ends[1]}'
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        spawn(stack, ["bash", "-c", redirect, "bash", program, *flags], pass_fds=ends, **quiet)
        for end in commands, responses, *ends:
            os.close(end)
        self.buffer, self.calls, self.session, self.events = b"", 0, {}, []
        self.add_tab("about:blank")

    def add_tab(self, url):
        """Opens a window, and returns the session that later calls address."""
        self.session = {}
        target = self.call("Target.createTarget", url="about:blank", newWindow=True)["targetId"]
        self.session = {
            "sessionId": self.call("Target.attachToTarget", targetId=target, flatten=True)[
                "sessionId"
            ]
        }
        for domain in "Network", "Runtime", "Log", "Page":
            self.call(f"{domain}.enable")
        if not self.shows_pauses:
            self.call("Page.addScriptToEvaluateOnNewDocument", source=WITHOUT_PAUSES)
        self.open(url)
        return self.session

    def open(self, url):
        self.call("Page.navigate", url=url)

    def click(self, selector):
        self.evaluate(f"document.querySelector('{selector}').click()")

    def call(self, method, **params):
        self.calls += 1
        os.write(
            self.output,
            json.dumps(
                {"id": self.calls, "method": method, "params": params, **self.session}
            ).encode()
            + b"\0",
        )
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
        return (
            self.call("Runtime.evaluate", expression=expression, returnByValue=True)
            .get("result", {})
            .get("value")
        )

    def expect(self, what, selector, pattern, began=None):
        text = lambda: self.evaluate(f"document.querySelector('{selector}')?.textContent") or ""
        try:
            wait_for(what, lambda: re.search(pattern, text()), began)
        except AssertionError as error:
            exceptions = [
                event for event in self.events if event.get("method") == "Runtime.exceptionThrown"
            ]
            raise AssertionError(
                f"{self.evaluate('document.body.textContent')}\n{exceptions[:1]}"
            ) from error

    def resize(self, width, height):
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )
        fits = "document.documentElement.scrollWidth <= innerWidth && innerWidth"
        wait_for(None, lambda: self.evaluate(fits) == width)

    def capture(self, path, width, scheme):
        """Saves a picture of the whole page."""
        self.call(
            "Emulation.setEmulatedMedia",
            features=[{"name": "prefers-color-scheme", "value": scheme}],
        )
        self.resize(width, 400)
        self.resize(width, self.evaluate("document.documentElement.scrollHeight"))
        time.sleep(0.3)
        pathlib.Path(path).write_bytes(
            base64.b64decode(self.call("Page.captureScreenshot")["data"])
        )

    def screenshot(self, name):
        if directory := os.environ.get("SCREENSHOTS"):
            for width, scheme in (390, "dark"), (390, "light"), (1280, "dark"), (1280, "light"):
                self.capture(f"{directory}/{name}-{width}-{scheme}.png", width, scheme)


class Cluster:
    """Three servers, with streams and light traffic through each of them."""

    def __init__(self, stack, broker, home, config=""):
        self.servers = []
        for name in "n1", "n2", "n3":
            self.servers.append(
                Server(stack, broker, home, name, self.servers[0] if self.servers else None, config)
            )
        self.admin = Client(self.servers[0], "admin", "inbox")

    def add_stream(self, name, subject, consumers=(), **options):
        stream = {
            "name": name,
            "subjects": [subject],
            "num_replicas": 3,
            "max_msgs": 100_000,
            **options,
        }
        wait_for(None, lambda: self.admin.api(f"STREAM.CREATE.{name}", stream))
        for consumer in consumers:
            request = {
                "stream_name": name,
                "config": {"durable_name": consumer, "ack_policy": "explicit"},
            }
            wait_for(
                None,
                lambda consumer=consumer, request=request: self.admin.api(
                    f"CONSUMER.CREATE.{name}.{consumer}", request
                ),
            )

    def start_traffic(self, rounds_per_second):
        self.add_stream("ORDERS", "orders.>", ["billing", "shipping"])
        self.add_stream("EVENTS", "events.>", ["analytics"])
        # It has a lag, which is no problem because it is paused.
        until = {"pause_until": "2200-01-01T00:00:00Z"}
        wait_for(None, lambda: self.admin.api("CONSUMER.PAUSE.EVENTS.analytics", until))
        first, second, third = self.servers
        for server, stream, consumer in (
            (second, "ORDERS", "billing"),
            (third, "ORDERS", "shipping"),
        ):
            worker = Client(server, consumer, f"pulled.{consumer}")
            worker.respond("")

            # A pull request ends with its stream's leader, so a worker keeps renewing it.
            def pull(worker=worker, stream=stream, consumer=consumer):
                request = json.dumps({"batch": 1_000_000, "expires": 2 * 10**9})
                subject = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"
                worker.publish(subject, request, reply=f"pulled.{consumer}")
                time.sleep(1)

            in_background(pull)
        for server in second, third:
            service = Client(server, "pricing", "quotes.>")
            service.send("SUB price.get pricing price\r\n")
            service.respond("42")
        checkout, feed = Client(first, "checkout", "prices"), Client(second, "feed")
        checkout.respond("")
        feed.respond("")

        def publish():
            feed.publish("quotes.eur", "x" * 64, 10)
            checkout.publish("price.get", "sku", reply="prices")
            checkout.publish("orders.new", "x" * 256)
            checkout.publish("events.click", "x" * 64)
            time.sleep(1 / rounds_per_second)

        in_background(publish)


def check_isolation(browser, servers):
    origins = (*(server.page("").removesuffix("ui#/") for server in servers), "data:")
    events = lambda method: [
        event["params"] for event in browser.events if event.get("method") == method
    ]
    requests = [event["request"] for event in events("Network.requestWillBeSent")]
    assert requests and all(
        request["url"].startswith(origins) and request["method"] == "GET" for request in requests
    ), requests
    assert not events("Runtime.exceptionThrown"), events("Runtime.exceptionThrown")
    assert not [
        event for event in events("Log.entryAdded") if event["entry"]["source"] == "security"
    ]


def failure(stack, broker, chromium, home):
    cluster = Cluster(stack, broker, home)
    first, second, third = cluster.servers
    cluster.start_traffic(10)
    cluster.add_stream("SINGLE", "single", num_replicas=1, placement={"tags": ["n3"]})
    cluster.add_stream(HOSTILE_STREAM, "hostile", ["__proto__"])
    hostile = Client(third, HOSTILE, "secret")
    hostile.publish("hostile", PAYLOAD)
    browser = Browser(stack, chromium, home)
    browser.resize(1280, 1000)

    browser.open(first.page(""))
    browser.expect(
        "all servers", "#servers", r"n1.*healthy.*MiB.*free.*n2.*healthy.*MiB.*n3.*healthy.*MiB"
    )
    browser.expect("latency", "#totals", r"p99[\d.]+ [nµm]?s")
    browser.expect("lag", "#consumers", r"analytics pausedEVENTS[1-9]")
    browser.expect("services", "#services", r"price\.getpricing.*\d [µm]?s")
    browser.screenshot("overview")
    browser.evaluate("search.value = 'ONERROR'; search.dispatchEvent(new Event('input'))")
    browser.expect("search for a stream", "#streams", re.escape(HOSTILE_STREAM))
    browser.expect("search on another server", "#connections", re.escape(HOSTILE))
    browser.screenshot("search")
    browser.click("#connections td a")
    browser.expect("connection", "#subscriptions", "secret")
    browser.screenshot("connection")
    browser.open(first.page("stream/%24G/" + urllib.parse.quote(HOSTILE_STREAM, safe="")))
    browser.expect("stream", "#configuration", "subjectshostile")
    browser.expect("its consumers", "#consumers", "__proto__")
    assert PAYLOAD not in browser.evaluate("document.body.textContent")
    assert not browser.evaluate("window.pwned || document.querySelector('main img') !== null")
    browser.screenshot("stream")
    browser.click("#consumers td a")
    browser.expect("consumer", "#totals", "Lag1not delivered")
    browser.expect("its backlog", "#problems", r"__proto__ is [\d.]+ s behind: nobody works for it")
    browser.screenshot("consumer")
    wait_for(None, lambda: cluster.admin.api(f"STREAM.PURGE.{HOSTILE_STREAM}", {}))
    browser.open(first.page("server/n2"))
    browser.expect("server", "#connections", "feed")
    browser.screenshot("server")

    stalled, flood = Client(second, "reports", "ticks.>"), Client(second, "flood")
    threading.Thread(
        target=lambda: flood.publish("ticks.all", "x" * 50_000, 400), daemon=True
    ).start()
    browser.open(first.page("incidents"))
    browser.expect("stalled subscriber", "#incidents", r"reports.*ticks\.all")
    stalled.socket.shutdown(socket.SHUT_RDWR)

    # Its connections stay open, as they do when a network drops their packets.
    browser.open(first.page("network"))
    browser.expect("routes", "#routes", r"n3n2connected")
    third.process.send_signal(signal.SIGSTOP)
    browser.expect("frozen server", "#problems", r"not respondingn3")
    browser.screenshot("network")
    third.process.send_signal(signal.SIGCONT)

    tabs = [(server, browser.add_tab(server.page(""))) for server in (first, second)]
    for _, browser.session in tabs:
        browser.expect("recovery", "#health", "healthy")
    third.process.kill()
    killed = time.monotonic()
    for server, browser.session in tabs:
        browser.expect(
            f"killed server on {server.name}", "#problems", r"offlinen3 is offline", killed
        )
        browser.expect(
            f"lost stream on {server.name}", "#streams", r"SINGLEunavailablen3: offline", killed
        )
        browser.expect(
            f"degraded stream on {server.name}",
            "#streams",
            r"ORDERS(degraded|no leader)n1.*n2.*n3: offline",
            killed,
        )
    browser.expect("new leaders", "#problems", "degraded3 streams", killed)
    browser.expect(
        "wait", "#problems", r"waiting stream.*SINGLE' waits for server 'n3'.*peer-remove"
    )
    browser.resize(390, 800)
    assert browser.evaluate(
        "[...document.querySelectorAll('#streams .chip')].every((chip) => chip.getBoundingClientRect().right < 390)"
    )
    browser.screenshot("failure")
    second.process.kill()
    browser.expect("lost origin", "#health", "unreachable")
    check_isolation(browser, cluster.servers)


def faults(stack, broker, chromium, home):
    cluster = Cluster(stack, broker, home)
    admin, page = cluster.admin, cluster.servers[1].page
    cluster.add_stream("FULL", "full", retention="workqueue", discard="new", max_msgs=1)
    cluster.add_stream("JOBS", "jobs", metadata={"ringmesh.dead_letter_prefix": "dead"})
    wait_for(
        None,
        lambda: admin.api("STREAM.CREATE.COPY", {"name": "COPY", "mirror": {"name": "ORIGIN"}}),
    )
    config = {
        "durable_name": "worker",
        "ack_policy": "explicit",
        "deliver_subject": "work",
        "metadata": {"ringmesh.dead_letter": "true"},
    }
    wait_for(
        None,
        lambda: admin.api("CONSUMER.CREATE.JOBS.worker", {"stream_name": "JOBS", "config": config}),
    )
    Client(cluster.servers[0], "worker", "work").respond("+TERM")
    admin.publish("jobs", "job")
    admin.publish("full", "job", 2)
    browser = Browser(stack, chromium, home)
    browser.resize(1280, 1000)

    browser.open(page(""))
    browser.expect(
        "full stream", "#problems", r"rejects publishes1 stream: FULL \(maximum messages exceeded\)"
    )
    browser.expect(
        "broken mirror", "#problems", r"broken mirror1 stream: COPY \(ORIGIN: stream not found\)"
    )
    browser.expect(
        "dead letters", "#problems", r"blocked dead letters1 stream: JOBS / worker \(1 message"
    )
    browser.expect("consumers", "#consumers", r"worker blocked dead letters")
    browser.screenshot("faults")
    browser.open(page("stream/%24G/FULL"))
    browser.expect("stream", "#replicas", "Rejects publishesmaximum messages exceeded")
    browser.open(page("consumer/%24G/JOBS/worker"))
    browser.expect("consumer", "#totals", "Blocked dead letters1")
    browser.screenshot("blocked")

    wait_for(
        None, lambda: admin.api("STREAM.PURGE.FULL", {}) and admin.api("STREAM.PURGE.JOBS", {})
    )
    cluster.add_stream("ORIGIN", "origin")
    browser.expect("recovery", "#health", "healthy")
    check_isolation(browser, cluster.servers)


def scale(stack, broker, chromium, home):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    cluster = Cluster(stack, broker, home)
    for number in range(1000):
        cluster.add_stream(f"S{number}", f"s.{number}", [f"C{number}"], storage="memory")
    for number in range(10_000):
        client = stack.enter_context(
            socket.create_connection(("127.0.0.1", cluster.servers[number % 3].port("client")))
        )
        client.sendall(
            b'CONNECT {"verbose":false,"name":"device-%d"}\r\nSUB idle.%d 1\r\n' % (number, number)
        )
    browser, page = Browser(stack, chromium, home), cluster.servers[0].page
    browser.resize(1280, 1000)
    browser.open(page(""))
    browser.expect("totals", "#totals", r"Connections10,001.*Streams1,000")
    for path, selector, pattern in [
        ("streams?sort=name&page=20", "#streams", r"S999.*healthy.*951–1,000 of 1,000"),
        ("consumers", "#consumers", "1–50 of 1,000"),
        ("connections", "#connections", "9,701 more"),
        ("search?q=device-9998", "#connections", "device-9998n3"),
        ("consumer/%24G/S777/C777", "#configuration", "C777"),
    ]:
        browser.open(page(path))
        browser.expect(path, selector, pattern)
        assert browser.evaluate("document.querySelectorAll('*').length") < 3000, (
            "the size of the page is not bounded"
        )
        render = "{ const began = performance.now(); dispatchEvent(new Event('resize')); performance.now() - began }"
        print(f"{path}: renders in {browser.evaluate(render):.0f} ms", flush=True)
    browser.open(page("streams"))
    browser.expect("streams", "#streams", "of 1,000")
    cluster.servers[2].process.kill()
    browser.expect("killed server", "#problems", r"n3 is offline.*(degraded|no leader)\d")
    browser.screenshot("scale")
    check_isolation(browser, cluster.servers)


if __name__ == "__main__":
    broker, chromium, scene = sys.argv[1:]
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home,
        contextlib.ExitStack() as stack,
    ):
        {"failure": failure, "faults": faults, "scale": scale}[scene](
            stack, broker, chromium, pathlib.Path(home)
        )
