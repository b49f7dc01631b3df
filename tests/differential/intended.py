"""The differences that are not failures. Each quotes its entry in one of the `DOCUMENTS`."""

import itertools
import json
import pathlib
import re
from collections.abc import Callable
from dataclasses import dataclass

import launcher

from .client import header_block

HERE = pathlib.Path(__file__).resolve().parent
DOCUMENTS = [
    HERE / "../../docs/reference/differences.md",
    HERE / "../../docs/reference/older-nats-server.md",
    HERE / "README.md",
]


@dataclass(frozen=True)
class Intended:
    quotation: str
    path: str  # a regular expression for `Difference.path`
    applies: Callable = lambda plan, difference: True
    since: str = None  # see `in_force`


INTENDED = (
    Intended(
        "A service import passes on one response, even if several arrive at the same time",
        r"^responses/request \d+ of B",
        lambda _, it: it.ours.count("response of A") == 1 and it.ours == collapsed(it.reference),
    ),
    Intended(
        "A PubAck with an error includes the `domain`",
        r"^(store|kv_put)/domain$",
        lambda _, it: it.ours == "hub",
    ),
    Intended(
        "A purge or a roll-up never sends a `MSG_TERMINATED` advisory",
        r"^advisories/terminated .*Unacknowledged message was deleted",
    ),
    Intended(
        "The response to a consumer update has the new configuration",
        r"^update_consumer/config/",
    ),
    Intended(
        "In a cluster, advisories are not repeated",
        r'^advisories/(stream_action .*"modify"|consumer_action .*"create")',
        lambda plan, it: plan.is_clustered and is_less(it.ours, it.reference),
    ),
    Intended(
        "`stream_seq` of a consumer's `delivered` and `ack_floor`",
        r"^consumers/\w+/(delivered|ack_floor)/stream_seq$",
    ),
    Intended(
        "`num_redelivered` includes messages that have reached `max_deliver`",
        r"/num_redelivered$",
        lambda _, it: is_less(it.reference, it.ours) and it.context["config"]["max_deliver"] > 0,
    ),
    Intended(
        "A purge does not move the `consumer_seq` of the `ack_floor` past them",
        r"^consumers/\w+/ack_floor/consumer_seq$",
        lambda _, it: is_less(it.ours, it.reference) and it.context["config"]["max_deliver"] > 0,
    ),
    Intended(
        "The `seq` of a source with a filter includes the messages that it skipped",
        r"/sources/\w+/seq$",
        lambda _, it: is_count(it.ours) and has_filter(it.context["config"]["sources"][0]),
    ),
    Intended(
        "That of a source that has received nothing includes the messages that were removed",
        r"/sources/\w+/seq$",
        lambda _, it: it.reference == "(absent)" and it.context["state"]["last_seq"] == 0,
    ),
    Intended(
        "A consumer that a work queue rejects never counts towards `consumer_count`",
        r"/state/consumer_count$",
        lambda plan, it: (
            plan.is_clustered
            and it.context["config"]["retention"] == "workqueue"
            and is_less(it.ours, it.reference)
        ),
    ),
    Intended(
        "The `lag` of a source counts a message once, even if several of its filters match",
        r"/sources/\w+/lag$",
        lambda _, it: it.ours == 0 and has_overlapping_filters(it.context["config"]["sources"][0]),
    ),
    Intended(
        "A mirror with a malformed filter gets error 10151, even if its other filters overlap",
        r"^create_stream/error/",
        lambda _, it: (
            (it.reference, it.ours) == (10152, 10151)
            or it.reference == "mirror subject filters can not overlap"
            and re.match(r"mirror transform source: invalid subject .*\.\.", it.ours)
        ),
    ),
    Intended(
        "A stream that has never had a message keeps `first_seq` 0",
        r"/state/first_seq$",
        lambda _, it: (it.reference, it.ours) == (1, 0),
    ),
    Intended(
        "Deleting a message from a gap between others always fails with error 10043",
        r"^call/error/",
        lambda _, it: (
            (it.reference, it.ours) in [(500, 400), (10057, 10043)]
            or re.fullmatch(r"sequence \d+ not found", str(it.ours))
            and it.reference != "(absent)"
        ),
    ),
    Intended(
        "A partly filled `no_wait` pull always ends with status 404",
        r"^pull$",
        lambda plan, it: (
            plan.is_clustered
            and it.ours == [*it.reference[:-1], "404 No Messages"]
            and it.reference[-1].startswith("408 Request Timeout")
        ),
    ),
    Intended(
        "and lists no deleted sequence 0",
        r"^call/state/deleted$",
        lambda _, it: it.reference == [0],
    ),
    Intended(
        "and lists no deleted sequence 0",
        r"^call/state/num_deleted$",
        lambda _, it: it.reference == 1 and not is_count(it.ours),
    ),
)


