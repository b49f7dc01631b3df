"""nats-py in a cluster: reconnecting to another node, and JetStream on either server.

`PEER` is the path of nats-server; `BROKER` is the program of the node that clients connect to;
`NATS_CLI` is the path of the `nats` command, if there is one. The nodes of a cluster are started
once for all tests of a class.
"""

import asyncio
import hashlib
import json
import os
import random
import re
import shutil
import subprocess
import tempfile
import unittest

import nats
from nats.errors import NoRespondersError
from nats.js.api import AckPolicy, ConsumerConfig, DeliverPolicy, StorageType
from nats.js.errors import (
    KeyNotFoundError,
    KeyWrongLastSequenceError,
    NoKeysError,
    NotFoundError,
)

from broker import COMMAND, LIMIT, collect, within
from launcher import Server

PEER = [os.environ["PEER"]]

# The errors for a missing leader and for a server that seems offline, also as the CLI prints them.
UNAVAILABLE = re.compile(rb'("err_code":|\()(10008|10118)\b|peer offline')
NOT_FOUND = re.compile(rb'"err_code":(10059|10014)\b')
# How long an API request goes without a response before it is sent again. It exceeds the server's
# own timeout.
RESEND_INTERVAL = 16


async def listed(store):
    """The distinct keys of a non-empty bucket.

    The client lists a key once per value, and a consumer on a lagging replica delivers a stale
    value before the latest one.
    """
    return sorted(set(await entries(store.keys)))


async def entries(read):
    """The result of a read that lists a non-empty part of a bucket."""
    # The client reports no keys if the consumer info overtakes the deliveries. The two use
    # different routes, with nats-server too.
    while True:
        try:
            return await read()
        except NoKeysError:
            await asyncio.sleep(0.01)


def wait_for_leaders(client):
    """Makes a client repeat the API requests that a cluster refuses or drops during an election."""
    request = client.request

    async def patient(subject, *args, **options):
        is_repeated = False
        # A caller with a shorter timeout expects it to expire.
        may_resend = subject.startswith("$JS.API.") and options.get("timeout") == LIMIT
        if may_resend:
            options["timeout"] = RESEND_INTERVAL
        while True:
            try:
                response = await request(subject, *args, **options)
            except nats.errors.TimeoutError:
                # A change whose leader is lost gets no response, and may have taken effect.
                if not may_resend:
                    raise
                is_repeated = True
                continue
            if is_repeated and ".DELETE." in subject and NOT_FOUND.search(response.data):
                response.data = b'{"success":true}'
            if not (subject.startswith("$JS.API.") and UNAVAILABLE.search(response.data)):
                return response
            is_repeated = True
            await asyncio.sleep(0.05)

    client.request = lambda *args, **options: within(patient(*args, **options))


class Node(Server):
    """A node whose ports are stable across restarts."""

    def __init__(self, folder, name, command):
        super().__init__(folder, name, reserved=("client", "route"))
        self.command = command
        self.url = f"nats://{self.address('client')}"

    def configure(self, seeds, top="", cluster=""):
        routes = json.dumps([f"nats://{seed.address('route')}" for seed in seeds])
        self.config.write_text(
            f'server_name: {self.name}\nlisten: "{self.address("client")}"\n{top}\n'
            f'cluster {{ name: mesh, listen: "{self.address("route")}"\n'
            f"routes: {routes}\n{cluster} }}\n"
        )

    def start(self):
        self.spawn([*self.command, "-D", "-c", self.config])
        self.await_ready()


class ClusterTest(unittest.IsolatedAsyncioTestCase):
    """Shares nodes among a class's tests and prints their logs on failure."""

    @classmethod
    def setUpClass(cls):
        cls.folder = tempfile.mkdtemp()
        cls.nodes = cls.plan()
        for node in cls.nodes:
            node.start()

    @classmethod
    def tearDownClass(cls):
        for node in cls.nodes:
            node.close()
        shutil.rmtree(cls.folder)

    async def connect(self, node, **options):
        client = await nats.connect(node.url, **options)
        self.addAsyncCleanup(client.close)
        return client

    async def asyncTearDown(self):
        outcome = self._outcome.result
        if any(test is self for test, _ in outcome.failures + outcome.errors):
            for node in self.nodes:
                print(f"--- the log of {node.name} ---\n{node.read_log()}")


