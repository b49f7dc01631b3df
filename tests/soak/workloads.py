"""The core, leaf node and MQTT traffic of a soak run."""

import asyncio
import contextlib
import itertools

import paho.mqtt.client as mqtt

from .ledger import GAP_SECONDS_MAX
from .run import TRANSIENT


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


async def mqtt_qos1(run):
    """A publisher and a subscriber with a persistent session, on servers that are restarted."""
    loop, ledger, subscribed = asyncio.get_running_loop(), run.ledgers["mqtt"], asyncio.Event()
    publisher, subscriber = (
        mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, clean_session=False)
        for name in ("pub", "sub")
    )
    subscriber.on_connect = lambda client, *_: (
        subscribed.is_set() or client.subscribe("soak/#", qos=1)
    )
    subscriber.on_subscribe = lambda _, __, ___, codes, ____: (
        codes[0].is_failure or loop.call_soon_threadsafe(subscribed.set)
    )
    subscriber.on_message = lambda _, __, message: loop.call_soon_threadsafe(
        ledger.on_received, int(message.payload)
    )
    for client, member in zip((publisher, subscriber), run.deployment.members[1:]):
        client.reconnect_delay_set(1, 1)
        client.connect_async("127.0.0.1", member.port("mqtt"), keepalive=10)
        client.loop_start()
    await asyncio.wait_for(subscribed.wait(), GAP_SECONDS_MAX)

    async def send(number):
        if not publisher.is_connected():
            raise TimeoutError
        sent = publisher.publish("soak/data", b"%d" % number, qos=1)
        try:
            await asyncio.to_thread(sent.wait_for_publish, 5)
            is_acknowledged = sent.is_published()
        except RuntimeError:
            is_acknowledged = False
        if not is_acknowledged:
            raise TimeoutError

    run.produce("mqtt", send)


async def churn(run):
    """Short-lived connections with subscriptions, and a subscriber that never reads."""
    flood = await run.connect("flood")

    async def visit(member, number):
        _, writer = await asyncio.open_connection("127.0.0.1", member.port("client"))
        with contextlib.closing(writer):
            writer.transport.pause_reading()
            writer.write(
                b'CONNECT {"verbose":false}\r\nSUB flood 1\r\nSUB churn.%d.> 2\r\n' % number
            )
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


async def start(run):
    for workload in (requests, mqtt_qos1, churn):
        await workload(run)
