"""Moves an account from nats-server (`PEER`) to Ringmesh and back with `ringmesh migrate`.

The checker knows only what the applications were told: each acknowledged message and each finished
job. `MIGRATE_MB` is the amount of data, `MIGRATE_SERVERS` the size of each side, and
`MIGRATE_KILLS` how often each run of the tool is killed first. `OLDER` is a nats-server before
2.15, which can only be the origin.
"""

import asyncio
import contextlib
import hashlib
import itertools
import json
import os
import random
import re
import sys
import tempfile
import time
import unittest
from pathlib import Path

import nats

from broker import COMMAND, LIMIT, Broker, within
from launcher import reserve_port
from workload import HOUR, KV, await_count, call, create

PEER = [os.environ["PEER"]]
OLDER = [os.environ["OLDER"]] if "OLDER" in os.environ else None
MEGABYTES = int(os.environ.get("MIGRATE_MB", "1"))
SERVERS = int(os.environ.get("MIGRATE_SERVERS", "1"))
KILLS = int(os.environ.get("MIGRATE_KILLS", "0"))
SECOND = HOUR // 3600
GUIDE = (Path(__file__).parents[2] / "docs/start/migration.md").read_text()
DRY_RUN, COPY, CUTOVER = re.findall(r"^ringmesh (migrate [^#\n]*)", GUIDE, re.MULTILINE)[:3]

# Users of every server, and the start of the subjects that each may not publish to.
DENIED = {
    "no_delete": "$JS.API.STREAM.MSG.DELETE",
    "no_ack": "$JS.ACK",
    "no_chunk_ack": "$JS.SNAPSHOT.ACK",
    "no_chunk": "$JS.SNAPSHOT.RESTORE",
}
STREAMS = {
    "LOG": {"duplicate_window": HOUR},
    "KV_config": {**KV, "max_msgs_per_subject": 2, "deny_delete": True},
    "MEMORY": {"storage": "memory"},
    "IN": {},
    "EVENTS": {"retention": "interest"},
    "JOBS": {"retention": "workqueue", "sources": [{"name": "IN"}]},
    "ALL": {"sources": [{"name": "IN"}, {"name": "EVENTS"}]},
    "COPY": {"subjects": [], "mirror": {"name": "MEMORY"}},
}
OBJECTS = "OBJ_files"
# The streams that must keep every message that was published to the others.
KEEPERS = {
    "LOG": ["LOG"],
    "MEMORY": ["MEMORY"],
    "IN": ["IN"],
    "ALL": ["IN", "EVENTS"],
    "COPY": ["MEMORY"],
}
if OLDER and SERVERS > 1:
    # In a 2.12 cluster, a source makes an interest stream drop messages that workers still hold.
    STREAMS["ALL"], KEEPERS["ALL"] = {"sources": [{"name": "IN"}]}, ["IN"]
# The stream, the published subject and the settings of each worker's consumer.
WORKERS = {
    "jobs": ("JOBS", "IN.a", {}),
    "first": ("EVENTS", "EVENTS.a", {}),
    "second": ("EVENTS", "EVENTS.a", {}),
    "filtered": ("LOG", "LOG.a", {"filter_subject": "LOG.a"}),
    "new": ("MEMORY", "MEMORY.a", {"deliver_policy": "new"}),
}


async def eventually(attempt):
    deadline = time.monotonic() + 3 * LIMIT
    while True:
        try:
            return await attempt()
        except AssertionError, nats.errors.Error, TimeoutError:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.1)


async def ask(client, api, body=None):
    """An idempotent call. A cluster drops requests while it elects a leader."""
    return await eventually(lambda: asyncio.wait_for(call(client, api, body), 3))


async def ensure_stream(client, name, **config):
    """Creates a stream. Like `ask`, it repeats the request while a cluster elects a leader."""
    await eventually(lambda: asyncio.wait_for(create(client, name, **config), 5))


async def bucket(client):
    return await client.jetstream(timeout=LIMIT).object_store("files")


async def fetch(client, stream, consumer, batch, **more):
    inbox = client.new_inbox()
    subscription = await client.subscribe(inbox, pending_bytes_limit=1 << 30)
    body = json.dumps({"batch": batch, "no_wait": True, **more}).encode()
    await client.publish(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}", body, reply=inbox)
    messages = []
    while len(messages) < batch and (message := await subscription.next_msg(LIMIT)).reply:
        messages.append(message)
    await subscription.unsubscribe()
    return messages


async def await_pending(client, stream, consumer, count):
    """In nats-server, a consumer's leader can learn of a message later than its stream's leader."""

    async def poll():
        while (await ask(client, f"CONSUMER.INFO.{stream}.{consumer}"))["num_pending"] != count:
            await asyncio.sleep(0.02)

    await within(poll())


async def dump(client, stream):
    """The sequence, timestamp, subject, id and payload digest of each message."""
    config = {"name": "dump", "ack_policy": "none", "num_replicas": 1, "inactive_threshold": HOUR}
    info = await ask(
        client, f"CONSUMER.CREATE.{stream}.dump", {"stream_name": stream, "config": config}
    )
    if OLDER:
        # A cluster of nats-server 2.10 can drop a pull request that directly follows the creation
        # of its consumer, without a response. An invalid request takes no message, and its error
        # shows that requests arrive.
        pull = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.dump"
        await eventually(lambda: client.request(pull, b"{", timeout=3))
    found = []
    while len(found) < info["num_pending"]:
        for message in await fetch(client, stream, "dump", 500):
            tokens = message.reply.split(".")
            digest = hashlib.sha1(message.data).digest()
            found.append(
                (int(tokens[-4]), tokens[-2], message.subject, message.headers["Id"], digest)
            )
    await call(client, f"CONSUMER.DELETE.{stream}.dump")
    return found


def consent(origin):
    """nats-server reports no pending deliveries in a cluster, or of a memory stream before 2.15."""
    return (
        " --accept-loss"
        if origin.command == OLDER or (origin.command == PEER and SERVERS > 1)
        else ""
    )


