"""A seeded random JetStream workload, and a dump of everything that a server serves."""

import asyncio
import json

import nats

from broker import LIMIT, within

HOUR = 3600 * 10**9
KV = {"allow_rollup_hdrs": True, "allow_direct": True, "discard": "new"}
# A low `max_bytes` makes nats-server use small blocks, and it compresses only full ones.
STREAMS = {
    "PLAIN": {"allow_rollup_hdrs": True, "first_seq": 1000},
    "COUNT": {"max_msgs": 20},
    "BYTES": {"max_bytes": 100_000},
    "S2": {"max_bytes": 120_000, "compression": "s2"},
    "KV_one": {**KV, "max_msgs_per_subject": 1},
    "KV_three": {**KV, "max_msgs_per_subject": 3},
}
CONSUMERS = {
    "explicit": {"ack_policy": "explicit"},
    "filtered": {"ack_policy": "explicit", "filter_subjects": ["ORDERS.a", "ORDERS.b"]},
    "all": {"ack_policy": "all", "deliver_policy": "by_start_sequence", "opt_start_seq": 7},
    "none": {"ack_policy": "none"},
    "new": {"ack_policy": "explicit", "deliver_policy": "new"},
}


async def call(client, api, body=None, may_fail=False):
    data = b"" if body is None else json.dumps(body).encode()
    response = json.loads((await client.request(f"$JS.API.{api}", data, timeout=LIMIT)).data)
    assert may_fail or "error" not in response, (api, response)
    return response


async def publish(client, subject, payload=b"", headers=None):
    response = await client.request(subject, payload, timeout=LIMIT, headers=headers)
    return json.loads(response.data)["seq"]


async def create(client, name, **config):
    await call(client, f"STREAM.CREATE.{name}", {"name": name, "subjects": [f"{name}.*"], **config})


async def await_count(client, stream, count):
    async def poll():
        while (await call(client, f"STREAM.INFO.{stream}"))["state"]["messages"] != count:
            await asyncio.sleep(0.02)

    await within(poll())


async def eventually(attempt):
    """Repeats an idempotent step while a cluster forms. A request may get no response until then."""
    deadline = asyncio.get_running_loop().time() + LIMIT
    while True:
        try:
            return await asyncio.wait_for(attempt(), LIMIT / 10)
        except AssertionError, TimeoutError, nats.errors.Error:
            if asyncio.get_running_loop().time() > deadline:
                raise
            await asyncio.sleep(0.05)


async def pull(client, stream, consumer):
    """The next message, or `None`."""
    subject = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"
    message = await client.request(subject, b'{"no_wait":true}', timeout=LIMIT, old_style=True)
    return message if message.reply else None


async def churn(client, rng, steps):
    """Publishes, deletes, erases, purges and rolls up."""
    for name, config in STREAMS.items():
        await create(client, name, **config)
        last = 0
        for _ in range(steps):
            subject, dice = f"{name}.k{rng.randrange(8)}", rng.random()
            if dice < 0.08 and last:
                # An erased record has no subject, so it is not clear what it had displaced.
                erase = name == "PLAIN" and rng.random() < 0.5
                body = {"seq": max(1, last - rng.randrange(10)), "no_erase": not erase}
                await call(client, f"STREAM.MSG.DELETE.{name}", body, may_fail=True)
            elif dice < 0.11:
                body = {"filter": subject, "keep": rng.randrange(2)}
                await call(client, f"STREAM.PURGE.{name}", body)
            elif dice < 0.115 and last and client.connected_server_version.minor > 10:
                # After a kill, version 2.10 may have no record of such a purge.
                await call(client, f"STREAM.PURGE.{name}", {"seq": max(2, last - 30)})
            else:
                headers = rng.choice([None, {"Nats-Msg-Id": rng.randbytes(8).hex()}])
                if dice < 0.15 and config.get("allow_rollup_hdrs"):
                    headers = {"Nats-Rollup": "sub", "KV-Operation": "PURGE"}
                payload = rng.randbytes(rng.randrange(20)) * rng.randrange(300)
                last = await publish(client, subject, payload, headers)


