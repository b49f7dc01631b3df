"""Run three servers and a leaf node under mixed core, JetStream, MQTT and leaf traffic, with
reconnects, slow consumers, reloads and restarts.

    scripts/soak 1h                 with the `quick` build
    scripts/soak 90s --ours PATH    with another binary
    scripts/soak 90m --light        only look for leaks; see below

Every acknowledged message must reach its consumer. The streams are also read back: every minute,
from each replica at the end, and once more after all servers were killed at once. A message may be
absent only if the stream's limit has removed it.

The run also fails if a server exits by itself or a workload stops making progress. Runs of 50
minutes or more fail if memory, descriptors or disk use keep growing.

With --light, three servers get no faults and little traffic, so the run can share a machine with
other work. Each round creates and removes connections, queue groups, consumers, streams and an
account. The run fails unless the heap, the descriptors, the subscriptions and the size of /metrics
are level in its second half.

Exit status: 0 passed; 1 failed; 2 setup error.
"""

import argparse
import asyncio
import logging
import os
import pathlib
import random
import re
import shutil
import signal
import tempfile
import time

import launcher

from . import light, streams, workloads
from .churn import Churn
from .resources import LEVELLING_SECONDS_MIN, check_resources
from .run import TRANSIENT, Run, call, persevere
from .servers import Deployment, TenantDeployment

DRAIN_SECONDS = 90
AUDIT_SECONDS = streams.RETENTION_SECONDS / 3


def seconds(text):
    match = re.fullmatch(r"(\d+)([smh]?)", text)
    if not match:
        raise argparse.ArgumentTypeError("expected a duration such as 90s, 10m or 1h")
    return int(match[1]) * {"": 1, "s": 1, "m": 60, "h": 3600}[match[2]]


async def inject_faults(run, interval, rng):
    """One fault at a time. The first server is never restarted, so that its leaks accumulate."""
    admin = await run.connect("admin", user="admin", password="admin")
    while await run.pause(interval):
        server = rng.choice(run.deployment.servers[1:])
        fault = rng.choice(["reload", "restart", "kill"])
        if fault == "reload":
            run.deployment.reload()
        else:
            if server in run.deployment.members:
                await attract_leaders(run, admin, server, rng)
            await server.stop(is_graceful=fault == "restart")
            await asyncio.sleep(rng.uniform(0, interval / 4))
            server.start()
            await run.deployment.wait_until_healthy()
        run.faults[fault] += 1


async def attract_leaders(run, admin, member, rng):
    """Otherwise the first server would soon lead everything, and no fault would hit a leader."""
    moves = [
        streams.move_leader(store, member)
        for store in run.stores
        if store.is_replicated and rng.random() < 0.5
    ]
    if rng.random() < 0.5:
        moves.append(call(admin, "META.LEADER.STEPDOWN", {"placement": {"preferred": member.name}}))
    for outcome in await asyncio.gather(*moves, return_exceptions=True):
        if not isinstance(outcome, Exception):
            run.faults["leader transfer"] += 1
        elif not isinstance(outcome, TRANSIENT):
            raise outcome


async def audit(stores):
    for store in stores:
        await persevere(store.audit, f"the audit of {store.name}")


async def audit_periodically(run):
    while await run.pause(AUDIT_SECONDS):
        await audit(run.stores)


async def audit_finally(run):
    replicated = [store for store in run.stores if store.is_replicated]
    await audit(store for store in run.stores if not store.is_replicated)
    for member in run.deployment.members:
        for store in replicated:
            await persevere(
                lambda: streams.move_leader(store, member), f"the leader transfer of {store.name}"
            )
        await audit(replicated)
    await asyncio.gather(*(member.stop(is_graceful=False) for member in run.deployment.members))
    for member in run.deployment.members:
        member.start()
    await run.deployment.wait_until_healthy()
    await audit(store for store in run.stores if store.is_durable)


async def observe(run, duration, samples):
    """Stops the run at its first error, while the stores still show the cause."""
    began = reported = time.monotonic()
    while (elapsed := time.monotonic() - began) < duration:
        await asyncio.sleep(min(5, duration / 30))
        run.deployment.check_alive()
        assert not any(ledger.errors for ledger in run.ledgers.values()), "stopped early"
        for task in filter(asyncio.Task.done, run.consumers):
            task.result()
        samples.append({server.name: server.resources() for server in run.deployment.servers})
        if time.monotonic() - reported >= min(60, duration / 5):
            reported, first = time.monotonic(), run.deployment.members[0].name
            acknowledged = sum(ledger.acknowledged for ledger in run.ledgers.values())
            usage = "; ".join(
                f"{name}: {value:.0f}" for name, value in (samples[-1][first] or {}).items()
            )
            print(
                f"{elapsed:5.0f} s  {acknowledged} acknowledged, {sum(run.faults.values())} faults; {first} {usage}",
                flush=True,
            )
    run.stopping.set()


