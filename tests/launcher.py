"""Server processes for the Python tests and for `scripts/`. Works with Ringmesh and nats-server."""

import contextlib
import functools
import http.client
import json
import os
import pathlib
import re
import socket
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
# Reached only if a server is broken, so it can be generous enough for a saturated machine.
TIMEOUT_SECONDS = 90
STOP_SECONDS = 10
LOG_LINES_SHOWN = 20
ANNOUNCEMENTS = {
    "client": "Listening for client connections",
    "route": "Listening for route connections",
    "monitor": "Starting http monitor",
}


class Failed(Exception):
    """A server or a tool did not do what its caller needs in order to continue."""


class Server:
    """A process that logs to `NAME.log` in `home`, and that can be started again after it ends.

    Each of the `reserved` listeners gets a port that the system picks and that survives restarts.
    """

    def __init__(self, home, name, reserved=()):
        self.name = name
        self.config = pathlib.Path(home, f"{name}.conf")
        self.log = pathlib.Path(home, f"{name}.log")
        self.reservations = {listener: reserve_port() for listener in reserved}
        self.process = None

    def spawn(self, command, log_mode="w", **options):
        """Starts the process without waiting for it. `options` go to `subprocess.Popen`."""
        with self.log.open(log_mode) as log:
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options
            )

    def await_ready(self):
        self.await_log("Server is ready")

    def await_log(self, text):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while text not in self.read_log():
            self.check_running()
            if time.monotonic() > deadline:
                raise self.failure(f"did not log {text!r} within {TIMEOUT_SECONDS} s")
            time.sleep(0.01)

    def port(self, listener):
        """The reserved port of a listener, or else the one that the ready server has logged."""
        if listener in self.reservations:
            return self.reservations[listener].getsockname()[1]
        return int(re.search(ANNOUNCEMENTS[listener] + r" on .*:(\d+)", self.read_log())[1])

    def address(self, listener):
        return f"127.0.0.1:{self.port(listener)}"

    def monitor(self, endpoint, seconds=30):
        """The JSON body of a successful monitoring response, or else an empty dictionary."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port("monitor"), seconds)
        try:
            connection.request("GET", f"/{endpoint}")
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else {}
        except OSError, http.client.HTTPException:
            return {}
        finally:
            connection.close()

    def read_log(self):
        return self.log.read_text(errors="replace")

    def check_running(self):
        if self.process.poll() is not None:
            raise self.failure(f"exited with {self.process.returncode}")

    def failure(self, symptom):
        """An exception that ends with the last lines of the log."""
        tail = self.read_log().splitlines()[-LOG_LINES_SHOWN:]
        return Failed("\n".join([f"{self.name} {symptom}", *tail]))

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def close(self):
        """Kills the process and releases its ports."""
        self.kill()
        for reservation in self.reservations.values():
            reservation.close()


def stop(*processes):
    """Terminates processes concurrently, and kills those that do not exit in time."""
    for process in processes:
        process.terminate()
    for process in processes:
        try:
            process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def reserve_port():
    """A socket that holds a port without listening, so that a server can still listen on it."""
    reservation = socket.socket()
    reservation.bind(("127.0.0.1", 0))
    # Set after `bind`, or two reservations could get the same port.
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return reservation


def build():
    """Builds Ringmesh as scripts/run does and returns its path, or exits with status 2."""
    command = ["cargo", "build", "--profile", "quick", "--package", "ringmesh"]
    command += ["--no-default-features", "--features", "mqtt,ringmesh-server/migrate"]
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).absolute()
    try:
        subprocess.run([*command, "--target-dir", target], cwd=ROOT, check=True)
    except FileNotFoundError:
        print("cargo is missing. Install Rust from https://rustup.rs", file=sys.stderr)
        sys.exit(2)
    except subprocess.CalledProcessError:
        sys.exit(2)
    return str(target / "quick" / "ringmesh")


def build_release(package):
    """Builds the executable of a package with the `release` profile, and returns its path."""
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).absolute()
    command = ["cargo", "build", "--release", "--package", package, "--target-dir", target]
    subprocess.run(command, cwd=ROOT, check=True)
    return str(target / "release" / package)


@functools.cache
def is_at_least(nats_server, release):
    """Whether a test may expect of this executable what nats-server does since `release`."""
    banner = subprocess.check_output([nats_server, "-v"], text=True)
    return parse_release(banner) >= parse_release(release)


def parse_release(text):
    return tuple(map(int, re.search(r"(\d+)\.(\d+)\.(\d+)", text).groups()))


def tool(name):
    """The path of a program of `scripts/tools`, which installs it if necessary."""
    return subprocess.check_output([ROOT / "scripts/tools", name], text=True).strip()


def newest_nats_server():
    """The nats-server that benchmarks compare with: `NATS_SERVER_BIN`, or the newest release.

    Only Go can build that release. Without a Go that is recent enough, this says so and returns
    the packaged release of the tests, which can be older.
    """
    if named := os.environ.get("NATS_SERVER_BIN"):
        return named
    with contextlib.suppress(subprocess.CalledProcessError):
        return tool("newest")
    try:
        packaged = tool("server")
    except subprocess.CalledProcessError as error:
        raise Failed("no nats-server to compare with: set NATS_SERVER_BIN") from error
    print(f"The newest nats-server cannot be built here; using {packaged}", file=sys.stderr)
    return packaged