async def edge_cases(client):
    await create(client, "EMPTY")
    await create(client, "PURGED")
    await publish(client, "PURGED.a")
    await call(client, "STREAM.PURGE.PURGED")
    # The first revision leaves no tombstone, and the second does.
    await create(client, "KV_gone", **KV, max_msgs_per_subject=1)
    for key in ["kept", "gone", "gone"]:
        await publish(client, f"KV_gone.{key}", b"secret")
    await call(client, "STREAM.PURGE.KV_gone", {"filter": "KV_gone.gone"})
    # At the start of a stream, version 2.10 leaves no tombstone for a rollup.
    await create(client, "KV_rolled", **KV, max_msgs_per_subject=5)
    # A rollup also applies to a mirror, and its value is case-insensitive.
    await create(client, "KV_mirror", **KV, subjects=[], mirror={"name": "KV_rolled"})
    for count, headers in [
        (1, None),
        (2, None),
        (1, {"Nats-Rollup": "SUB", "KV-Operation": "PURGE"}),
    ]:
        await publish(client, "KV_rolled.key", b"" if headers else b"secret", headers)
        await await_count(client, "KV_mirror", count)


async def expiry(client):
    """Needs nats-server 2.11."""
    await create(client, "KV_ttl", **KV, max_msgs_per_subject=1, allow_msg_ttl=True)
    for key, ttl in [("a", "1h"), ("b", "never"), ("c", "1h"), ("c", "1s")]:
        await publish(client, f"KV_ttl.{key}", b"x", {"Nats-TTL": ttl})
    await await_count(client, "KV_ttl", 2)


async def consume(client, rng):
    """Leaves acknowledged, pending and redelivered messages."""
    await create(client, "ORDERS")
    await create(client, "WORK", retention="workqueue")
    for _ in range(40):
        await publish(client, f"ORDERS.{rng.choice('abc')}")
        await publish(client, "WORK.a")
    consumers = [("ORDERS", *consumer) for consumer in CONSUMERS.items()]
    queued = 40
    for stream, name, config in [*consumers, ("WORK", "worker", CONSUMERS["explicit"])]:
        config = {"durable_name": name, "ack_wait": HOUR, **config}
        await call(
            client, f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": config}
        )
        for _ in range(rng.randrange(5, 25)):
            message = await pull(client, stream, name)
            if not message or name == "none":
                continue
            if rng.random() < 0.3:
                await client.request(message.reply, b"-NAK", timeout=LIMIT)
                message = await pull(client, stream, name)
            if message and rng.random() < 0.5:
                await client.request(message.reply, b"+ACK", timeout=LIMIT)
                queued -= stream == "WORK"
    await await_count(client, "WORK", queued)
    await publish(client, "ORDERS.a", headers={"Nats-Msg-Id": "last"})


async def dump_streams(client):
    """The settings, last sequence and messages of each stream, except those of MQTT."""
    streams = {}
    for info in (await call(client, "STREAM.LIST"))["streams"] or []:
        config, messages, seq = info["config"], {}, 1
        name = config["name"]
        if name.startswith("$MQTT"):
            continue
        while True:
            body = {"seq": seq, "next_by_subj": ">"}
            found = (await call(client, f"STREAM.MSG.GET.{name}", body, True)).get("message")
            if not found:
                break
            messages[found["seq"]] = [found.get(key) for key in ["subject", "time", "hdrs", "data"]]
            seq = found["seq"] + 1
        assert len(messages) == info["state"]["messages"], info
        settings = {key: value for key, value in config.items() if value and key != "metadata"}
        streams[name] = (settings, info["state"]["last_seq"], messages)
    return streams


async def drain_consumers(client):
    """The state of each consumer, and what it delivers once all pending messages have a NAK."""
    consumers = {}
    for stream in ["ORDERS", "WORK"]:
        for info in (await call(client, f"CONSUMER.LIST.{stream}"))["consumers"]:
            name, delivered = info["name"], info["delivered"]
            state = [info[key] for key in ["num_ack_pending", "num_redelivered", "num_pending"]]
            state += [delivered["consumer_seq"], delivered["stream_seq"]]
            state += [info["ack_floor"]["consumer_seq"], info["ack_floor"]["stream_seq"]]
            for seq in range(1, delivered["stream_seq"] + 1 if info["num_ack_pending"] else 0):
                subject = f"$JS.ACK.{stream}.{name}.1.{seq}.{delivered['consumer_seq']}.1.0"
                await client.request(subject, b"-NAK", timeout=LIMIT)
            deliveries = []
            for _ in range(info["num_ack_pending"] + info["num_pending"]):
                subject = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}"
                message = await client.request(subject, b"1", timeout=LIMIT, old_style=True)
                metadata = message.metadata
                deliveries.append((metadata.sequence.stream, metadata.num_delivered))
            consumers[stream, name] = (state, sorted(deliveries))
    return consumers
