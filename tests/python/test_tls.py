"""nats-py over TLS. `SECURE` is a server URL; `TLS_FIRST` is one with `handshake_first`."""

import os
import pathlib
import ssl
import unittest

import nats

from broker import collect, within

CERTIFICATES = pathlib.Path(os.environ["CERTIFICATES"])


def trust(shows=True):
    context = ssl.create_default_context(cafile=CERTIFICATES / "ca.pem")
    if shows:
        context.load_cert_chain(CERTIFICATES / "ann.pem", CERTIFICATES / "ann.key")
    return context


class Tls(unittest.IsolatedAsyncioTestCase):
    async def connect(self, url, **options):
        client = await within(nats.connect(url, tls=trust(), allow_reconnect=False, **options))
        self.addAsyncCleanup(client.close)
        return client

    async def talk(self, client):
        subscription = await client.subscribe("talk")
        for number in range(1000):
            await client.publish("talk", str(number).encode())
        await client.publish("talk", b"x" * 1_000_000)
        received = await collect(subscription, 1001)
        self.assertEqual([int(message.data) for message in received[:-1]], list(range(1000)))
        self.assertEqual(len(received[-1].data), 1_000_000)

    async def test_messages_arrive(self):
        await self.talk(await self.connect(os.environ["SECURE"]))

    async def test_handshake_first(self):
        await self.talk(await self.connect(os.environ["TLS_FIRST"], tls_handshake_first=True))

    async def test_a_client_without_a_certificate_is_refused(self):
        with self.assertRaises((OSError, nats.errors.Error)):
            await within(
                nats.connect(os.environ["SECURE"], tls=trust(shows=False), allow_reconnect=False)
            )
