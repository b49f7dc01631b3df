"""paho-mqtt: interoperation with NATS clients, and persistent sessions."""

import asyncio
import os
import tempfile

import paho.mqtt.client as paho

from broker import BrokerTest, collect, within

MQTT = b"Listening for MQTT clients on mqtt://127.0.0.1:"


class Client:
    """A paho client on its own thread that forwards events to the asyncio loop."""

    def __init__(self, name, clean):
        self.loop = asyncio.get_running_loop()
        self.events = asyncio.Queue()
        self.client = paho.Client(
            paho.CallbackAPIVersion.VERSION2, client_id=name, clean_session=clean
        )
        self.client.on_connect = lambda c, u, flags, code, p: self.tell(flags.session_present)
        self.client.on_subscribe = lambda c, u, mid, codes, p: self.tell([c.value for c in codes])
        self.client.on_message = lambda c, u, m: self.tell((m.topic, m.payload, m.qos, m.retain))

    def tell(self, event):
        self.loop.call_soon_threadsafe(self.events.put_nowait, event)

    async def connect(self, port):
        self.client.connect("127.0.0.1", port)
        self.client.loop_start()
        return await within(self.events.get())

    async def subscribe(self, *filters):
        self.client.subscribe(list(filters))
        return await within(self.events.get())

    async def publish(self, *args, **options):
        """Returns once the broker has acknowledged the message."""
        info = self.client.publish(*args, **options)
        await within(asyncio.to_thread(info.wait_for_publish))

    async def end(self):
        self.client.disconnect()
        await asyncio.to_thread(self.client.loop_stop)


class Mqtt(BrokerTest):
    async def asyncSetUp(self):
        self.folder = tempfile.TemporaryDirectory()
        self.addCleanup(self.folder.cleanup)
        path = os.path.join(self.folder.name, "server.conf")
        with open(path, "w") as file:
            file.write(f'jetstream {{ store_dir: "{self.folder.name}" }}\n')
            file.write('mqtt { listen: "127.0.0.1:-1" }\n')
        self.flags = ("-c", path)
        await super().asyncSetUp()
        self.port = int(self.broker.log.split(MQTT)[1].split()[0])

    async def client(self, name, clean=True):
        client = Client(name, clean)
        self.assertFalse(await client.connect(self.port))
        self.addAsyncCleanup(client.end)
        return client

    async def test_mqtt_and_nats_clients_interoperate(self):
        nats = await self.connect()
        subscription = await nats.subscribe("home.>")
        await nats.flush()
        mqtt = await self.client("m")
        self.assertEqual(await mqtt.subscribe(("home/+/set", 2)), [2])
        await mqtt.publish("home/lamp", b"on", qos=2)
        [message] = await collect(subscription, 1)
        self.assertEqual((message.subject, message.data), ("home.lamp", b"on"))
        await nats.publish("home.lamp.set", b"off")
        self.assertEqual(await within(mqtt.events.get()), ("home/lamp/set", b"off", 0, False))

    async def test_delivery_at_every_qos_and_in_bulk(self):
        one, two = await self.client("one"), await self.client("two")
        await two.subscribe(("a/#", 2))
        for qos in range(3):
            for number in range(100):
                one.client.publish(f"a/{qos}", str(number), qos=qos)
            for number in range(100):
                wanted = (f"a/{qos}", str(number).encode(), qos, False)
                self.assertEqual(await within(two.events.get()), wanted)

    async def test_a_session_outlives_the_connection(self):
        first = await self.client("c", clean=False)
        await first.subscribe(("news", 1))
        await first.end()
        other = await self.client("o")
        await other.publish("news", b"while away", qos=1)
        await other.publish("kept", b"for later", qos=1, retain=True)
        again = Client("c", False)
        self.addAsyncCleanup(again.end)
        self.assertTrue(await again.connect(self.port))
        self.assertEqual(await within(again.events.get()), ("news", b"while away", 1, False))
        await again.subscribe(("kept", 1))
        self.assertEqual(await within(again.events.get()), ("kept", b"for later", 1, True))