# Differences after which the states of the two servers stay apart, so that the program ends.
# Their conditions take the steps so far instead of the plan.
DIVERGENT = (
    Intended(
        "With `ack_policy: all`, removing a message does not acknowledge earlier ones",
        r"^consumers/\w+/ack_floor/consumer_seq$",
        lambda steps, it: (
            is_less(it.ours, it.reference)
            and it.context["config"]["ack_policy"] == "all"
            and steps[-1].action in ("call", "store", "publish", "update_stream")
        ),
    ),
    Intended(
        "nats-server takes it from the acknowledged delivery",
        r"^consumers/\w+/ack_floor/consumer_seq$",
        lambda steps, it: (
            it.context["config"]["ack_policy"] == "all"
            and acks_of(steps[-1:], it.context["name"]) in (["+ACK"], ["+TERM"])
            and "-NAK" in acks_of(steps, it.context["name"])
        ),
    ),
    Intended(
        "Before 2.15.4, it can also differ when a limit removes the last unacknowledged message",
        r"^consumers/\w+/ack_floor/consumer_seq$",
        lambda steps, it: (
            it.context["config"]["ack_policy"] == "all"
            and steps[-1].action in ("store", "publish", "update_stream")
            and "-NAK" in acks_of(steps, it.context["name"])
            and is_less(it.reference, it.ours)
            and it.ours == it.context["delivered"]["consumer_seq"] - it.context["num_ack_pending"]
            # That floor is right only if the pending messages are the latest deliveries.
            and it.context["num_redelivered"] == 0
            and (it.context["num_ack_pending"] == 0 or it.context["config"]["max_ack_pending"] == 1)
        ),
        since="2.15.4",
    ),
    Intended(
        "It does not move the `ack_floor` past an unacknowledged message",
        r"^consumers/\w+/ack_floor/consumer_seq$",
        lambda steps, it: (
            is_less(it.ours, it.reference)
            and it.context["num_ack_pending"] > 0
            and ends_with_purge(steps)
        ),
    ),
    Intended(
        "the `consumer_seq` of the `ack_floor` also passes the redeliveries of that message",
        r"^consumers/\w+/ack_floor/consumer_seq$",
        lambda steps, it: (
            is_less(it.reference, it.ours)
            and it.ours <= it.context["delivered"]["consumer_seq"] - it.context["num_ack_pending"]
            and "-NAK" in acks_of(steps, it.context["name"])
            and ends_with_purge(steps)
            and steps[-1].arguments.get("stream") == it.context["stream_name"]
        ),
    ),
    Intended(
        "A purge updates `num_pending` and `num_ack_pending` at once",
        r"^consumers/\w+/num_(ack_)?pending$",
        lambda steps, it: is_less(it.ours, it.reference) and ends_with_purge(steps),
    ),
    Intended(
        "An unacknowledged message that a consumer's new filter does not match stays",
        r"^consumers/\w+/num_ack_pending$",
        lambda steps, it: (
            is_less(it.reference, it.ours) and changes_filter(steps, it.context["name"])
        ),
    ),
    Intended(
        "A push consumer delivers the stored messages that its new filter matches at once",
        r"^consumers/\w+/num_pending$",
        lambda steps, it: (
            is_less(it.ours, it.reference)
            and it.context.get("push_bound")
            and it.context["num_ack_pending"] != it.context["config"].get("max_ack_pending")
            and changes_filter(steps[-1:], it.context["name"])
        ),
    ),
    Intended(
        "A roll-up takes effect before the stream's limits",
        r"^streams/\w+/state/messages$",
        lambda steps, it: is_less(it.reference, it.ours) and rolls_up_full_stream(steps[-1], it),
    ),
    Intended(
        "An update applies `max_msgs_per_subject` before `max_msgs` and `max_bytes`",
        r"^streams/\w+/state/messages$",
        lambda steps, it: is_less(it.reference, it.ours) and lowers_two_limits(steps[-1], it),
    ),
    Intended(
        "`deliver_policy: last` starts at the last message that exists",
        r"^consumers/\w+/num_pending$",
        lambda steps, it: (
            (it.reference, it.ours) == (0, 1)
            and steps[-1].action == "create_consumer"
            and steps[-1].arguments["config"]["durable_name"] == it.context["name"]
            and it.context["config"]["deliver_policy"] == "last"
            and it.before["state"].get("num_deleted", 0) > 0
        ),
    ),
    Intended(
        "The id of a removed message stays in the duplicate window across a restart",
        r"^store/duplicate$",
        lambda steps, it: it.ours is True and repeats_id_after_restart(steps),
    ),
    # A purge drops such a message in nats-server, which lets a blocked consumer deliver another.
    Intended(
        "An unacknowledged message that a consumer's new filter does not match stays",
        r"^consumers/\w+/num_pending$",
        lambda steps, it: (
            is_less(it.reference, it.ours)
            and it.context["num_ack_pending"] == it.context["config"].get("max_ack_pending")
            and changes_filter(steps, it.context["name"])
            and ends_with_purge(steps)
        ),
    ),
    Intended(
        "the work queue then rejects valid consumers because of it",
        r"^create_consumer/error$",
        lambda steps, it: (
            isinstance(it.reference, dict)
            and it.reference["err_code"] in (10099, 10100)
            and it.before["state"]["consumer_count"] > len(it.context["consumers"])
            and is_disjoint(steps[-1].arguments["config"], it.context["consumers"])
        ),
    ),
    Intended(
        "A work queue also rejects an update that makes the filters of two consumers overlap",
        r"^update_consumer/error$",
        lambda _, it: isinstance(it.ours, dict) and it.ours["err_code"] == 10100,
        since="2.15.4",
    ),
    Intended(
        "a full stream accepts a message that replaces one under `max_msgs_per_subject`",
        r"^store/error$",
        lambda _, it: (
            isinstance(it.reference, dict)
            and it.reference["description"] == "maximum messages exceeded"
            and it.context["config"].get("max_msgs_per_subject", 0) > 0
            and it.context["config"].get("num_replicas", 1) > 1
        ),
    ),
    Intended(
        "A replacement has to fit `max_bytes` only without the message that it replaces",
        r"^store/error$",
        lambda steps, it: (
            isinstance(it.reference, dict)
            and it.reference["description"] == "maximum bytes exceeded"
            and fits_as_replacement(steps, it)
        ),
    ),
    Intended(
        "A consumer whose `opt_start_seq` is beyond the end of its stream keeps that start",
        r"^consumers/\w+/delivered/stream_seq$",
        lambda steps, it: (
            steps[-1].action == "restart"
            and is_less(it.reference, it.ours)
            and it.ours + 1 == it.context["config"].get("opt_start_seq")
        ),
    ),
    Intended(
        "An interest stream with one replica stores such a message, as nats-server does, and keeps",
        r"^streams/\w+/state/messages$",
        lambda steps, it: (
            steps[-1].action == "restart"
            and it.context["config"]["retention"] == "interest"
            and is_less(it.reference, it.ours)
            and it.ours - it.reference <= sequences_before_a_consumer(steps, it.context)
        ),
    ),
    Intended(
        "If an interest stream removes that message, it gets no `MAX_DELIVERIES` advisory",
        r"^advisories/max_deliver ",
        lambda steps, it: (it.reference, it.ours) == (1, "(absent)") and drops_nak(steps, it),
    ),
)

