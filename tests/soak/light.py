"""A light run: rounds of churn at a steady pace, after each of which the servers are measured."""

import asyncio
import os
import pathlib
import re
import statistics
import time
import urllib.request

from .churn import REQUEST_SECONDS

# Message ids and the metrics of queue groups stay for two minutes, which the first half must cover.
SECONDS_MIN = 300
ROUNDS_MIN = 80
# How much the median may grow from the third quarter of the rounds to the last. Medians ignore the
# peaks of checkpoints and elections. In a run of 90 minutes, the heap may thus grow by 0.04 MB a
# minute, which leaves room for the allocator and for what removed accounts keep. `/metrics` has
# up to six queue groups of past rounds, with 2.6 KB each, and fewer while rounds are late.
GROWTH_MAX = {"heap, MB": 1, "descriptors": 3, "/metrics, KB": 16, "subscriptions": 30}


def measure(server):
    """The heap is the process's anonymous memory, so it includes what the allocator holds back."""
    proc = pathlib.Path(f"/proc/{server.process.pid}")
    kibibytes = re.findall(
        r"^(?:RssAnon|VmSwap):\s*(\d+)", (proc / "status").read_text(), re.MULTILINE
    )
    descriptors = len(os.listdir(proc / "fd"))
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(
        f"http://{server.address('monitor')}/metrics", timeout=REQUEST_SECONDS
    ) as response:
        metrics = response.read()
    # Unlike the gauges, the difference of these counters includes the server's own subscriptions.
    inserts, removes = (
        float(re.search(rb"\ngnatsd_subsz_num_%s\S* (\S+)" % name, metrics)[1])
        for name in (b"inserts", b"removes")
    )
    return {
        "heap, MB": sum(map(int, kibibytes)) * 1024 / 1e6,
        "descriptors": descriptors,
        "/metrics, KB": len(metrics) / 1e3,
        "subscriptions": inserts - removes,
    }


async def run(churn, duration, interval, samples):
    """Appends a sample for each round. A late round delays the next ones, instead of hurrying them."""

    async def sample():
        return {
            server.name: await asyncio.to_thread(measure, server)
            for server in churn.deployment.servers
        }

    await churn.start()
    began = reported = time.monotonic()
    while (now := time.monotonic()) < began + duration:
        await churn.round()
        # The servers close files and withdraw interest in the meantime.
        await asyncio.sleep(max(now + interval - time.monotonic(), interval / 4))
        samples.append(await churn.persevere(sample))
        if now - reported >= min(60, duration / 10):
            reported = now
            usage = (
                f"{resource}: "
                + " ".join(f"{values[resource]:.4g}" for values in samples[-1].values())
                for resource in GROWTH_MAX
            )
            print(f"{now - began:5.0f} s  {len(samples)} rounds;", "; ".join(usage), flush=True)


def check_level(samples):
    """Prints the medians and returns the problems. Quarters are of rounds, which stalls do not skew."""
    count, problems = len(samples), []
    if count < ROUNDS_MIN:
        return [f"only {count} rounds were completed, and {ROUNDS_MIN} are needed for a verdict"]
    quarters = [samples[count * index // 4 : count * (index + 1) // 4] for index in range(4)]
    print(
        f"\n{'median by quarter of the run':30}{'first':>9}{'second':>9}{'third':>9}{'last':>9}{'allowed':>9}"
    )
    for name in samples[0]:
        for resource, growth in GROWTH_MAX.items():
            medians = [
                statistics.median(sample[name][resource] for sample in quarter)
                for quarter in quarters
            ]
            *_, third, last = medians
            print(
                f"{name + ' ' + resource:30}"
                + "".join(f"{value:9.1f}" for value in (*medians, third + growth))
            )
            if last > third + growth:
                problems.append(f"{name}: {resource} keeps growing, from {third:.1f} to {last:.1f}")
    return problems
