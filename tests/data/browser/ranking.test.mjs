// Tests the dashboard's ranking without a browser: node --test tests/data/browser/ranking.test.mjs

import assert from "node:assert/strict";
import { test } from "node:test";

import { alarming, judge, pausesOf, rank } from "../../../src/monitor/src/ui/ranking.js";

// All times in these tests are in milliseconds.
const latency = (count, p50, p90 = p50, p99 = p90, max = p99) => ({ count, p50_us: 1000 * p50, p90_us: 1000 * p90, p99_us: 1000 * p99, max_us: 1000 * max });
const member = (name, recent, { server = "n1", silent = 0, ...faults } = {}) =>
  ({ name, server, responses: recent.count, waiting_us: 1000 * silent, last_minute: { errors: 0, unanswered: 0, late: 0, ...recent, ...faults } });
const quick = (name, more) => member(name, latency(1000, 3, 5, 25, 40), more);
const route = (server, peer, lag, rtt = lag) => ({ server, peer, name: `${server}>${peer}`, cids: [1], lag: 1e6 * lag, rtt: 1e6 * rtt });
const client = (name, cid, lag) => ({ name, cid, server: "n1", kind: "Client", lag: 1e6 * lag });
const pause = (server, length, ageSeconds = 1) => ({ type: "pause", server, paused_us: 1000 * length, ageSeconds });
const held = (waits_for, ageSeconds = 1) => ({ type: "held", server: "n1", cid: 2, name: "exchange", lag: 21e9, waits_for, ageSeconds });
const service = (p99, members) => ({ name: "price", p99: 1e6 * p99, members });
const consumer = ({ ack = 5, job, backlog, ...more }) => ({
  name: "billing", account: "A", stream: "ORDERS", server: "n1", ack_pending: 1, ack_latency: latency(ack && 100, ack), workers: [],
  oldest_job: job && { age_us: 1000 * job }, oldest_pending_us: 1000 * backlog, ...more,
});
const stream = (commit) => ({ name: "ORDERS", account: "A", leader: "n1", members: [{ name: "n1" }, { name: "n2" }], commit_latency: latency(100, commit) });

function ranked({ incidents = [], services = [], consumers = [], ...more }) {
  const pauses = pausesOf(incidents);
  return rank({
    clients: [], routes: [], gateways: [], leafs: [], streams: [], servers: [], incidents, ...more,
    services: services.map((row) => ({ ...row, members: judge(row.members, pauses) })),
    consumers: consumers.map((row) => ({ ...row, workers: judge(row.workers, pauses, row) })),
  });
}

const label = (entry) => entry.row.name ?? `${entry.servers[0]} paused`;
const accused = (members) => members.filter(({ verdict }) => verdict).map(({ name, verdict }) => `${name} ${verdict.label}`);
const describe = (entry) => [label(entry), entry.cause && `< ${label(entry.cause)}`, ...accused(entry.suspects ?? [])].filter(Boolean).join(" ");

const bothSides = [member("near", latency(500, 5)), member("far", latency(9, 5), { server: "n2" })];

