"""A real Prometheus scrapes a cluster, and evaluates the alert rules and the Grafana dashboard.

    grafana.py BROKER PROMETHEUS queries

It does so with the default names, and again with the Helm chart's prefix and a login.
"""

import contextlib
import json
import pathlib
import re
import subprocess
import sys
import tempfile
import urllib.parse
import urllib.request

sys.dont_write_bytecode = True
sys.path.append(str(pathlib.Path(__file__).resolve().parents[2]))
import launcher
from dashboard import Cluster, spawn, wait_for

EXAMPLES = launcher.ROOT / "docs/examples"


def start_prometheus(stack, program, home, servers):
    job = {
        "job_name": "ringmesh",
        "basic_auth": {"username": "ops", "password": "secret"},
        "static_configs": [{"targets": [server.address("monitor") for server in servers]}],
    }
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "scrape_configs": [job],
        "rule_files": [str(EXAMPLES / "alerts.yml")],
    }
    (home / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{stack.enter_context(launcher.reserve_port()).getsockname()[1]}"
    flags = [
        f"--config.file={home}/prometheus.yml",
        f"--storage.tsdb.path={home}/tsdb",
        f"--web.listen-address={address}",
    ]
    spawn(stack, [program, *flags], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def is_ready():
        with contextlib.suppress(OSError):
            return opener.open(f"http://{address}/-/ready")

    wait_for("Prometheus", is_ready)
    return lambda call, **params: json.load(
        opener.open(f"http://{address}/api/v1/{call}?{urllib.parse.urlencode(params)}")
    )["data"]


def run(stack, broker, prometheus, home, config):
    cluster = Cluster(stack, broker, home, config)
    cluster.start_traffic(10)
    api = start_prometheus(stack, prometheus, home, cluster.servers)
    board = json.loads((EXAMPLES / "grafana.json").read_text())
    queries = [target["expr"] for panel in board["panels"] for target in panel.get("targets", [])]
    queries += [
        re.fullmatch(r"label_values\((.*), \w+\)", variable["query"])[1]
        for variable in board["templating"]["list"]
        if variable["type"] == "query"
    ]

    def evaluate_all():
        for query in queries:
            text = (
                query.replace("$job", "ringmesh")
                .replace("$instance", ".*")
                .replace("$__rate_interval", "20s")
            )
            has_data = lambda text=text: any(
                series["value"][1] != "NaN" for series in api("query", query=text)["result"]
            )
            try:
                wait_for(None, has_data)
            except (AssertionError, OSError) as error:
                raise AssertionError(text) from error
        print(f"{len(queries)} queries have data", flush=True)

    evaluate_all()
    rules = lambda: [rule for group in api("rules")["groups"] for rule in group["rules"]]
    wait_for("rules", lambda: rules() and all(rule["health"] == "ok" for rule in rules()))
    cluster.servers[2].process.kill()
    expected = {
        "RingmeshDown",
        "RingmeshServerOffline",
        "RingmeshStreamsUnderReplicated",
        "RingmeshMissingRoutes",
    }
    wait_for(
        "alerts",
        lambda: expected <= {rule["name"] for rule in rules() if rule["state"] != "inactive"},
    )
    assert all(rule["health"] == "ok" for rule in rules()), rules()


if __name__ == "__main__":
    broker, prometheus, _ = sys.argv[1:]
    for config in "", "metrics_prefix: nats, http_users: [{user: ops, password: secret}]":
        with (
            tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home,
            contextlib.ExitStack() as stack,
        ):
            run(stack, broker, prometheus, pathlib.Path(home), config)
