"""Runs a program on two deployments in lockstep, and confirms and shrinks a difference."""

import collections
import json
import re
from dataclasses import dataclass, field, replace

from . import coverage
from .deployment import Deployment
from .generator import Step
from .intended import is_divergent, is_intended
from .polling import Stalled, attempts
from .session import SKIPPED, Session

TENANTS = 16
ABSENT = "(absent)"
START, FINISH = Step(-1, "start", {}, ()), Step(99, "finish", {}, ())
# How long ours may lag once the reference is idle. Too short a time costs only a confirmation run.
LAG_SECONDS = {"search": 3, "confirm": 8, "shrink": 0.5}


@dataclass
class Difference:
    path: str
    reference: object
    ours: object
    context: dict = None  # the reference's info of the stream or consumer that differs
    before: dict = None  # the reference's info of the step's stream, before the step

    @classmethod
    def of_stall(cls, reason):
        headline, _, detail = str(reason).partition("\n")
        return cls(f"stalled/{headline}", "continues", detail or "stalls")

    @property
    def signature(self):
        """Equal for differences that probably have the same cause."""
        return re.sub(r"\d+", "N", re.sub(r"(?<=/)[AB]\d? .* on | \{.*", "", self.path))

    def __str__(self):
        reference, ours = json.dumps(self.reference), json.dumps(self.ours)
        return f"{self.path}\n  reference: {reference}\n  ours:      {ours}"


@dataclass
class Outcome:
    steps: list = field(default_factory=list)  # those that ran, up to the first difference
    differences: list = field(default_factory=list)
    has_diverged: bool = False  # a documented difference has ended it
    inconclusive: str = ""  # why the reference gave nothing to compare with
    # The results of the reference and of ours, by step number and by action or "" for the state.
    results: dict = field(default_factory=dict)
    counts: collections.Counter = field(default_factory=collections.Counter)  # for the summary

    @property
    def signatures(self):
        return {difference.signature for difference in self.differences}


class Inconclusive(Exception):
    pass