# Sessions skip a purge or a restart while a redelivery is queued.
PURGED_REDELIVERIES = "keeps the redeliveries of the remaining messages"
FORGOTTEN_NAKS = "A NAK survives a restart"
GATEWAY_WILDCARDS = "A wildcard subscription in another cluster does not bind a push consumer"


def avoids_subscription(plan, subject):
    """A subscription that would drain the consumers of nats-server; see `GATEWAY_WILDCARDS`."""
    return plan.topology == "gateways" and subject == "out.>"


def collapsed(responses):
    """Sorted responses, with only the first of those that have crossed the service import."""
    return [
        response
        for index, response in enumerate(responses)
        if response != "response of A" or response not in responses[:index]
    ]


def is_purge(operation, headers):
    return operation == "PURGE" or "Nats-Rollup" in (headers or ())


def ends_with_purge(steps):
    return is_purge(steps[-1].arguments.get("operation"), steps[-1].arguments.get("headers"))


def stored_size(step, config):
    """The bytes that the message of a `store` step counts for in a stream."""
    block = header_block(step.arguments.get("headers", {}))
    overhead = {"file": 34 if block else 30, "memory": 16}[config["storage"]]
    return overhead + len(step.arguments["subject"] + block + step.arguments["payload"])


def fits_as_replacement(steps, difference):
    """Whether the last step's message fits its stream, whichever earlier message it replaces."""
    config, (*earlier, last) = difference.before["config"], steps
    replaceable = [
        stored_size(step, config)
        for step in earlier
        if step.action == "store" and step.arguments["subject"] == last.arguments["subject"]
    ]
    total = difference.before["state"]["bytes"] + stored_size(last, config)
    return (
        0 < config["max_msgs_per_subject"] <= len(replaceable)
        and total - min(replaceable) <= config["max_bytes"]
    )


def rolls_up_full_stream(step, difference):
    """Whether a step rolls up a subject with a message that exceeds a limit of its stream."""
    config, headers = difference.context["config"], step.arguments.get("headers", {})
    if step.arguments.get("stream") != config["name"] or headers.get("Nats-Rollup") != "sub":
        return False
    size, state = stored_size(step, config), difference.before["state"]
    return (
        0 < config["max_msgs"] <= state["messages"]
        or 0 < config["max_bytes"] < state["bytes"] + size
    )