// A situation, the rows of "Slow now", and those that the header has.
for (const [name, sources, rows, header] of [
  ["a narrow route comes before its idle direction and the jobs in it",
    { routes: [route("n2", "n1", 0, 4100), route("n1", "n2", 4000, 3000)], consumers: [consumer({ ack: 3000, job: 4500, workers: bothSides })] },
    ["n1>n2", "billing < n1>n2", "n2>n1 < n1>n2"], ["n1>n2"]],
  ["a narrow route explains a backlog that is far older than its lag",
    { routes: [route("n1", "n2", 2000)], consumers: [consumer({ ack: 2000, backlog: 90_000, workers: bothSides })] },
    ["n1>n2", "billing < n1>n2"], ["n1>n2"]],
  ["a route that has recovered still explains the last minute",
    { routes: [{ ...route("n1", "n2", 0, 0.2), peakLag: 4e9 }], consumers: [consumer({ ack: 3000, workers: bothSides })] },
    ["n1>n2", "billing < n1>n2"], []],
  ["two congested directions are two causes", { routes: [route("n1", "n2", 4000, 7000), route("n2", "n1", 3600, 6900)] }, ["n1>n2", "n2>n1"], ["n1>n2", "n2>n1"]],
  ["a route does not explain workers that take their time",
    { routes: [route("n1", "n2", 2000)], consumers: [consumer({ ack: 109, backlog: 78_000, workers: [member("only", latency(400, 100))] })] },
    ["billing", "n1>n2"], ["billing", "n1>n2"]],
  ["neither a route nor a pause explains a consumer without workers",
    { routes: [route("n1", "n2", 2000)], incidents: [pause("n1", 900)], consumers: [consumer({ ack: 0, backlog: 600_000 })] },
    ["billing", "n1>n2", "n1 paused"], ["billing", "n1>n2", "n1 paused"]],
  ["a route explains a commit, and the commit a consumer",
    { routes: [route("n1", "n2", 1500), route("n3", "n4", 1400)], streams: [stream(1600)], consumers: [consumer({ ack: 1550 })] },
    ["n1>n2", "ORDERS < n1>n2", "billing < ORDERS", "n3>n4"], ["n1>n2", "n3>n4"]],
  ["a disk explains a commit", { streams: [stream(300)], servers: [{ name: "n2", fsync: 280e6 }, { name: "n9", fsync: 20e6 }] }, ["n2", "ORDERS < n2", "n9"], []],
  ["a paused consumer is not behind", { consumers: [consumer({ ack: 0, backlog: 600_000, paused: true })] }, [], []],
  ["long jobs are ranked, but no problem", { consumers: [consumer({ ack: 0, job: 90_000, workers: [member("w", latency(0, 0), { silent: 90_000 })] })] }, ["billing"], []],
  ["a long job of a consumer on nats-server accuses nobody",
    { consumers: [consumer({ ack: 0, workers: [member("w", latency(2, 20_000), { silent: 15_000 })] })] }, [], []],
  ["the only worker stays named after its job has expired",
    { consumers: [consumer({ ack: 0, backlog: 70_000, workers: [member("w", latency(0, 0), { silent: 70_000 })] })] }, ["billing w hangs"], ["billing"]],
  ["a long job has until its ack wait to say that it is in progress",
    { consumers: [consumer({ job: 14_000, workers: [quick("a"), quick("b", { silent: 14_000 })] })] }, ["billing"], []],
  ["a worker hangs after that", { consumers: [consumer({ job: 20_000, workers: [quick("a"), quick("b", { silent: 31_000 })] })] }, ["billing b hangs"], ["billing"]],
  ["it stays named when another worker has done its job",
    { streams: [stream(40)], consumers: [consumer({ ack_pending: 0, workers: [quick("a"), quick("b", { silent: 40_000 })] })] }, ["billing b hangs", "ORDERS"], ["billing"]],
  ["but not for ever", { consumers: [consumer({ ack_pending: 0, workers: [quick("a"), quick("b", { silent: 100_000 })] })] }, ["billing"], []],
  ["a service whose members are all slow is a problem", { services: [service(1500, [member("a", latency(40, 1500)), member("b", latency(40, 1500))])] }, ["price"], ["price"]],
  ["a slow member comes before the service that calls it",
    { services: [{ ...service(1520, [member("a", latency(40, 1520))]), name: "front" }, service(1500, [quick("a"), member("b", latency(40, 1500))])] },
    ["price b slow", "front"], ["price", "front"]],
  ["a slow worker comes before a consumer that nobody reads",
    { consumers: [consumer({ name: "nightly", ack: 0, backlog: 7_200_000, isAbandoned: true }), consumer({ workers: [quick("a"), member("b", latency(30, 2000))] })] },
    ["billing b slow", "nightly"], ["billing", "nightly"]],
  ["a paused server is the cause of what it has measured",
    { incidents: [1, 6, 11, 16].map((age) => pause("n2", 950, age)), routes: [route("n1", "n2", 0, 1100)], services: [service(960, [quick("a"), member("b", latency(1000, 3, 600, 960), { server: "n2" })])] },
    ["n2 paused", "n1>n2 < n2 paused", "price < n2 paused"], ["n2 paused"]],
  ["the clients of a paused server are not named", { incidents: [pause("n1", 950)], clients: [client("fine", 7, 990), client("stopped", 8, 9000)] }, ["stopped", "n1 paused"], ["stopped", "n1 paused"]],
  ["one pause does not excuse a slow median",
    { incidents: [pause("n1", 200)], services: [service(320, [quick("a"), member("b", latency(40, 300))])] }, ["price b slow", "n1 paused"], []],
  ["one short pause is ranked, but no problem", { incidents: [pause("n1", 150), pause("n2", 5000, 100)] }, ["n1 paused"], []],
  ["many short pauses are a problem", { incidents: [...Array(20).keys()].map((age) => pause("n1", 300, age)) }, ["n1 paused"], ["n1 paused"]],
  ["a held publisher follows what it waits for",
    { incidents: [held({ kind: "Client", cid: 7 }), held({ kind: "Client", cid: 8 }, 11)], clients: [client("other", 8, 5000), client("archive", 7, 1300)] },
    ["archive", "exchange < archive", "other"], ["archive", "exchange", "other"]],
  ["a publisher that waits for JetStream stands alone", { incidents: [held({ kind: "JetStream" })] }, ["exchange"], ["exchange"]],
  ["a publisher that was released is forgotten", { incidents: [held({ kind: "JetStream" }, 20)] }, [], []],
  ["a delayed acknowledgement is no lag", { clients: [client("fine", 7, 44)], routes: [route("n1", "n2", 40, 0.3)] }, [], []],
  ["a hung member of a quick service comes first",
    { streams: [stream(20)], services: [service(0.3, [member("a", latency(900, 0.1)), member("b", latency(0, 0), { silent: 9000, unanswered: 8 })])] },
    ["price b hangs", "ORDERS"], ["price"]],
  ["a service that fails at once comes first",
    { streams: [stream(20)], services: [service(0.3, [member("a", latency(900, 0.1), { errors: 900 })])] }, ["price a failing", "ORDERS"], []],
]) {
  test(name, () => {
    const entries = ranked(sources);
    assert.deepEqual([entries.map(describe), alarming(entries).map(label)], [rows, header]);
  });
}

