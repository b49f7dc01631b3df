"""Ringmesh imports stores that nats-server (`PEER`) has written. `SEEDS` counts the workloads."""

import asyncio
import contextlib
import hashlib
import os
import random
import re
import shutil
import signal
import tarfile
import tempfile
import unittest
import urllib.error
import urllib.request
from pathlib import Path

import nats
from test_mqtt import MQTT, Client

import workload
from broker import COMMAND, LIMIT, Broker, within
from workload import call, create, dump_streams, publish

PEER = [os.environ["PEER"]]
# Written by `stale_cluster.py` and `old_store.py`.
STORES = Path(__file__).parents[1] / "data/stores"
CONFIG = """
server_name: one
http: "127.0.0.1:-1"
mqtt { listen: "127.0.0.1:-1" }
accounts {
  A { jetstream: enabled, users: [{user: a, password: p}] }
  B { jetstream: enabled, users: [{user: b, password: p}] }
}
no_auth_user: a
authorization { timeout: 60 }
"""


def digest(directory):
    files = sorted(path for path in directory.rglob("*") if path.is_file())
    return [(path, hashlib.sha256(path.read_bytes()).digest()) for path in files]


def extract(archive, directory):
    with tarfile.open(archive) as tar:
        tar.extraction_filter = lambda member, _: member
        tar.extractall(directory)


async def await_health(server):
    """nats-server gives its listeners a millisecond to pass a health check."""
    port = int(re.search(rb"http monitor on 127.0.0.1:(\d+)", server.log)[1])
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    while True:
        try:
            return opener.open(f"http://127.0.0.1:{port}/healthz").close()
        except urllib.error.HTTPError:
            await asyncio.sleep(0.02)


class Stores(unittest.IsolatedAsyncioTestCase):
    maxDiff = 4000

    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.home = Path(folder.name)

    def configure(self, store, jetstream="", more=""):
        path = self.home / "server.conf"
        path.write_text(f'jetstream {{\nstore_dir: "{store}"\n{jetstream}\n}}\n{CONFIG}{more}')
        return str(path)

    async def start(self, command, store, jetstream="domain: hub"):
        server = Broker("-c", self.configure(store, jetstream), command=command)
        await server.start()
        self.addAsyncCleanup(self.stop, server, signal.SIGKILL)
        options = {"allow_reconnect": False, "connect_timeout": LIMIT}
        server.a = await nats.connect(server.url, **options)
        server.b = await nats.connect(server.url, user="b", password="p", **options)
        server.mqtt_port = int(server.log.split(MQTT)[1].split()[0])
        return server

    async def stop(self, server, how=signal.SIGINT):
        if server.process.returncode is None:
            await server.a.close()
            await server.b.close()
            server.process.send_signal(how)
            await within(server.process.wait())

    async def ringmesh(self, *args, code=0):
        """Runs it to its end, and returns the output."""
        pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
        process = await asyncio.create_subprocess_exec(COMMAND[0], *map(str, args), **pipes)
        try:
            output = (await within(process.communicate()))[0].decode()
        finally:
            if process.returncode is None:
                process.kill()
        self.assertEqual(process.returncode, code, output)
        return output

    async def dump(self, server):
        return {"A": await dump_streams(server.a), "B": await dump_streams(server.b)}