class Reconnect(ClusterTest):
    @classmethod
    def plan(cls):
        nodes = [Node(cls.folder, name, COMMAND) for name in "ab"]
        nodes.append(Node(cls.folder, "c", PEER))
        for node in nodes:
            node.configure(nodes)
        return nodes

    async def test_clients_fail_over_to_a_discovered_node(self):
        for lost in range(3):
            await self.lose(lost)

    async def lose(self, lost):
        back = asyncio.Event()

        async def reconnected():
            back.set()

        async def quiet(_error):
            pass

        client = await self.connect(
            self.nodes[lost],
            reconnect_time_wait=0.05,
            max_reconnect_attempts=-1,
            reconnected_cb=reconnected,
            error_cb=quiet,
        )
        others = [node for node in self.nodes if node is not self.nodes[lost]]

        async def told():
            while not all(
                any(str(node.port("client")) in url.netloc for url in client.discovered_servers)
                for node in others
            ):
                await asyncio.sleep(0.01)

        await within(told())
        subscription = await client.subscribe("still.here")
        await client.flush()
        self.nodes[lost].kill()
        await within(back.wait())
        self.assertIn(client.connected_url.port, [node.port("client") for node in others])
        # Publish through the other surviving node.
        other = next(node for node in others if node.port("client") != client.connected_url.port)
        publisher = await self.connect(other)

        async def arrives():
            while True:
                await publisher.publish("still.here", b"yes")
                try:
                    return await subscription.next_msg(timeout=0.05)
                except nats.errors.TimeoutError:
                    pass

        message = await within(arrives())
        self.assertEqual(message.data, b"yes")
        await client.close()
        await publisher.close()
        self.nodes[lost].start()


