"""Runs random programs on nats-server and on Ringmesh, and shrinks any difference."""

import argparse
import collections
import concurrent.futures
import contextlib
import itertools
import multiprocessing
import os
import shlex
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable
from dataclasses import dataclass

import launcher

from . import coverage, intended, logins
from .generator import generate
from .plan import SEEDS_PER_PLAN, TOPOLOGIES, Plan
from .runner import Runner, without_frame

VERDICTS = ("same", "documented", "nondeterministic", "different", "unstable", "inconclusive")

# Signatures that this worker has shrunk already.
shrunk = set()
is_interrupted = False


@dataclass(frozen=True)
class Suite:
    """A kind of program, with the deployments that it runs on."""

    plan_of_seed: Callable
    seeds_per_plan: int
    generate: Callable
    runner: type
    possible_pairs: set


MESSAGING = Suite(Plan.of_seed, SEEDS_PER_PLAN, generate, Runner, coverage.POSSIBLE)
LOGINS = Suite(logins.Plan.of_seed, 1, logins.generate, logins.Runner, logins.POSSIBLE)


@dataclass
class Result:
    verdict: str
    pairs: set
    counts: collections.Counter
    signature: str = ""
    is_defect: bool = False  # a confirmed difference that can never be harmless


def main():
    options = parse_arguments()
    suite = options.suite
    if stale := intended.undocumented(logins.INTENDED):
        sys.exit(f"intended differences that no document lists: {stale}")
    options.reference = options.reference or output_of(launcher.ROOT / "scripts/tools", "server")
    options.ours = options.ours or launcher.build()
    seeds = [
        seed
        for seed in options.seeds
        if suite.plan_of_seed(seed).topology in (options.topology or TOPOLOGIES)
    ]
    batches = [
        list(batch)
        for _, batch in itertools.groupby(seeds, lambda seed: seed // suite.seeds_per_plan)
    ]
    results = {}
    # Ctrl-C reaches the workers too, which stop their servers and return what they have.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # A worker that is not forked does not import a package's `__main__`, and so lacks `run_batch`.
    fork = multiprocessing.get_context("fork")
    with concurrent.futures.ProcessPoolExecutor(options.jobs, fork) as pool:
        futures = [pool.submit(run_batch, batch, options) for batch in batches]
        for future in concurrent.futures.as_completed(futures):
            if done := future.result():
                results |= done
                plan = suite.plan_of_seed(min(done))
                print(f"[{len(results)}/{len(seeds)}] {plan}: {tally(done)}", flush=True)
    print_summary(results, suite.possible_pairs)
    has_compared = any(result.verdict == "same" for result in results.values())
    has_failed = any(fails(result, options) for result in results.values())
    return int(len(results) < len(seeds) or not has_compared or has_failed)


def fails(result, options):
    if options.explore:
        return result.is_defect
    return result.verdict in (VERDICTS[3:] if options.strict else ("different",))


def parse_arguments():
    parser = argparse.ArgumentParser(prog="scripts/differential", description=__doc__)
    add = parser.add_argument
    add(
        "--logins",
        dest="suite",
        action="store_const",
        const=LOGINS,
        default=MESSAGING,
        help="generate logins instead of messages and streams",
    )
    add(
        "--seeds",
        type=parse_ranges,
        default="0..60",
        metavar="A..B",
        help="seeds and ranges, separated by commas; B is excluded (default: 0..60)",
    )
    add("--jobs", type=int, default=1, metavar="N", help="deployments to run at once (default: 1)")
    add(
        "--ours",
        metavar="PATH",
        help="the server under test (default: a build with the quick profile)",
    )
    add(
        "--reference",
        default=os.environ.get("NATS_SERVER_BIN"),
        metavar="PATH",
        help="the oracle (default: $NATS_SERVER_BIN, or the nats-server of scripts/tools)",
    )
    add(
        "--topology", action="append", choices=TOPOLOGIES, help="skip the seeds of other topologies"
    )
    add(
        "--steps",
        type=parse_ranges,
        metavar="A,B",
        help="run only these steps, to replay a shrunk program",
    )
    add(
        "--ignore",
        action="append",
        default=[],
        metavar="REGEX",
        help="look past differences with a matching path",
    )
    add(
        "--shrink",
        type=int,
        default=40,
        metavar="RUNS",
        help="the budget for shrinking a difference (default: 40)",
    )
    add(
        "--no-confirm", action="store_true", help="report a difference without reproducing it first"
    )
    add = parser.add_mutually_exclusive_group().add_argument
    add("--strict", action="store_true", help="also fail on unstable and inconclusive programs")
    add(
        "--explore",
        action="store_true",
        help="report all differences, but fail only on a crash, a stall or a login that gets more",
    )
    return parser.parse_args()


def parse_ranges(text):
    bounds = [part.partition("..") for part in text.split(",") if part]
    return [
        number
        for start, _, end in bounds
        for number in range(int(start), int(end or int(start) + 1))
    ]


def output_of(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def interrupt(*_):
    """Unwinds a worker once, so that a second signal cannot interrupt its cleanup."""
    global is_interrupted
    if not is_interrupted:
        is_interrupted = True
        raise KeyboardInterrupt


def run_batch(seeds, options):
    binaries, results = [options.reference, options.ours], {}
    plan = options.suite.plan_of_seed(seeds[0])
    runner = options.suite.runner(plan, binaries, options.ignore, len(seeds))
    with contextlib.suppress(KeyboardInterrupt), contextlib.closing(runner):
        signal.signal(signal.SIGINT, interrupt)
        for seed in [] if is_interrupted else seeds:
            results[seed] = run_seed(runner, seed, options)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    return results


def run_seed(runner, seed, options):
    program = [
        step
        for step in options.suite.generate(seed)
        if options.steps is None or step.number in options.steps
    ]
    outcome = runner.run(program)
    pairs, counts = runner.covered_pairs(outcome), outcome.counts
    if not outcome.differences:
        if outcome.inconclusive:
            print_report(seed, "inconclusive", outcome, options)
            return Result("inconclusive", pairs, counts)
        return Result("documented" if outcome.has_diverged else "same", pairs, counts)
    signature = outcome.differences[0].signature
    # A crash counts even if it does not happen again.
    is_certain = options.no_confirm or "exited with" in signature
    verdict = "different" if is_certain else runner.classify(outcome)
    is_defect = verdict == "different" and any(map(runner.is_defect, outcome.differences))
    if verdict == "different" and signature not in shrunk and options.steps is None:
        shrunk.add(signature)
        outcome = runner.shrink(outcome, options.shrink)
    print_report(seed, verdict, outcome, options)
    return Result(verdict, pairs, counts, signature, is_defect)


def print_report(seed, verdict, outcome, options):
    steps = without_frame(outcome.steps)
    replay = ["scripts/differential", "--ours", options.ours, "--seeds", str(seed)]
    replay += ["--reference", options.reference]
    replay += ["--logins"] if options.suite == LOGINS else []
    replay += ["--steps", ",".join(str(step.number) for step in steps)]
    replay += [word for pattern in options.ignore for word in ("--ignore", pattern)]
    lines = [
        *map(str, steps),
        *map(str, outcome.differences[:6] or [outcome.inconclusive]),
        f"replay: {shlex.join(replay)}",
    ]
    body = textwrap.indent("\n".join(lines), "  ")
    print(f"\nseed {seed} is {verdict} ({options.suite.plan_of_seed(seed)})\n{body}\n", flush=True)


def tally(results):
    counts = collections.Counter(result.verdict for result in results.values())
    return ", ".join(f"{counts[verdict]} {verdict}" for verdict in VERDICTS if counts[verdict])


def print_summary(results, possible_pairs):
    cpu_seconds = sum(os.times()[:4])
    print(f"\n{len(results)} programs in {cpu_seconds:.0f} CPU-seconds: {tally(results)}")
    seeds = collections.defaultdict(list)
    for seed, result in results.items():
        if result.signature:
            seeds[result.verdict, result.signature].append(str(seed))
    for (verdict, signature), group in sorted(seeds.items()):
        print(f"  {verdict}: {signature}: seeds {','.join(group)}")
    counts = sum((result.counts for result in results.values()), collections.Counter())
    for what, count in sorted(counts.items()):
        example = min(seed for seed, result in results.items() if what in result.counts)
        print(f"{count:7} {what} (first in seed {example})")
    missing = possible_pairs.difference(*(result.pairs for result in results.values()))
    print(f"pair coverage: {len(possible_pairs) - len(missing)} of {len(possible_pairs)}")
    if 0 < len(missing) <= 30:
        print("  missing:", ", ".join(map("+".join, sorted(missing))))


if __name__ == "__main__":
    sys.exit(main())
