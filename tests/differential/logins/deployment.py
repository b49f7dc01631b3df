"""The server processes of one implementation, with their account files and their link."""

import contextlib
import os
import pathlib
import shutil
import tempfile
import time

from ..deployment import Server, store_root
from ..polling import poll_until
from .config import Config
from .registry import Registry
from .services import AccountServer, Relay

DAY_SECONDS = 24 * 3600
# The listener of a topology's link, the endpoint that monitors it, and the fields that list it.
LINKS = {
    "cluster": ("route", "routez", ["routes"]),
    "leaf": ("leaf", "leafz", ["leafs"]),
    "gateways": ("gateway", "gatewayz", ["outbound_gateways", "inbound_gateways"]),
}


class Deployment:
    def __init__(self, binary, reference, plan, response_timeout):
        self.plan, self.registry, self.response_timeout = plan, Registry(plan), response_timeout
        self.home = pathlib.Path(tempfile.mkdtemp(prefix="differential-", dir=store_root()))
        self.servers = {
            name: Server(
                reference if f"reference_{name}" in plan.setup else binary, self.home, name
            )
            for name in plan.servers
        }
        self.configs = {name: Config(self, server) for name, server in self.servers.items()}
        self.account_server = AccountServer(self.registry) if plan.authority == "url" else None
        self.relays = {
            name: Relay(server.port(LINKS[plan.topology][0]))
            for name, server in self.servers.items()
            if plan.topology in LINKS
        }

    @property
    def synchronizes(self):
        return self.plan.authority == "full" and len(self.servers) > 1

    @property
    def is_linked(self):
        return any(relay.is_open for relay in self.relays.values())

    def start(self, name, files):
        """The account `files` are "kept", "aged" by a day, or "restored" to the first ones."""
        config, server = self.configs[name], self.servers[name]
        if files == "restored" and self.plan.has_directory:
            shutil.rmtree(config.directory, ignore_errors=True)
            config.directory.mkdir()
            for public, jwt in config.first_files.items():
                (config.directory / f"{public}.jwt").write_text(jwt)
        for path in config.directory.iterdir() if files == "aged" else ():
            os.utime(path, (time.time() - DAY_SECONDS,) * 2)
        server.config.write_text(config.render())
        server.start()

    def reload(self, name):
        self.servers[name].reload(self.configs[name].render())

    def account_files(self, name):
        """The JWTs in a resolver's directory, by public key."""
        jwts = {}
        for path in self.configs[name].directory.glob("*.jwt"):
            with contextlib.suppress(FileNotFoundError):
                jwts[path.stem] = path.read_text()
        return jwts

    def cut_link(self):
        for relay in self.relays.values():
            relay.cut()
        # Until then, Ringmesh could resume the link and deliver what was sent meanwhile.
        poll_until(lambda: not any(map(self.has_link, self.servers)), "the link stays up")

    def has_link(self, name):
        _, endpoint, fields = LINKS[self.plan.topology]
        report = self.servers[name].monitor(endpoint)
        links = [link for field in fields for link in report.get(field) or ()]
        return any(endpoint != "leafz" or link["name"] in self.servers for link in links)

    def restore_link(self):
        for relay in self.relays.values():
            relay.is_open = True

    def check_running(self):
        for server in self.servers.values():
            if server.process:
                server.check_running()

    def close(self):
        for part in filter(
            None, [*self.servers.values(), *self.relays.values(), self.account_server]
        ):
            part.close()
        shutil.rmtree(self.home)
