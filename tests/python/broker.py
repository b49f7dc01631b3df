"""Starts the broker under test for the scripts beside this file.

`BROKER` holds its command as a JSON list, for example `["target/debug/ringmesh", "--shards", "2"]`.
"""

import asyncio
import json
import os
import pathlib
import sys
import unittest

import nats

# The modules that import this one also find `launcher`.
sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))

LIMIT = 60
COMMAND = json.loads(os.environ["BROKER"])
READY = b"Server is ready"
LISTENING = b"Listening for client connections on 127.0.0.1:"


class Broker:
    """A broker process; `start` returns once it is ready."""

    def __init__(self, *flags, command=COMMAND):
        self.command = command
        self.flags = flags
        self.port = -1
        self.log = b""
        self.grown = asyncio.Event()

    async def start(self):
        address = ["-a", "127.0.0.1", "-p", str(self.port)]
        self.process = await asyncio.create_subprocess_exec(
            *self.command, *address, *self.flags, stderr=asyncio.subprocess.PIPE
        )
        await asyncio.wait_for(self._await_ready(), LIMIT)
        # Keep draining the pipe, or the broker would block on logging.
        self.reader = asyncio.create_task(self._read_on())

    async def _await_ready(self):
        while READY not in self.log:
            line = await self.process.stderr.readline()
            assert line, f"the broker ended: {self.log.decode()}"
            self.log += line
            if LISTENING in line:
                self.port = int(line.split(LISTENING)[1])

    async def _read_on(self):
        while line := await self.process.stderr.readline():
            self.log += line
            self.grown.set()

    async def await_log(self, text):
        while text not in self.log:
            self.grown.clear()
            await self.grown.wait()

    async def kill(self):
        self.process.kill()
        await self.process.wait()
        await self.reader
        self.log = b""

    @property
    def url(self):
        return f"nats://127.0.0.1:{self.port}"


class BrokerTest(unittest.IsolatedAsyncioTestCase):
    """A test with its own broker, started with `flags`."""

    flags = ()

    async def asyncSetUp(self):
        # The base class enables asyncio's debug mode, which is slow and noisy.
        asyncio.get_running_loop().set_debug(False)
        self.broker = Broker(*self.flags)
        await self.broker.start()
        self.addAsyncCleanup(self.broker.kill)

    async def connect(self, **options):
        client = await nats.connect(self.broker.url, **options)
        self.addAsyncCleanup(client.close)
        return client


async def within(awaitable):
    """Awaits with a timeout."""
    return await asyncio.wait_for(awaitable, LIMIT)


async def collect(subscription, count):
    """The next messages of a subscription."""
    return [await subscription.next_msg(timeout=LIMIT) for _ in range(count)]


async def introduce(publisher, subscriber):
    """A barrier: returns once the publisher's messages reach the subscriber.

    The subscriber's earlier subscriptions are then active, and the publisher's earlier messages
    have arrived. The library's `flush` does not guarantee this: its PING may overtake buffered
    operations.
    """
    inbox = subscriber.new_inbox()
    subscription = await subscriber.subscribe(inbox)

    async def arrives():
        while True:
            await publisher.publish(inbox)
            try:
                return await subscription.next_msg(timeout=0.05)
            except nats.errors.TimeoutError:
                pass

    await within(arrives())
    await subscription.unsubscribe()