class Workloads(Stores):
    async def test_a_cleanly_stopped_server(self):
        for seed in range(int(os.environ.get("SEEDS", 1))):
            await self.check(2 * seed, signal.SIGINT)

    async def test_a_killed_server(self):
        for seed in range(int(os.environ.get("SEEDS", 1))):
            await self.check(2 * seed + 1, signal.SIGKILL)

    async def check(self, seed, how):
        print(f"seed {seed}", flush=True)
        store, copy = self.home / f"store{seed}", self.home / f"copy{seed}"
        before = await self.write(store, random.Random(seed), how)
        shutil.copytree(store, copy)
        originals = digest(store / "jetstream")

        server = await self.start(PEER, copy)
        recovered = await self.dump(server) if how == signal.SIGKILL and self.minor < 14 else None
        consumers = await workload.drain_consumers(server.a)
        await self.stop(server)

        server = await self.start(COMMAND, store)
        self.compare(await self.dump(server), before, recovered)
        self.assertEqual(b"not stopped cleanly" in server.log, how == signal.SIGKILL)
        self.assertEqual(await workload.drain_consumers(server.a), consumers)
        await self.check_clients(server)
        await call(server.a, "STREAM.DELETE.PLAIN")
        await self.stop(server, how)

        server = await self.start(COMMAND, store)
        self.assertNotIn("PLAIN", (await call(server.a, "STREAM.NAMES"))["streams"])
        self.assertNotIn(b"has changed", server.log)
        await self.stop(server)
        self.assertIn("is intact", await self.ringmesh("store", "verify", store))
        self.assertEqual(
            [file for file in digest(store) if "$G/ringmesh/" not in str(file[0])], originals
        )

        server = await self.start(PEER, store)
        await within(await_health(server))
        await self.stop(server)

    async def write(self, store, rng, how):
        """Returns what nats-server served last. Its restart leaves an index that grows stale."""
        server = await self.start(PEER, store)
        await workload.churn(server.a, rng, 60)
        await self.stop(server)
        server = await self.start(PEER, store)
        await workload.churn(server.a, rng, 60)
        await workload.churn(server.b, rng, 30)
        await workload.consume(server.a, rng)
        await workload.edge_cases(server.b)
        self.minor = server.a.connected_server_version.minor
        if self.minor > 10:
            await workload.expiry(server.b)
        await self.write_with_clients(server)
        before = await self.dump(server)
        await self.stop(server, how)
        return before

    async def write_with_clients(self, server):
        jetstream = server.b.jetstream(timeout=LIMIT)
        values = await jetstream.create_key_value(bucket="config", history=2)
        await values.put("kept", b"value")
        await values.put("deleted", b"value")
        await values.delete("deleted")
        await (await jetstream.create_object_store("files")).put("big", b"object" * 50_000)
        device, sender = Client("device", False), Client("sender", True)
        await device.connect(server.mqtt_port)
        await device.subscribe(("news/#", 1))
        await device.end()
        await sender.connect(server.mqtt_port)
        await sender.publish("news/a", b"while away", qos=1)
        await sender.publish("kept", b"retained", qos=1, retain=True)
        await sender.end()
        await workload.await_count(server.a, "$MQTT_rmsgs", 1)

    async def check_clients(self, server):
        jetstream = server.b.jetstream(timeout=LIMIT)
        values = await jetstream.key_value("config")
        self.assertEqual((await values.get("kept")).value, b"value")
        with self.assertRaises(nats.js.errors.KeyNotFoundError):
            await values.get("deleted")
        found = await (await jetstream.object_store("files")).get("big")
        self.assertEqual(found.data, b"object" * 50_000)
        device = Client("device", False)
        self.assertTrue(await device.connect(server.mqtt_port))
        self.assertEqual(await within(device.events.get()), ("news/a", b"while away", 1, False))
        await device.subscribe(("kept", 1))
        self.assertEqual(await within(device.events.get()), ("kept", b"retained", 1, True))
        await device.end()

    def compare(self, ours, before, recovered):
        """The reference is what nats-server served last; its own recovery is less exact."""
        for account, streams in before.items():
            self.assertEqual(ours[account].keys(), streams.keys())
            for name, (settings, last_seq, messages) in streams.items():
                found = ours[account][name][2]
                if recovered and name in workload.STREAMS:
                    found = self.without_unrecorded(
                        name, found, messages, recovered[account][name][2]
                    )
                self.assertEqual(ours[account][name][:2], (settings, last_seq))
                self.assertEqual(set(found), set(messages), name)
                self.assertEqual(found, messages, name)

    def without_unrecorded(self, name, found, live, recovered):
        """Drops the messages whose removal a killed nats-server before 2.14 has no record of."""
        # It deletes a block that has only tombstones left. Blocks of buckets are too large for that.
        unrecorded = set() if name.startswith("KV_") else set(recovered) - set(live)
        if self.minor == 10:
            # A purge writes no tombstones below the new first sequence.
            unrecorded.update(range(min(live)))
        return {seq: message for seq, message in found.items() if seq not in unrecorded}


