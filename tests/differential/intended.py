"""The differences that are not failures. Each quotes its entry in docs/differences.md."""

import pathlib
import re
from dataclasses import dataclass
from typing import Callable

from .plan import is_leaf

DOCUMENT = pathlib.Path(__file__).resolve().parents[2] / "docs" / "differences.md"


@dataclass(frozen=True)
class Intended:
    quotation: str
    path: str  # a regular expression for `Difference.path`
    applies: Callable = lambda plan, difference: True


INTENDED = (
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
        lambda plan, it: plan.topology == "cluster" and is_less(it.ours, it.reference),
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
        lambda _, it: is_count(it.ours) and "filter_subject" in it.context["config"]["sources"][0],
    ),
    Intended(
        "A consumer that a work queue rejects never counts towards `consumer_count`",
        r"/state/consumer_count$",
        lambda plan, it: (
            plan.topology == "cluster"
            and it.context["config"]["retention"] == "workqueue"
            and is_less(it.ours, it.reference)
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
            plan.topology == "cluster"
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


LEAF_DENY = "A leaf node's subscribe deny list applies only to messages from the hub"


def avoids_publish(plan, server, subject):
    """A message that would make all later state differ; see `LEAF_DENY`."""
    return "permissions" in plan.setup and is_leaf(server) and subject == "ev.private"


def is_less(left, right):
    return is_count(left) and is_count(right) and left < right


def is_count(value):
    return isinstance(value, int)


def is_intended(plan, difference):
    return any(
        re.search(entry.path, difference.path) and entry.applies(plan, difference)
        for entry in INTENDED
    )


def undocumented():
    """The quotations that the document no longer contains."""
    text = " ".join(DOCUMENT.read_text().split())
    quotations = [LEAF_DENY, *(entry.quotation for entry in INTENDED)]
    return [quotation for quotation in quotations if quotation not in text]