async def drain(run):
    for store in run.stores:
        await persevere(store.wait_until_consumed, f"draining {store.name}")
    deadline = time.monotonic() + DRAIN_SECONDS
    while (
        any(ledger.outstanding for ledger in run.ledgers.values()) and time.monotonic() < deadline
    ):
        await asyncio.sleep(0.2)


def check_ledgers(run):
    print("\nfaults:", ", ".join(f"{count} {name}" for name, count in run.faults.items()) or "none")
    print(
        f"\n{'workload':12}{'acknowledged':>14}{'not received':>14}{'repeated':>10}{'read back':>11}{'longest gap, s':>16}"
    )
    for name, ledger in run.ledgers.items():
        print(
            f"{name:12}{ledger.acknowledged:14}{len(ledger.outstanding):14}{ledger.repeated:10}{len(ledger.reread) or '-':>11}{ledger.longest_gap:16.1f}"
        )
    return [
        f"{name}: {problem}"
        for name, ledger in run.ledgers.items()
        for problem in ledger.problems()
    ]


async def soak(run, options, samples):
    await run.deployment.start()
    await streams.start(run)
    await workloads.start(run)
    faults = inject_faults(run, options.fault_interval, random.Random(options.seed))
    await asyncio.gather(
        observe(run, options.duration, samples), faults, audit_periodically(run), *run.producers
    )
    await drain(run)
    slow = run.faults[f"slow consumer on {run.deployment.members[0].name}"] = (
        run.deployment.members[0].slow_consumers()
    )
    await audit_finally(run)
    run.deployment.check_alive()
    assert slow or options.duration < LEVELLING_SECONDS_MIN, "no slow consumer was detected"


def complete(deployment, work):
    """Runs a coroutine, kills the servers, and returns the problem that ended it early, if any."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        asyncio.new_event_loop().run_until_complete(work)
    except (Exception, KeyboardInterrupt) as error:
        return [str(error) if isinstance(error, AssertionError) else repr(error)]
    finally:
        deployment.kill()
    return []


def run_with_faults(program, home, options):
    run, samples = Run(Deployment(program, home, options.sync_interval), options.rate), []
    problems = complete(run.deployment, soak(run, options, samples))
    is_complete = not problems
    problems += check_ledgers(run)
    if samples:
        problems += check_resources(
            samples, is_complete and options.duration >= LEVELLING_SECONDS_MIN
        )
    return problems


def run_light(program, home, options):
    churn, samples = Churn(TenantDeployment(program, home, options.sync_interval)), []
    problems = complete(
        churn.deployment, light.run(churn, options.duration, options.round_interval, samples)
    )
    print(
        "\nchurn:", ", ".join(f"{count} {name}" for name, count in churn.counts.items()) or "none"
    )
    return problems + light.check_level(samples)


def main():
    parser = argparse.ArgumentParser(
        "scripts/soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("duration", type=seconds)
    parser.add_argument("--ours", metavar="PATH", help="the program; without it, one is built")
    parser.add_argument(
        "--rate", type=int, default=10, help="messages per second and workload (default: 10)"
    )
    parser.add_argument(
        "--fault-interval", type=seconds, default=20, metavar="DURATION", help="default: 20s"
    )
    parser.add_argument(
        "--sync-interval",
        type=seconds,
        metavar="DURATION",
        help="sets jetstream.sync_interval; the faults end processes, so nothing may be lost",
    )
    parser.add_argument("--seed", type=int, default=1, help="chooses the faults")
    parser.add_argument(
        "--light", action="store_true", help="light churn instead of traffic and faults"
    )
    parser.add_argument(
        "--round-interval",
        type=seconds,
        default=20,
        metavar="DURATION",
        help="with --light; default: 20s",
    )
    options = parser.parse_args()
    if options.light and options.duration < max(
        light.SECONDS_MIN, light.ROUNDS_MIN * options.round_interval
    ):
        parser.error(
            f"--light needs at least {light.SECONDS_MIN} s, and time for {light.ROUNDS_MIN} rounds"
        )
    if options.ours and not os.access(options.ours, os.X_OK):
        parser.error(f"{options.ours} is not executable")
    # Clients log every reconnect.
    logging.disable(logging.CRITICAL)
    home = pathlib.Path(tempfile.mkdtemp(prefix="ringmesh-soak-"))
    problems = (run_light if options.light else run_with_faults)(
        options.ours or launcher.build(), home, options
    )
    if problems:
        print("\nFAILED", *problems, f"Logs and stores: {home}", sep="\n  ", flush=True)
    else:
        shutil.rmtree(home)
        print("\nPassed.", flush=True)
    # The clients would otherwise try to reconnect.
    os._exit(1 if problems else 0)


main()