class Fixture(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.rng = random.Random(1)
        self.ids = itertools.count()
        self.acknowledged = {}
        self.objects = {}
        self.finished = {name: [] for name in WORKERS}
        self.held = {name: set() for name in WORKERS}

    async def serve(self, command, name, account=None, limits="on", settings=""):
        holders = [self.enterContext(reserve_port()) for _ in range(SERVERS)]
        urls = [f"nats://127.0.0.1:{holder.getsockname()[1]}" for holder in holders]
        # By default the accounts differ in name, and so do the consumers that sources create.
        account = account or name
        config = self.home / f"{name}.conf"
        denied = {**DENIED, "no_flow_control": "$JS.FC"}
        limited = "{user: %s, pass: secret, permissions: {publish: {deny: '%s.>'}}}"
        users = f"[{{user: {name}, pass: secret}}, {', '.join(limited % entry for entry in denied.items())}]"
        config.write_text(
            f"accounts {{ {account} {{ jetstream: {limits}, users: {users} }} }}\n{settings}"
        )
        for number, url in enumerate(urls):
            flags = ["-js", "-sd", str(self.home / f"{name}{number}"), "-n", f"{name}{number}"]
            flags += ["-c", str(config)]
            if SERVERS > 1:
                flags += ["--cluster_name", name, "--cluster", url, "--routes", ",".join(urls)]
            server = Broker(*flags, command=command)
            await server.start()
            self.addAsyncCleanup(server.kill)
        server.login = server.url.replace("//", f"//{name}:secret@")
        server.client = await nats.connect(server.login, pending_size=1 << 26)
        self.addAsyncCleanup(server.client.close)
        await ask(server.client, "STREAM.NAMES")
        return server

    async def tool(self, line, old, new, expect=0, kill_after=None):
        line = line.replace("nats://old:4222", old.login).replace("nats://new:4222", new.login)
        process = await asyncio.create_subprocess_exec(
            *[COMMAND[0], *line.split(), "--small-streams", "0"],
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        if kill_after is not None:
            try:
                await kill_after
            finally:
                if process.returncode is None:
                    process.kill()
        output = (await process.communicate())[0].decode()
        print(f"$ {line}\n{output}", file=sys.stderr)
        if kill_after is None:
            self.assertEqual(process.returncode, expect, output)
        return output

    async def publish(self, client, subject, size=20):
        name = str(next(self.ids))
        headers = {"Id": name, "Nats-Msg-Id": name}
        response = await client.request(subject, os.urandom(size), timeout=LIMIT, headers=headers)
        seq = json.loads(response.data)["seq"]
        self.acknowledged[name] = (subject, seq)
        return name

    async def put_object(self, client, name, size):
        """Replacing an object purges the chunks of its predecessor."""
        data = os.urandom(size)
        await (await bucket(client)).put(name, data)
        self.objects[name] = hashlib.sha1(data).digest()

    async def check_objects(self, client):
        files = await bucket(client)
        for name, digest in self.objects.items():
            self.assertEqual(hashlib.sha1((await files.get(name)).data).digest(), digest, name)
        listed = await files.list(ignore_deletes=True)
        self.assertEqual(sorted(info.name for info in listed), sorted(self.objects))

    async def work(self, client, name, skip):
        """Finishes some jobs, and leaves a share of `skip` unacknowledged."""
        messages = await fetch(client, WORKERS[name][0], name, 50)
        for message in messages:
            if self.rng.random() < skip:
                self.held[name].add(message.headers["Id"])
            else:
                await client.request(message.reply, b"+ACK", timeout=LIMIT)
                self.finished[name].append(message.headers["Id"])
                self.held[name].discard(message.headers["Id"])
        return len(messages)

    async def round(self, client, skip=0.1):
        subjects = ["LOG.a", "LOG.b", "MEMORY.a", "IN.a", "EVENTS.a"] * 3
        subjects += [f"KV_config.{self.rng.randrange(20)}" for _ in range(5)]
        await asyncio.gather(*[self.publish(client, subject) for subject in subjects])
        await asyncio.gather(*[self.work(client, name, skip) for name in WORKERS])
        await self.put_object(client, f"small{self.rng.randrange(3)}", 100)

    async def fill(self, server):
        client = server.client
        for name, config in STREAMS.items():
            await ensure_stream(client, name, num_replicas=SERVERS, **config)
        await eventually(lambda: client.jetstream().create_object_store("files", replicas=SERVERS))
        for name, (stream, _, settings) in WORKERS.items():
            config = {"durable_name": name, "ack_policy": "explicit", "ack_wait": HOUR, **settings}
            config["max_ack_pending"] = 100_000
            await ask(
                client,
                f"CONSUMER.CREATE.{stream}.{name}",
                {"stream_name": stream, "config": config},
            )

        async def has_sources():
            self.assertEqual(
                (await ask(client, "STREAM.INFO.EVENTS"))["state"]["consumer_count"], 3
            )

        if server.command != OLDER:
            await eventually(has_sources)
        for megabyte in range(MEGABYTES):
            subjects = [f"KV_config.big{megabyte}-{key}" for key in range(16)] + ["LOG.big"] * 40
            await asyncio.gather(*[self.publish(client, subject, 16384) for subject in subjects])
            if megabyte % 16 == 0:
                await self.put_object(
                    client, f"big{megabyte}", min(16, MEGABYTES - megabyte) << 17 | 1
                )
        for _ in range(3):
            await self.round(client)

    async def remove_some(self, client):
        """Deletes the last message of LOG and an object, and purges one of LOG's subjects."""
        name = min(name for name in self.objects if name.startswith("small"))
        await (await bucket(client)).delete(name)
        del self.objects[name]
        last = await self.publish(client, "LOG.c")
        await call(client, "STREAM.MSG.DELETE.LOG", {"seq": self.acknowledged.pop(last)[1]})
        await call(client, "STREAM.PURGE.LOG", {"filter": "LOG.b"})
        self.acknowledged = {name: at for name, at in self.acknowledged.items() if at[0] != "LOG.b"}

    async def describe(self, client, streams=(*STREAMS, OBJECTS), consumers=WORKERS):
        found = {}
        for name in streams:
            info = await ask(client, f"STREAM.INFO.{name}")
            config = {key: value for key, value in info["config"].items() if value}
            config["metadata"] = [
                key for key in config.get("metadata", {}) if not key.startswith("_nats")
            ]
            found[name] = (
                config,
                *(info["state"][key] for key in ["messages", "last_seq", "consumer_count"]),
            )
            if name == OBJECTS:
                # Its readers leave ephemeral consumers behind.
                found[name] = found[name][:-1]
        for name, (stream, *_) in consumers.items():
            info = await ask(client, f"CONSUMER.INFO.{stream}.{name}")
            config = {
                key: value for key, value in info["config"].items() if value and key != "metadata"
            }
            found[name] = (info["num_ack_pending"], info["num_pending"], config)
        return found

    async def move(self, old, new):
        is_running = True
        cutover = CUTOVER + consent(old)

        async def load():
            while is_running:
                await self.round(old.client)
                await asyncio.sleep(0.05)

        loading = asyncio.create_task(load())
        await self.tool(DRY_RUN + consent(old), old, new)
        self.assertFalse((await ask(new.client, "STREAM.NAMES"))["streams"])
        for _ in range(KILLS):
            await self.tool(
                COPY, old, new, kill_after=asyncio.sleep(self.rng.uniform(0.2, 3 + MEGABYTES / 100))
            )
        await self.tool(COPY, old, new)
        if KILLS:
            await self.tool(cutover, old, new, expect=3)
            await self.tool(COPY, old, new)
        is_running = False
        await loading
        await self.round(old.client)
        await self.remove_some(old.client)

        stopped = time.monotonic()
        for _ in range(KILLS):
            await self.tool(cutover, old, new, kill_after=asyncio.sleep(self.rng.uniform(1, 8)))
        started = time.monotonic()
        output = await self.tool(cutover, old, new)
        took, pause = time.monotonic() - started, time.monotonic() - stopped
        print(
            f"The cutover took {took:.1f} s, and {pause:.1f} s with the killed ones.",
            file=sys.stderr,
        )
        self.assertNotIn("copying it again", output)
        self.assertIn("has moved already", await self.tool(cutover, old, new))

        self.maxDiff = None
        found, wanted = await self.describe(new.client), await self.describe(old.client)
        # Consumers that the servers create have other names on each side, so only their number is compared.
        listed = [await ask(side.client, "CONSUMER.LIST.EVENTS") for side in (new, old)]
        if old.command == OLDER:
            # Its sources have no lasting consumers.
            found["EVENTS"], wanted["EVENTS"] = found["EVENTS"][:-1], wanted["EVENTS"][:-1]
        self.assertEqual(found, wanted, listed)
        self.assertEqual(
            sorted((await ask(new.client, "STREAM.NAMES"))["streams"]), sorted([*STREAMS, OBJECTS])
        )
        await self.check_objects(new.client)
        for name in [*KEEPERS, "KV_config"]:
            self.assertTrue(await dump(new.client, name) == await dump(old.client, name), name)
        if new.command == COMMAND:
            name = next(name for name, at in self.acknowledged.items() if at[0] == "LOG.a")
            retry = await new.client.request("LOG.a", timeout=LIMIT, headers={"Nats-Msg-Id": name})
            self.assertTrue(json.loads(retry.data).get("duplicate"), retry.data)
        await self.round(new.client)
        # The streams at the destination now have data of their own.
        self.assertIn("never replaced", await self.tool(cutover, old, new, expect=1))

    async def check(self, client):
        def published(accepts):
            return sorted(
                name for name, (subject, _) in self.acknowledged.items() if accepts(subject)
            )

        for name, (stream, subject, _) in WORKERS.items():
            info = await ask(client, f"CONSUMER.INFO.{stream}.{name}")
            self.assertEqual(info["num_ack_pending"], len(self.held[name]), name)
            config = {**info["config"], "ack_wait": SECOND}
            await ask(
                client,
                f"CONSUMER.CREATE.{stream}.{name}",
                {"stream_name": stream, "config": config},
            )

            async def drain(name=name, subject=subject):
                while await self.work(client, name, skip=0):
                    pass
                self.assertFalse(set(published(subject.__eq__)) - set(self.finished[name]), name)

            await eventually(drain)
            self.assertEqual(sorted(self.finished[name]), published(subject.__eq__), name)
        for name, origins in KEEPERS.items():
            wanted = published(lambda subject, origins=origins: subject.split(".")[0] in origins)

            async def is_current(name=name, wanted=wanted):
                state = (await ask(client, f"STREAM.INFO.{name}"))["state"]
                self.assertGreaterEqual(state["messages"], len(wanted), name)

            await eventually(is_current)
            self.assertEqual(
                sorted(message[3] for message in await dump(client, name)), wanted, name
            )

    async def divert(self, server, subject, to, times=1):
        """Returns the login of a proxy for `server` that changes the subject of some messages."""
        pending = [subject.encode()] * times

        async def forward(reader, writer, subjects):
            with contextlib.suppress(ConnectionError), contextlib.closing(writer):
                while data := await reader.read(1 << 20):
                    if subjects and subjects[0] in data:
                        data = data.replace(subjects.pop(), to.encode(), 1)
                    writer.write(data)

        async def accept(reader, writer):
            responses, requests = await asyncio.open_connection("127.0.0.1", server.port)
            await asyncio.gather(forward(reader, requests, pending), forward(responses, writer, []))

        proxy = await asyncio.start_server(accept, "127.0.0.1", 0)
        self.addCleanup(proxy.close)
        return f"{server.login.rpartition(':')[0]}:{proxy.sockets[0].getsockname()[1]}"

    async def move_postponed_jobs(self, old, new):
        """LIVE is copied live and WHOLE at the cutover. Each has two jobs that wait for an hour."""
        streams = {"LIVE": {}, "WHOLE": {"retention": "workqueue"}}
        consumers = {
            "nak": {"ack_wait": SECOND},
            "backoff": {"backoff": [SECOND // 2, HOUR], "max_deliver": 9},
        }

        async def postpone(stream, name):
            config = {
                "durable_name": name,
                "ack_policy": "explicit",
                "filter_subject": f"{stream}.{name}",
            }
            body = {"stream_name": stream, "config": {**config, **consumers[name]}}
            await ask(old.client, f"CONSUMER.CREATE.{stream}.{name}", body)
            await self.publish(old.client, f"{stream}.{name}")

            async def take():
                jobs = await fetch(old.client, stream, name, 1)
                self.assertTrue(jobs)
                return jobs[0]

            job = await eventually(take)
            if name == "nak":
                await old.client.request(job.reply, b'-NAK {"delay":%d}' % HOUR, timeout=LIMIT)
            else:
                await eventually(take)

        async def check_still_postponed(side):
            # An absence can only be seen by waiting, here for longer than `ack_wait`.
            await asyncio.sleep(1.5)
            for stream, name in itertools.product(streams, consumers):
                self.assertEqual(
                    (await ask(side.client, f"CONSUMER.INFO.{stream}.{name}"))["num_ack_pending"], 1
                )
                self.assertEqual(await fetch(side.client, stream, name, 1), [], (stream, name))

        for name, config in streams.items():
            await ensure_stream(old.client, name, num_replicas=SERVERS, **config)
        await asyncio.gather(*[postpone(*pair) for pair in itertools.product(streams, consumers)])
        is_reported = old.command != PEER or SERVERS == 1
        await self.tool(COPY, old, new)
        for line in [DRY_RUN, CUTOVER]:
            output = await self.tool(line, old, new, expect=4)
            self.assertIn("LIVE: the delivery counts of backoff", output)
            self.assertEqual("at the origin too" in output, not is_reported)
        if is_reported:
            self.assertNotIn(
                "copying it again", await self.tool(f"{CUTOVER} --accept-loss", old, new)
            )
            await asyncio.gather(check_still_postponed(old), check_still_postponed(new))
        else:
            await check_still_postponed(old)

    async def catch_up_in_batches(self, old, new):
        count = 3000
        await ensure_stream(old.client, "LOG", num_replicas=SERVERS)
        await self.publish(old.client, "LOG.a")
        await self.tool(COPY, old, new)
        for number in range(count):
            await old.client.publish("LOG.a", b"x", headers={"Id": str(number), "A": "b"})
        await await_count(old.client, "LOG", count + 1)
        await call(old.client, "STREAM.MSG.DELETE.LOG", {"seq": count // 2})
        requests = [
            await side.client.subscribe("$JS.API.STREAM.MSG.GET.LOG") for side in (old, new)
        ]
        await asyncio.gather(old.client.flush(), new.client.flush())
        self.assertNotIn("copying it again", await self.tool(CUTOVER, old, new))
        for subscription in requests:
            self.assertLess(subscription.pending_msgs, count / 4)
        self.assertTrue(await dump(new.client, "LOG") == await dump(old.client, "LOG"))


@unittest.skipUnless(OLDER, "needs an older nats-server")
class FromOlder(Fixture):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.old = await self.serve(OLDER, "old")
        self.new = await self.serve(COMMAND, "new")

    async def test_under_load(self):
        await self.fill(self.old)
        await self.move(self.old, self.new)
        await self.check(self.new.client)

    async def test_postponed_jobs(self):
        await self.move_postponed_jobs(self.old, self.new)

    async def test_catching_up(self):
        await self.catch_up_in_batches(self.old, self.new)

    @unittest.skipUnless(SERVERS > 1, "it waits for longer than a restore does")
    async def test_an_origin_that_stalls_does_not_end_a_restore(self):
        old, new = self.old, self.new
        await ensure_stream(old.client, "LOG")
        await self.publish(old.client, "LOG.a")
        # Each request that goes unanswered doubles the wait for the next, from one second.
        await old.client.subscribe("ignored")
        await old.client.flush()
        login = await self.divert(old, "$JS.API.STREAM.MSG.GET.LOG", "ignored", times=3)
        self.assertNotIn(
            "trying again", await self.tool(CUTOVER.replace("nats://old:4222", login), old, new)
        )

    async def test_only_the_cutover_takes_a_snapshot(self):
        """During one, nats-server 2.10 keeps the jobs that workers acknowledge."""
        old, new = self.old, self.new
        await ensure_stream(old.client, "LOG")
        config = {"durable_name": "worker", "ack_policy": "explicit", "ack_wait": HOUR}
        await ask(
            old.client, "CONSUMER.CREATE.LOG.worker", {"stream_name": "LOG", "config": config}
        )
        await self.publish(old.client, "LOG.a")
        await fetch(old.client, "LOG", "worker", 1)
        snapshots = await old.client.subscribe("$JS.EVENT.ADVISORY.STREAM.SNAPSHOT_CREATE.>")
        await old.client.flush()
        for line in [DRY_RUN, COPY]:
            await self.tool(line, old, new)
        await old.client.flush()
        self.assertEqual(snapshots.pending_msgs, 0)

    async def test_the_dry_run_names_what_the_origin_does_not_report(self):
        old, new = self.old, self.new
        await ensure_stream(old.client, "MEMORY", storage="memory")
        await create(
            old.client, "FAR", sources=[{"name": "FEED", "external": {"api": "$JS.far.API"}}]
        )
        config = {"durable_name": "worker", "ack_policy": "explicit", "ack_wait": HOUR}
        await ask(
            old.client, "CONSUMER.CREATE.MEMORY.worker", {"stream_name": "MEMORY", "config": config}
        )
        for name in ["MEMORY", "FAR"]:
            await self.publish(old.client, f"{name}.a")
        await fetch(old.client, "MEMORY", "worker", 1)
        await call(old.client, "STREAM.PURGE.FAR")
        output = await self.tool(DRY_RUN, old, new, expect=4)
        self.assertRegex(
            output, "MEMORY: when the 1 pending messages of worker are due.*finish them"
        )
        self.assertRegex(output, "FAR: how far it has copied FEED.*upgrade the origin")
        self.assertIn("2.15 or later", await self.tool(DRY_RUN, new, old, expect=1))


class Migrate(Fixture):
    async def test_postponed_jobs(self):
        await self.move_postponed_jobs(
            await self.serve(PEER, "old"), await self.serve(COMMAND, "new")
        )

    async def test_postponed_jobs_on_the_way_back(self):
        await self.move_postponed_jobs(
            await self.serve(COMMAND, "new"), await self.serve(PEER, "old")
        )

    async def test_catching_up(self):
        await self.catch_up_in_batches(
            await self.serve(PEER, "old"), await self.serve(COMMAND, "new")
        )

    async def test_catching_up_without_permission_for_flow_control(self):
        old, new = await self.serve(PEER, "old"), await self.serve(COMMAND, "new")
        await ensure_stream(old.client, "LOG", num_replicas=SERVERS)
        await self.publish(old.client, "LOG.a")
        await self.tool(COPY, old, new)
        # More than a consumer delivers before it needs a response.
        for _ in range(60):
            await asyncio.gather(*[self.publish(old.client, "LOG.a", 8192) for _ in range(10)])
        line = CUTOVER.replace(
            "nats://old:4222", old.url.replace("//", "//no_flow_control:secret@")
        )
        await self.tool(line, old, new)
        self.assertTrue(await dump(new.client, "LOG") == await dump(old.client, "LOG"))

    async def test_messages_that_wait_for_their_key(self):
        old = await self.serve(COMMAND, "old")
        new = await self.serve(COMMAND, "new")
        names = ["limits", "workqueue", "interest"]
        for name in names:
            await ensure_stream(old.client, name, num_replicas=SERVERS, retention=name)
            config = {
                "durable_name": "worker",
                "ack_policy": "explicit",
                "ack_wait": HOUR,
                "max_deliver": 1,
            }
            config["metadata"] = {"ringmesh.order_by": "subject"}
            await ask(
                old.client,
                f"CONSUMER.CREATE.{name}.worker",
                {"stream_name": name, "config": config},
            )
            for key in "aabca":
                await self.publish(old.client, f"{name}.{key}")
            for job in (await fetch(old.client, name, "worker", 3))[1:]:
                await old.client.request(job.reply, b"+ACK", timeout=LIMIT)
        for line in [DRY_RUN, COPY, CUTOVER]:
            await self.tool(line, old, new)
        for name in names:
            self.assertEqual(await fetch(new.client, name, "worker", 5), [], name)
            reply, seqs = f"$JS.ACK.{name}.worker.1.1.1.1.0", []
            for _ in range(3):
                await new.client.request(reply, b"+ACK", timeout=LIMIT)
                for job in await fetch(new.client, name, "worker", 5):
                    reply = job.reply
                    seqs.append(job.metadata.sequence.stream)
            self.assertEqual(seqs, [2, 5], name)

    @unittest.skipUnless(SERVERS == 1, "it starts many servers")
    async def test_the_dry_run_fails_where_the_cutover_would(self):
        old = await self.serve(PEER, "old")
        await create(old.client, "JOBS", retention="workqueue", duplicate_window=HOUR)
        await create(old.client, "LOG")
        for name in "ab":
            config = {
                "durable_name": name,
                "ack_policy": "explicit",
                "filter_subject": f"JOBS.{name}",
            }
            await ask(
                old.client,
                f"CONSUMER.CREATE.JOBS.{name}",
                {"stream_name": "JOBS", "config": config},
            )
        for subject in ["JOBS.a", "LOG.a"] * 2:
            await self.publish(old.client, subject, 400_000)
        cases = [
            ({"limits": "{max_store: 1MB}"}, "raise its max_storage"),
            ({"limits": "{max_streams: 1}"}, "maximum number of streams"),
            ({"limits": "{max_consumers: 1}"}, "JOBS: its consumer"),
            ({"limits": "{max_ack_pending: 10}"}, "JOBS: its consumer"),
            ({"limits": "{max_bytes_required: true}"}, "requires max_bytes"),
            ({"settings": "jetstream {max_file_store: 1MB}"}, "insufficient storage"),
            ({"settings": "jetstream {limits {duplicate_window: '60s'}}"}, "JOBS: its settings"),
            ({"settings": "max_payload: 100000"}, "raise the destination's max_payload"),
        ]

        async def attempt(name, command, options, text):
            new = await self.serve(command, name, **options)
            self.assertRegex(await self.tool(DRY_RUN, old, new, expect=1), f"cannot move: .*{text}")
            self.assertFalse((await ask(new.client, "STREAM.NAMES"))["streams"])

        for side, command in enumerate([COMMAND, PEER]):
            await asyncio.gather(
                *[attempt(f"new{side}{n}", command, *case) for n, case in enumerate(cases)]
            )

        # These limits are just enough, and a lowered `max_msg_size` is no obstacle.
        new = await self.serve(
            COMMAND, "new", limits="{max_store: 2MB, max_streams: 3, max_consumers: 2}"
        )
        await create(new.client, "OTHER", subjects=["LOG.a"])
        self.assertIn(
            "LOG.* overlaps a subject of OTHER", await self.tool(DRY_RUN, old, new, expect=1)
        )
        await call(new.client, "STREAM.DELETE.OTHER")
        for name in ["JOBS", "LOG"]:
            config = (await ask(old.client, f"STREAM.INFO.{name}"))["config"]
            await call(old.client, f"STREAM.UPDATE.{name}", {**config, "max_msg_size": 100})
        for line in [DRY_RUN, COPY, DRY_RUN, CUTOVER]:
            await self.tool(line, old, new)
        self.assertEqual(
            *[await self.describe(side.client, ["JOBS", "LOG"], {}) for side in (old, new)]
        )

    async def test_a_lasting_message_moves_in_a_stream_that_does_not_allow_ttls(self):
        # The cutover alone restores a backup. After a live copy, it sets `max_age` by an update.
        for name, lines in ("whole", [CUTOVER]), ("live", [COPY, CUTOVER]):
            old, new = await self.serve(PEER, f"old{name}"), await self.serve(COMMAND, f"new{name}")
            await ensure_stream(old.client, "IN", allow_msg_ttl=True)
            await create(old.client, "ALL", sources=[{"name": "IN"}], max_age=SECOND // 10)
            await old.client.request("IN.a", b"", LIMIT, headers={"Nats-TTL": "never"})

            async def check_only_the_first_remains(side, last_seq):
                state = (await ask(side.client, "STREAM.INFO.ALL"))["state"]
                self.assertEqual((state["messages"], state["first_seq"]), (1, 1))
                self.assertGreaterEqual(state["last_seq"], last_seq)

            await eventually(lambda: check_only_the_first_remains(old, 1))
            await old.client.request("ALL.a", b"", LIMIT)
            await eventually(lambda: check_only_the_first_remains(old, 2))
            for line in lines:
                await self.tool(line, old, new)
            await new.client.request("ALL.a", b"", LIMIT)
            await eventually(lambda: check_only_the_first_remains(new, 3))

    async def test_the_dry_run_tries_the_permissions_of_the_cutover(self):
        old = await self.serve(PEER, "old")
        await ensure_stream(old.client, "LOG")
        config = {"durable_name": "worker", "ack_policy": "explicit", "ack_wait": HOUR}
        await ask(
            old.client, "CONSUMER.CREATE.LOG.worker", {"stream_name": "LOG", "config": config}
        )
        await self.publish(old.client, "LOG.a")
        await fetch(old.client, "LOG", "worker", 1)
        new = await self.serve(COMMAND, "new")
        for user, subject in DENIED.items():
            line = DRY_RUN.replace("nats://new:4222", new.url.replace("//", f"//{user}:secret@"))
            output = await self.tool(line, old, new, expect=1)
            self.assertIn(f'Publish to "{subject}.', output)
            self.assertNotIn("cannot move", output)

    async def test_there_and_back(self):
        old = await self.serve(PEER, "old")
        new = await self.serve(COMMAND, "new")
        await self.fill(old)
        await self.move(old, new)
        for name in [OBJECTS, *reversed(STREAMS)]:
            await call(old.client, f"STREAM.DELETE.{name}")
        await self.move(new, old)
        await self.check(old.client)
        await self.check_objects(old.client)

    @unittest.skipUnless(KILLS, "the tool waits long for a copy to become right")
    async def test_other_pending_messages_are_refused(self):
        async def attempt(name, old, new):
            await ensure_stream(old.client, name, num_replicas=SERVERS)
            config = {"durable_name": "worker", "ack_policy": "explicit", "ack_wait": HOUR}
            await ask(
                old.client,
                f"CONSUMER.CREATE.{name}.worker",
                {"stream_name": name, "config": config},
            )
            for _ in range(5):
                await self.publish(old.client, f"{name}.a")
            messages = await fetch(old.client, name, "worker", 5)
            line = f"{CUTOVER} --stream {name}{consent(old)}"
            await self.tool(line, old, new)
            # Both sides keep the same positions and counts.
            await old.client.request(messages[2].reply, b"+ACK", timeout=LIMIT)
            await new.client.request(f"$JS.ACK.{name}.worker.1.4.4.1.0", b"+ACK", timeout=LIMIT)
            output = await self.tool(line, old, new, expect=1)
            self.assertIn("pending messages of worker", output)

        peer = await self.serve(PEER, "old")
        broker = await self.serve(COMMAND, "new")
        await asyncio.gather(attempt("THERE", peer, broker), attempt("BACK", broker, peer))

    @unittest.skipUnless(SERVERS > 1, "only a cluster creates restored consumers again")
    async def test_a_replaced_consumer_stays_deleted(self):
        old = await self.serve(COMMAND, "new")
        new = await self.serve(PEER, "old")
        for name, config in [
            ("EVENTS", {"retention": "interest"}),
            ("ALL", {"sources": [{"name": "EVENTS"}]}),
        ]:
            await ensure_stream(old.client, name, num_replicas=SERVERS, **config)

        async def has_one_consumer(side):
            names = (await ask(side.client, "CONSUMER.NAMES.EVENTS"))["consumers"]
            self.assertEqual(len(names or []), 1, names)

        await eventually(lambda: has_one_consumer(old))
        await self.publish(old.client, "EVENTS.a")
        await await_count(old.client, "ALL", 1)
        await self.tool(CUTOVER, old, new)
        # nats-server looks for the restored consumers after five seconds.
        await asyncio.sleep(6)
        await has_one_consumer(new)

    @unittest.skipUnless(SERVERS > 1, "only a cluster has leader changes")
    async def test_a_source_repeats_nothing_after_a_leader_change(self):
        old = await self.serve(COMMAND, "new")
        new = await self.serve(PEER, "old")
        upstreams = {"LIVE": {}, "WHOLE": {"first_seq": 1}}
        workers = {"inherits": {}, "explicit": {"num_replicas": SERVERS}}
        sources = [{"name": name} for name in upstreams]
        for name, config in [*upstreams.items(), ("ALL", {"sources": sources})]:
            await ensure_stream(old.client, name, num_replicas=SERVERS, **config)
        for name, (worker, config) in itertools.product(upstreams, workers.items()):
            config = {"durable_name": worker, "ack_policy": "explicit", "ack_wait": HOUR, **config}
            await ask(
                old.client,
                f"CONSUMER.CREATE.{name}.{worker}",
                {"stream_name": name, "config": config},
            )
            await self.publish(old.client, f"{name}.a")
            self.assertEqual(len(await fetch(old.client, name, worker, 1)), 1)
        await await_count(old.client, "ALL", 4)
        # One of the sourced streams moves before the stream that sources it.
        await self.tool(f"{CUTOVER} --stream WHOLE", old, new)
        await self.tool(COPY, old, new)
        await self.tool(CUTOVER, old, new)

        async def publish_to_all(count):
            for name in upstreams:
                # A new leader has no responders until its subscription has reached this server.
                await eventually(lambda n=name: self.publish(new.client, f"{n}.a"))
            await await_count(new.client, "ALL", count)

        async def change_leader(kind, name):
            """Returns the info of the old leader and that of the new one."""
            before = await ask(new.client, f"{kind}.INFO.{name}")
            await ask(new.client, f"{kind}.LEADER.STEPDOWN.{name}")

            async def from_another_leader():
                after = await call(new.client, f"{kind}.INFO.{name}")
                self.assertNotIn(
                    after["cluster"].get("leader"), [None, before["cluster"]["leader"]]
                )
                return after

            return before, await eventually(lambda: asyncio.wait_for(from_another_leader(), 3))

        await publish_to_all(6)
        for name in upstreams:
            before, after = await change_leader("STREAM", name)
            self.assertEqual(after["created"], before["created"])
        await change_leader("STREAM", "ALL")
        await publish_to_all(8)
        for name, worker in itertools.product(upstreams, workers):
            _, info = await change_leader("CONSUMER", f"{name}.{worker}")
            self.assertEqual((info["num_ack_pending"], info["num_pending"]), (1, 3), info)
            self.assertEqual(len(info["cluster"]["replicas"]), SERVERS - 1, info)

    @unittest.skipUnless(SERVERS > 1, "only in a cluster does a copy get more replicas")
    async def test_copies_keep_following_after_they_have_got_their_replicas(self):
        old = await self.serve(COMMAND, "new")
        new = await self.serve(PEER, "old")
        # The stall depends on a timer of nats-server, so the test uses many streams. LIVE* are
        # copied as mirrors. WHOLE* have a source, and are purged so that they need a bookmark.
        live, whole = (
            [f"LIVE{number}" for number in range(9)],
            [f"WHOLE{number}" for number in range(6)],
        )
        streams = {name: {} for name in ["FIRST", *live]}
        streams |= {name: {"sources": [{"name": "FIRST"}], "first_seq": 1} for name in whole}
        streams["ALL"] = {"sources": [{"name": name} for name in live + whole]}
        for name, config in streams.items():
            await ensure_stream(old.client, name, num_replicas=SERVERS, **config)
        for name in live + whole:
            config = {"durable_name": "worker", "ack_policy": "explicit"}
            await ask(
                old.client,
                f"CONSUMER.CREATE.{name}.worker",
                {"stream_name": name, "config": config},
            )

        async def publish_to_all(side, times):
            for name in ["FIRST", *live]:
                await eventually(lambda n=name: self.publish(side.client, f"{n}.a"))
            await await_count(side.client, "ALL", times * len(live + whole))

        await publish_to_all(old, 1)
        self.assertNotIn("stalls", await self.tool(COPY, old, new))
        await publish_to_all(old, 2)
        for name in whole:
            await call(old.client, f"STREAM.PURGE.{name}")
        self.assertNotIn("stalls", await self.tool(CUTOVER, old, new))
        await publish_to_all(new, 3)
        for name in whole:
            self.assertEqual(
                (await ask(new.client, f"STREAM.INFO.{name}"))["state"]["messages"], 1, name
            )

    @unittest.skipUnless(SERVERS > 1, "only a cluster keeps the name of a failed restore")
    async def test_a_live_copy_that_was_killed_before_its_first_byte(self):
        old = await self.serve(COMMAND, "new")
        new = await self.serve(PEER, "old")
        await ensure_stream(old.client, "LOG")
        await self.publish(old.client, "LOG.a")
        requests = await new.client.subscribe("$JS.API.STREAM.RESTORE.LOG")
        await new.client.flush()
        await self.tool(COPY, old, new)
        request = json.loads((await requests.next_msg(LIMIT)).data)
        await call(new.client, "STREAM.DELETE.LOG")
        await ask(new.client, "STREAM.RESTORE.LOG", request)
        self.assertIn("LOG: copied up to sequence 1", await self.tool(COPY, old, new))

    async def test_jobs_that_wait_for_a_full_stream(self):
        await self.move_a_full_stream(account=None)

    async def test_jobs_that_wait_for_a_full_stream_which_keeps_its_consumer(self):
        await self.move_a_full_stream(account="same")

    async def test_a_run_that_ends_after_it_has_deleted_a_replaced_consumer(self):
        old = await self.serve(PEER, "old")
        new = await self.serve(COMMAND, "new")
        config = {"num_replicas": SERVERS, "retention": "workqueue"}
        await ensure_stream(old.client, "JOBS", **config)
        for _ in range(10):
            await self.publish(old.client, "JOBS.a")
        # The jobs come first. If the fifth were a second late, nats-server would remove four itself.
        await create(
            old.client, "FULL", sources=[{"name": "JOBS"}], max_msgs=4, discard="new", **config
        )
        await await_count(old.client, "FULL", 4)
        (replaced,) = (await ask(old.client, "CONSUMER.NAMES.JOBS"))["consumers"]
        deletions = await new.client.subscribe(
            f"$JS.EVENT.ADVISORY.CONSUMER.DELETED.JOBS.{replaced}"
        )
        await new.client.flush()
        # This user cannot delete messages, so the kill cannot come too late.
        line = CUTOVER.replace("nats://new:4222", new.url.replace("//", "//no_delete:secret@"))
        output = await self.tool(line, old, new, kill_after=deletions.next_msg(LIMIT))
        # The tool lists the streams before it changes anything.
        if "JOBS: 6 messages" in output:
            self.skipTest("nats-server has removed the copied jobs before the move began")
        self.assertEqual((await ask(new.client, "STREAM.INFO.JOBS"))["state"]["messages"], 10)
        await self.tool(CUTOVER, old, new)
        self.assertEqual((await ask(new.client, "STREAM.INFO.JOBS"))["state"]["messages"], 6)

    async def test_a_failed_copy_takes_no_jobs_from_their_queue(self):
        old = await self.serve(PEER, "old", "same")
        new = await self.serve(COMMAND, "new", "same")
        config = {"num_replicas": SERVERS, "retention": "workqueue"}
        for name in ["EARLY", "JOBS"]:
            await ensure_stream(old.client, name, **config)
        sources = [{"name": "EARLY"}, {"name": "JOBS"}]
        await create(old.client, "FULL", sources=sources, max_msgs=4, discard="new", **config)
        # The source EARLY needs a bookmark, for which the copy of FULL gets room.
        await self.publish(old.client, "EARLY.a")
        await await_count(old.client, "FULL", 1)
        await call(old.client, "STREAM.PURGE.FULL")
        for _ in range(5):
            await self.publish(old.client, "JOBS.a")
        await await_count(old.client, "FULL", 4)

        async def refuse(request):
            await request.respond(
                b'{"error": {"code": 429, "err_code": 10167, "description": "busy"}}'
            )

        await new.client.subscribe("refused", cb=refuse)
        await new.client.flush()
        login = await self.divert(new, "$JS.API.STREAM.SNAPSHOT.FULL", "refused")
        self.assertRegex(
            await self.tool(CUTOVER.replace("nats://new:4222", login), old, new),
            "trying again.*busy",
        )
        full = (await ask(new.client, "STREAM.INFO.FULL"))["config"]
        await ask(new.client, "STREAM.UPDATE.FULL", {**full, "max_msgs": -1})
        await await_count(new.client, "FULL", 5)

    async def test_a_copied_job_stays_for_another_full_stream(self):
        old = await self.serve(PEER, "old")
        new = await self.serve(COMMAND, "new")
        config = {"num_replicas": SERVERS, "discard": "new"}
        await ensure_stream(old.client, "JOBS", retention="workqueue", **config)
        for _ in range(10):
            await self.publish(old.client, "JOBS.a")
        await create(old.client, "SLOW", sources=[{"name": "JOBS"}], max_msgs=2, **config)
        await create(
            old.client,
            "FAST",
            sources=[{"name": "JOBS", "filter_subject": "JOBS.a"}],
            max_msgs=6,
            **config,
        )
        await await_count(old.client, "SLOW", 2)
        await await_count(old.client, "FAST", 6)
        await self.tool(CUTOVER, old, new)
        slow = (await ask(new.client, "STREAM.INFO.SLOW"))["config"]
        await ask(new.client, "STREAM.UPDATE.SLOW", {**slow, "max_msgs": -1})
        await await_count(new.client, "SLOW", 10)

    async def test_jobs_that_nats_server_would_drop_need_consent(self):
        old = await self.serve(COMMAND, "new")
        new = await self.serve(PEER, "old")
        config = {"num_replicas": SERVERS}
        await ensure_stream(old.client, "JOBS", retention="workqueue", **config)
        for _ in range(4):
            await self.publish(old.client, "JOBS.a")
        await create(old.client, "LATE", sources=[{"name": "JOBS", "opt_start_seq": 3}], **config)
        await await_count(old.client, "JOBS", 2)
        for line in [DRY_RUN, CUTOVER]:
            self.assertIn("from before the start", await self.tool(line, old, new, expect=4))
        await self.tool(f"{CUTOVER} --accept-loss", old, new)

    @unittest.skipUnless(
        SERVERS > 1, "only in a cluster does a full mirror of nats-server catch up"
    )
    async def test_a_mirror_that_catches_up_empties_its_work_queue(self):
        old = await self.serve(COMMAND, "new")
        new = await self.serve(PEER, "old")
        config = {"num_replicas": SERVERS}
        await ensure_stream(old.client, "JOBS", retention="workqueue", **config)
        await create(
            old.client,
            "FULL",
            subjects=[],
            mirror={"name": "JOBS"},
            max_msgs=3,
            discard="new",
            **config,
        )
        for _ in range(6):
            await self.publish(old.client, "JOBS.a")
        await await_count(old.client, "FULL", 3)
        await self.tool(CUTOVER, old, new)
        await await_count(new.client, "JOBS", 0)
        self.assertEqual((await ask(new.client, "STREAM.INFO.FULL"))["state"]["last_seq"], 6)

    async def move_a_full_stream(self, account):
        async def attempt(name, old, new):
            full = f"{name}_FULL"
            config = {"num_replicas": SERVERS, "retention": "workqueue"}
            await ensure_stream(old.client, name, **config)
            await create(
                old.client, full, sources=[{"name": name}], max_msgs=4, discard="new", **config
            )
            for _ in range(10):
                await self.publish(old.client, f"{name}.a")
            await await_count(old.client, full, 4)

            async def move_and_make_room():
                await self.tool(line, old, new)
                config = (await ask(new.client, f"STREAM.INFO.{full}"))["config"]
                await ask(new.client, f"STREAM.UPDATE.{full}", {**config, "max_msgs": -1})
                await await_count(new.client, full, 10)
                await await_count(new.client, name, 0)

            line = f"{CUTOVER} --stream {name} --stream {full}"
            await move_and_make_room()
            # Six jobs go with this copy, and the next would start without them.
            await call(new.client, f"STREAM.DELETE.{full}")
            for run in [f"{line} --dry-run", line]:
                self.assertIn("no longer has message 5", await self.tool(run, old, new, expect=1))
            await call(new.client, f"STREAM.DELETE.{name}")
            await move_and_make_room()

        peer = await self.serve(PEER, "old", account)
        broker = await self.serve(COMMAND, "new", account)
        await asyncio.gather(attempt("THERE", peer, broker), attempt("BACK", broker, peer))

    @unittest.skipUnless(SERVERS > 1, "only a cluster has followers")
    async def test_the_followers_of_a_nats_server_cluster_have_the_messages(self):
        """Under load, a few restores in a hundred leave a follower empty for five seconds."""
        old = await self.serve(COMMAND, "old")
        new = await self.serve(PEER, "new")
        names = [f"S{number}" for number in range(40)]
        for name in names:
            await ensure_stream(old.client, name, num_replicas=SERVERS)
            body = {"stream_name": name, "config": {"durable_name": "c", "ack_policy": "explicit"}}
            await ask(old.client, f"CONSUMER.CREATE.{name}.c", body)
            await self.publish(old.client, f"{name}.a")

        await self.tool(CUTOVER, old, new)
        for name in names:
            info = await ask(new.client, f"CONSUMER.INFO.{name}.c")
            self.assertEqual(info["num_pending"], 1, info)

    @unittest.skipUnless(SERVERS > 1, "only a cluster has followers")
    async def test_a_replica_without_the_message_ids_is_noted(self):
        old = await self.serve(COMMAND, "old")
        new = await self.serve(PEER, "new")
        config = {"num_replicas": SERVERS, "duplicate_window": HOUR}
        await ensure_stream(old.client, "LOG", **config)
        await self.publish(old.client, "LOG.a")
        self.assertIn("note: LOG: one replica recognizes", await self.tool(CUTOVER, old, new))

    async def test_unusual_streams_and_consumers(self):
        old = await self.serve(PEER, "old")
        new = await self.serve(COMMAND, "new")
        client = old.client
        streams = {
            "EMPTY": {},
            "FEED": {},
            "FIRST": {"first_seq": 100},
            "SEALED": {},
            "AGED": {"max_age": HOUR, "allow_msg_ttl": True, "subject_delete_marker_ttl": HOUR},
            "FULL": {"max_msgs": 10, "max_bytes": 10_000, "discard": "new", "deny_purge": True},
            "MAPPED": {
                "subject_transform": {"src": "MAPPED.>", "dest": "m.>"},
                "allow_atomic": True,
            },
            "EVICTING": {"max_msgs": 5, "sources": [{"name": "FEED", "filter_subject": "FEED.a"}]},
            "DONE": {"retention": "workqueue", "sources": [{"name": "FEED"}]},
            "POISON": {"retention": "workqueue"},
            "COUNTER": {"allow_msg_counter": True},
            "LATER": {"allow_msg_schedules": True},
        }
        consumers = {
            "push": ("FEED", {"deliver_subject": "pushed", "max_ack_pending": 4}),
            "all": ("FEED", {"ack_policy": "all"}),
            "last": ("FEED", {"deliver_policy": "last"}),
            "paused": ("FEED", {"pause_until": "2200-01-01T00:00:00Z"}),
            "ahead": ("FEED", {"deliver_policy": "by_start_sequence", "opt_start_seq": 50}),
            "idle": ("FIRST", {"mem_storage": True}),
            "done": ("DONE", {}),
            "poison": ("POISON", {"max_deliver": 1}),
        }
        for name, config in streams.items():
            await ensure_stream(client, name, num_replicas=SERVERS, **config)
        for name, (stream, settings) in consumers.items():
            config = {"durable_name": name, "ack_policy": "explicit", "ack_wait": HOUR, **settings}
            await ask(
                client,
                f"CONSUMER.CREATE.{stream}.{name}",
                {"stream_name": stream, "config": config},
            )
        for name in ["FEED", "FIRST", "SEALED", "AGED", "FULL", "MAPPED", "POISON"] * 5:
            await self.publish(client, f"{name}.a")
        sealed = (await ask(client, "STREAM.INFO.SEALED"))["config"]
        await ask(client, "STREAM.UPDATE.SEALED", {**sealed, "sealed": True})
        await client.request("COUNTER.a", timeout=LIMIT, headers={"Nats-Incr": "+5"})
        schedule = {"Nats-Schedule": "@at 2200-01-01T00:00:00Z", "Nats-Schedule-Target": "LATER.b"}
        await client.request("LATER.a", timeout=LIMIT, headers=schedule)
        await self.tool(COPY, old, new)

        for name in ["FEED", "AGED", "FULL", "MAPPED"] * 5:
            await self.publish(client, f"{name}.a")
        await await_pending(client, "DONE", "done", 10)
        for message in await fetch(client, "DONE", "done", 10):
            await client.request(message.reply, b"+ACK", timeout=LIMIT)
        for name in ["all", "last"]:
            await client.request(
                (await fetch(client, "FEED", name, 6))[2].reply, b"+ACK", timeout=LIMIT
            )
        await client.request(
            (await fetch(client, "POISON", "poison", 2))[0].reply, b"-NAK", timeout=LIMIT
        )
        await fetch(client, "POISON", "poison", 1)
        pushed = await client.subscribe("pushed")
        for number in range(5):
            message = await pushed.next_msg(LIMIT)
            if number == 1:
                await client.request(message.reply, b"+ACK", timeout=LIMIT)
        await pushed.unsubscribe()
        for _ in range(5):
            await self.publish(client, "EVICTING.a")

        before = await self.describe(client, streams, consumers)
        self.maxDiff = None
        await self.tool(DRY_RUN + consent(old), old, new)
        await self.tool(CUTOVER + consent(old), old, new)
        self.assertEqual(await self.describe(client, streams, consumers), before)
        self.assertEqual(await self.describe(new.client, streams, consumers), before)
        for name in reversed(streams):
            if name != "SEALED":
                await call(client, f"STREAM.DELETE.{name}")
        await self.tool(DRY_RUN, new, old)
        await self.tool(COPY, new, old)
        await self.tool(CUTOVER, new, old)
        self.assertEqual(await self.describe(client, streams, consumers), before)
        await self.publish(client, "FEED.a")
        await await_pending(client, "DONE", "done", 1)
        self.assertEqual((await fetch(client, "DONE", "done", 1))[0].reply.split(".")[-4], "11")

        await create(
            client, "LINKED", sources=[{"name": "FEED", "external": {"api": "$JS.far.API"}}]
        )
        context = self.home / "new.json"
        context.write_text(
            json.dumps({"url": new.url, "user": "new", "password": "secret", "creds": ""})
        )
        line = f"migrate --from nats://old:4222 --to-context {context} --stream LINKED --dry-run"
        self.assertIn("not carried over: LINKED", await self.tool(line, old, new, expect=4))
        await self.tool(f"{line} --accept-loss", old, new)
