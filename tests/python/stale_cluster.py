"""Writes the stores of a nats-server cluster whose server `c` has missed the latest changes.

    stale_cluster.py NATS_SERVER INT|KILL ARCHIVE

The archives in `tests/data/stores` come from this script, so that their test needs no elections.
"""

import asyncio
import os
import signal
import socket
import sys
import tarfile
import tempfile
from pathlib import Path

os.environ.setdefault("BROKER", "[]")

import nats

from broker import Broker
from workload import call, create, publish, pull


async def retry(step):
    while True:
        try:
            return await asyncio.wait_for(step(), 3)
        except AssertionError, TimeoutError, nats.errors.Error:
            await asyncio.sleep(0.2)


async def add_consumer(client, name):
    config = {"durable_name": name, "ack_policy": "explicit", "ack_wait": 10**18}
    request = {"stream_name": "KEPT", "config": config}
    await retry(lambda: call(client, f"CONSUMER.CREATE.KEPT.{name}", request))


async def before_outage(client):
    for name in "KEPT", "GONE", "AGAIN", "EDITED", "SHRUNK", "ALONE":
        config = {"placement": {"tags": ["c"]}} if name == "ALONE" else {"num_replicas": 3}
        await retry(lambda: create(client, name, **config))
        for _ in range(3):
            await retry(lambda: publish(client, f"{name}.old"))
    for name in "kept", "gone", "again":
        await add_consumer(client, name)
        await retry(lambda: pull(client, "KEPT", name))


async def during_outage(client):
    for api, body in [
        ("STREAM.DELETE.GONE", None),
        ("STREAM.DELETE.AGAIN", None),
        ("STREAM.MSG.DELETE.KEPT", {"seq": 2}),
        ("CONSUMER.DELETE.KEPT.gone", None),
        ("CONSUMER.DELETE.KEPT.again", None),
        ("STREAM.UPDATE.EDITED", {"name": "EDITED", "subjects": ["edited"], "num_replicas": 3}),
        ("STREAM.UPDATE.SHRUNK", {"name": "SHRUNK", "subjects": ["SHRUNK.*"], "num_replicas": 1}),
    ]:
        await retry(lambda: call(client, api, body))
    await asyncio.sleep(3)
    await retry(lambda: call(client, "STREAM.PURGE.SHRUNK", {"keep": 1}))
    await retry(lambda: create(client, "AGAIN", num_replicas=3))
    await retry(lambda: publish(client, "AGAIN.new"))
    await add_consumer(client, "again")


async def stop(server, how):
    # Followers apply a change with the next heartbeat.
    await asyncio.sleep(3)
    server.process.send_signal(how)
    await server.process.wait()


async def write(program, how, home):
    holders = [socket.create_server(("127.0.0.1", 0)) for _ in "abcd"]
    urls = [f"nats://127.0.0.1:{holder.getsockname()[1]}" for holder in holders]
    servers = []
    for name, url, holder in zip("abcd", urls, holders):
        (home / "conf").write_text(f"server_tags: {name}")
        flags = ["-c", home / "conf", "-js", "-sd", home / name, "-n", name, "--cluster", url]
        flags += ["--cluster_name", "c", "--routes", ",".join(urls[:3])]
        servers.append(Broker(*map(str, flags), command=[program]))
        holder.close()
        if name != "d":
            await servers[-1].start()
    client = await nats.connect(servers[0].url, allow_reconnect=False)
    await before_outage(client)
    await stop(servers.pop(2), signal.SIGINT)
    # A new stream with three replicas needs a third server.
    await servers[-1].start()
    await asyncio.sleep(10)
    await during_outage(client)
    await client.close()
    for server in servers:
        await stop(server, how)


if __name__ == "__main__":
    program, how, archive = sys.argv[1:]
    with tempfile.TemporaryDirectory() as home, tarfile.open(archive, "w:xz") as tar:
        asyncio.run(write(program, signal.Signals[f"SIG{how}"], Path(home)))
        for name in "abcd":
            tar.add(Path(home) / name, name)
