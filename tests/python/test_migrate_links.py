"""`ringmesh migrate` over narrow links and leaf nodes, and with what real systems have stored.

The origin is `OLDER` if that is set, and else `PEER`. See `test_migrate` for the other variables.
"""

import asyncio
import contextlib
import functools
import json
import re
import time
import unittest

import nats

from broker import COMMAND, LIMIT, Broker
from launcher import reserve_port
from test_migrate import (
    COPY,
    CUTOVER,
    DRY_RUN,
    OLDER,
    PEER,
    SERVERS,
    Fixture,
    ask,
    consent,
    ensure_stream,
    eventually,
    fetch,
)
from workload import HOUR, await_count, call

ORIGIN = OLDER or PEER
# 4 Mbit/s, and half of a round trip of 100 ms.
RATE, DELAY = 500_000, 0.05


class Link:
    """A relay with a rate and a delay. It counts connections, and the bytes from the server."""

    def __init__(self, server, rate=None, delay=0):
        self.server, self.rate, self.delay = server, rate, delay
        self.connections = self.down = 0

    async def start(self, test):
        listener = await asyncio.start_server(self.accept, "127.0.0.1", 0)
        test.addCleanup(listener.close)
        port = listener.sockets[0].getsockname()[1]
        self.login = f"{self.server.login.rpartition(':')[0]}:{port}"
        return self

    async def accept(self, reader, writer):
        self.connections += 1
        responses, requests = await asyncio.open_connection("127.0.0.1", self.server.port)
        await asyncio.gather(self.copy(reader, requests, 0), self.copy(responses, writer, 1))

    async def copy(self, reader, writer, is_down):
        queue, due = asyncio.Queue(), 0

        async def deliver():
            with contextlib.closing(writer):
                while entry := await queue.get():
                    await asyncio.sleep(entry[0] - time.monotonic())
                    writer.write(entry[1])

        delivering = asyncio.create_task(deliver())
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 15):
                self.down += is_down * len(data)
                due = max(due, time.monotonic() - 0.05) + len(data) / (self.rate or 1e12)
                await asyncio.sleep(due - time.monotonic())
                queue.put_nowait((due + self.delay, self.alter(data)))
        queue.put_nowait(None)
        await delivering

    def alter(self, data):
        return data


class LateInterest(Link):
    """Leaves the first chunk of a restore without a subscriber, as a nats-server cluster can."""

    has_missed = False

    def alter(self, data):
        chunk = b"PUB $JS.SNAPSHOT.RESTORE."
        if self.has_missed or chunk not in data:
            return data
        self.has_missed = True
        return data.replace(chunk, b"PUB unheard.", 1)


