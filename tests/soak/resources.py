"""Decides whether memory, descriptors and disk use level off."""

import statistics

# The first third of a run is the warm-up, in which streams reach their limits and caches fill.
LEVELLING_SECONDS_MIN = 3000
# From the middle third to the last one, the median may grow by this factor plus a constant.
# Checkpoints and restarts make the values oscillate, so half of the interquartile range is added.
# That cannot hide steady growth, of which it is a quarter.
GROWTH_MAX = 1.05
GROWTH_IGNORED = {"memory, MB": 4, "descriptors": 3, "disk, MB": 4}


def check_resources(samples, is_enforced):
    """Each sample maps the name of a server to its resources, or to None while it is down."""
    third, problems = len(samples) // 3, []
    parts = (samples[:third], samples[third : 2 * third], samples[2 * third :])
    print(f"\n{'median by third of the run':32}{'first':>9}{'middle':>9}{'last':>9}{'allowed':>9}")
    for name in samples[0] if third else ():
        for resource, ignored in GROWTH_IGNORED.items():
            series = [[sample[name][resource] for sample in part if sample[name]] for part in parts]
            if min(map(len, series)) < 2:
                problems += [f"{name}: {resource} was not measured"] * is_enforced
                continue
            first, middle, last = map(statistics.median, series)
            lower, _, upper = statistics.quantiles(series[1])
            allowed = middle * GROWTH_MAX + ignored + (upper - lower) / 2
            print(f"{name + ' ' + resource:32}{first:9.0f}{middle:9.0f}{last:9.0f}{allowed:9.0f}")
            if is_enforced and last > allowed:
                problems.append(f"{name}: {resource} keeps growing")
    if not is_enforced:
        print("The run was too short to judge these.")
    return problems
