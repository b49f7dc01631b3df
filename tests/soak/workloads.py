"""The traffic of a soak run. A workload starts its producers, and returns its consumers' tasks."""
import asyncio, collections, contextlib, itertools, time

import nats
import paho.mqtt.client as mqtt
from nats.js import api

PADDING = b" " + b"x" * 500
# A request whose outcome is unknown is repeated with the same message id.
TRANSIENT = (nats.errors.Error, asyncio.TimeoutError)
GAP_SECONDS_MAX = 60


class Ledger:
    """Which acknowledged messages have not been received. Messages are numbered from 0."""

    def __init__(self):
        self.acknowledged, self.repeated, self.longest_gap = 0, 0, 0
        self.outstanding, self.errors = set(), []
        # Everything below the floor was received.
        self.floor, self.above_floor, self.last_progress = 0, set(), time.monotonic()

    def has_received(self, number):
        return number < self.floor or number in self.above_floor

    def on_acknowledged(self, number):
        now = time.monotonic()
        self.longest_gap, self.last_progress = max(self.longest_gap, now - self.last_progress), now
        self.acknowledged += 1
        if not self.has_received(number):
            self.outstanding.add(number)

    def on_received(self, number):
        if self.has_received(number):
            self.repeated += 1
            return
        self.outstanding.discard(number)
        self.above_floor.add(number)
        while self.floor in self.above_floor:
            self.above_floor.remove(self.floor)
            self.floor += 1

    def problems(self):
        yield from self.errors[:5]
        if self.outstanding:
            yield f"acknowledged but never received: {sorted(self.outstanding)[:10]}"
        if not self.acknowledged or self.longest_gap > GAP_SECONDS_MAX:
            yield f"no progress for more than {GAP_SECONDS_MAX} s, or none at all"


class Run:
    def __init__(self, deployment, rate):
        self.deployment, self.rate, self.producers = deployment, rate, []
        self.ledgers, self.faults = collections.defaultdict(Ledger), collections.Counter()
        self.stopping = asyncio.Event()

    async def pause(self, seconds):
        """Sleeps, and returns whether the run goes on."""
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self.stopping.wait(), seconds)
        return not self.stopping.is_set()

    async def connect(self, name, servers=None):
        urls = [server.url for server in servers or self.deployment.members]
        return await nats.connect(urls, name=name, max_reconnect_attempts=-1, reconnect_time_wait=0.2)

    def produce(self, name, send):
        """Calls `send` with consecutive numbers, each until it is acknowledged."""
        async def loop(ledger):
            for number in itertools.count():
                if not await self.pause(1 / self.rate):
                    return
                await persevere(lambda: send(number), name)
                ledger.on_acknowledged(number)
        self.producers.append(asyncio.create_task(loop(self.ledgers[name])))


async def persevere(attempt, what):
    deadline = time.monotonic() + 2 * GAP_SECONDS_MAX
    while True:
        try:
            return await attempt()
        except TRANSIENT as error:
            assert time.monotonic() < deadline, f"{what} keeps failing: {error!r}"
            await asyncio.sleep(0.1)


def stream_workload(name, through_leaf=False, **config):
    async def start(run):
        servers = [run.deployment.leaf] if through_leaf else None
        publisher, reader = [(await run.connect(name, it)).jetstream(timeout=2) for it in (servers, None)]
        await persevere(lambda: reader.add_stream(name=name, subjects=[f"{name}.*"], duplicate_window=150, **config), name)
        consumer = api.ConsumerConfig(ack_wait=3)
        pull = await persevere(lambda: reader.pull_subscribe(f"{name}.*", "C", stream=name, config=consumer), name)
        ledger = run.ledgers[name]

        async def send(number):
            headers = {"Nats-Msg-Id": str(number)}
            ack = await publisher.publish(f"{name}.{number % 100}", b"%d" % number + PADDING, headers=headers)
            if ack.seq != number + 1:
                ledger.errors.append(f"message {number} has sequence {ack.seq}")

        async def consume():
            while True:
                with contextlib.suppress(*TRANSIENT):
                    for message in await pull.fetch(100, timeout=1):
                        number = message.metadata.sequence.stream - 1
                        if message.data != b"%d" % number + PADDING:
                            ledger.errors.append(f"sequence {number + 1} has the payload {message.data[:20]}")
                        ledger.on_received(number)
                        await message.ack()
                await asyncio.sleep(0.1)
        run.produce(name, send)
        return [asyncio.create_task(consume())]
    return start