async def exchange(server, lines, until):
    """Sends bytes that no client library would, and returns the input up to `until`."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port, limit=1 << 24)
    with contextlib.closing(writer):
        user = server.login.split("//")[1].split(":")[0]
        login = {"user": user, "pass": "secret", "verbose": False, "headers": True}
        writer.write(b"CONNECT %s\r\n%s" % (json.dumps(login).encode(), lines))
        return await asyncio.wait_for(reader.readuntil(until), LIMIT)


def frame(verb, subject, payload, header=b""):
    block = b"NATS/1.0\r\n%s\r\n\r\n" % header
    if not header:
        return b"%s %s %d\r\n%s\r\n" % (verb, subject, len(payload), payload)
    sizes = len(block), len(block + payload)
    return b"H%s %s %d %d\r\n%s%s\r\n" % (verb, subject, *sizes, block, payload)


class Links(Fixture):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.old = await self.serve(ORIGIN, "old")
        self.new = await self.serve(COMMAND, "new")

    async def store(self, name, count, size, **config):
        await ensure_stream(self.old.client, name, num_replicas=SERVERS, **config)
        for _ in range(count):
            await eventually(lambda: self.publish(self.old.client, f"{name}.a", size))

    async def hold_a_job(self, stream, **settings):
        config = {"durable_name": "worker", "ack_policy": "explicit", "ack_wait": HOUR, **settings}
        body = {"stream_name": stream, "config": config}
        await ask(self.old.client, f"CONSUMER.CREATE.{stream}.worker", body)

        async def take():
            self.assertTrue(await fetch(self.old.client, stream, "worker", 1, **group))

        group = {"group": "g"} if "priority_groups" in settings else {}
        await eventually(take)

    async def test_each_message_crosses_a_narrow_link_once(self):
        size = 128 << 10
        await self.store("LOG", 20, size)
        await self.store("JOBS", 10, size, retention="workqueue")
        await self.store("HELD", 20, size)
        await self.hold_a_job("HELD")
        await self.store("IN", 1, 10)
        await self.store("ALL", 10, size, sources=[{"name": "IN"}])
        old = await Link(self.old, RATE, DELAY).start(self)
        new = await Link(self.new, RATE, DELAY).start(self)
        old.command = ORIGIN
        self.assertNotIn("trying again", await self.tool(CUTOVER + consent(old), old, new))
        self.assertEqual((old.connections, new.connections), (1, 1))
        self.assertLess(max(old.down, new.down), 1.25 * 60 * size)

    async def test_a_snapshot_outlasts_a_slow_destination(self):
        for number in range(4):
            await self.store(f"S{number}", 3, 1_000_000)
        new = await Link(self.new, RATE).start(self)
        self.assertNotIn("trying again", await self.tool(CUTOVER, self.old, new))

    async def test_a_restore_waits_until_its_chunks_have_a_subscriber(self):
        moves = [("THERE", self.old, self.new), ("BACK", self.new, self.old)]
        for name, origin, destination in moves[:1] if OLDER else moves:
            await ensure_stream(origin.client, name, num_replicas=SERVERS)
            await eventually(functools.partial(self.publish, origin.client, f"{name}.a"))
            link = await LateInterest(destination).start(self)
            output = await self.tool(f"{CUTOVER} --stream {name}", origin, link)
            self.assertNotIn("ended a restore", output)
            self.assertTrue(link.has_missed)
            await await_count(destination.client, name, 1)

    async def test_a_catch_up_over_a_narrow_link_repeats_nothing(self):
        await self.store("LOG", 1, 10)
        await self.tool(COPY, self.old, self.new)
        await self.store("LOG", 10, 500_000)
        old = await Link(self.old, RATE, DELAY).start(self)
        self.assertNotIn(" again", await self.tool(CUTOVER, old, self.new))
        self.assertLess(old.down, 1.1 * 5_000_000)

    async def test_subjects_and_headers_keep_their_bytes(self):
        headers = [b"City: K\xf6ln", b"Two words: x\r\nB:1\r\nA:  2"]
        subjects = [b"caf\xe9", b"caf\xe8", "caf\N{REPLACEMENT CHARACTER}".encode()]
        odd = [(b"a", header) for header in headers] + [(subject, b"") for subject in subjects]
        # A few messages are read with requests, and many through a consumer.
        streams = {"FEW": 0, "MANY": 300, "WHOLE": 0}
        for name in ["FEW", "MANY"]:
            await self.store(name, 1, 10)
        await self.tool(COPY, self.old, self.new)
        await self.store("WHOLE", 1, 10)
        for name, count in streams.items():
            prefix = name.encode() + b"."
            frames = [frame(b"PUB", prefix + subject, b"x", header) for subject, header in odd]
            frames += [frame(b"PUB", prefix + b"a", b"x")] * count
            frames += [frame(b"PUB", prefix + b"a", b"the end"), b"PING\r\n"]
            await exchange(self.old, b"".join(frames), b"PONG")
            await await_count(self.old.client, name, len(odd) + count + 2)
        old = await Link(self.old).start(self)
        for line in [DRY_RUN, CUTOVER]:
            self.assertNotIn(" again", await self.tool(line, old, self.new))
        self.assertEqual(old.connections, 2)
        for name in streams:
            config = {"deliver_subject": f"read.{name}", "ack_policy": "none", "num_replicas": 1}
            config["inactive_threshold"] = HOUR
            await ask(
                self.new.client, f"CONSUMER.CREATE.{name}", {"stream_name": name, "config": config}
            )
            found = await exchange(self.new, f"SUB read.{name} 1\r\n".encode(), b"the end")
            for part in [*headers, *(b".%s 1 " % subject for subject in subjects)]:
                self.assertEqual(found.count(part), 1, (name, part))

    async def test_a_job_whose_subject_is_not_utf_8_moves_or_is_refused(self):
        await self.store("JOBS", 1, 10, retention="workqueue")
        await exchange(self.old, frame(b"PUB", b"JOBS.caf\xe9", b"x") + b"PING\r\n", b"PONG")
        await await_count(self.old.client, "JOBS", 2)
        for line in [DRY_RUN, CUTOVER]:
            output = await self.tool(line, self.old, self.new, expect=1 if OLDER else 0)
            self.assertEqual("JOBS: the subject of message 2 is not UTF-8" in output, bool(OLDER))

    async def test_streams_of_advisories(self):
        events = {
            "API": {"subjects": ["$JS.EVENT.ADVISORY.API"], "max_msgs": 50},
            "STREAMS": {"subjects": ["$JS.EVENT.ADVISORY.STREAM.>", "STREAMS.a"]},
        }
        for name, config in events.items():
            await self.store(name, 0, 0, **config)
        await self.store("ORDERS", 1, 10)
        await self.store("COPY", 0, 0, subjects=[], mirror={"name": "STREAMS"})
        refused = ["COPY"]
        # The first releases of 2.10 allow no stream on the subjects of the API.
        if not OLDER:
            await self.store("AUDIT", 0, 0, subjects=["$JS.API.STREAM.INFO.*"], no_ack=True)
            refused.insert(0, "AUDIT")
        for line in [DRY_RUN, CUTOVER]:
            output = await self.tool(line, self.old, self.new, expect=1)
            self.assertEqual(re.findall(r"cannot move: (\w+)", output), refused)
        first = await ask(self.old.client, "STREAM.MSG.GET.STREAMS", {"seq": 1})
        excluded = " ".join(f"--exclude {name}" for name in refused)
        for line in [DRY_RUN, COPY, CUTOVER]:
            await self.tool(f"{line} {excluded}", self.old, self.new)
        copied = await ask(self.new.client, "STREAM.MSG.GET.STREAMS", {"seq": 1})
        self.assertEqual(copied["message"], first["message"])

    async def test_the_dry_run_names_the_consent_that_the_cutover_needs(self):
        for name, config in [
            ("LOG", {}),
            ("JOBS", {"retention": "workqueue"}),
            ("EVENTS", {"retention": "interest"}),
            ("MEMORY", {"storage": "memory"}),
        ]:
            await self.store(name, 0, 0, **config)
            config = {
                "durable_name": "idle",
                "ack_policy": "explicit",
                "filter_subject": f"{name}.*",
            }
            if name != "JOBS":
                body = {"stream_name": name, "config": config}
                await ask(self.old.client, f"CONSUMER.CREATE.{name}.idle", body)
            await self.publish(self.old.client, f"{name}.a")
            await self.hold_a_job(name)
        await self.store("ALL", 1, 10, sources=[{"name": "LOG"}], max_msgs=1)
        await self.tool(COPY, self.old, self.new)
        outputs = [
            await self.tool(f"{line} --accept-loss", self.old, self.new)
            for line in [DRY_RUN, CUTOVER]
        ]
        self.assertEqual(*[set(re.findall("not carried over: .*", text)) for text in outputs])
        for name in ["LOG", "JOBS", "EVENTS", "MEMORY"]:
            info = await ask(self.new.client, f"CONSUMER.INFO.{name}.worker")
            self.assertEqual(info["num_ack_pending"], 1, name)
            self.assertEqual(await fetch(self.new.client, name, "worker", 1), [])

    async def test_a_consumer_with_a_priority_group_keeps_its_live_copy(self):
        if self.old.client.connected_server_version.minor < 11:
            self.skipTest("needs nats-server 2.11")
        await self.store("LOG", 2, 10)
        await self.hold_a_job("LOG", priority_groups=["g"], priority_policy="overflow")
        await self.tool(COPY, self.old, self.new)
        line = CUTOVER + consent(self.old)
        self.assertNotIn(" again", await self.tool(line, self.old, self.new))

    @unittest.skipIf(OLDER, "needs time zones in schedules")
    async def test_the_dry_run_finds_a_time_zone_that_the_destination_lacks(self):
        await self.store("LATER", 0, 0, allow_msg_schedules=True)
        zones = self.home / "zones"
        zones.mkdir()
        (zones / "Other").write_text("TZif")
        bare = await self.serve(["env", f"TZDIR={zones}", *COMMAND], "bare")
        for zone, expect in [("UTC", 0), ("Europe/Berlin", 1)]:
            headers = {"Nats-Schedule": "0 0 9 1 1 *", "Nats-Schedule-Target": "LATER.due"}
            headers["Nats-Schedule-Time-Zone"] = zone
            await self.old.client.request("LATER.a", timeout=LIMIT, headers=headers)
            output = await self.tool(DRY_RUN, self.old, bare, expect)
        self.assertRegex(output, "cannot move: LATER: a schedule is refused.*Europe/Berlin")

    async def test_names_are_printed_as_text(self):
        for name, config, is_taken, text in [
            ("S\x9b", {}, True, "never replaced: S\ufffd"),
            ("T\x1b[2K", {}, False, "cannot move: T\ufffd[2K: the name"),
            ("U", {"subjects": ["\x1b"]}, False, "cannot move: U: its settings are refused"),
        ]:
            body = {"name": name, "subjects": ["a"], **config}
            await ask(self.old.client, f"STREAM.CREATE.{name}", body)
            if is_taken:
                await ask(self.new.client, f"STREAM.CREATE.{name}", {"name": name})
            output = await self.tool(DRY_RUN, self.old, self.new, expect=1)
            self.assertIn(text, output)
            self.assertNotRegex(output, "[\x1b\x9b]")
            await call(self.old.client, f"STREAM.DELETE.{name}")


@unittest.skipUnless(SERVERS == 1, "the leaf node is a single server")
class LeafNode(Fixture):
    """The origin's streams are on a leaf node, and the tool connects to its hub."""

    async def start(self, name, config):
        path = self.home / f"{name}.conf"
        path.write_text(config)
        server = Broker("-n", name, "-c", str(path), command=ORIGIN)
        await server.start()
        self.addAsyncCleanup(server.kill)
        server.login = server.url
        server.client = await nats.connect(server.url)
        self.addAsyncCleanup(server.client.close)
        return server

    async def asyncSetUp(self):
        await super().asyncSetUp()
        address = f"127.0.0.1:{self.enterContext(reserve_port()).getsockname()[1]}"
        self.hub = await self.start(
            "hub", f"max_payload: 100000\nleafnodes {{ listen: {address} }}"
        )
        if self.hub.client.connected_server_version.minor < 12:
            self.skipTest("its leaf nodes accept any size")
        edge = await self.start(
            "edge",
            f"jetstream {{ store_dir: '{self.home}/edge', domain: edge }}\n"
            f"leafnodes {{ remotes: [{{ url: 'nats://{address}' }}] }}",
        )
        self.client = edge.client
        await eventually(lambda: self.hub.client.request("$JS.edge.API.INFO"))
        self.new = await self.serve(COMMAND, "new")

    async def run_tool(self, line, expect=0):
        output = await self.tool(f"{line} --from-js-domain edge", self.hub, self.new, expect)
        self.assertNotIn(b"Leafnode connection closed", self.hub.log)
        return output

    async def test_large_messages_and_many_deletions(self):
        await ensure_stream(self.client, "LOG")
        await self.publish(self.client, "LOG.a", 90_000)
        for line in [DRY_RUN, COPY]:
            await self.run_tool(line)
        for _ in range(30_000):
            await self.client.publish("LOG.b")
        await self.publish(self.client, "LOG.a", 90_000)
        await call(self.client, "STREAM.PURGE.LOG", {"filter": "LOG.b"})
        self.assertNotIn(" again", await self.run_tool(CUTOVER))
        self.assertIn("has moved already", await self.run_tool(CUTOVER))

    async def test_what_no_response_can_carry_moves_in_a_snapshot_or_is_refused(self):
        for name, size, retention in [("JOBS", 90_000, "workqueue"), ("HUGE", 200_000, "limits")]:
            await ensure_stream(self.client, name, retention=retention)
            await self.publish(self.client, f"{name}.a", size)
            for line in [DRY_RUN, CUTOVER]:
                output = await self.run_tool(f"{line} --stream {name}", 1 if OLDER else 0)
                self.assertEqual("Connect to the server that has" in output, bool(OLDER))
