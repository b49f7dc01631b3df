"""Random programs. Any subsequence of a program is a program.

A program has a few rounds. In each, a user logs in, an event concerns that user, and the user logs
in again. Other users log in at random. All admitted connections stay for the later rounds.
"""

import random

from ..generator import Step
from .plan import ACCOUNTS, JWT_CREDENTIALS, LISTENERS, PERMISSIONS, Plan

ROUNDS = 3
EVENTS = ("push", "revocation", "expiry", "reload", "restart", "outage")


def generate(seed):
    return Generator(Plan.of_seed(seed), random.Random(f"login program {seed}")).program()


class Generator:
    def __init__(self, plan, rng):
        self.plan, self.rng, self.steps = plan, rng, []

    def program(self):
        plan, rng = self.plan, self.rng
        events = {self.change_user: 1 if plan.has_operator else 4, self.reload: 1}
        events[self.restart] = 3 if plan.has_directory else 0.5
        if plan.has_operator:
            events |= {self.push: 3, self.revoke: 4, self.expire_account: 1}
        if plan.has_operator or "callout" in plan.setup:
            events[self.expire_user] = 1
        self.login(rng.choice(plan.users))
        for event in rng.choices(list(events), list(events.values()), k=ROUNDS):
            user = rng.choice(plan.users[:1] if plan.authority == "secret" else plan.users)
            has_outage = len(plan.servers) > 1 and rng.random() < (
                0.35 if plan.has_operator else 0.1
            )
            self.login(user)
            if has_outage:
                self.emit("cut_link", "outage")
            event(user)
            if has_outage:
                self.login(user)
                self.emit("restore_link", "outage")
            self.login(user)
            self.flawed_login(rng.choice(plan.users))
        return self.steps

    def emit(self, action, *features, **arguments):
        self.steps.append(Step(len(self.steps), action, arguments, features))

    def server(self, usual):
        is_usual = usual in self.plan.servers and self.rng.random() < 0.5
        return usual if is_usual else self.rng.choice(self.plan.servers)

    def login(self, user, action="login", **arguments):
        listeners = self.plan.listeners
        weights = [5 if self.suits(user, listener) else 1 for listener in listeners]
        (listener,) = self.rng.choices(list(listeners), weights)
        features = [user.credential, listener, listeners[listener]]
        features += ["expiry"] if action == "expire_user" else []
        place = {"server": self.server("edge"), "listener": listener}
        name = f"{user.credential}-{listener}-{len(self.steps)}"
        self.emit(action, *features, name=name, user=user.name, **place, **arguments)

    def suits(self, user, listener):
        """Whether the listener can take the credential. Events test only admitted connections."""
        if self.plan.authority == "secret":
            return self.plan.secret_owner(listener) == user.name
        if user.credential == "certificate":
            return self.plan.listeners[listener].startswith("verify")
        return listener != "mqtt" or user.credential not in ("nkey", "jwt")

    def flawed_login(self, user):
        flaws = ["wrong_secret", "no_secret", "anonymous", "first_issue"]
        flaws += ["no_certificate", "untrusted_certificate", "unknown_certificate"]
        if user.credential in JWT_CREDENTIALS or "callout" in self.plan.setup:
            flaws += ["expired", "premature", "foreign_signer"]
        self.login(user, flaw=self.rng.choice(flaws))

    def change_user(self, user):
        rng = self.rng
        if self.plan.authority == "secret" or rng.random() < 0.25:
            return self.emit("reissue", "revocation", user=user.name)
        choices = [
            {"is_removed": True},
            {"permissions": rng.choice(list(PERMISSIONS))},
            {"account": rng.choice(ACCOUNTS)},
            {"barred_from": rng.choice(list(LISTENERS))},
        ]
        self.emit("change_user", user=user.name, **rng.choice(choices))

    def reload(self, _):
        self.emit("reload", "reload", server=self.server("edge"))

    def restart(self, _):
        files = self.rng.choice(("kept", "aged", "restored")) if self.plan.has_directory else "kept"
        self.emit("restart", "restart", server=self.server("edge"), files=files)

    def push(self, user):
        rng = self.rng
        choices = [
            {},
            {"default_permissions": rng.choice(list(PERMISSIONS))},
            {"scope_permissions": rng.choice(list(PERMISSIONS))},
            {"signers": rng.choice([[], ["signing"], ["scoped"]])},
            {"disallow_bearer": True},
            {"revocations": {}},
        ]
        changes = rng.choice(choices)
        self.emit("push", "push", server=self.server("hub"), account=user.account, **changes)

    def revoke(self, user):
        name = user.name if self.rng.random() < 0.7 else "*"
        self.emit(
            "revoke", "revocation", server=self.server("hub"), account=user.account, user=name
        )
        if self.rng.random() < 0.25:
            self.emit("reissue", user=user.name)

    def expire_account(self, user):
        self.emit("expire_account", "expiry", server=self.server("hub"), account=user.account)
        if self.rng.random() < 0.5:
            self.login(user)
            self.push(user)

    def expire_user(self, user):
        self.login(user, "expire_user")
