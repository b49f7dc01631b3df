"""Random programs.

Any subsequence of a program is a program, because a session skips a step whose stream, consumer or
subscription does not exist. No outcome depends on a timer: `ack_wait` is an hour, and nothing
expires.
"""

import json
import random
import re
from dataclasses import dataclass

from .plan import REPLICAS, Plan

STEPS = 40
HOUR = 3600 * 10**9

CORE_FEATURES = ("publish", "request", "queue_groups", "events", "reload", "restart")
JETSTREAM_FEATURES = (
    "streams",
    "limits",
    "retention",
    "replicas",
    "purges",
    "pull",
    "push",
    "consumer_updates",
    "acks",
    "kv",
    "mirrors",
    "sources",
)


@dataclass
class Step:
    number: int
    action: str
    arguments: dict
    features: tuple

    def __str__(self):
        arguments = (f"{name}={json.dumps(value)}" for name, value in self.arguments.items())
        text = f"{self.number:3} {self.action} {' '.join(arguments)}"
        return re.sub(r"\.{10,}", lambda padding: f"+{len(padding[0])}", text)


def generate(seed):
    return Generator(Plan.of_seed(seed), random.Random(f"program {seed}")).program()


class Generator:
    def __init__(self, plan, rng):
        self.plan, self.rng, self.steps = plan, rng, []
        self.streams, self.consumers, self.subscriptions, self.bucket = [], [], [], None

    def program(self):
        """Swarm testing: each program omits some activities, so that the others interact more."""
        core = {
            self.publish: 4,
            self.request: 3,
            self.subscribe: 3,
            self.unsubscribe: 1,
            self.visit: 0.5,
        }
        jetstream = {
            self.create_stream: 0.7,
            self.update_stream: 1,
            self.remove: 1.5,
            self.read: 1,
            self.create_copy: 1,
            self.define_unusual: 1,
            self.create_consumer: 2,
            self.update_consumer: 1.5,
            self.consume: 7,
            self.kv: 4,
        }
        weights = {**core, self.reload: 0.5, self.restart: 0.4, **jetstream}
        weights = {activity: weight for activity, weight in weights.items() if self.chance(0.65)}
        if self.chance(0.85):
            self.create_stream()
            weights[self.store] = 6
        else:
            weights = core | {self.reload: 0.5, self.restart: 0.3}
        while len(self.steps) < STEPS:
            self.rng.choices(list(weights), list(weights.values()))[0]()
        return self.steps

    def emit(self, action, features, /, **arguments):
        self.steps.append(Step(len(self.steps), action, arguments, tuple(features)))

    def chance(self, probability):
        return self.rng.random() < probability

    def pick(self, *choices):
        return self.rng.choice(choices)

    def some(self, probability, **choices):
        """A random subset of the options, each with one of its values."""
        return {
            name: self.pick(*values) for name, values in choices.items() if self.chance(probability)
        }

    def any_client(self, account=None):
        return (
            f"{account or self.pick(*self.plan.accounts)}{self.rng.randrange(len(self.plan.sites))}"
        )

    def api_client(self, account):
        return f"{account}{self.pick(*self.plan.jetstream_sites)}"

    def payload(self):
        """Starts with the step's number, so that payloads sort in the order of publication."""
        return f"m{len(self.steps):02}" + "." * self.pick(0, 0, 0, 20, 200)

    def publish(self):
        subject = self.pick(
            "ev.a", "ev.a", "ev.b", "ev.b.c", "ev.secret", "ev.private", "old.a", "old.b"
        )
        options = self.some(0.3, headers=[{"Colour": "red"}])
        self.emit(
            "publish",
            ["publish"],
            client=self.any_client(),
            subject=subject,
            payload=self.payload(),
            **options,
        )

    def request(self):
        if not any(subject.startswith("svc") for _, subject in self.subscriptions) and self.chance(
            0.8
        ):
            self.add_subscription(self.any_client("A"), "svc.a", self.pick("", "workers"))
        self.emit(
            "request",
            ["request"],
            client=self.any_client(),
            subject=self.pick("svc.a", "svc.a", "svc.b"),
        )

    def subscribe(self):
        plain = [
            (subject, "")
            for subject in ("ev.>", "ev.*", "ev.a", "ev.private", "svc.*", "svc.a", "out.>", "re.>")
        ]
        self.add_subscription(
            self.any_client(), *self.pick(*plain, *[("ev.a", "q"), ("svc.a", "workers")] * 2)
        )

    def add_subscription(self, client, subject, queue):
        self.subscriptions.append((len(self.steps), subject))
        features = ["queue_groups"] if queue else []
        self.emit(
            "subscribe", features, id=len(self.steps), client=client, subject=subject, queue=queue
        )

    def unsubscribe(self):
        if self.subscriptions:
            number, _ = self.subscriptions.pop(self.rng.randrange(len(self.subscriptions)))
            self.emit("unsubscribe", [], id=number)

    def visit(self):
        self.emit("visit", ["events"], client=self.any_client())

    def reload(self):
        self.emit("reload", ["reload"])

    def restart(self):
        replicated = [config["name"] for _, config in self.streams if "num_replicas" in config]
        if replicated and self.chance(0.5):
            self.emit("step_down", ["replicas"], stream=self.pick(*replicated))
        elif not any(step.action == "restart" for step in self.steps):
            self.emit("restart", ["restart"], server=self.pick(*self.plan.servers))

    def storage(self):
        """In a cluster, the fate of an unreplicated memory stream would depend on its placement."""
        if not self.plan.is_clustered:
            return {"storage": self.pick("file", "file", "memory")}
        replicas = REPLICAS[self.plan.topology]
        # Of two replicas in memory, a restart leaves no quorum that has the messages.
        kinds = ("file", "file", "memory") if replicas > 2 else ("file",)
        return self.pick(
            {"storage": "file"},
            *({"storage": kind, "num_replicas": replicas} for kind in kinds),
        )

    def limits(self):
        return self.some(0.25, max_msgs=[2, 5], max_msgs_per_subject=[1, 2], max_bytes=[300, 600])

    def create_stream(self):
        name, account = f"S{len(self.steps)}", self.pick(*self.plan.accounts)
        config = {"name": name, "subjects": [f"{name}.>"], **self.storage(), **self.limits()}
        config |= self.some(0.4, retention=["interest", "workqueue"], allow_rollup_hdrs=[True])
        config |= self.some(
            0.15, republish=[{"src": f"{name}.>", "dest": "re.>"}], compression=["s2"]
        )
        if self.chance(0.4):
            config["subjects"].append("ev.>")
        else:
            config |= self.some(0.3, discard=["new"], max_msg_size=[100])
        self.streams.append((account, config))
        self.emit(
            "create_stream", stream_features(config), client=self.api_client(account), config=config
        )

    def pick_stream(self):
        """A stream's name and configuration, and a client that can reach it."""
        if not self.streams:
            self.create_stream()
        account, config = self.pick(*self.streams)
        return config["name"], config, self.api_client(account)

    def update_stream(self):
        stream, _, client = self.pick_stream()
        changes = self.limits() or self.pick(
            {"max_msgs": -1}, {"description": "new"}, {"storage": "memory"}
        )
        if self.plan.is_clustered and self.chance(0.3):
            changes = {"num_replicas": REPLICAS[self.plan.topology]}
        self.emit(
            "update_stream", stream_features(changes), client=client, stream=stream, changes=changes
        )

    def create_copy(self):
        origin, origin_config, client = self.pick_stream()
        if "retention" in origin_config:
            return
        source = {
            "name": origin,
            **self.some(0.6, filter_subject=[f"{origin}.a", f"{origin}.*", f"{origin}.>"]),
        }
        domain = "edge" if self.plan.has_edge_domain and self.chance(0.7) else "hub"
        if domain == "edge":
            source["external"] = {"api": "$JS.hub.API"}
        feature, link = self.pick(
            ("mirrors", {"mirror": source}), ("sources", {"sources": [source]})
        )
        config = {"name": f"M{len(self.steps)}", **link, **self.storage()}
        self.emit("create_stream", [feature], client=client, config=config, domain=domain)

    def define_unusual(self):
        """A definition at the edge of what is valid. Both servers must judge and run it alike."""
        origin, origin_config, client = self.pick_stream()
        number = len(self.steps)
        kind = self.pick("sources", "sources", "mirrors", "streams", "push")
        if kind == "push":
            config = {
                "durable_name": f"C{number}",
                "ack_policy": "explicit",
                "deliver_subject": f"out.C{number}",
                "deliver_group": self.pick("a b", " ", "a\tb", "*", "a..b"),
                **self.some(0.3, deliver_policy=["undefined"]),
            }
            self.emit("create_consumer", [kind], client=client, stream=origin, config=config)
        elif kind == "streams":
            name = f"U{number}"
            rules = [{"src": source, "dest": ""} for source in ("", f"{name}.>", "x.*", "x..y")]
            rules.append({"src": f"{name}.>", "dest": "re.{{wildcard(0)}}.>"})
            config = {"name": name, "subjects": [f"{name}.>"], **self.storage()}
            config |= self.some(0.7, subject_transform=rules, republish=rules)
            self.emit("create_stream", [kind], client=client, config=config)
            message = {"subject": f"{name}.a", "payload": self.payload()}
            self.emit("store", [kind], client=client, stream=name, **message)
        elif "retention" not in origin_config:
            # Some of these filters cross, and some cover others.
            filters = (f"{origin}.*", "*.b", f"{origin}.b.*", f"{origin}.*.c", "*.b.c")
            rules = [
                {"src": source, "dest": self.pick("", f"to{index}.$1")}
                for index, source in enumerate(self.rng.sample(filters, self.pick(2, 3)))
            ]
            if self.chance(0.2):
                rules.append({"src": self.pick(f"{origin}.b", f"{origin}..b"), "dest": ""})
            source = {"name": origin, "subject_transforms": rules}
            link = {"mirror": source} if kind == "mirrors" else {"sources": [source]}
            config = {"name": f"M{number}", **link, **self.storage()}
            self.emit("create_stream", [kind], client=client, config=config)

    def store(self):
        stream, _, client = self.pick_stream()
        headers = self.pick(
            *[{}] * 9,
            {"Nats-Msg-Id": "one"},
            {"Nats-Msg-Id": self.pick("one", "two")},
            {"Nats-Rollup": self.pick("sub", "sub", "all")},
            {"Nats-Expected-Last-Sequence": self.pick(0, 1, 2, 3)},
            {"Nats-Expected-Last-Subject-Sequence": self.pick(0, 0, 1, 2)},
        )
        subject = f"{stream}.{self.pick('a', 'a', 'b', 'b.c')}"
        options = {"headers": headers} if headers else {}
        self.emit(
            "store",
            ["streams"],
            client=client,
            stream=stream,
            subject=subject,
            payload=self.payload(),
            **options,
        )

    def remove(self):
        stream, _, client = self.pick_stream()
        sequence = self.rng.randint(1, 6)
        if self.chance(0.4):
            operation, body = "MSG.DELETE", {"seq": sequence, "no_erase": self.chance(0.7)}
        else:
            bound = self.pick({}, {"seq": sequence}, {"keep": self.pick(1, 2)})
            operation, body = "PURGE", bound | self.some(0.5, filter=[f"{stream}.a", f"{stream}.*"])
        self.emit("call", ["purges"], client=client, stream=stream, operation=operation, body=body)

    def read(self):
        stream, _, client = self.pick_stream()
        sequence, subject = self.rng.randint(1, 6), f"{stream}.{self.pick('a', 'b', '*', '>')}"
        gets = [
            {"seq": sequence},
            {"last_by_subj": subject},
            {"seq": sequence, "next_by_subj": subject},
        ]
        listing = {"subjects_filter": subject, "deleted_details": True}
        operation, body = self.pick(("INFO", listing), *(("MSG.GET", body) for body in gets))
        self.emit("call", ["streams"], client=client, stream=stream, operation=operation, body=body)

    def filters(self, stream):
        single = ({"filter_subject": f"{stream}.{suffix}"} for suffix in ("a", "b", "*", "b.>"))
        return self.pick(*single, {"filter_subjects": [f"{stream}.a", f"{stream}.b.c"]})

    def create_consumer(self):
        stream, stream_config, client = self.pick_stream()
        name = f"C{len(self.steps)}"
        config = {
            "durable_name": name,
            "ack_policy": "explicit",
            **(self.filters(stream) if self.chance(0.5) else {}),
        }
        if stream_config.get("retention") != "workqueue":
            config |= self.some(
                0.3, ack_policy=["all", "none"], deliver_policy=["new", "last", "by_start_sequence"]
            )
        if config.get("deliver_policy") == "by_start_sequence":
            config["opt_start_seq"] = self.rng.randint(1, 4)
        if config["ack_policy"] != "none":
            config |= {
                "ack_wait": HOUR,
                **self.some(0.3, max_ack_pending=[1, 3], max_deliver=[1, 2]),
            }
        is_push = self.chance(0.4)
        if is_push:
            config |= {
                "deliver_subject": f"out.{name}",
                **self.some(0.25, deliver_group=["g"], headers_only=[True]),
            }
        self.consumers.append((client[0], stream, config))
        self.emit(
            "create_consumer",
            ["push" if is_push else "pull"],
            client=client,
            stream=stream,
            config=config,
        )
        if is_push and self.chance(0.3):
            self.add_subscription(self.any_client(client[0]), "out.>", "")

    def pick_consumer(self):
        if not self.consumers:
            self.create_consumer()
        account, stream, config = self.pick(*self.consumers)
        return (
            stream,
            config,
            {"client": self.api_client(account), "consumer": config["durable_name"]},
        )

    def update_consumer(self):
        stream, _, target = self.pick_consumer()
        if self.chance(0.2):
            return self.emit("delete_consumer", ["consumer_updates"], **target)
        changes = self.pick(
            self.filters(stream),
            self.filters(stream),
            {"max_ack_pending": self.pick(2, 10)},
            {"description": "new"},
            {"replay_policy": "original"},
        )
        self.emit("update_consumer", ["consumer_updates"], **target, changes=changes)

    def consume(self):
        _, config, target = self.pick_consumer()
        subject = config.get("deliver_subject")
        if not subject:
            self.emit("pull", ["pull"], **target, batch=self.pick(1, 2, 5))
        elif all(subject != existing for _, existing in self.subscriptions):
            self.add_subscription(
                self.any_client(target["client"][0]), subject, config.get("deliver_group", "")
            )
        if config["ack_policy"] != "none" and self.chance(0.7):
            kind = self.pick("+ACK", "+ACK", "+ACK", "-NAK", "-NAK", "+TERM", "+WPI")
            self.emit("ack", ["acks"], **target, index=self.rng.randrange(4), kind=kind)

    def kv(self):
        if not self.bucket:
            self.bucket = self.pick(*self.plan.accounts)
            config = {
                "name": "KV_B",
                "subjects": ["$KV.B.>"],
                "max_msgs_per_subject": self.pick(1, 3),
                "discard": "new",
                "allow_rollup_hdrs": True,
                "deny_delete": True,
                "allow_direct": True,
                **self.storage(),
            }
            self.emit("create_stream", ["kv"], client=self.api_client(self.bucket), config=config)
        client, key = self.api_client(self.bucket), self.pick("k", "k", "j", "j.x")
        action = self.pick("kv_put", "kv_put", "kv_put", "kv_get", "kv_keys")
        arguments = {} if action == "kv_keys" else {"key": key}
        if action == "kv_put":
            arguments["payload"] = self.payload()
            arguments["headers"] = self.pick(
                {},
                {},
                {},
                {"Nats-Expected-Last-Subject-Sequence": self.pick(0, 0, 1, 2)},
                {"KV-Operation": "DEL"},
                {"KV-Operation": "PURGE", "Nats-Rollup": "sub"},
            )
        self.emit(action, ["kv"], client=client, **arguments)


def stream_features(config):
    implied = {
        "limits": any(name.startswith("max_") for name in config),
        "retention": "retention" in config,
    }
    implied |= {"streams": True, "replicas": "num_replicas" in config}
    return [feature for feature, is_implied in implied.items() if is_implied]
