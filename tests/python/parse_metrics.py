"""Parses a Prometheus page from stdin, and prints its series as JSON: [[name, labels], ...].

The parser checks the syntax. It accepts repeated metrics and series, and samples apart from their
metric, so those are checked on its output.
"""

import json
import sys

from prometheus_client.parser import text_string_to_metric_families

names, series = set(), set()
for family in text_string_to_metric_families(sys.stdin.buffer.read().decode()):
    if family.type == "unknown":
        sys.exit(f"untyped metric {family.name}")
    # The parser strips `_total` from a counter's name, which may then equal that of a gauge.
    name = family.name + ("_total" if family.type == "counter" else "")
    if name in names:
        sys.exit(f"duplicate metric {name}")
    names.add(name)
    for sample in family.samples:
        # To Prometheus, an empty label is the same as none.
        key = (sample.name, frozenset(label for label in sample.labels.items() if label[1]))
        if key in series:
            sys.exit(f"duplicate series {sample}")
        series.add(key)
json.dump([[name, dict(labels)] for name, labels in series], sys.stdout)