def lowers_two_limits(step, difference):
    """Whether an update limits the subjects of a stream that also exceeds another new limit."""
    config = difference.context["config"]
    if step.action != "update_stream" or step.arguments["stream"] != config["name"]:
        return False
    state = difference.before["state"]
    return (
        "max_msgs_per_subject" in step.arguments["changes"]
        and not 0 < config["max_msgs"] < difference.ours
        and (0 < config["max_msgs"] < state["messages"] or 0 < config["max_bytes"] < state["bytes"])
    )


def repeats_id_after_restart(steps):
    def identity(step):
        return step.arguments.get("stream"), step.arguments.get("headers", {}).get("Nats-Msg-Id")

    restart = next((at for at, step in enumerate(steps) if step.action == "restart"), 0)
    last = identity(steps[-1])
    return last[1] is not None and last in map(identity, steps[:restart])


def acks_of(steps, consumer):
    acks = (step.arguments for step in steps if step.action == "ack")
    return [ack["kind"] for ack in acks if ack["consumer"] == consumer]


def changes_filter(steps, consumer):
    updates = (step.arguments for step in steps if step.action == "update_consumer")
    return any(
        update["consumer"] == consumer and name.startswith("filter")
        for update in updates
        for name in update["changes"]
    )


def drops_nak(steps, difference):
    """Whether the last step pulls from the consumer of an advisory, whose stream has interest
    retention, and whose filter has changed after a NAK and since its previous pull."""
    advisory = json.loads(difference.path.partition(" ")[2])
    consumer = advisory["consumer"]
    pulls = [
        at
        for at, step in enumerate(steps)
        if step.action == "pull" and step.arguments["consumer"] == consumer
    ]
    if len(pulls) < 2 or pulls[-1] != len(steps) - 1:
        return False
    streams = (step.arguments["config"] for step in steps if step.action == "create_stream")
    retentions = {config["name"]: config.get("retention") for config in streams}
    return retentions.get(advisory["stream"]) == "interest" and any(
        acks_of([steps[at]], consumer) == ["-NAK"] and changes_filter(steps[at:], consumer)
        for at in range(pulls[-2], len(steps))
    )


def sequences_before_a_consumer(steps, stream):
    """How many sequences of a stream precede the highest `opt_start_seq` of its consumers."""
    starts = (
        step.arguments["config"].get("opt_start_seq", 0)
        for step in steps
        if step.action == "create_consumer" and step.arguments["stream"] == stream["config"]["name"]
    )
    return max(starts, default=0) - stream["state"]["first_seq"]


def has_filter(source):
    transforms = source.get("subject_transforms", ())
    return "filter_subject" in source or any(rule["src"] not in ("", ">") for rule in transforms)


def has_overlapping_filters(source):
    filters = [rule["src"] for rule in source.get("subject_transforms", ())]
    return any(overlap(*pair) for pair in itertools.combinations(filters, 2))


def is_disjoint(consumer, others):
    """Whether the filters of a consumer's configuration overlap those of no other."""

    def filters(config):
        return config.get("filter_subjects") or [config.get("filter_subject") or ">"]

    taken = [each for other in others for each in filters(other)]
    return not any(overlap(*pair) for pair in itertools.product(filters(consumer), taken))


def overlap(left, right):
    """Whether some subject matches both filters."""
    for tokens in zip(left.split("."), right.split(".")):
        if ">" in tokens:
            return True
        if "*" not in tokens and tokens[0] != tokens[1]:
            return False
    return left.count(".") == right.count(".")


def is_less(left, right):
    return is_count(left) and is_count(right) and left < right


def is_count(value):
    return isinstance(value, int)


def in_force(entries, reference):
    """The entries that excuse a difference from the executable `reference`.

    An entry's `since` is the release from which nats-server does what Ringmesh does.
    """
    return [
        entry
        for entry in entries
        if not (entry.since and launcher.is_at_least(reference, entry.since))
    ]


def is_intended(reference, plan, difference):
    return any(
        re.search(entry.path, difference.path) and entry.applies(plan, difference)
        for entry in in_force(INTENDED, reference)
    )


def is_divergent(reference, steps, difference):
    return any(
        re.search(entry.path, difference.path) and entry.applies(steps, difference)
        for entry in in_force(DIVERGENT, reference)
    )


def undocumented(further):
    """The quotations, of this module and of the `further` entries, that no document contains."""
    text = " ".join(word for document in DOCUMENTS for word in document.read_text().split())
    quotations = [PURGED_REDELIVERIES, FORGOTTEN_NAKS, GATEWAY_WILDCARDS]
    quotations += (entry.quotation for entry in INTENDED + DIVERGENT + further)
    return [quotation for quotation in quotations if quotation not in text]