class Runner:
    """Owns a deployment of each implementation, and replaces both when tenants run out."""

    def __init__(self, plan, binaries, ignored, programs):
        self.plan, self.binaries, self.ignored = plan, binaries, ignored
        self.tenants_next = programs
        self.deployments, self.tenants = [], []

    def close(self):
        while self.deployments:
            self.deployments.pop().close()
        self.tenants = []

    def deploy(self):
        self.close()
        count, self.tenants_next = self.tenants_next, TENANTS
        for binary in self.binaries:
            self.deployments.append(Deployment(binary, self.plan, count))
        both(self.deployments, Deployment.start)
        both(self.deployments, Deployment.await_ready)
        self.tenants = list(range(count))

    def run(self, program, purpose="search"):
        outcome, sessions = Outcome(), []
        try:
            if not self.tenants:
                self.deploy()
            listeners = [deployment.listeners() for deployment in self.deployments]
            if differences := self.compare("listeners", *listeners):
                outcome.differences = differences
                return outcome
            tenant = self.tenants.pop()
            sessions = [Session(deployment, tenant) for deployment in self.deployments]
            self.run_steps(sessions, program, outcome, LAG_SECONDS[purpose])
            both(sessions, lambda session: session.jetstream.delete_streams())
        except Inconclusive as reason:
            outcome.inconclusive = str(reason)
            self.close()
        except Stalled as reason:
            outcome.differences.append(Difference.of_stall(reason))
            self.close()
        finally:
            for session in sessions:
                session.close()
        return outcome

    def run_steps(self, sessions, program, outcome, lag_seconds):
        seen = set()
        for step in [START, *program, FINISH]:
            if len(self.plan.servers) > 1 and causes_election(step):
                lag_seconds = max(lag_seconds, 15)  # elections and reconnects depend on timers
            outcome.steps.append(step)
            responses = both(sessions, lambda session: session.execute(step))
            if responses == [SKIPPED, SKIPPED]:
                outcome.steps.pop()
                continue
            stream = sessions[0].jetstream.streams.get(step.arguments.get("stream"))
            context = stream and sessions[0].jetstream.describe(stream)
            before, busy_with = stream and stream.info, None
            outcome.results[step.number, step.action] = responses
            compared = step.action, *responses, context
            if not self.compare(*compared):
                states, busy_with = self.converge(sessions, lag_seconds)
                outcome.results[step.number, ""] = states
                compared = "", *states
            # A tolerated difference counts too, in the step that causes it. Otherwise it could hide
            # that nats-server has moved an `ack_floor` too far, and the next ack would differ.
            new = [each for each in diff(*compared) if str(each) not in seen]
            seen.update(map(str, new))
            if any(
                is_divergent(self.binaries[0], outcome.steps, replace(difference, before=before))
                for difference in new
            ):
                outcome.has_diverged = True
                return
            if busy_with:
                raise Inconclusive(f"the reference is still busy with {busy_with}")
            if differences := self.compare(*compared):
                outcome.differences = differences
                return

    def converge(self, sessions, lag_seconds):
        """Polls until the reference is idle and both agree.

        Returns both states, and what the reference has failed to complete, if anything.
        """
        for _ in attempts(45 if self.plan.is_clustered else max(8, 3 * lag_seconds)):
            ((expected, busy_with),) = both(sessions[:1], Session.observe)
            if not busy_with:
                break
        for attempt, _ in enumerate(attempts(0 if busy_with else lag_seconds)):
            if attempt:
                ((expected, _),) = both(sessions[:1], Session.observe)
            actual, outstanding = checked(sessions[1], Session.observe)
            if not outstanding and not self.compare("", expected, actual):
                break
        return (expected, actual), busy_with

    def compare(self, path, reference, ours, context=None):
        return [
            difference
            for difference in diff(path, reference, ours, context)
            if not is_intended(self.binaries[0], self.plan, difference)
            and not any(re.search(pattern, difference.path) for pattern in self.ignored)
        ]

    def covered_pairs(self, outcome):
        features = [feature for step in outcome.steps for feature in step.features]
        return coverage.pairs(self.plan.features + features)

    def classify(self, outcome):
        """The verdict on a difference, from up to two more runs in fresh accounts."""
        for purpose in ("search", "confirm"):
            again = self.run(without_frame(outcome.steps), purpose)
            if self.has_reference_adopted(outcome, again):
                return "nondeterministic"
            if not again.signatures & outcome.signatures:
                return "unstable"
        return "different"

    def is_defect(self, difference):
        """Whether a difference can never be harmless, so that nobody has to judge it."""
        return difference.path.startswith("stalled/")

    def has_reference_adopted(self, outcome, again):
        """Whether the reference, run again, has the very result for which ours was reported."""
        if outcome.differences[0].path.startswith(("stalled/", "listeners")):
            return False
        last = next(reversed(outcome.results))
        return last in again.results and not self.compare(
            last[1], again.results[last][0], outcome.results[last][1]
        )

    def shrink(self, outcome, runs_max):
        """Removes ever smaller chunks of steps for as long as the same difference remains."""
        signature, smallest = outcome.differences[0].signature, outcome
        for keep in candidates(lambda: without_frame(smallest.steps)):
            if runs_max == 0:
                break
            runs_max -= 1
            candidate = self.run(keep, "shrink")
            if signature in candidate.signatures:
                smallest = candidate
        if smallest is outcome or signature in self.run(without_frame(smallest.steps)).signatures:
            return smallest
        return outcome


def candidates(current):
    """Subsequences of `current()`, which may shrink between two of them. The last step stays."""
    for action in dict.fromkeys(step.action for step in reversed(current()[:-1])):
        steps = current()
        if sum(step.action == action for step in steps[:-1]) > 1:
            yield [step for step in steps[:-1] if step.action != action] + steps[-1:]
    for size in (4, 1):
        numbers = [step.number for step in current()[:-1]]
        for end in range(len(numbers), 0, -size) if len(numbers) > 2 * size - 2 else ():
            chunk = numbers[max(end - size, 0) : end]
            yield [step for step in current() if step.number not in chunk]


def causes_election(step):
    is_scaling = "num_replicas" in step.arguments.get("changes", ())
    return is_scaling or step.action in ("restart", "step_down")


def without_frame(steps):
    return [step for step in steps if step not in (START, FINISH)]


def both(sides, action):
    """Applies `action` to the reference, whose failure proves nothing, and then to ours."""
    try:
        first = checked(sides[0], action)
    except Stalled as reason:
        raise Inconclusive(f"the reference stalled: {reason}") from None
    return [first, *(checked(side, action) for side in sides[1:])]


def checked(side, action):
    """Reports a crash instead of its symptom."""
    try:
        return action(side)
    except (Stalled, OSError) as error:
        if not isinstance(side, Deployment):
            side.deployment.check_running()
        raise Stalled(str(error)) from None


def diff(path, reference, ours, context=None):
    if reference == ours:
        return
    if path.endswith("/sources") and ABSENT not in (reference, ours):
        reference, ours = ({each["name"]: each for each in side} for side in (reference, ours))
    if isinstance(reference, dict) and isinstance(ours, dict):
        context = reference if "config" in reference else context
        for name in reference | ours:
            yield from diff(
                f"{path}/{name}".lstrip("/"),
                reference.get(name, ABSENT),
                ours.get(name, ABSENT),
                context,
            )
        return
    yield Difference(path, reference, ours, context)
