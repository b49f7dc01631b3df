"""The JetStream steps of a session, and the conditions under which their effects are complete."""

import base64
import collections
import json
from dataclasses import dataclass, field

from . import intended, normalise
from .plan import is_leaf
from .polling import TIMEOUT_SECONDS, Stalled, attempts

# No leader, no peers for a placement, stream offline, consumer offline. Clients retry these.
TRANSIENT_ERRORS = {10008, 10005, 10118, 10119}
ADVISORIES = (
    "STREAM.CREATED",
    "STREAM.UPDATED",
    "CONSUMER.CREATED",
    "CONSUMER.DELETED",
    "CONSUMER.MAX_DELIVERIES",
    "CONSUMER.MSG_NAKED",
    "CONSUMER.MSG_TERMINATED",
)
BUCKET = "KV_B"


class Skipped(Exception):
    """A step does not apply, for example because shrinking has removed its stream."""


@dataclass
class Stream:
    account: str
    domain: str
    config: dict
    info: dict = field(default_factory=dict)
    last_seq_expected: int = 0


@dataclass
class Consumer:
    stream: str
    config: dict
    info: dict = field(default_factory=dict)
    unacknowledged: dict = field(default_factory=dict)  # stream sequence -> reply subject
    naked: set = field(default_factory=set)  # stream sequences that await their redelivery