async def key_value(run):
    """A counter that is incremented by compare-and-set must never go back."""
    context = (await run.connect("kv")).jetstream(timeout=2)
    bucket = await persevere(lambda: context.create_key_value(bucket="B", replicas=3, history=5), "kv")
    await persevere(lambda: bucket.put("counter", b"-1"), "kv")
    ledger = run.ledgers["kv"]

    async def send(number):
        entry = await bucket.get("counter")
        if int(entry.value) not in (number - 1, number):
            ledger.errors.append(f"the counter is {int(entry.value)} after {number - 1} was acknowledged")
        await bucket.update("counter", b"%d" % number, last=entry.revision)
        ledger.on_received(number)
    run.produce("kv", send)
    return []


async def requests(run):
    """Core requests from the leaf node to a queue group in the cluster."""
    async def respond(message):
        await message.respond(message.data)
    for _ in range(2):
        await (await run.connect("service")).subscribe("service", "workers", cb=respond)
    client = await run.connect("requests", [run.deployment.leaf])

    async def send(number):
        response = await client.request("service", b"%d" % number, timeout=2)
        run.ledgers["requests"].on_received(int(response.data))
    run.produce("requests", send)
    return []


async def mqtt_qos1(run):
    """A publisher and a subscriber with a persistent session, on servers that are restarted."""
    loop, ledger, subscribed = asyncio.get_running_loop(), run.ledgers["mqtt"], asyncio.Event()
    publisher, subscriber = (mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, clean_session=False) for name in ("pub", "sub"))
    subscriber.on_connect = lambda client, *_: subscribed.is_set() or client.subscribe("soak/#", qos=1)
    subscriber.on_subscribe = lambda _, __, ___, codes, ____: codes[0].is_failure or loop.call_soon_threadsafe(subscribed.set)
    subscriber.on_message = lambda _, __, message: loop.call_soon_threadsafe(ledger.on_received, int(message.payload))
    for client, member in zip((publisher, subscriber), run.deployment.members[1:]):
        client.reconnect_delay_set(1, 1)
        client.connect_async("127.0.0.1", member.ports["mqtt"], keepalive=10)
        client.loop_start()
    await asyncio.wait_for(subscribed.wait(), GAP_SECONDS_MAX)

    async def send(number):
        if not publisher.is_connected():
            raise asyncio.TimeoutError
        sent = publisher.publish("soak/data", b"%d" % number, qos=1)
        try:
            await asyncio.to_thread(sent.wait_for_publish, 5)
            is_acknowledged = sent.is_published()
        except RuntimeError:
            is_acknowledged = False
        if not is_acknowledged:
            raise asyncio.TimeoutError
    run.produce("mqtt", send)
    return []


async def churn(run):
    """Short-lived connections with subscriptions, and a subscriber that never reads."""
    flood = await run.connect("flood")

    async def visit(member, number):
        _, writer = await asyncio.open_connection("127.0.0.1", member.ports["client"])
        with contextlib.closing(writer):
            writer.transport.pause_reading()
            writer.write(b'CONNECT {"verbose":false}\r\nSUB flood 1\r\nSUB churn.%d.> 2\r\n' % number)
            await asyncio.sleep(0.1)
            for _ in range(200 if number % 100 == 10 else 1):
                await flood.publish("flood", bytes(100_000))
                await asyncio.sleep(0.015)

    async def loop():
        for number, member in enumerate(itertools.cycle(run.deployment.members)):
            with contextlib.suppress(OSError, *TRANSIENT):
                await visit(member, number)
            if not await run.pause(0.1):
                return
    run.producers.append(asyncio.create_task(loop()))
    return []


WORKLOADS = [
    stream_workload("limits", num_replicas=3, max_bytes=8 << 20),
    stream_workload("queue", num_replicas=3, retention="workqueue", through_leaf=True),
    stream_workload("single", max_age=300, compression="s2"),
    stream_workload("memory", num_replicas=3, storage="memory", max_msgs=10_000),
    key_value,
    requests,
    mqtt_qos1,
    churn,
]
