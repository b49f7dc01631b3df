"""The server processes of one implementation."""

import contextlib
import pathlib
import re
import shutil
import signal
import subprocess
import tempfile

import launcher

from .config import Config
from .plan import is_leaf
from .polling import TIMEOUT_SECONDS, Stalled, poll_until

LISTENERS = ("client", "monitor", "websocket", "mqtt", "route", "leaf", "gateway")
# The state of a listening socket in /proc/net/tcp.
TCP_LISTEN = "0A"


class Deployment:
    def __init__(self, binary, plan, tenants):
        self.plan = plan
        self.home = pathlib.Path(tempfile.mkdtemp(prefix="differential-", dir=store_root()))
        self.servers = {name: Server(binary, self.home, name) for name in plan.servers}
        shards = 3 if plan.topology == "sharded" else 1
        extra = {} if is_reference(binary) else {"shards": shards}
        self.config = Config(plan, tenants, self.home, self.address, extra)

    def address(self, server, listener):
        return self.servers[server].address(listener)

    def start(self):
        for name, server in self.servers.items():
            server.config.write_text(self.config.render(name))
            server.start()

    def await_ready(self):
        for name, server in self.servers.items():
            poll_until(
                lambda: server.monitor("healthz"), f"{name} is not healthy", 2 * TIMEOUT_SECONDS
            )
        # Interest can take a detour until the last link is up, so barriers do not imply this.
        if leaves := sum(map(is_leaf, self.servers)) * len(self.config.accounts):
            hub = self.servers["hub"]
            poll_until(
                lambda: hub.monitor("leafz").get("leafnodes") == leaves, "leaf nodes are missing"
            )

    def listeners(self):
        return {name: server.listeners() for name, server in self.servers.items()}

    def restart(self, name):
        self.servers[name].stop()
        self.servers[name].start()
        self.await_ready()

    def reload(self, tenant):
        self.config.switch_variant(tenant)
        for name, server in self.servers.items():
            server.reload(self.config.render(name))

    def check_running(self):
        for server in self.servers.values():
            server.check_running()

    def close(self):
        for server in self.servers.values():
            server.close()
        shutil.rmtree(self.home)


class Server(launcher.Server):
    def __init__(self, binary, home, name):
        super().__init__(home, name, reserved=LISTENERS)
        self.binary = binary

    def start(self):
        self.spawn([self.binary, "-c", self.config])
        self.await_ready()

    def stop(self):
        self.process.terminate()
        try:
            self.process.wait(2 * TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            raise self.failure("does not stop") from None

    def reload(self, text):
        def outcomes():
            self.check_running()
            return re.findall("Reloaded server configuration|Failed to reload.*", self.read_log())

        before = len(outcomes())
        self.config.write_text(text)
        self.process.send_signal(signal.SIGHUP)
        poll_until(lambda: len(outcomes()) > before, f"{self.name} does not reload")
        if (outcome := outcomes()[-1]).startswith("Failed"):
            raise Stalled(outcome)

    def listeners(self):
        """The listening TCP sockets, each as its host and the purpose of its port."""
        purposes = {self.port(listener): listener for listener in LISTENERS}
        process, files, found = pathlib.Path(f"/proc/{self.process.pid}"), set(), set()
        for descriptor in (process / "fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                files.add(str(descriptor.readlink()))
        for table in (process / "net").glob("tcp*"):
            for fields in map(str.split, table.read_text().splitlines()):
                if fields[3] == TCP_LISTEN and f"socket:[{fields[9]}]" in files:
                    host, port = fields[1].split(":")
                    found.add(f"{host} {purposes.get(int(port, 16), int(port, 16))}")
        return sorted(found)

    def monitor(self, endpoint):
        self.check_running()
        return super().monitor(endpoint, TIMEOUT_SECONDS)


def is_reference(binary):
    return pathlib.Path(binary).name == "nats-server"


def store_root():
    """Memory if there is enough: only Ringmesh syncs every write, so a busy disk would skew."""
    memory = pathlib.Path("/dev/shm")
    return memory if memory.is_dir() and shutil.disk_usage(memory).free >= 4 * 2**30 else None
