"""Compares an import with a restart of nats-server (`PEER`) on a copy of the same files.

Both must serve the same streams and consumers, and then copy the same messages between streams.
With `FULL`, each way to stop is combined with each cipher.
"""

import asyncio
import contextlib
import os
import shutil
import signal

import nats

from broker import COMMAND, LIMIT, Broker, within
from launcher import reserve_port
from test_import import PEER, Stores
from workload import HOUR, KV, call, create, dump_streams, eventually, publish, pull

ACCOUNTS = "ABC"
USERS = "\n".join(
    f"{name} {{ jetstream: enabled, users: [{{user: {name}, password: p}}] }}" for name in ACCOUNTS
)
CONFIG = f"authorization {{ timeout: 60 }}\naccounts {{\n{USERS}\n}}"
CIPHERS = ["", "key: secret, cipher: chacha", "key: secret, cipher: aes"]
MEMORY = {"storage": "memory"}
FROM_IN = {"subjects": [], "sources": [{"name": "IN"}]}
HALVES = [
    {"name": "IN", "subject_transforms": [{"src": f"IN.{key}", "dest": f"half.{key}"}]}
    for key in "ab"
]
STREAMS = {
    "IN": {},
    "S2": {"max_bytes": 120_000, "compression": "s2"},
    "KV_disk": {**KV, "max_msgs_per_subject": 2},
    "KV_memory": {**KV, **MEMORY, "max_msgs_per_subject": 2},
    "VOLATILE": {**MEMORY, "first_seq": 50, "max_bytes": 1 << 20},
    "EVENTS": {"retention": "interest"},
    "QUEUE": {"retention": "workqueue"},
    # All of its jobs get finished, so no message is left to tell its position.
    "JOBS": {**FROM_IN, "retention": "workqueue"},
    # Its own messages displace all copies.
    "LAST": {"sources": [{"name": "IN"}], "max_msgs": 3},
    "HALVES": {"subjects": [], "sources": HALVES},
    "DRAIN": {"subjects": [], "sources": [{"name": "QUEUE"}]},
    "MIRROR": {"subjects": [], "mirror": {"name": "IN"}, "max_msgs": 4},
}
CONSUMERS = {
    ("IN", "disk"): {},
    ("IN", "idle"): {"deliver_policy": "new"},
    ("IN", "memory"): {"mem_storage": True, "filter_subject": "IN.a"},
    ("IN", "latest"): {
        "mem_storage": True,
        "deliver_policy": "last_per_subject",
        "filter_subject": "IN.*",
    },
    ("EVENTS", "memory"): {"mem_storage": True},
    ("VOLATILE", "durable"): {},
    ("VOLATILE", "named"): {"durable_name": "", "name": "named", "inactive_threshold": HOUR},
    ("JOBS", "worker"): {},
}
COUNT = 10


async def await_state(client, stream, field, value):
    async def check():
        assert (await call(client, f"STREAM.INFO.{stream}"))["state"][field] == value, (
            stream,
            field,
        )

    await eventually(check)


async def fill(client, replicas, is_killed):
    for name, config in STREAMS.items():
        await eventually(lambda: create(client, name, num_replicas=replicas, **config))
    for (stream, name), config in CONSUMERS.items():
        config = {"durable_name": name, "ack_policy": "explicit", "ack_wait": HOUR, **config}
        await call(
            client, f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": config}
        )
    for number in range(COUNT):
        for name in "IN", "S2", "KV_disk", "KV_memory", "VOLATILE", "EVENTS", "QUEUE":
            payload = b"%d" % number * (9000 if name == "S2" else 1)
            await publish(
                client, f"{name}.{'ab'[number % 2]}", payload, {"Nats-Msg-Id": str(number)}
            )
    for name in "JOBS", "LAST", "HALVES", "DRAIN", "MIRROR":
        await await_state(client, name, "last_seq", COUNT)
    for _ in range(3):
        await publish(client, "LAST.own")
    await call(client, "STREAM.MSG.DELETE.S2", {"seq": 2})
    # A kill leaves no trace of the origins of a queue that has been emptied.
    for _ in range(COUNT - is_killed):
        await client.request((await pull(client, "JOBS", "worker")).reply, b"+ACK", timeout=LIMIT)
    await await_state(client, "JOBS", "messages", int(is_killed))
    await await_state(client, "QUEUE", "messages", 0)
    for is_acked in True, False, True:
        message = await pull(client, "IN", "disk")
        if is_acked:
            await client.request(message.reply, b"+ACK", timeout=LIMIT)


async def describe(client):
    """Everything that an account has, by what it is."""
    facts = {}
    for name, (settings, last_seq, messages) in (await dump_streams(client)).items():
        settings.pop("num_replicas")
        created = (await call(client, f"STREAM.INFO.{name}"))["created"]
        facts[name] = (settings, created, last_seq)
        facts[name, "messages"] = messages
        for info in (await call(client, f"CONSUMER.LIST.{name}"))["consumers"]:
            if not info["name"].startswith("JS_"):
                config = {
                    key: value
                    for key, value in info["config"].items()
                    if value and key != "metadata"
                }
                counts = [
                    info[key] for key in ["num_pending", "num_ack_pending", "num_redelivered"]
                ]
                facts[name, info["name"]] = (config, counts, info["delivered"]["consumer_seq"])
    return facts