const three = (recent, faults) => ["a", "b", "c"].map((name) => member(name, recent, faults));

for (const [name, members, expected] of [
  ["equal members", three(latency(1000, 3, 5, 200)), []],
  ["one slow response", [quick("a"), member("b", latency(1, 5000))], []],
  ["one slow response among ten", [quick("a"), member("b", latency(10, 3, 4, 5000))], []],
  ["three slow responses", [member("a", latency(5, 5)), member("b", latency(6, 5)), member("c", latency(3, 400))], ["c slow"]],
  ["a slow quarter", [quick("a"), quick("b"), member("c", latency(100, 3, 200, 201))], ["c slow"]],
  ["a slow fiftieth", [quick("a"), member("b", latency(1000, 3, 5, 900))], ["b slow"]],
  ["a service that is slow on a tenth of its requests", [member("a", latency(100, 3, 4, 300)), member("b", latency(100, 3, 290, 300))], []],
  ["a slow majority", [...three(latency(90, 319)), quick("d")], ["a slow", "b slow", "c slow"]],
  ["all fail", three(latency(50, 1), { errors: 50 }), ["a failing", "b failing", "c failing"]],
  ["a rare error", [quick("a", { errors: 5 }), member("b", latency(2, 1), { errors: 1 })], []],
  ["frequent errors", [quick("a", { errors: 200 }), quick("b")], ["a errors"]],
  ["late responses", [quick("a"), member("b", latency(20, 1800), { silent: 3000, unanswered: 22, late: 20 })], ["b slow"]],
  ["lost requests", [quick("a"), quick("b", { unanswered: 400 })], ["b unanswered"]],
  ["one lost request", [quick("a"), quick("b", { unanswered: 1, silent: 30_000 })], []],
  ["a group that never responds", three(latency(0, 0), { unanswered: 50, silent: 30_000 }), []],
]) {
  test(`verdicts: ${name}`, () => assert.deepEqual(accused(judge(members, new Map())), expected));
}