class Procedures(Stores):
    async def write(self, store, how=signal.SIGINT, jetstream=""):
        """Adds three messages to each of the streams S and T. Returns the block of S."""
        server = await self.start(PEER, store, jetstream)
        for name in "ST":
            await create(server.a, name)
            for _ in range(3):
                await publish(server.a, f"{name}.a", b"payload")
        await self.stop(server, how)
        return store / "jetstream/A/streams/S/msgs/1.blk"

    async def counts(self, store, jetstream=""):
        server = await self.start(COMMAND, store, jetstream)
        counts = {name: len(stream[2]) for name, stream in (await dump_streams(server.a)).items()}
        await self.stop(server)
        return counts

    async def refused(self, store, text, more=""):
        originals = digest(store)
        config = self.configure(store, more=more)
        self.assertIn(text, await self.ringmesh("-a", "127.0.0.1", "-p", -1, "-c", config, code=1))
        self.assertEqual(digest(store), originals)

    async def doctor(self, store, code=0):
        return await self.ringmesh("--doctor", "-c", self.configure(store), code=code)

    async def test_damaged_messages_are_skipped_with_a_warning(self):
        block = (await self.write(self.home / "intact")).relative_to(self.home / "intact")
        intact = (self.home / "intact" / block).read_bytes()
        second = len(intact) // 3
        for name, damaged, text, count in [
            ("payload", intact.replace(b"payload", b"PAYLOAD", 1), "1.blk is corrupt", 2),
            ("length", intact[:second] + bytes(4) + intact[second + 4 :], "1.blk is corrupt", 1),
            ("end", intact[:-5], "messages 3 to 3 are missing", 2),
            ("torn", intact + intact[:20], "incomplete last record", 3),
        ]:
            store = shutil.copytree(self.home / "intact", self.home / name)
            (store / block).write_bytes(damaged)
            self.assertIn(text, await self.doctor(store))
            self.assertEqual(await self.counts(store), {"S": count, "T": 3})

    async def test_what_nats_server_does_not_load_is_skipped(self):
        store, server = self.home / "store", await self.start(PEER, self.home / "store")
        await create(server.a, "S")
        await create(server.a, "DAMAGED")
        for name in "kept", "empty", "flipped", "state", "sum", "captured":
            config = {"durable_name": name, "deliver_subject": name, "deliver_group": "a b"}
            await call(
                server.a, f"CONSUMER.CREATE.S.{name}", {"stream_name": "S", "config": config}
            )
        await call(server.a, "STREAM.UPDATE.S", {"name": "S", "subjects": ["captured"]})
        for name, change in [
            ("SEALED", {"allow_msg_schedules": True, "sealed": True}),
            ("CYCLE", {"republish": {"dest": ""}}),
            ("FILTER", {"sources": [{"name": "S", "filter_subject": "a..b"}]}),
        ]:
            await create(server.a, name)
            await call(server.a, f"STREAM.UPDATE.{name}", {"name": name, **change})
        await self.stop(server)
        consumers = store / "jetstream/A/streams/S/obs"
        (store / "jetstream/A/streams/DAMAGED/meta.inf").write_bytes(b"")
        (consumers / "empty/meta.inf").write_bytes(b"")
        flipped = consumers / "flipped/meta.inf"
        flipped.write_bytes(flipped.read_bytes().replace(b"instant", b"instanu"))
        (consumers / "state/o.dat").write_bytes(bytes(9))
        (consumers / "sum/meta.sum").unlink()
        self.assertEqual((await self.doctor(store)).count("does not load either"), 9)
        for command in PEER, COMMAND:
            server = await self.start(command, store)
            self.assertEqual((await call(server.a, "STREAM.NAMES"))["streams"], ["S"])
            self.assertEqual((await call(server.a, "CONSUMER.NAMES.S"))["consumers"], ["kept"])
            await self.stop(server)

    async def test_a_republish_destination_with_a_space_is_dropped(self):
        store, server = self.home / "store", await self.start(PEER, self.home / "store")
        for name, dest in ("S", "a b"), ("T", "a.{{ wildcard(1) }}"):
            rule = {"src": f"{name}.*", "dest": dest}
            config = {"name": name, "subjects": [rule["src"]], "republish": rule}
            await call(server.a, f"STREAM.CREATE.{name}", config)
        await self.stop(server)
        server = await self.start(COMMAND, store)
        self.assertIn(b"no longer republishes", server.log)
        self.assertNotIn("republish", (await call(server.a, "STREAM.INFO.S"))["config"])
        self.assertIn("republish", (await call(server.a, "STREAM.INFO.T"))["config"])

    async def test_every_start_names_a_skipped_stream_until_the_originals_are_removed(self):
        store = self.home / "store"
        await self.write(store)
        (store / "jetstream/A/streams/T/meta.sum").write_text("damaged")
        for _ in range(2):
            server = await self.start(COMMAND, store)
            self.assertEqual(re.findall(rb'streams/(\w+)" was not imported', server.log), [b"T"])
            await self.stop(server)
        shutil.rmtree(store / "jetstream/A/streams")
        self.assertNotIn(b"was not imported", (await self.start(COMMAND, store)).log)

    async def test_raft_groups_that_outlast_the_original_streams_do_not_stop_a_start(self):
        store = self.home / "store"
        await self.write(store)
        await self.ringmesh("store", "import", store)
        (store / "jetstream/$SYS/_js_/_meta_").mkdir(parents=True)
        shutil.rmtree(store / "jetstream/A/streams")
        self.assertEqual(await self.counts(store), {"S": 3, "T": 3})

    async def test_copies_keep_a_lasting_message_without_allowing_ttls(self):
        store, server = self.home / "store", await self.start(PEER, self.home / "store")
        await create(server.a, "S", allow_msg_ttl=True)
        await create(server.a, "MIRROR", subjects=[], mirror={"name": "S"}, max_age=10**8)
        await create(server.a, "SOURCED", sources=[{"name": "S"}], max_age=10**8)

        async def await_expiry(name, count):
            while True:
                state = (await call(server.a, f"STREAM.INFO.{name}"))["state"]
                if state["last_seq"] == 2 * count and state["messages"] <= count:
                    return state["messages"]
                await asyncio.sleep(0.02)

        for count in 1, 2:
            await publish(server.a, "S.a", headers={"Nats-TTL": "never"})
            await publish(server.a, "S.a")
            for name in "MIRROR", "SOURCED":
                self.assertEqual(await within(await_expiry(name, count)), count)
            await self.stop(server)
            server = await self.start(COMMAND, store)

    async def test_a_missing_block_is_damage_unless_it_had_one_message(self):
        for size, text, count in (
            (10_000, "has lost them too", 5),
            (30_000, "may have been removed", 1),
        ):
            store = self.home / str(size)
            server = await self.start(PEER, store)
            await create(server.a, "S", max_bytes=120_000)
            for _ in range(120_000 // size - 1):
                await publish(server.a, "S.a", bytes(size))
            await self.stop(server)
            # Timestamps are coarse, and a limit that is newer than the index may have been lowered.
            os.utime(store / "jetstream/A/streams/S/meta.inf", (1, 1))
            for block in "1.blk", "2.blk":
                (store / "jetstream/A/streams/S/msgs" / block).unlink()
            self.assertIn(text, await self.ringmesh("store", "import", store))
            self.assertEqual(await self.counts(store), {"S": count})

    async def test_invalid_messages_are_named_and_skipped_only_with_consent(self):
        server = await self.start(PEER, self.home / "store")
        await create(server.a, "S")
        for subject in "S.a\0", "S.a", "S.b\x01":
            await publish(server.a, subject)
        await create(server.a, "T")
        for number in range(10):
            headers = {"Nats-Stream-Source": f"{number}{'x' * 30_000} 1 > >"}
            # Version 2.15 rejects it.
            is_forged = await publish(server.a, "T.a", headers=headers) > 0
        await self.stop(server)
        await self.refused(self.home / "store", "--accept-loss")
        store = (self.home / "store").rename(self.home / "store\x1b")
        for flags in ["--dry-run"], [], ["--accept-loss"]:
            self.assertEqual(list(store.glob("jetstream/$G/*")), [])
            output = await self.ringmesh(
                "store", "import", *flags, store, code=int(flags != ["--accept-loss"])
            )
            self.assertIn("invalid subjects and are not imported, among them [1, 3]", output)
            self.assertNotIn("\x1b", output)
        self.assertEqual(
            "source headers and are not imported, among them [9, 10]" in output, is_forged
        )
        server = await self.start(COMMAND, store.rename(self.home / "store"))
        self.assertEqual(list((await dump_streams(server.a))["S"][2]), [2])
        self.assertEqual(await publish(server.a, "S.a"), 4)

    async def test_an_account_may_have_slashes_in_its_name(self):
        store = self.home / "store"
        await self.write(store)
        for account in "A/b", "x/streams/y":
            shutil.copytree(
                store / "jetstream/A/streams/S", store / "jetstream" / account / "streams/S"
            )
        output = await self.ringmesh("store", "import", store)
        for account in "A", "A/b", "x/streams/y":
            self.assertIn(f"'{account} > S': 3 messages", output)

    async def test_all_rejected_configurations_are_named_at_once(self):
        store = self.home / "store"
        server = await self.start(PEER, store)
        for name in "S", "T\x01", "U\x01":
            await create(server.a, name, subjects=[name[0]])
        self.assertIn("--accept-loss", await self.doctor(store, code=1))
        await self.stop(server)
        output = await self.ringmesh("store", "import", store, code=1)
        self.assertEqual(output.count("cannot be imported"), 2, output)
        self.assertNotIn("messages, last sequence", output)
        await self.ringmesh("store", "import", "--accept-loss", store)
        self.assertEqual(await self.counts(store), {"S": 0})

    async def test_a_stale_server_of_a_cluster_brings_nothing_back(self):
        for archive in sorted(STORES.glob("*-*.tar.xz")):
            home = self.home / archive.name
            extract(archive, home)
            stores = [home / name for name in "abdc"]
            output = await self.ringmesh("store", "import", "--into", home / "new", *stores)
            self.assertIn("streams/GONE, which the cluster has deleted", output)
            self.assertNotIn("out of date", output)
            server = Broker("-js", "-sd", str(home / "new"))
            await server.start()
            self.addAsyncCleanup(server.kill)
            client = await nats.connect(server.url, allow_reconnect=False, connect_timeout=LIMIT)
            streams = await dump_streams(client)
            consumers = (await call(client, "CONSUMER.LIST.KEPT"))["consumers"]
            await client.close()
            seqs = {
                "KEPT": [1, 3],
                "AGAIN": [1],
                "EDITED": [1, 2, 3],
                "SHRUNK": [3],
                "ALONE": [1, 2, 3],
            }
            if archive.name.startswith("2.10-KILL"):
                # That version has no record of a purge until it stops.
                seqs["SHRUNK"] = [1, 2, 3]
            self.assertEqual(
                {name: list(stream[2]) for name, stream in streams.items()}, seqs, archive
            )
            self.assertEqual(streams["EDITED"][0]["subjects"], ["edited"], archive)
            pending = {consumer["name"]: consumer["num_ack_pending"] for consumer in consumers}
            self.assertEqual(pending, {"kept": 1, "again": 0}, archive)
            for given, text in (
                (3, "'$G > ALONE' is in none of the directories"),
                (1, "only 1 of its 3 replicas"),
            ):
                command = ["store", "import", "--into", home / str(given), *stores[:given]]
                self.assertIn(text, await self.ringmesh(*command, code=1))
                self.assertIn(text, await self.ringmesh(*command, "--dry-run", "--accept-loss"))

        # Another replica stands in for a damaged definition, and may have a damaged message.
        damaged = [shutil.copytree(store, self.home / "damaged" / store.name) for store in stores]
        command = ["store", "import", "--dry-run", "--into", self.home / "new", *damaged]
        (damaged[0] / "jetstream/$G/streams/KEPT/meta.inf").write_bytes(b"")
        self.assertIn("'$G > KEPT': up to", await self.ringmesh(*command))
        for block in self.home.glob("damaged/*/jetstream/$G/streams/KEPT/msgs/1.blk"):
            block.write_bytes(block.read_bytes().replace(b"KEPT", b"LOST", 1))
        self.assertIn("to use another replica", await self.ringmesh(*command, code=1))

        # As after a kill between a commit and the write of its message.
        for store in stores:
            for block in store.glob("jetstream/$G/streams/EDITED/msgs/*.blk"):
                block.write_bytes(block.read_bytes()[:-5])
                block.with_name("index.db").unlink(missing_ok=True)
        output = await self.ringmesh("store", "import", "--into", home, *stores, code=1)
        self.assertIn("EDITED: the cluster was not stopped cleanly", output)

        # Metadata that may not describe the files must not decide to drop them.
        root = stores[0] / "jetstream"
        for original, copy, text in [
            ("$G/streams/KEPT", "other/streams/KEPT", "does not list this stream"),
            ("$SYS/_js_", "former/_js_", "change of system_account"),
        ]:
            shutil.copytree(root / original, root / copy)
            self.assertIn(
                text, await self.ringmesh("store", "import", "--into", home, *stores, code=1)
            )
            shutil.rmtree(root / copy)

        for name in "one", "two":
            await self.write(self.home / name)
        for other, text in (
            (stores[0], "not a server of the same cluster"),
            (self.home / "two", "different stream"),
        ):
            command = ["store", "import", "--into", home, self.home / "one", other]
            self.assertIn(text, await self.ringmesh(*command, code=1))

    async def test_an_oversized_block_is_not_read(self):
        store = self.home / "store"
        os.truncate(await self.write(store), 1 << 40)
        self.assertIn("it is too large", await self.ringmesh("store", "import", store, code=1))

    async def test_an_encrypted_store_needs_its_key_or_has_it_as_the_previous_one(self):
        for cipher, other in ("chacha", "aes"), ("aes", "chacha"):
            store, rotated = self.home / cipher, self.home / f"{cipher}-rotated"
            await self.write(store, jetstream=f"key: old, cipher: {cipher}")
            await self.refused(store, "is encrypted, and no key is set")
            wrong = self.configure(store, "key: new")
            self.assertIn(
                "with another key",
                await self.ringmesh("store", "import", "-c", wrong, store, code=1),
            )
            # S has been rotated, and T has not.
            shutil.copytree(store, rotated)
            keys = f"key: new, prev_key: old, cipher: {other}"
            await self.write(rotated, jetstream=keys)
            shutil.rmtree(store / "jetstream/A/streams/S")
            (rotated / "jetstream/A/streams/S").rename(store / "jetstream/A/streams/S")
            self.assertEqual(await self.counts(store, keys), {"S": 6, "T": 3})
            self.assertEqual(
                await self.counts(store, f"key: new, cipher: {other}"), {"S": 6, "T": 3}
            )

    async def test_a_store_in_use_is_refused(self):
        store = self.home / "store"
        await self.write(store)
        # It has no file of the store open, and only its configuration shows what it uses.
        server = await self.start(PEER, store)
        text = f"is in use by process {server.process.pid}"
        for flags in ["--dry-run"], ["--accept-loss"], ["--into", self.home / "new"]:
            self.assertIn(text, await self.ringmesh("store", "import", *flags, store, code=1))
        await self.refused(store, text)
        # Now only its files do.
        await publish(server.a, "S.a")
        (self.home / "server.conf").unlink()
        self.assertIn(text, await self.ringmesh("store", "import", store, code=1))
        await self.stop(server)
        self.assertEqual(await self.counts(store), {"S": 4, "T": 3})

    async def test_a_server_does_not_start_on_an_outdated_import(self):
        store, copy, elsewhere = (self.home / name for name in ["store", "copy", "elsewhere"])
        await self.write(store)
        await self.ringmesh("store", "import", store)
        await self.ringmesh("store", "import", "--into", elsewhere, store)
        # A copy has other timestamps, and is independent of its original.
        shutil.copytree(store, copy, copy_function=shutil.copyfile)
        await self.write(store)
        self.assertEqual(await self.counts(copy), {"S": 3, "T": 3})
        for outdated in store, elsewhere:
            await self.refused(outdated, "has changed since the import")
        (elsewhere / "jetstream/$G/ringmesh/imported-from").unlink()
        self.assertEqual(await self.counts(elsewhere), {"S": 3, "T": 3})
        shutil.rmtree(store / "jetstream/$G/ringmesh")
        self.assertEqual(await self.counts(store), {"S": 6, "T": 6})

    async def test_a_store_of_version_2_9_is_refused_until_a_later_one_has_run(self):
        store = self.home / "store"
        extract(STORES / "2.9.tar.xz", store)
        await self.refused(store, "older than 2.10")
        self.assertIn(
            "older than 2.10",
            await self.ringmesh("store", "import", "--accept-loss", store, code=1),
        )
        await self.stop(await self.start(PEER, store))
        self.assertEqual(await self.counts(store), {"S": 15})

    async def test_a_source_position_without_a_record_is_named(self):
        store, server = self.home / "store", await self.start(PEER, self.home / "store")
        await create(server.a, "S")
        await create(server.a, "COPY", sources=[{"name": "S"}])
        await publish(server.a, "S.a")
        await workload.await_count(server.a, "COPY", 1)
        await call(server.a, "STREAM.PURGE.COPY")
        await self.stop(server)
        self.assertNotIn("warning", await self.ringmesh("store", "import", "--dry-run", store))
        # Versions before 2.15 do not write it.
        (store / "jetstream/A/streams/COPY/sources.db").unlink(missing_ok=True)
        self.assertIn("may copy them again", await self.ringmesh("store", "import", store))

    async def test_clustered_stores_are_refused(self):
        store = self.home / "store"
        await self.write(store)
        cluster = 'cluster { name: c, listen: "127.0.0.1:-1", routes: ["nats://127.0.0.1:1"] }'
        await self.refused(store, "ringmesh store import", cluster)
        (store / "jetstream/$SYS/_js_/_meta_").mkdir(parents=True)
        await self.refused(store, "ringmesh store import")

    async def test_mirrors_and_sources_continue_where_they_were(self):
        store, server = self.home / "store", await self.start(PEER, self.home / "store")
        await create(server.a, "S")
        await create(server.a, "MIRROR", subjects=[], mirror={"name": "S"})
        await create(server.a, "SOURCED", sources=[{"name": "S"}])
        for count in 1, 2:
            await publish(server.a, "S.a", b"%d" % count)
            for name in "MIRROR", "SOURCED":
                await workload.await_count(server.a, name, count)
            streams = await dump_streams(server.a)
            await self.stop(server)
            server = await self.start(COMMAND, store)
        payloads = {
            name: [message[3] for message in found[2].values()] for name, found in streams.items()
        }
        self.assertEqual(payloads, dict.fromkeys(["S", "MIRROR", "SOURCED"], ["MQ==", "Mg=="]))

    async def test_the_most_advanced_replica_is_imported_and_encrypted(self):
        behind, ahead, new = (self.home / name for name in ["behind", "ahead", "new"])
        await self.write(behind)
        shutil.copytree(behind, ahead)
        await self.write(ahead, signal.SIGKILL)
        shutil.rmtree(ahead / "jetstream/A/streams/T")
        config = self.configure(new, "key: secret")
        command = ["store", "import", "-c", config, "--into", new, ahead, behind]
        self.assertIn("last sequence 6", await self.ringmesh(*command, "--dry-run"))
        self.assertFalse(new.exists())
        await self.ringmesh(*command)
        self.assertIn("has been done", await self.ringmesh(*command, code=1))
        await self.ringmesh("store", "verify", new, code=1)
        await self.ringmesh("store", "verify", "-c", config, new)
        self.assertEqual(await self.counts(new, "key: secret"), {"S": 6, "T": 3})

    async def test_an_import_does_not_leave_the_volume(self):
        if (
            not os.access("/dev/shm", os.W_OK)
            or os.stat("/dev/shm").st_dev == self.home.stat().st_dev
        ):
            self.skipTest("there is no second file system")
        volume = tempfile.TemporaryDirectory(dir="/dev/shm")
        self.addCleanup(volume.cleanup)
        await self.write(Path(volume.name))
        store = self.home / "store"
        store.mkdir()
        (store / "jetstream").symlink_to(Path(volume.name, "jetstream"))
        self.assertEqual(await self.counts(store), {"S": 3, "T": 3})
        self.assertEqual(os.listdir(store), ["jetstream"])
        server = await self.start(PEER, store)
        await within(await_health(server))
        await self.stop(server)
        shutil.rmtree(store / "jetstream/A/streams")
        self.assertEqual(await self.counts(store), {"S": 3, "T": 3})

    async def test_an_interrupted_import_resumes_unless_the_source_has_changed(self):
        store = self.home / "store"
        await self.write(store)
        done, partial = store / "jetstream/$G/ringmesh", store / "jetstream/$G/ringmesh.partial"
        process = await asyncio.create_subprocess_exec(
            COMMAND[0], "store", "import", store, stdout=asyncio.subprocess.PIPE
        )
        await within(process.stdout.readline())
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        if done.exists():
            done.rename(partial)
        self.assertIn("S': done before", await self.ringmesh("store", "import", store))
        self.assertEqual(await self.counts(store), {"S": 3, "T": 3})
        done.rename(partial)
        await self.write(store)
        self.assertEqual(await self.counts(store), {"S": 6, "T": 6})