class JetStream:
    """Three nodes of `storage` hold the streams; clients connect to a node without JetStream."""

    storage = PEER
    replicas = 3
    top = ""
    options = {}

    @classmethod
    def plan(cls):
        storing = [Node(cls.folder, f"js{number}", cls.storage) for number in range(3)]
        for node in storing:
            store = os.path.join(cls.folder, f"store-{node.name}")
            node.configure(storing, f"jetstream {{ store_dir: {json.dumps(store)} }}\n{cls.top}")
        outside = Node(cls.folder, "outside", COMMAND)
        outside.configure(storing, cls.top)
        return [*storing, outside]

    async def asyncSetUp(self):
        self.client = await self.connect(self.nodes[3], **self.options)
        self.inside = await self.connect(self.nodes[0], **self.options)
        wait_for_leaders(self.client)
        wait_for_leaders(self.inside)
        self.js = self.client.jetstream(timeout=LIMIT)
        # Requests get no response until a leader is elected.
        await within(self.leader())

    async def leader(self):
        impatient = self.client.jetstream(timeout=0.2)
        while True:
            try:
                await impatient.account_info()
                await impatient.streams_info()
                return
            except nats.errors.Error, nats.js.errors.Error, TimeoutError:
                await asyncio.sleep(0.05)

    async def stream(self, name, **options):
        options["num_replicas"] = self.replicas

        async def add():
            while True:
                try:
                    return await self.js.add_stream(name=name, subjects=[f"{name}.>"], **options)
                except nats.js.errors.Error:
                    # Just after startup, not all JetStream peers are known.
                    await asyncio.sleep(0.05)

        info = await within(add())
        self.addAsyncCleanup(self.js.delete_stream, name)
        await within(self.heard(f"{name}.x"))
        return info

    async def heard(self, subject):
        # The response can overtake the stream's interest on another route, with nats-server too.
        # Probe with a message that expects another stream: it is rejected and not stored.
        while True:
            try:
                await self.js.publish(subject, b"", stream="another")
            except nats.js.errors.NoStreamResponseError:
                await asyncio.sleep(0.01)
            except nats.js.errors.APIError:
                return

    async def test_streams_are_created_listed_and_deleted(self):
        info = await self.stream("made", storage=StorageType.MEMORY)
        self.assertEqual(info.config.num_replicas, self.replicas)
        self.assertEqual(info.cluster.name, "mesh")
        self.assertEqual(len(info.cluster.replicas or []), self.replicas - 1)
        names = [info.config.name for info in await self.js.streams_info()]
        self.assertIn("made", names)
        info = await self.js.add_stream(name="short", subjects=["short"], num_replicas=3)
        await self.js.delete_stream("short")
        with self.assertRaises(NotFoundError):
            await self.js.stream_info("short")

    async def test_publishing_is_acknowledged(self):
        await self.stream("acked")
        for number in range(1, 101):
            ack = await self.js.publish("acked.x", str(number).encode())
            self.assertEqual((ack.stream, ack.seq), ("acked", number))
        again = [
            await self.js.publish("acked.x", b"x", headers={"Nats-Msg-Id": "one"}) for _ in range(2)
        ]
        self.assertEqual([ack.seq for ack in again], [101, 101])
        self.assertTrue(again[1].duplicate)
        pending = [await self.js.publish_async("acked.x", b"x") for _ in range(500)]
        acks = await within(asyncio.gather(*pending))
        self.assertEqual(sorted(ack.seq for ack in acks), list(range(102, 602)))

    async def test_pull_consumers_deliver_stored_messages(self):
        await self.stream("pulled")
        for number in range(200):
            await self.js.publish(f"pulled.{number % 3}", str(number).encode())
        subscription = await self.js.pull_subscribe("pulled.>", durable="puller")
        messages = []
        while len(messages) < 200:
            for message in await subscription.fetch(37, timeout=LIMIT):
                messages.append(message)
                await message.ack_sync(timeout=LIMIT)
        self.assertEqual([int(message.data) for message in messages], list(range(200)))
        # The subject is that of the message, not the inbox it came through.
        self.assertEqual([m.subject for m in messages[:3]], [f"pulled.{n}" for n in range(3)])
        self.assertEqual([m.metadata.sequence.stream for m in messages], list(range(1, 201)))
        info = await subscription.consumer_info()
        self.assertEqual((info.num_ack_pending, info.num_pending), (0, 0))
        with self.assertRaises((nats.errors.TimeoutError, TimeoutError)):
            await subscription.fetch(1, timeout=0.2)

    async def test_push_consumers_deliver_new_messages(self):
        await self.stream("pushed")
        subscription = await self.js.subscribe("pushed.>", durable="pusher", manual_ack=True)
        for number in range(100):
            await self.js.publish("pushed.x", str(number).encode())
        messages = await collect(subscription, 100)
        self.assertEqual([int(message.data) for message in messages], list(range(100)))
        self.assertTrue(all(message.subject == "pushed.x" for message in messages))
        for message in messages:
            await message.ack()
        await within(self.acknowledged("pushed", "pusher"))

    async def acknowledged(self, stream, consumer):
        while (await self.js.consumer_info(stream, consumer)).num_ack_pending:
            await asyncio.sleep(0.02)

    async def test_ordered_consumers_and_headers_work(self):
        await self.stream("ordered")
        subscription = await self.js.subscribe("ordered.>", ordered_consumer=True)
        for number in range(300):
            await self.js.publish("ordered.x", b"x" * number, headers={"Number": str(number)})
        messages = await collect(subscription, 300)
        self.assertEqual([m.headers["Number"] for m in messages], [str(n) for n in range(300)])
        self.assertEqual([len(m.data) for m in messages], list(range(300)))

    async def test_a_group_shares_a_push_consumer(self):
        await self.stream("shared")
        members = []
        for client in [self.client, self.client, self.inside]:
            # Nobody acknowledges, so a slow machine would see redeliveries after the default 30 s.
            config = ConsumerConfig(ack_wait=3600)
            js = client.jetstream(timeout=LIMIT)
            members.append(await js.subscribe("shared.>", "group", config=config))
        for number in range(90):
            await self.js.publish("shared.x", str(number).encode())
        taken = []

        async def take(member):
            while True:
                taken.append(int((await member.next_msg(timeout=LIMIT)).data))

        tasks = [asyncio.create_task(take(member)) for member in members]

        async def all_taken():
            while len(taken) < 90:
                await asyncio.sleep(0.01)

        await within(all_taken())
        for task in tasks:
            task.cancel()
        self.assertEqual(sorted(taken), list(range(90)))

    async def test_nak_causes_redelivery(self):
        await self.stream("again")
        await self.js.publish("again.x", b"x")
        subscription = await self.js.pull_subscribe("again.>", durable="again")
        [message] = await subscription.fetch(1, timeout=LIMIT)
        await message.nak()
        [message] = await subscription.fetch(1, timeout=LIMIT)
        self.assertEqual(message.metadata.num_delivered, 2)
        await message.in_progress()
        await message.term()
        await within(self.acknowledged("again", "again"))

    async def test_consumer_reset(self):
        await self.stream("back")
        await self.js.publish("back.x", b"x")
        subscription = await self.js.pull_subscribe("back.>", durable="back")
        for _ in range(2):
            [message] = await subscription.fetch(1, timeout=LIMIT)
            self.assertEqual(message.data, b"x")
            answer = await self.client.request(
                "$JS.API.CONSUMER.RESET.back.back", b"", timeout=LIMIT
            )
            self.assertNotIn(b"error", answer.data)

    async def direct_get(self, stream, subject):
        while True:
            try:
                return await self.js.get_msg(stream, subject=subject, direct=True)
            except NotFoundError:
                # With nats-server a follower may respond, and it may lag.
                if self.storage is not PEER:
                    raise
                await asyncio.sleep(0.01)

    async def test_direct_get(self):
        await self.stream("direct", allow_direct=True)
        for number in range(10):
            await self.js.publish(f"direct.{number}", str(number).encode())
        message = await self.js.get_msg("direct", 4)
        self.assertEqual((message.subject, message.data), ("direct.3", b"3"))
        message = await within(self.direct_get("direct", "direct.7"))
        self.assertEqual(message.data, b"7")
        message = await self.js.get_last_msg("direct", "direct.9")
        self.assertEqual(message.data, b"9")

    async def test_consumers_deliver_to_other_clients(self):
        await self.stream("handed")
        await self.js.publish("handed.x", b"1")
        inbox = self.client.new_inbox()
        subscription = await self.client.subscribe(inbox)
        await self.client.flush()
        config = ConsumerConfig(
            durable_name="handed",
            deliver_subject=inbox,
            ack_policy=AckPolicy.EXPLICIT,
            deliver_policy=DeliverPolicy.ALL,
        )
        # A client of another node sends the request; the messages are delivered here.
        await self.inside.jetstream(timeout=LIMIT).add_consumer("handed", config)
        [message] = await collect(subscription, 1)
        self.assertEqual((message.subject, message.data), ("handed.x", b"1"))
        await message.ack_sync(timeout=LIMIT)

    async def test_key_value_stores_work(self):
        keys = await self.js.create_key_value(bucket="settings", replicas=self.replicas, history=5)
        await within(self.heard("$KV.settings.x"))
        self.addAsyncCleanup(self.js.delete_key_value, "settings")
        watcher = await keys.watchall()
        self.assertIsNone(await watcher.updates(timeout=LIMIT))
        revision = await keys.put("color", b"red")
        entry = await keys.get("color")
        self.assertEqual((entry.value, entry.revision), (b"red", revision))
        await keys.update("color", b"blue", last=revision)
        with self.assertRaises(KeyWrongLastSequenceError):
            await keys.update("color", b"green", last=revision)
        await keys.create("size", b"5")
        self.assertEqual(await within(listed(keys)), ["color", "size"])
        await keys.delete("size")
        with self.assertRaises(KeyNotFoundError):
            await keys.get("size")
        revisions = await within(entries(lambda: keys.history("color")))
        history = [entry.value for entry in revisions]
        self.assertEqual(history, [b"red", b"blue"])
        seen = [(await watcher.updates(timeout=LIMIT)) for _ in range(4)]
        self.assertEqual(
            [(entry.key, entry.value) for entry in seen[:3]],
            [("color", b"red"), ("color", b"blue"), ("size", b"5")],
        )
        self.assertEqual(seen[3].operation, "DEL")
        # A client of a storage node sees the same data.
        inside = await self.inside.jetstream(timeout=LIMIT).key_value("settings")
        self.assertEqual((await inside.get("color")).value, b"blue")

    async def test_object_stores_work(self):
        store = await self.js.create_object_store("objects")
        await within(self.heard("$O.objects.M.x"))
        self.addAsyncCleanup(self.js.delete_object_store, "objects")
        body = random.Random(5).randbytes(1_500_000)
        info = await store.put("big", body)
        self.assertEqual(info.size, len(body))
        result = await store.get("big")
        self.assertEqual(hashlib.sha256(result.data).digest(), hashlib.sha256(body).digest())
        self.assertEqual([entry.name for entry in await store.list()], ["big"])
        await store.delete("big")
        with self.assertRaises(nats.js.errors.Error):
            await store.get("big")

    async def nats_command(self, *words):
        login = "{user}:{password}@".format(**self.options) if self.options else ""
        url = self.nodes[3].url.replace("://", f"://{login}")
        process = await asyncio.create_subprocess_exec(
            os.environ["NATS_CLI"],
            "--server",
            url,
            "--timeout",
            f"{LIMIT}s",
            *words,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, "HOME": self.folder, "XDG_CONFIG_HOME": self.folder},
        )
        said, _ = await within(process.communicate())
        if process.returncode != 0 and UNAVAILABLE.search(said):
            return await within(self.nats_command(*words))
        self.assertEqual(process.returncode, 0, f"nats {words}: {said.decode()}")
        return said

    @unittest.skipUnless("NATS_CLI" in os.environ, "without Go there is no nats command")
    async def test_nats_cli_stores_and_reads(self):
        await self.stream("typed")
        self.assertIn(b'"stream":"typed"', await self.nats_command("request", "typed.a", "one"))
        self.assertIn(b"typed", await self.nats_command("stream", "ls"))
        await self.nats_command("consumer", "add", "typed", "puller", "--pull", "--defaults")
        self.assertIn(b"one", await self.nats_command("consumer", "next", "typed", "puller"))
        listening = asyncio.create_task(collect(await self.client.subscribe("pushed"), 1))
        words = ["typed", "pusher", "--target", "pushed", "--deliver", "all", "--defaults"]
        await self.nats_command("consumer", "add", *words)
        self.assertEqual([m.data for m in await listening], [b"one"])

        await self.nats_command("kv", "add", "typedkeys", "--replicas", str(self.replicas))
        self.addAsyncCleanup(self.js.delete_key_value, "typedkeys")
        await within(self.heard("$KV.typedkeys.x"))
        await self.nats_command("kv", "put", "typedkeys", "color", "blue")
        said = await self.nats_command("kv", "get", "typedkeys", "color", "--raw")
        self.assertEqual(said.strip(), b"blue")

        await self.nats_command("object", "add", "typedfiles", "--replicas", str(self.replicas))
        self.addAsyncCleanup(self.js.delete_object_store, "typedfiles")
        await within(self.heard("$O.typedfiles.M.x"))
        one, other = (os.path.join(self.folder, name) for name in ("one", "other"))
        body = random.Random(6).randbytes(300_000)
        with open(one, "wb") as file:
            file.write(body)
        await self.nats_command(
            "object", "put", "typedfiles", one, "--name", "file", "--no-progress"
        )
        words = ["typedfiles", "file", "--output", other, "--no-progress", "--force"]
        await self.nats_command("object", "get", *words)
        with open(other, "rb") as file:
            self.assertEqual(file.read(), body)

    async def test_missing_resources_return_errors(self):
        with self.assertRaises(NotFoundError):
            await self.js.stream_info("nosuch")
        with self.assertRaises(nats.js.errors.NoStreamResponseError):
            await self.js.publish("no.stream.takes.this", b"x")
        with self.assertRaises(NoRespondersError):
            await self.client.request("nobody", b"?", timeout=LIMIT)


class WithoutAccounts(JetStream, ClusterTest):
    """All clients use the global account."""


class WithAccounts(JetStream, ClusterTest):
    """The account may use JetStream, and another one must not see any of it."""

    top = """accounts {
        APP: { jetstream: enabled, users: [{ user: app, password: app }] }
        BARE: { users: [{ user: bare, password: bare }] }
        $SYS: { users: [{ user: sys, password: sys }] }
    }"""
    options = {"user": "app", "password": "app"}

    async def test_an_account_without_jetstream_gets_an_error(self):
        client = await self.connect(self.nodes[3], user="bare", password="bare")
        with self.assertRaises((nats.js.errors.Error, NoRespondersError)):
            await client.jetstream(timeout=LIMIT).account_info()


class OwnStorage(WithAccounts):
    """The server under test also stores the streams."""

    storage = COMMAND
    # The tests expect each publish to be acknowledged and each delivery to be made once. On a busy
    # machine, an election in a replicated stream could break either.
    replicas = 1


if __name__ == "__main__":
    unittest.main()