async def carry_on(client):
    """Publishes more, and returns what the streams that depend on that have then."""
    # A cluster may be electing a leader, and the ids make it safe to publish again.
    facts = {
        "duplicate": await eventually(lambda: publish(client, "IN.a", headers={"Nats-Msg-Id": "4"}))
    }
    for subject in "IN.a", "IN.b", "QUEUE.a", "EVENTS.a":
        await eventually(lambda: publish(client, subject, b"later", {"Nats-Msg-Id": subject}))

    async def has_copy(name, subject):
        last = await call(client, f"STREAM.MSG.GET.{name}", {"last_by_subj": subject})
        assert last["message"]["data"] == "bGF0ZXI="

    last = {"JOBS": "IN.b", "LAST": "IN.b", "MIRROR": "IN.b", "DRAIN": "QUEUE.a"}
    for name, subject in [*last.items(), ("HALVES", "half.a"), ("HALVES", "half.b")]:
        await eventually(lambda: has_copy(name, subject))
    await await_state(client, "QUEUE", "messages", 0)
    for name in *last, "HALVES", "EVENTS":
        state = (await eventually(lambda: call(client, f"STREAM.INFO.{name}")))["state"]
        facts[name, "later"] = (state["messages"], state["last_seq"])
    return facts


class Comparison(Stores):
    @contextlib.asynccontextmanager
    async def running(self, command, stores, cipher, how=signal.SIGINT):
        """Yields a client for each account. Several stores form a cluster."""
        holders = [self.enterContext(reserve_port()) for _ in stores]
        urls = [f"nats://127.0.0.1:{holder.getsockname()[1]}" for holder in holders]
        servers, clients = [], []
        try:
            for store, url in zip(stores, urls):
                config = store.with_suffix(".conf")
                config.write_text(f'jetstream {{ store_dir: "{store}"\n{cipher} }}\n{CONFIG}')
                cluster = ["--cluster_name", "c", "--cluster", url, "--routes", ",".join(urls)]
                flags = ["-c", str(config), "-n", store.name, *(cluster if len(stores) > 1 else [])]
                servers.append(Broker(*flags, command=command))
                await servers[-1].start()
            for name in ACCOUNTS:
                options = {"allow_reconnect": False, "connect_timeout": LIMIT}
                clients.append(
                    await nats.connect(servers[0].url, user=name, password="p", **options)
                )
            yield clients
        finally:
            for client in clients:
                await client.close()
            for server in servers:
                server.process.send_signal(how)
            for server in servers:
                await within(server.process.wait())

    async def observe(self, command, stores, cipher, streams):
        async def of_account(client):
            async def complete():
                facts = await describe(client)
                self.assertEqual(sum(isinstance(key, str) for key in facts), streams)
                if streams == len(STREAMS):
                    # A nats-server cluster lists a consumer only once that has elected its leader.
                    self.assertLessEqual(CONSUMERS.keys(), facts.keys())
                return facts

            return {**await eventually(complete), **await carry_on(client)}

        async with self.running(command, stores, cipher) as clients:
            return await asyncio.gather(*map(of_account, clients))

    async def compare(self, size, how, cipher):
        home = self.home / f"{size}-{how}-{CIPHERS.index(cipher)}"
        old = [home / "old" / name for name in "abc"[:size]]
        old[0].parent.mkdir(parents=True)
        async with self.running(PEER, old, cipher, how) as clients:
            await asyncio.gather(*(fill(client, size, how == signal.SIGKILL) for client in clients))
            if how == signal.SIGKILL:
                # nats-server writes the state of consumers up to 100 ms late. Whether it has done so
                # changes what both servers must serve, but not that they must agree.
                await asyncio.sleep(0.2)
        shutil.copytree(home / "old", home / "copy")
        # A standalone server forgets its memory streams.
        streams = len(STREAMS) - 2 * (size == 1)
        expected = await self.observe(
            PEER, [home / "copy" / store.name for store in old], cipher, streams
        )
        for target in range(1, size + 1, 2):
            new = [home / f"new{target}{name}" for name in "abc"[:target]]
            output = await self.ringmesh(
                "store", "import", "-c", old[0].with_suffix(".conf"), "--into", new[0], *old
            )
            self.assertEqual("'A > KV_memory': a memory stream" in output, size > 1, output)
            self.assertEqual("memory consumer 'A > EVENTS > memory'" in output, size > 1, output)
            for ours, theirs in zip(await self.observe(COMMAND, new, cipher, streams), expected):
                differences = {
                    key: (ours.get(key), theirs.get(key))
                    for key in {*ours, *theirs}
                    if ours.get(key) != theirs.get(key)
                }
                self.assertEqual(differences, {}, f"{size} to {target} servers, {how!r}, {cipher}")

    async def compare_all(self, size, how, default):
        for cipher in CIPHERS if os.environ.get("FULL") else [CIPHERS[default]]:
            await self.compare(size, how, cipher)

    async def test_a_clean_stop(self):
        await self.compare_all(1, signal.SIGINT, 0)

    async def test_a_kill(self):
        await self.compare_all(1, signal.SIGKILL, 2)

    async def test_a_cluster(self):
        await self.compare_all(3, signal.SIGINT, 1)
