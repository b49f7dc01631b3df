"""Removes what differs between two runs of the same server: times, ids and placement."""

import json

VOLATILE_FIELDS = {
    "created",
    "ts",
    "first_ts",
    "last_ts",
    "time",
    "timestamp",
    "last_active",
    "active",
    "id",
    "cluster",
    "alternates",
    "_nats.ver",  # the reference can be another release than Ringmesh announces
}
VOLATILE_HEADERS = {"Nats-Time-Stamp"}


def document(value):
    if isinstance(value, dict):
        return {
            name: document(field) for name, field in value.items() if name not in VOLATILE_FIELDS
        }
    if isinstance(value, list):
        return [document(element) for element in value]
    return value


def message(received):
    """One line, so that a list of deliveries reads well in a report."""
    headers = {
        name: value for name, value in received.headers.items() if name not in VOLATILE_HEADERS
    }
    if "Nats-Request-Info" in headers:
        headers["Nats-Request-Info"] = "present"
    parts = [
        "" if received.subject.startswith("_INBOX.") else received.subject,
        received.status,
        json.dumps(headers, sort_keys=True) if headers else "",
        payload(received.payload),
        reply(received.reply),
    ]
    return " ".join(filter(None, parts))


def payload(text):
    stem = text.rstrip(".")
    return text if stem == text else f"{stem}+{len(text) - len(stem)}"


def reply(subject):
    if not subject.startswith("$JS.ACK."):
        return "(reply)" if subject else ""
    return "(delivery {deliveries} of {stream_seq} as {consumer_seq}, {pending} pending)".format(
        **parse_ack(subject)
    )


def parse_ack(subject):
    """Both formats of an acknowledgement subject end with the same seven tokens."""
    _, consumer, *numbers = subject.split(".")[-7:]
    names = ("deliveries", "stream_seq", "consumer_seq", "time", "pending")
    return {"consumer": consumer, **dict(zip(names, map(int, numbers)))}


def connection_event(event):
    client = {name: event["client"].get(name) for name in ("name", "kind", "client_type")}
    counts = {name: event[name]["msgs"] for name in ("sent", "received") if name in event}
    return {"type": event["type"], "reason": event.get("reason"), **client, **counts}
