"""Runs the commands of docs/start/migration.md, with the `nats` CLI (`CLI`).

Only directories and addresses are substituted. With `CLUSTERED`, a real nats-server cluster writes
the three stores of the cluster procedure; otherwise they are copies of a single server's.
"""

import asyncio
import os
import re
import shutil
import signal
import textwrap
from pathlib import Path

import nats

from broker import COMMAND, LIMIT, Broker
from launcher import reserve_port
from test_import import PEER, Stores
from workload import KV, call, create, dump_streams, publish

GUIDE = (Path(__file__).parents[2] / "docs/start/migration.md").read_text()
# test_migrate.py runs the last block.
CHECK, START, IMPORT, MERGE, SCALE, BACKUP, _ = (
    textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?) *```", GUIDE, re.DOTALL)
)
TIMEOUT = 3 * LIMIT


async def eventually(attempt):
    """Repeats an idempotent step while a cluster forms."""
    deadline = asyncio.get_running_loop().time() + TIMEOUT
    while True:
        try:
            return await attempt()
        except AssertionError, nats.errors.Error:
            if asyncio.get_running_loop().time() > deadline:
                raise
            await asyncio.sleep(0.1)


class Guide(Stores):
    async def shell(self, script):
        script = re.sub(r" /(data|mnt)\b", rf" {self.home}/\1", script)
        programs = (
            f'ringmesh() {{ "{COMMAND[0]}" "$@"; }}; nats() {{ "{os.environ["CLI"]}" "$@"; }}'
        )
        process = await asyncio.create_subprocess_exec(
            *["sh", "-ec", f"{programs}\n{script}"],
            cwd=self.home,
            env={
                "PATH": os.environ["PATH"],
                "HOME": str(self.home),
                "XDG_CONFIG_HOME": str(self.home),
                "NATS_TIMEOUT": f"{LIMIT}s",
            },
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await asyncio.wait_for(process.communicate(), TIMEOUT)
        self.assertEqual(process.returncode, 0, f"{script}\n{output.decode()}")

    async def serve(self, command, *flags):
        server = Broker(*map(str, flags), command=command)
        await server.start()
        self.addAsyncCleanup(self.stop, server, signal.SIGKILL)
        server.a = server.b = await nats.connect(server.url, allow_reconnect=False)
        return server

    async def serve_cluster(self, command, stores):
        holders = [self.enterContext(reserve_port()) for _ in stores]
        urls = [f"nats://127.0.0.1:{holder.getsockname()[1]}" for holder in holders]
        common = ["-js", "--cluster_name", "c", "--routes", ",".join(urls)]
        return [
            await self.serve(command, *common, "-n", store.name, "-sd", store, "--cluster", url)
            for store, url in zip(stores, urls)
        ]

    async def fill(self, client, replicas=1):
        await eventually(lambda: create(client, "ORDERS", num_replicas=replicas))
        # Not with nats-py, which sets `allow_msg_ttl`: `nats kv edit` cannot preserve that.
        bucket = {
            **KV,
            "subjects": ["$KV.CONFIG.>"],
            "max_msgs_per_subject": 5,
            "deny_delete": True,
        }
        await eventually(lambda: create(client, "KV_CONFIG", num_replicas=replicas, **bucket))
        await publish(client, "$KV.CONFIG.key", b"value")
        await publish(client, "ORDERS.new", b"first")

    async def messages(self, server):
        return {name: found[1:] for name, found in (await dump_streams(server.a)).items()}

    async def write_single(self, store):
        server = await self.serve(PEER, "-js", "-sd", store)
        await self.fill(server.a)
        written = await self.messages(server)
        await self.stop(server)
        return written

    async def write_replicated(self, stores):
        servers = await self.serve_cluster(PEER, stores)
        await self.fill(servers[0].a, 3)
        written = await eventually(lambda: self.messages(servers[0]))
        for server in servers:
            await self.stop(server)
        return written

    async def test_a_single_server_and_back(self):
        data = self.home / "data"
        written = await self.write_single(data)
        self.configure(data)
        await self.shell(CHECK + IMPORT)
        shutil.rmtree(data / "jetstream/$G/ringmesh")
        new = await self.serve(COMMAND, *START.replace("/data", str(data)).split()[1:])
        self.assertEqual(await self.messages(new), written)
        await publish(new.a, "ORDERS.new", b"second")

        old = await self.serve(PEER, "-js", "-sd", data)
        self.assertEqual(await self.messages(old), written)
        can_go_back = old.a.connected_server_version.minor >= 15
        for source, target in [(new, old)] * can_go_back + [(old, new)]:
            written = await self.messages(source)
            await call(target.a, "STREAM.DELETE.ORDERS")
            await self.shell(
                BACKUP.replace(" old ", f" {source.url} ").replace(" new ", f" {target.url} ")
            )
            self.assertEqual(await self.messages(target), written)
            shutil.rmtree(self.home / "orders")

    async def test_a_cluster(self):
        stores = [self.home / "mnt" / name for name in "abc"]
        if os.environ.get("CLUSTERED"):
            written = await self.write_replicated(stores)
        else:
            written = await self.write_single(stores[0])
            for copy in stores[1:]:
                shutil.copytree(stores[0], copy)
        await self.shell(MERGE)
        servers = await self.serve_cluster(
            COMMAND, [self.home / "data" / name for name in ["new", "b", "c"]]
        )
        await eventually(lambda: self.shell(f"export NATS_URL={servers[1].url}\n{SCALE}"))

        async def check():
            for name in written:
                replicas = (await call(servers[1].a, f"STREAM.INFO.{name}"))["cluster"].get(
                    "replicas", []
                )
                self.assertEqual([replica["current"] for replica in replicas], [True, True])
            self.assertEqual(await self.messages(servers[1]), written)

        await eventually(check)
