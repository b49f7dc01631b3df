"""Runs a program of logins on two new deployments in lockstep."""

import contextlib
import re

from .. import coverage, runner
from ..polling import Stalled, attempts
from ..runner import FINISH, START, Difference, Inconclusive, Outcome, both
from .deployment import Deployment
from .intended import Case, allows_more, explain
from .session import Session

# Seconds to wait for what may rightly never happen, such as a response to a lookup. Too short a
# time costs only a confirmation run.
RESPONSE_TIMEOUTS = {"search": 2, "confirm": 12, "shrink": 1}


class Runner(runner.Runner):
    def run(self, program, purpose="search"):
        outcome, sessions = Outcome(), []
        with contextlib.ExitStack() as cleanup:
            for binary in self.binaries:
                deployment = Deployment(
                    binary, self.binaries[0], self.plan, RESPONSE_TIMEOUTS[purpose]
                )
                sessions.append(cleanup.enter_context(contextlib.closing(Session(deployment))))
            try:
                for step in [START, *program, FINISH]:
                    if not outcome.differences:
                        self.run_step(sessions, step, outcome)
            except Inconclusive as reason:
                outcome.inconclusive = str(reason)
            except Stalled as reason:
                outcome.differences.append(Difference.of_stall(reason))
        return outcome

    def run_step(self, sessions, step, outcome):
        outcome.steps.append(step)
        both(sessions, lambda session: session.execute(step))
        if step.action == "cut_link":
            return  # the probes after the next event cover this too
        visitors, is_login = sessions[0].visitors, "name" in step.arguments
        unsettled = [step.arguments["name"]] if is_login else list(visitors)
        expected, actual = outcome.results[step.number, step.action] = {}, {}
        explanations = {}
        # An event can take effect after the server has confirmed it. A login's result is final.
        for _ in attempts(0 if is_login else sessions[0].deployment.response_timeout):
            observed = both(sessions, lambda session: session.observe(unsettled))
            expected |= observed[0]
            actual |= observed[1]
            differing = [name for name in unsettled if expected[name] != actual[name]]
            for name in differing:
                case = Case(sessions, outcome.steps, name, expected[name], actual[name])
                explanations[name] = explain(self.binaries[0], case)
            unsettled = [name for name in differing if not explanations[name]]
            if not unsettled:
                break
        outcome.differences = self.compare(
            step.action, {name: expected[name] for name in unsettled}, actual
        )
        for name, result in expected.items():
            if explanation := explanations.get(name):
                outcome.counts[explanation] += 1
            elif is_login or result["status"] == "disconnected":
                outcome.counts[result["status"]] += 1
            visitors[name].agreed = result
            # Both sides lose a visitor that differs, so that the program can go on.
            if result != actual[name] or result["status"] != "connected":
                both(sessions, lambda session: session.dismiss(name))

    def compare(self, path, reference, ours):
        """One difference for each visitor, whose path ends with the first field that differs."""
        differences = []
        for name, expected in reference.items():
            actual = ours.get(name, {})
            if first := next(runner.diff(f"{path}/{name}", expected, actual), None):
                if not any(re.search(pattern, first.path) for pattern in self.ignored):
                    differences.append(Difference(first.path, expected, actual))
        return differences

    def is_defect(self, difference):
        return super().is_defect(difference) or allows_more(difference.ours, difference.reference)

    def covered_pairs(self, outcome):
        """Only an admitted visitor counts, with the events that it was connected for."""
        features = {}
        for step in outcome.steps:
            expected, _ = outcome.results.get((step.number, step.action), ({}, {}))
            for name, result in expected.items():
                if result["status"] != "refused":
                    features.setdefault(name, self.plan.features).extend(step.features)
        return set().union(*map(coverage.pairs, features.values()))
