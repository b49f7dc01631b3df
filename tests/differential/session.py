"""Executes a program's steps on one deployment, and collects what its clients observe."""

import collections
import json
from dataclasses import dataclass

from . import intended, normalise
from .jetstream import JetStream, Skipped
from .network import Network
from .plan import RESTRICTED_SITE, is_leaf

SKIPPED = "skipped"


@dataclass
class Subscription:
    client: str
    subject: str
    queue: str
    sid: int = 0


class Session:
    def __init__(self, deployment, tenant):
        self.deployment, self.plan = deployment, deployment.plan
        self.network = Network(deployment, tenant)
        self.subscriptions, self.requests = {}, {}
        self.jetstream = JetStream(self.network, self.subscriptions)
        self.deliveries = collections.defaultdict(list)
        self.events, self.events_expected = [], 0
        self.exported = set()  # the payloads of messages that cross the stream import

    def execute(self, step):
        """Returns the step's response, if it has one."""
        action = getattr(self, step.action, None) or getattr(self.jetstream, step.action)
        try:
            return action(**step.arguments)
        except Skipped:
            return SKIPPED

    def observe(self):
        """Everything seen so far, and a description of work that is known to be outstanding."""
        state, outstanding = self.jetstream.observe()
        while self.network.receive(0):
            pass
        if len(self.events) < self.events_expected:
            outstanding = "a system event"
        responses = {
            name: sorted(map(normalise.message, messages))
            for name, messages in self.requests.items()
        }
        return {
            "deliveries": {name: list(messages) for name, messages in self.deliveries.items()},
            "responses": responses,
            "errors": {
                name: list(self.network.clients[name].errors) for name in self.network.names
            },
            **state,
            "advisories": dict(self.jetstream.advisories),
            "events": sorted(self.events, key=lambda event: (event["name"], event["type"])),
        }, outstanding

    def start(self):
        self.connect(self.network.names)

    def finish(self):
        """Lets late duplicates arrive."""
        self.network.drain(self.network.names)

    def connect(self, names):
        for name in names:
            self.network.connect(name)
        for number, subscription in self.subscriptions.items():
            if subscription.client in names:
                self.register(number, subscription)
        if "A0" in names:
            self.jetstream.watch_advisories()
            self.watch_events()
        self.propagate_everything()

    def propagate_everything(self):
        # Imported interest takes a second hop, in the exporting account.
        for _ in self.plan.accounts:
            self.network.propagate(self.network.names)

    def watch_events(self):
        def handle(message):
            event = json.loads(message.payload)
            if "visitor" in event["client"].get("name", ""):
                self.events.append(normalise.connection_event(event))

        client = self.network.open("S0")
        for letter in self.plan.accounts:
            account = self.deployment.config.account_id(
                self.plan.sites[0], self.network.account(letter)
            )
            for event in ("CONNECT", "DISCONNECT"):
                client.subscribe(f"$SYS.ACCOUNT.{account}.{event}", handle)
        self.network.flush(["S0"])

    def register(self, number, subscription):
        client = self.network.clients[subscription.client]
        # A server picks any member of a queue group, so the members share one record.
        owner = (
            f"{client.name[0]} group {subscription.queue}"
            if subscription.queue
            else f"{client.name} #{number}"
        )

        def handle(message):
            record = f"{owner} on {subscription.subject}"
            if subscription.queue and message.payload in self.exported:
                # For an exported message, the groups of one name in both accounts are one group.
                record = f"A and B {record[2:]}"
            if message.reply.startswith("$JS.ACK."):
                # The deliveries of different consumers have no order.
                record += f" from {normalise.parse_ack(message.reply)['consumer']}"
            self.deliveries[record].append(normalise.message(message))
            if message.payload == "request":
                # An account's responses are equal: an import passes on only the first to arrive.
                client.publish(message.reply, f"response of {client.name[0]}")
            elif message.reply.startswith("$JS.ACK.") and not subscription.subject.endswith(">"):
                self.jetstream.on_delivery(message)

        subscription.sid = client.subscribe(subscription.subject, handle, subscription.queue)

    def propagate(self, client):
        self.network.propagate([client])
        if len(self.plan.accounts) > 1:
            self.network.propagate([name for name in self.network.names if name[0] != client[0]])

    def subscribe(self, id, client, subject, queue):
        if intended.avoids_subscription(self.plan, subject):
            raise Skipped
        self.subscriptions[id] = Subscription(client, subject, queue)
        self.register(id, self.subscriptions[id])
        self.propagate(client)

    def unsubscribe(self, id):
        if id not in self.subscriptions:
            raise Skipped
        subscription = self.subscriptions.pop(id)
        self.network.clients[subscription.client].unsubscribe(subscription.sid)
        self.propagate(subscription.client)

    def publish(self, client, subject, payload, headers=None):
        is_at_leaf = is_leaf(self.network.server(client))
        if "permissions" in self.plan.setup and is_at_leaf and subject == "ev.private":
            # Before nats-server 2.15.3, earlier subscriptions decide whether it reaches the hub, so
            # no barrier can await it.
            raise Skipped
        denied = self.deployment.config.denied_subject(self.network.account(client))
        is_denied = int(client[1]) == RESTRICTED_SITE and subject == denied
        is_exported = client[0] == "A" and "stream_imports" in self.plan.setup
        if is_exported:
            self.exported.add(payload)
        if not is_denied and (subject.startswith("ev.") or "mappings" in self.plan.setup):
            self.jetstream.expect_event("AB" if is_exported else client[0])
        self.network.clients[client].publish(subject, payload, headers=headers)
        self.network.drain([client])
        if is_exported:
            self.network.drain(self.network.neighbours("B"))

    def request(self, client, subject):
        name = f"request {len(self.requests)} of {client} to {subject}"
        self.requests[name] = self.network.send_request(client, subject, "request")
        self.network.drain([client])
        # The response takes one more hop, and an import adds one in each direction.
        for _ in range(3 if client[0] == "B" else 1):
            self.network.drain(self.network.names)

    def visit(self, client):
        """A short-lived connection, which causes system events."""
        if self.network.server(client) not in self.plan.peers(self.plan.sites[0]):
            client = f"{client[0]}0"  # where the system account's client is known to have interest
        name = f"{client} visitor {self.events_expected}"
        self.network.open(name).publish("nobody", "hello")
        self.network.flush([name])
        self.network.disconnect(name)
        self.events_expected += 2

    def reload(self):
        self.deployment.reload(self.network.tenant)
        self.propagate_everything()

    def restart(self, server):
        self.jetstream.avoid_forgotten_naks()
        names = [name for name in self.network.clients if self.network.server(name) == server]
        for name in names:
            self.network.disconnect(name)
        self.deployment.restart(server)
        self.connect([name for name in names if name in self.network.names])
        return self.jetstream.after_restart(server)

    def close(self):
        self.network.close()
