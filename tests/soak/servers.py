"""The server processes of a soak run."""

import asyncio
import contextlib
import os
import pathlib
import signal
import time

import launcher

HEALTHY_SECONDS = 120


class Server(launcher.Server):
    def __init__(self, program, home, name):
        super().__init__(home, name, reserved=("client", "monitor", "route", "leaf", "mqtt"))
        self.program = program
        self.is_stopping = False
        self.store = home / name
        self.url = f"nats://{self.address('client')}"

    def configure(self, blocks):
        common = f"server_name: {self.name}\nlisten: {self.address('client')}\nhttp: {self.address('monitor')}\n"
        # The default list of closed connections would take hours to fill, and look like a leak.
        self.config.write_text(
            common + 'max_closed_clients: 100\nmax_pending: 8MB\nwrite_deadline: "2s"\n' + blocks
        )

    def start(self):
        self.spawn([self.program, "-c", self.config], log_mode="a")

    async def stop(self, is_graceful):
        self.is_stopping = True
        self.process.send_signal(signal.SIGTERM if is_graceful else signal.SIGKILL)
        status = await asyncio.to_thread(self.process.wait, HEALTHY_SECONDS)
        assert status == (0 if is_graceful else -signal.SIGKILL), (
            f"{self.name} exited with {status}"
        )
        self.process = None
        self.is_stopping = False

    def slow_consumers(self):
        return self.monitor("varz")["slow_consumers"]

    def is_healthy(self):
        return bool(self.monitor("healthz", seconds=5))

    def resources(self):
        """None while the server is down."""
        with contextlib.suppress(OSError, AttributeError):
            proc = pathlib.Path(f"/proc/{self.process.pid}")
            resident = int((proc / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
            disk = sum(file.stat().st_blocks * 512 for file in self.store.rglob("*"))
            return {
                "memory, MB": resident / 1e6,
                "descriptors": len(os.listdir(proc / "fd")),
                "disk, MB": disk / 1e6,
            }


class Deployment:
    """A JetStream cluster of three, and a leaf node without JetStream.

    `sync_interval` is in seconds. With None, the servers keep their default, and sync every write.
    """

    def __init__(self, program, home, sync_interval):
        self.sync_interval = sync_interval
        self.members = [Server(program, home, f"n{number}") for number in (1, 2, 3)]
        self.leaf = Server(program, home, "leaf")
        self.servers = [*self.members, self.leaf]
        self.reloads = 0

    def jetstream(self, member):
        interval = f', sync_interval: "{self.sync_interval}s"' if self.sync_interval else ""
        return f'jetstream {{ store_dir: "{member.store}"{interval} }}'

    def configure(self):
        urls = lambda kind: ", ".join(f'"nats://{member.address(kind)}"' for member in self.members)
        changing = f"max_connections: {10_000 + self.reloads}\n"
        for member in self.members:
            member.configure(
                changing
                + f"""
                server_tags: [{member.name}]
                accounts {{ $SYS {{ users: [{{ user: admin, password: admin }}] }} }}
                {self.jetstream(member)}
                cluster {{ name: soak, listen: {member.address("route")}, routes: [{urls("route")}] }}
                leafnodes {{ listen: {member.address("leaf")} }}
                mqtt {{ listen: {member.address("mqtt")}, ack_wait: "3s" }}
            """
            )
        self.leaf.configure(changing + f"leafnodes {{ remotes: [{{ urls: [{urls('leaf')}] }}] }}\n")

    async def start(self):
        self.configure()
        for server in self.servers:
            server.start()
        await self.wait_until_healthy()

    def reload(self):
        self.reloads += 1
        self.configure()
        for server in self.servers:
            server.process.send_signal(signal.SIGHUP)

    async def wait_until_healthy(self):
        deadline = time.monotonic() + HEALTHY_SECONDS
        for server in self.servers:
            while not await asyncio.to_thread(server.is_healthy):
                self.check_alive()
                assert time.monotonic() < deadline, (
                    f"{server.name} is not healthy after {HEALTHY_SECONDS} s"
                )
                await asyncio.sleep(0.2)

    def check_alive(self):
        for server in self.servers:
            assert not server.process or server.is_stopping or server.process.poll() is None, (
                f"{server.name} exited with {server.process.returncode}"
            )

    def kill(self):
        for server in self.servers:
            server.kill()


class TenantDeployment(Deployment):
    """A JetStream cluster of three with a lasting account, `APP`, and a tenant that is replaced."""

    def __init__(self, program, home, sync_interval):
        super().__init__(program, home, sync_interval)
        self.servers = self.members

    @property
    def tenant(self):
        """The name of the tenant's account, and its user and password."""
        return f"T{self.reloads:06}"

    def configure(self):
        routes = ", ".join(f'"nats://{member.address("route")}"' for member in self.members)
        for member in self.members:
            member.configure(f"""
                shards: 2
                accounts {{
                    $SYS {{ users: [{{ user: admin, password: admin }}] }}
                    APP {{
                        jetstream: enabled
                        users: [{{ user: app, password: app }}]
                        exports: [{{ stream: "events.>" }}, {{ service: "service.>" }}]
                    }}
                    {self.tenant} {{
                        jetstream: enabled
                        users: [{{ user: {self.tenant}, password: {self.tenant} }}]
                        imports: [
                            {{ stream: {{ account: APP, subject: "events.>" }}, prefix: news }}
                            {{ service: {{ account: APP, subject: "service.>" }} }}
                        ]
                    }}
                }}
                {self.jetstream(member)}
                cluster {{ name: soak, listen: {member.address("route")}, routes: [{routes}] }}
            """)

    async def replace_tenant(self):
        self.reloads += 1
        self.configure()
        deadline = time.monotonic() + HEALTHY_SECONDS
        for member in self.members:
            member.process.send_signal(signal.SIGHUP)
            while self.tenant not in (await asyncio.to_thread(member.monitor, "accountz")).get(
                "accounts", ()
            ):
                self.check_alive()
                assert time.monotonic() < deadline, (
                    f"{member.name} has not reloaded after {HEALTHY_SECONDS} s"
                )
                await asyncio.sleep(0.02)
