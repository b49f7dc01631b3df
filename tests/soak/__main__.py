"""Run three servers and a leaf node under mixed core, JetStream, MQTT and leaf traffic, with
reconnects, slow consumers, reloads and restarts.

    scripts/soak 1h                 with the `quick` build
    scripts/soak 90s --ours PATH    with another binary

It fails if an acknowledged message is lost, a server exits by itself, or a workload stops making
progress. Runs of ten minutes or more also fail if memory, descriptors or disk use keep growing.
Exit status: 0 passed; 1 failed; 2 setup error.
"""
import argparse, asyncio, logging, os, pathlib, random, re, shutil, statistics, subprocess, sys, tempfile, time

from .servers import Deployment
from .workloads import WORKLOADS, Run

ROOT = pathlib.Path(__file__).resolve().parents[2]
LEVELLING_SECONDS_MIN = 600
DRAIN_SECONDS = 90
# Growth from the middle third of a run to the last one that still counts as level.
GROWTH_MAX = 1.25
GROWTH_IGNORED = {"memory, MB": 8, "descriptors": 10, "disk, MB": 16}


def seconds(text):
    match = re.fullmatch(r"(\d+)([smh]?)", text)
    if not match:
        raise argparse.ArgumentTypeError("expected a duration such as 90s, 10m or 1h")
    return int(match[1]) * {"": 1, "s": 1, "m": 60, "h": 3600}[match[2]]


async def inject_faults(run, interval, rng):
    """One fault at a time. The first server is never restarted, so that its leaks accumulate."""
    while await run.pause(interval):
        server = rng.choice(run.deployment.servers[1:])
        fault = rng.choice(["reload", "restart", "kill"])
        if fault == "reload":
            run.deployment.reload()
        else:
            await server.stop(is_graceful=fault == "restart")
            await asyncio.sleep(rng.uniform(0, interval / 4))
            server.start()
            await run.deployment.wait_until_healthy()
        run.faults[fault] += 1


async def observe(run, duration, samples):
    began = reported = time.monotonic()
    while (elapsed := time.monotonic() - began) < duration:
        await asyncio.sleep(1)
        run.deployment.check_alive()
        samples.append({server.name: server.resources() for server in run.deployment.servers})
        if time.monotonic() - reported >= min(60, duration / 5):
            reported = time.monotonic()
            counts = ", ".join(f"{name} {ledger.acknowledged}" for name, ledger in run.ledgers.items())
            print(f"{elapsed:5.0f} s  {counts}; {sum(run.faults.values())} faults", flush=True)
    run.stopping.set()


def check_resources(samples, is_enforced):
    third, problems = len(samples) // 3, []
    print(f"\n{'median by third of the run':32}{'first':>9}{'middle':>9}{'last':>9}")
    for name in samples[0]:
        for resource, ignored in GROWTH_IGNORED.items():
            parts = (samples[:third], samples[third:2 * third], samples[2 * third:])
            first, middle, last = (statistics.median([it[name][resource] for it in part if it[name]] or [0]) for part in parts)
            print(f"{name + ' ' + resource:32}{first:9.0f}{middle:9.0f}{last:9.0f}")
            if is_enforced and last > middle * GROWTH_MAX + ignored:
                problems.append(f"{name}: {resource} keeps growing")
    return problems


def check_ledgers(run):
    print(f"\n{'workload':16}{'acknowledged':>14}{'lost':>7}{'repeated':>10}{'longest gap, s':>16}")
    for name, ledger in run.ledgers.items():
        print(f"{name:16}{ledger.acknowledged:14}{len(ledger.outstanding):7}{ledger.repeated:10}{ledger.longest_gap:16.1f}")
    return [f"{name}: {problem}" for name, ledger in run.ledgers.items() for problem in ledger.problems()]


async def soak(deployment, options):
    await deployment.start()
    run, samples = Run(deployment, options.rate), []
    consumers = [task for workload in WORKLOADS for task in await workload(run)]
    faults = inject_faults(run, options.fault_interval, random.Random(options.seed))
    await asyncio.gather(observe(run, options.duration, samples), faults, *run.producers)
    deadline = time.monotonic() + DRAIN_SECONDS
    while any(ledger.outstanding for ledger in run.ledgers.values()) and time.monotonic() < deadline:
        await asyncio.sleep(0.2)
    deployment.check_alive()
    problems = [f"a consumer failed: {task.exception()!r}" for task in consumers if task.done()]
    print("\nfaults:", ", ".join(f"{count} {name}" for name, count in run.faults.items()) or "none")
    return problems + check_ledgers(run) + check_resources(samples, options.duration >= LEVELLING_SECONDS_MIN)


def build():
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    if subprocess.run(["cargo", "build", "--profile", "quick", "--bin", "ringmesh"], cwd=ROOT).returncode:
        sys.exit(2)
    return target / "quick" / "ringmesh"


def main():
    parser = argparse.ArgumentParser("scripts/soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("duration", type=seconds)
    parser.add_argument("--ours", metavar="PATH", help="the program; without it, one is built")
    parser.add_argument("--rate", type=int, default=50, help="messages per second and workload (default: 50)")
    parser.add_argument("--fault-interval", type=seconds, default=20, metavar="DURATION", help="default: 20s")
    parser.add_argument("--seed", type=int, default=1, help="chooses the faults")
    options = parser.parse_args()
    if options.ours and not os.access(options.ours, os.X_OK):
        parser.error(f"{options.ours} is not executable")
    # Clients log every reconnect.
    logging.disable(logging.CRITICAL)
    home = pathlib.Path(tempfile.mkdtemp(prefix="ringmesh-soak-"))
    deployment = Deployment(options.ours or build(), home)
    try:
        problems = asyncio.new_event_loop().run_until_complete(soak(deployment, options))
    except (AssertionError, KeyboardInterrupt) as error:
        problems = [str(error) or "interrupted"]
    finally:
        deployment.kill()
    if problems:
        print("\nFAILED", *problems, f"Logs and stores: {home}", sep="\n  ", flush=True)
    else:
        shutil.rmtree(home)
        print("\nPassed.", flush=True)
    # The clients would otherwise try to reconnect.
    os._exit(1 if problems else 0)


main()
