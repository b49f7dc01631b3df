"""What the workloads and faults of a soak run share."""

import asyncio
import collections
import contextlib
import itertools
import json
import time

import nats

from .ledger import GAP_SECONDS_MAX, Ledger

# A request whose outcome is unknown is repeated with the same message id.
TRANSIENT = (nats.errors.Error, asyncio.TimeoutError)


class Run:
    def __init__(self, deployment, rate):
        self.deployment, self.rate = deployment, rate
        # Producers end when the run stops. Consumers never end.
        self.producers, self.consumers = [], []
        # Workloads whose stored state can be read back; see `streams.py`.
        self.stores = []
        self.ledgers, self.faults = collections.defaultdict(Ledger), collections.Counter()
        self.stopping = asyncio.Event()

    async def pause(self, seconds):
        """Sleeps, and returns whether the run goes on."""
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self.stopping.wait(), seconds)
        return not self.stopping.is_set()

    async def connect(self, name, servers=None, **options):
        urls = [server.url for server in servers or self.deployment.members]
        connecting = nats.connect(
            urls, name=name, max_reconnect_attempts=-1, reconnect_time_wait=0.2, **options
        )
        return await asyncio.wait_for(connecting, GAP_SECONDS_MAX)

    def produce(self, name, send):
        """Calls `send` with consecutive numbers, each until it is acknowledged."""

        async def loop(ledger):
            due = time.monotonic()
            for number in itertools.count():
                # Catching up keeps the rate, and with it the use of resources, independent of load.
                due = max(due + 1 / self.rate, time.monotonic() - GAP_SECONDS_MAX)
                await asyncio.sleep(due - time.monotonic())
                if self.stopping.is_set():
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
            assert time.monotonic() < deadline, (
                f"{what} keeps failing: {type(error).__name__} {error}"
            )
            await asyncio.sleep(0.1)


def retry_unless(condition, reason):
    if not condition:
        raise nats.errors.Error(reason)


async def call(client, endpoint, request=None, seconds=5):
    """A JetStream API request. An error response raises."""
    payload = json.dumps(request).encode() if request else b""
    response = json.loads(
        (await client.request(f"$JS.API.{endpoint}", payload, timeout=seconds)).data
    )
    if "error" in response:
        nats.js.errors.APIError.from_error(response["error"])
    return response
