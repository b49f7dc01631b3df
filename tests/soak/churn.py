"""The workload of a light run: rounds that create things under new names, and remove them again.

Every round does the same work and ends in the same state, so whatever the servers hold after a
round and did not hold after earlier ones is a leak, or a cache that has yet to fill.
"""

import asyncio
import collections
import contextlib
import itertools
import json
import time

import nats

from .run import TRANSIENT, call

# Generous, because the machine may be busy with other work. They are reached only by a failure.
REQUEST_SECONDS = 30
ROUND_SECONDS_MAX = 600
# The streams that outlive the rounds.
LASTING = {
    "LOG": {"subjects": ["log.>"], "max_bytes": 1 << 18},
    "JOBS": {"subjects": ["jobs.>"], "retention": "workqueue"},
    "CACHE": {"subjects": ["cache.>"], "storage": "memory", "max_msgs_per_subject": 1},
}
PAYLOAD = bytes(range(256))


class Churn:
    def __init__(self, deployment):
        self.deployment = deployment
        self.counts = collections.Counter()
        self.numbers = itertools.count()
        self.has_leftovers = False

    async def start(self):
        await self.deployment.start()
        await self.persevere(self.create_lasting_streams)

    async def round(self):
        await self.persevere(self.attempt_round)
        self.counts["rounds"] += 1

    async def persevere(self, attempt):
        """A starved server may miss a deadline or lose an election, so the attempt is repeated."""
        deadline = time.monotonic() + ROUND_SECONDS_MAX
        while True:
            try:
                async with contextlib.AsyncExitStack() as self.connections:
                    return await attempt()
            except (OSError, *TRANSIENT) as error:
                self.deployment.check_alive()
                assert time.monotonic() < deadline, f"rounds keep failing: {error!r}"
                print(f"repeating a round after {error!r}", flush=True)
                self.counts["repeated rounds"] += 1
                await asyncio.sleep(1)

    async def connect(self, user="app", member=None):
        """A connection that lasts until the end of the attempt."""
        number = next(self.numbers)
        member = member or self.deployment.members[number % len(self.deployment.members)]
        client = nats.NATS()
        await client.connect(
            member.url,
            name=f"client {number}",
            user=user,
            password=user,
            allow_reconnect=False,
            connect_timeout=REQUEST_SECONDS,
            flush_timeout=REQUEST_SECONDS,
        )
        self.connections.push_async_callback(client.close)
        self.counts["connections"] += 1
        return client

    async def create_lasting_streams(self):
        client = await self.connect()
        for name, config in LASTING.items():
            await self.create_stream(client, name, num_replicas=3, **config)

    async def attempt_round(self):
        number, client = next(self.numbers), await self.connect()
        tenant = await self.connect(self.deployment.tenant)
        if self.has_leftovers:
            await self.remove_leftovers(client)
            await self.remove_leftovers(tenant)
        self.has_leftovers = True
        await self.serve_requests(number, tenant)
        for name, subject in (("LOG", f"log.{number}"), ("JOBS", f"jobs.{number}")):
            await self.publish(client, [f"{subject}.{index}" for index in range(30)])
            await self.consume(client, name, f"C{number}", 30, filter_subject=f"{subject}.*")
        await self.publish(client, [f"cache.{index}" for index in range(10)])
        await self.use_stream(client, f"F{number}", num_replicas=3)
        await self.use_stream(client, f"M{number}", storage="memory")
        await self.use_stream(tenant, f"T{number}", num_replicas=3)
        await self.deployment.replace_tenant()
        self.counts["accounts"] += 1
        self.has_leftovers = False

    async def remove_leftovers(self, client):
        """Removes what a failed attempt has created."""
        for name in (await self.call(client, "STREAM.NAMES"))["streams"] or ():
            if name not in LASTING:
                await self.call(client, f"STREAM.DELETE.{name}")
                continue
            for consumer in (await self.call(client, f"CONSUMER.NAMES.{name}"))["consumers"] or ():
                await self.call(client, f"CONSUMER.DELETE.{name}.{consumer}")
            if name == "JOBS":
                await self.call(client, f"STREAM.PURGE.{name}")

    async def serve_requests(self, number, tenant):
        """A queue group serves its own account and the tenant, and ignores empty requests."""

        async def respond(message):
            if message.data:
                await message.respond(message.data)

        await tenant.subscribe("news.>")
        for member in self.deployment.members:
            worker = await self.connect(member=member)
            await worker.subscribe(f"service.{number}.*", f"workers{number}", cb=respond)
            await worker.flush(REQUEST_SECONDS)
        for index in range(6):
            client = await self.connect()
            await client.subscribe(f"events.{number}.{index}.>")
            for _ in range(4):
                await client.request(f"service.{number}.{index}", PAYLOAD, REQUEST_SECONDS)
                await client.publish(f"events.{number}.0.{index}", PAYLOAD)
            await tenant.request(f"service.{number}.{index}", PAYLOAD, REQUEST_SECONDS)
            await tenant.publish(f"service.{number}.{index}", b"", tenant.new_inbox())
            self.counts["publishes"] += 15

    async def use_stream(self, client, name, **config):
        """One consumer is deleted. An idle one, and one with unacked messages, go with the stream."""
        await self.create_stream(client, name, **config)
        await self.publish(client, [name] * 10)
        await self.consume(client, name, "deleted", 10)
        await self.create_consumer(client, name, "idle")
        inbox = await client.subscribe(client.new_inbox())
        await self.create_consumer(client, name, "push", deliver_subject=inbox.subject)
        await inbox.next_msg(REQUEST_SECONDS)
        await self.call(client, f"STREAM.DELETE.{name}")

    async def create_stream(self, client, name, **config):
        await self.call(client, f"STREAM.CREATE.{name}", {"name": name, **config})
        self.counts["streams"] += 1

    async def create_consumer(self, client, stream, name, **config):
        config = {"name": name, "ack_policy": "explicit", **config}
        await self.call(
            client, f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": config}
        )
        self.counts["consumers"] += 1

    async def publish(self, client, subjects):
        """In batches of ten, each of which the servers can commit at once."""
        context = client.jetstream(timeout=REQUEST_SECONDS)
        for start in range(0, len(subjects), 10):
            await asyncio.gather(
                *(
                    context.publish(
                        subject, PAYLOAD, headers={"Nats-Msg-Id": str(next(self.numbers))}
                    )
                    for subject in subjects[start : start + 10]
                )
            )
        self.counts["publishes"] += len(subjects)

    async def consume(self, client, stream, name, count, **config):
        """Creates a durable consumer, acknowledges `count` messages, and deletes it."""
        await self.create_consumer(client, stream, name, durable_name=name, **config)
        inbox = await client.subscribe(client.new_inbox())
        pull = json.dumps({"batch": count}).encode()
        await client.publish(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}", pull, inbox.subject)
        messages = [await inbox.next_msg(REQUEST_SECONDS) for _ in range(count)]
        await asyncio.gather(*(message.ack_sync(REQUEST_SECONDS) for message in messages))
        await self.call(client, f"CONSUMER.DELETE.{stream}.{name}")

    async def call(self, client, endpoint, request=None):
        return await call(client, endpoint, request, REQUEST_SECONDS)