class JetStream:
    def __init__(self, network, subscriptions):
        self.network, self.plan, self.subscriptions = network, network.plan, subscriptions
        self.streams, self.consumers, self.advisories = {}, {}, collections.Counter()

    # Requests

    def prefix(self, domain="hub"):
        return f"$JS.{domain}.API" if "domains" in self.plan.setup else "$JS.API"

    def request(self, client, subject, payload="", headers=None, is_read=False):
        """The first response that is not transient. Only reads are repeated after a timeout."""
        response = None
        for _ in attempts(TIMEOUT_SECONDS):
            responses = self.network.send_request(client, subject, payload, headers)
            # nats-server drops requests during an election.
            if self.network.wait(lambda: responses, 2 if is_read else TIMEOUT_SECONDS / 2):
                response = responses[0]
                if not is_transient(response):
                    return response
            elif not is_read:
                break
        raise Stalled(
            f"no response to {subject}"
            + (f", except {normalise.message(response)}" if response else "")
        )

    def api(self, client, operation, body=None, domain="hub"):
        is_read = ".INFO." in operation or ".GET." in operation
        payload = "" if body is None else json.dumps(body)
        response = self.request(
            client, f"{self.prefix(domain)}.{operation}", payload, is_read=is_read
        )
        return json.loads(response.payload)

    def stream(self, name):
        if name not in self.streams:
            raise Skipped
        return self.streams[name]

    def consumer(self, name):
        if name not in self.consumers:
            raise Skipped
        return self.consumers[name]

    def describe(self, stream):
        """The configurations of a stream, and of the consumers that it has accepted."""
        name = stream.config["name"]
        consumers = [each.config for each in self.consumers.values() if each.stream == name]
        return {"config": stream.config, "consumers": consumers}

    # Streams

    def create_stream(self, client, config, domain="hub"):
        if origin := origin_of(config):
            self.stream(origin["name"])
        response = self.api(client, f"STREAM.CREATE.{config['name']}", config, domain)
        if "error" not in response:
            self.streams[config["name"]] = Stream(client[0], domain, config)
            self.network.propagate(self.network.names)
        return summary(response)

    def update_stream(self, client, stream, changes):
        config = self.stream(stream).config | changes
        response = self.api(client, f"STREAM.UPDATE.{stream}", config)
        if "error" not in response:
            self.streams[stream].config = config
        return summary(response)

    def call(self, client, stream, operation, body):
        self.stream(stream)
        self.avoid_purged_redeliveries(stream, operation=operation)
        return normalise.document(self.api(client, f"STREAM.{operation}.{stream}", body))

    def store(self, client, stream, subject, payload, headers=None):
        self.stream(stream)
        self.avoid_purged_redeliveries(stream, headers=headers)
        return json.loads(self.request(client, subject, payload, headers).payload)

    def avoid_purged_redeliveries(self, stream, operation=None, headers=None):
        """See `intended.PURGED_REDELIVERIES`."""
        consumers = (each for each in self.consumers.values() if each.stream == stream)
        if intended.is_purge(operation, headers) and any(each.naked for each in consumers):
            raise Skipped

    def avoid_forgotten_naks(self):
        """See `intended.FORGOTTEN_NAKS`."""
        if any(each.naked and each.info.get("num_ack_pending") for each in self.consumers.values()):
            raise Skipped

    def expect_event(self, accounts):
        """Notes a message on `ev.>` that is about to be published without a reply subject."""
        for stream in self.streams.values():
            if stream.account in accounts and "ev.>" in stream.config.get("subjects", ()):
                stream.last_seq_expected = stream.info["state"]["last_seq"] + 1

    def step_down(self, stream):
        client = f"{self.stream(stream).account}0"
        return self.api(client, f"STREAM.LEADER.STEPDOWN.{stream}")

    def after_restart(self, server):
        """A standalone server loses its memory streams."""
        responses = {}
        for name, stream in list(self.streams.items()):
            is_host = server == "hub" if stream.domain == "hub" else is_leaf(server)
            if is_host and stream.config["storage"] == "memory":
                responses[name] = self.api(
                    f"{stream.account}0", f"STREAM.INFO.{name}", domain=stream.domain
                )
                del self.streams[name]
        self.consumers = {
            name: each for name, each in self.consumers.items() if each.stream in self.streams
        }
        return normalise.document(responses)

    def delete_streams(self):
        for name, stream in reversed(self.streams.items()):
            self.api(f"{stream.account}0", f"STREAM.DELETE.{name}", domain=stream.domain)

    # Consumers

    def create_consumer(self, client, stream, config, action="create"):
        self.stream(stream)
        name = config["durable_name"]
        # Like the official clients, put a single filter into the subject.
        subject = ".".join(
            filter(None, ["CONSUMER.CREATE", stream, name, config.get("filter_subject")])
        )
        response = self.api(
            client, subject, {"stream_name": stream, "config": config, "action": action}
        )
        if "error" not in response:
            self.consumers.setdefault(name, Consumer(stream, config)).config = config
        return summary(response)

    def update_consumer(self, client, consumer, changes):
        config = self.consumer(consumer).config
        if any(name.startswith("filter") for name in changes):
            config = {
                name: value for name, value in config.items() if not name.startswith("filter")
            }
        return self.create_consumer(
            client, self.consumers[consumer].stream, config | changes, "update"
        )

    def delete_consumer(self, client, consumer):
        response = self.api(client, f"CONSUMER.DELETE.{self.consumer(consumer).stream}.{consumer}")
        del self.consumers[consumer]
        return response

    def pull(self, client, consumer, batch):
        # Even with `no_wait`, a request would wait for acknowledgements at `max_ack_pending`.
        batch = min(batch, capacity(self.consumer(consumer).info))
        if batch <= 0:
            raise Skipped
        return self.fetch(client, consumer, batch)

    def fetch(self, client, consumer, batch):
        subject = f"{self.prefix()}.CONSUMER.MSG.NEXT.{self.consumers[consumer].stream}.{consumer}"
        for _ in attempts(TIMEOUT_SECONDS):
            inbox, messages = self.network.subscribe_inbox(client)
            self.network.clients[client].publish(
                subject, json.dumps({"batch": batch, "no_wait": True}), inbox
            )
            if not self.network.wait(
                lambda: len(messages) >= batch or any(each.status for each in messages), 10
            ):
                raise Stalled(
                    f"a pull request with no_wait is incomplete after {len(messages)} messages"
                )
            if not is_transient(messages[0]):
                break
        for message in messages:
            if message.reply:
                self.on_delivery(message)
        return [normalise.message(message) for message in messages]

    def on_delivery(self, message):
        delivery = normalise.parse_ack(message.reply)
        if consumer := self.consumers.get(delivery["consumer"]):
            consumer.unacknowledged[delivery["stream_seq"]] = message.reply
            consumer.naked.discard(delivery["stream_seq"])

    def ack(self, client, consumer, index, kind):
        state = self.consumer(consumer)
        if not state.unacknowledged:
            raise Skipped
        sequence = sorted(state.unacknowledged)[index % len(state.unacknowledged)]
        reply = (
            state.unacknowledged[sequence] if kind == "+WPI" else state.unacknowledged.pop(sequence)
        )
        if kind == "-NAK":
            state.naked.add(sequence)
        return {
            "stream_seq": sequence,
            "response": normalise.message(self.request(client, reply, kind)),
        }

    # Key-value buckets

    def kv_put(self, client, key, payload, headers):
        prefix = f"{self.prefix()}." if "domains" in self.plan.setup else ""
        return self.store(client, BUCKET, f"{prefix}$KV.B.{key}", payload, headers)

    def kv_get(self, client, key):
        subject = f"$KV.B.{key}"
        if "num_replicas" in self.stream(BUCKET).config:  # a follower may serve a stale direct get
            return self.call(client, BUCKET, "MSG.GET", {"last_by_subj": subject})
        return normalise.message(
            self.request(client, f"{self.prefix()}.DIRECT.GET.{BUCKET}.{subject}", is_read=True)
        )

    def kv_keys(self, client):
        """Lists the keys as clients do, with an ephemeral consumer."""
        last_seq = self.stream(BUCKET).info["state"]["last_seq"]
        inbox, messages = self.network.subscribe_inbox(client)
        name = f"keys{next(self.network.tokens)}"
        config = {
            "name": name,
            "deliver_subject": inbox,
            "deliver_policy": "last_per_subject",
            "ack_policy": "none",
            "filter_subject": "$KV.B.>",
            "headers_only": True,
            "mem_storage": True,
        }
        response = self.api(
            client,
            f"CONSUMER.CREATE.{BUCKET}.{name}.$KV.B.>",
            {"stream_name": BUCKET, "config": config},
        )
        if "error" in response:
            return response
        if last_seq:
            self.network.wait(lambda: messages and messages[-1].reply.endswith(".0"), 10)
        self.api(client, f"CONSUMER.DELETE.{BUCKET}.{name}")
        return [normalise.message(message) for message in messages]

    # Observation

    def watch_advisories(self):
        def handle(message):
            advisory = normalise.document(json.loads(message.payload))
            # Other consumers belong to mirrors, sources and key listings, and have arbitrary names.
            if is_named_by_program(advisory.get("consumer", "C0")):
                kind = advisory.pop("type").removeprefix("io.nats.jetstream.advisory.v1.")
                self.advisories[f"{kind} {json.dumps(advisory, sort_keys=True)}"] += 1

        for account in self.plan.accounts:
            for advisory in ADVISORIES:
                self.network.clients[f"{account}0"].subscribe(
                    f"$JS.EVENT.ADVISORY.{advisory}.>", handle
                )

    def observe(self):
        """The state of all streams and consumers, and what is still in progress, if anything."""
        outstanding = None
        for name, consumer in self.consumers.items():
            account = self.streams[consumer.stream].account
            consumer.info = self.api(f"{account}0", f"CONSUMER.INFO.{consumer.stream}.{name}")
            if not self.is_consumer_idle(account, consumer):
                outstanding = f"consumer {name}"
        for name, stream in self.streams.items():
            stream.info = self.api(
                f"{stream.account}0", f"STREAM.INFO.{name}", domain=stream.domain
            )
            if not self.is_stream_idle(name, stream):
                outstanding = f"stream {name}"
        return {
            "streams": {
                name: normalise.document(stream.info) for name, stream in self.streams.items()
            },
            "consumers": {
                name: normalise.document(consumer.info) for name, consumer in self.consumers.items()
            },
        }, outstanding

    def is_consumer_idle(self, account, consumer):
        info, config = consumer.info, consumer.config
        if "error" in info or not has_current_replicas(info):
            return False
        target = (account, config.get("deliver_subject"), config.get("deliver_group", ""))
        is_bound = any(
            (each.client[0], each.subject, each.queue) == target
            for each in self.subscriptions.values()
        )
        if is_bound != info.get("push_bound", False):
            return False
        return not is_bound or info["num_pending"] == 0 or capacity(info) <= 0

    def is_stream_idle(self, name, stream):
        if "error" in stream.info or not has_current_replicas(stream.info):
            return False
        origin = origin_of(stream.config)
        if origin and origin["name"] in self.streams:
            # After a restart, the first request of nats-server can precede the origin's recovery.
            if "error" in (origin_of(stream.info) or {}):
                return False
            filters = [rule["src"] for rule in origin.get("subject_transforms", ())]
            return self.last_payload(name, ">") >= max(
                self.last_payload(origin["name"], subject)
                for subject in filters or [origin.get("filter_subject", ">")]
            )
        return stream.info["state"]["last_seq"] >= stream.last_seq_expected

    def last_payload(self, name, subject):
        stream = self.streams[name]
        response = self.api(
            f"{stream.account}0", f"STREAM.MSG.GET.{name}", {"last_by_subj": subject}, stream.domain
        )
        return base64.b64decode(response.get("message", {}).get("data", ""))


def is_transient(response):
    if response.payload.startswith("{"):
        return json.loads(response.payload).get("error", {}).get("err_code") in TRANSIENT_ERRORS
    return response.status.startswith("503")


def is_named_by_program(consumer):
    return consumer[0] == "C" and consumer[1:].isdigit()


def summary(response):
    """A response without the state in it, which races with deliveries and is observed later."""
    return {
        name: normalise.document(response[name])
        for name in ("type", "error", "config", "did_create")
        if name in response
    }


def origin_of(config):
    return config.get("mirror") or config.get("sources", [None])[0]


def capacity(info):
    """How many more messages a consumer may deliver before it needs an acknowledgement."""
    limit = info["config"].get("max_ack_pending", 0)
    return limit - info["num_ack_pending"] if limit > 0 else 1000


def has_current_replicas(info):
    cluster = info.get("cluster")
    if not cluster:
        return True
    return (
        "leader" in cluster
        and "desired" not in cluster
        and all(each["current"] for each in cluster.get("replicas", ()))
    )
