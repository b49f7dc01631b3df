"""Writes `tests/data/stores/2.9.tar.xz`: a stream in which 15 of 20 messages remain.

    old_store.py NATS_SERVER ARCHIVE

Debian 12 has version 2.9.10 as the package `nats-server`.
"""

import asyncio
import os
import signal
import sys
import tarfile
import tempfile
from pathlib import Path

os.environ.setdefault("BROKER", "[]")

import nats

from broker import Broker
from workload import call, create, publish


async def write(program, home):
    (home / "conf").write_text(
        "accounts { A { jetstream: enabled, users: [{user: a, password: p}] } }"
    )
    server = Broker("-c", str(home / "conf"), "-js", "-sd", str(home), command=[program])
    await server.start()
    client = await nats.connect(server.url, user="a", password="p", allow_reconnect=False)
    await create(client, "S")
    for _ in range(20):
        await publish(client, "S.a", b"payload")
    for seq in 5, 9, 14:
        await call(client, "STREAM.MSG.DELETE.S", {"seq": seq, "no_erase": True})
    await call(client, "STREAM.PURGE.S", {"seq": 3})
    await client.close()
    server.process.send_signal(signal.SIGINT)
    await server.process.wait()


if __name__ == "__main__":
    program, archive = sys.argv[1:]
    with tempfile.TemporaryDirectory() as home, tarfile.open(archive, "w:xz") as tar:
        asyncio.run(write(program, Path(home)))
        tar.add(Path(home) / "jetstream", "jetstream")
