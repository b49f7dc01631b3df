"""JetStream workloads. Each is consumed while it is written, and read back by audits.

Consuming proves that a message was stored once. An audit proves that it is still there after
later faults, unless the stream's limit has removed it.
"""

import asyncio
import contextlib
import random
import time

import nats
from nats.js import api

from .run import TRANSIENT, call, persevere, retry_unless

# How long a stream with a limit keeps a message. It exceeds the time for which a publish is retried.
RETENTION_SECONDS = 180
PAYLOAD_BYTES = 4096
# An upper bound of what a message counts towards `max_bytes`.
STORED_BYTES_MAX = PAYLOAD_BYTES + 128
NOISE = random.Random(0).randbytes(1 << 20)


def payload(number):
    """Half of it compresses."""
    offset = number * 1031 % (len(NOISE) - PAYLOAD_BYTES)
    return (b"%d " % number + NOISE[offset : offset + PAYLOAD_BYTES // 2]).ljust(PAYLOAD_BYTES)


class Stream:
    """Message `number` must have the sequence `number + 1`."""

    def __init__(self, run, name, **config):
        self.run, self.name, self.config, self.ledger = run, name, config, run.ledgers[name]
        self.is_replicated, self.is_durable = "num_replicas" in config, "storage" not in config
        self.first_sent = {}

    async def start(self, publish_through=None):
        self.publisher = (await self.run.connect(self.name, publish_through)).jetstream(timeout=2)
        self.client = await self.run.connect(f"{self.name} reader")
        self.reader, subject = self.client.jetstream(timeout=5), f"{self.name}.*"
        config = dict(name=self.name, subjects=[subject], duplicate_window=150, **self.config)
        await persevere(lambda: self.reader.add_stream(**config), self.name)
        consumer = api.ConsumerConfig(ack_wait=3)
        pull = await persevere(
            lambda: self.reader.pull_subscribe(subject, "C", self.name, consumer), self.name
        )
        self.run.produce(self.name, self.send)
        self.run.consumers.append(asyncio.create_task(self.consume(pull)))
        self.run.stores.append(self)

    def subject(self, number):
        return f"{self.name}.{number % 100}"

    async def send(self, number):
        self.first_sent.setdefault(number, time.time())
        ack = await self.publisher.publish(
            self.subject(number), payload(number), headers={"Nats-Msg-Id": str(number)}
        )
        if ack.seq != number + 1:
            self.ledger.errors.append(f"message {number} has sequence {ack.seq}")

    def verify(self, message):
        """Returns the message's number."""
        number = message.metadata.sequence.stream - 1
        if (message.subject, message.data) != (self.subject(number), payload(number)):
            self.ledger.errors.append(
                f"sequence {number + 1} is {message.data[:10]} on {message.subject}"
            )
        return number

    async def consume(self, pull):
        while True:
            with contextlib.suppress(*TRANSIENT):
                for message in await pull.fetch(100, timeout=2):
                    self.ledger.on_received(self.verify(message))
                    await message.ack()
            await asyncio.sleep(0.25)

    async def audit(self):
        """Every acknowledged message is in the stream, or was due for removal."""
        acknowledged = self.ledger.acknowledged
        found = await self.read_back()
        # Taken afterwards, since the limit removes messages during the read.
        state = (await self.reader.stream_info(self.name)).state
        first = max(state.first_seq, 1)
        missing = [number + 1 for number in range(first - 1, acknowledged) if number not in found]
        if missing or state.last_seq < acknowledged:
            self.ledger.errors.append(
                f"{acknowledged} were acknowledged, but {missing[:10]} are missing from {state}"
            )
        if first > 1 and not self.is_at_limit(state):
            self.ledger.errors.append(f"sequence {first - 1} was removed before the limit: {state}")
        self.ledger.reread.update(number for number in found if number < acknowledged)

    def is_at_limit(self, state):
        if "max_msgs" in self.config:
            return state.messages == self.config["max_msgs"]
        if "max_bytes" in self.config:
            return state.bytes + STORED_BYTES_MAX > self.config["max_bytes"]
        return time.time() - self.first_sent[state.first_seq - 2] >= self.config["max_age"]

    async def read_back(self):
        """The numbers of all stored messages. Raises if a fault interrupts the read."""
        config = api.ConsumerConfig(ack_policy="none", inactive_threshold=30)
        consumer = await self.reader.add_consumer(self.name, config)
        pull, found = await self.reader.pull_subscribe_bind(consumer.name, self.name), set()
        try:
            pending, delivered = consumer.num_pending, 0
            while pending:
                for message in await pull.fetch(min(pending, 250), timeout=5):
                    delivered += 1
                    retry_unless(
                        message.metadata.sequence.consumer == delivered, "a delivery was lost"
                    )
                    found.add(self.verify(message))
                    pending = message.metadata.num_pending
            return found
        finally:
            await pull.unsubscribe()

    async def wait_until_consumed(self):
        info = await self.reader.consumer_info(self.name, "C")
        retry_unless(
            not info.num_pending and not info.num_ack_pending, f"the consumer is behind: {info}"
        )


class WorkQueue(Stream):
    is_consumed = False

    async def audit(self):
        """Only a message that was received may be gone, and in the end all are."""
        acknowledged, is_drained = self.ledger.acknowledged, self.is_consumed
        state = (await self.reader.stream_info(self.name)).state
        if (
            state.last_seq < acknowledged
            or state.first_seq - 1 > self.ledger.floor
            or is_drained
            and state.messages
        ):
            self.ledger.errors.append(
                f"{acknowledged} were acknowledged and {self.ledger.floor} received: {state}"
            )

    async def wait_until_consumed(self):
        await super().wait_until_consumed()
        self.is_consumed = True


class Counter:
    """A key that is incremented by compare-and-set must never go back."""

    name, is_replicated, is_durable = "KV_B", True, True

    def __init__(self, run):
        self.run, self.ledger = run, run.ledgers["kv"]

    async def start(self):
        self.client = await self.run.connect("kv")
        context = self.client.jetstream(timeout=2)
        self.bucket = await persevere(
            lambda: context.create_key_value(bucket="B", replicas=3, history=5), "kv"
        )
        await persevere(lambda: self.bucket.put("counter", b"-1"), "kv")
        self.run.produce("kv", self.send)
        self.run.stores.append(self)

    async def send(self, number):
        await self.bucket.update("counter", b"%d" % number, last=(await self.audit()).revision)

    async def audit(self):
        last = self.ledger.acknowledged - 1
        try:
            entry = await self.bucket.get("counter")
        except nats.js.errors.KeyNotFoundError:
            self.ledger.errors.append(f"the counter is gone after {last} was acknowledged")
            raise
        if not last <= int(entry.value) <= self.ledger.acknowledged:
            self.ledger.errors.append(
                f"the counter is {int(entry.value)} after {last} was acknowledged"
            )
        elif last >= 0 and not self.ledger.has_received(last):
            self.ledger.on_received(last)
            self.ledger.reread.add(last)
        return entry

    async def wait_until_consumed(self):
        await self.audit()


async def move_leader(store, member):
    if (await call(store.client, f"STREAM.INFO.{store.name}"))["cluster"].get(
        "leader"
    ) != member.name:
        await call(
            store.client,
            f"STREAM.LEADER.STEPDOWN.{store.name}",
            {"placement": {"preferred": member.name}},
        )
        await asyncio.sleep(0.5)
        leader = (await call(store.client, f"STREAM.INFO.{store.name}"))["cluster"].get("leader")
        retry_unless(leader == member.name, f"the leader is {leader}, not {member.name}")


async def start(run):
    messages = run.rate * RETENTION_SECONDS
    await Stream(run, "limits", num_replicas=3, max_bytes=messages * STORED_BYTES_MAX).start()
    await Stream(run, "memory", num_replicas=3, storage="memory", max_msgs=messages).start()
    # On a server that is restarted.
    placement = api.Placement(tags=[run.deployment.members[1].name])
    await Stream(
        run, "single", max_age=RETENTION_SECONDS, compression="s2", placement=placement
    ).start()
    await WorkQueue(run, "queue", num_replicas=3, retention="workqueue").start(
        [run.deployment.leaf]
    )
    await Counter(run).start()
