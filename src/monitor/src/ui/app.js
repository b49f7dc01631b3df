// Polls the monitoring endpoints. Those that scan a table are polled less often as it grows, so that
// an open dashboard does not affect the latency that it shows.

import { Chart, LOGARITHMIC, quantilesBetween } from "./charts.js";
import {
  bytes, count, duration, element, parseDuration, show, showEmpty, showGraph, showTable,
} from "./view.js";

const TIMEOUT_MS = 4000;
const ROWS_MAX = 8;

const latency = new Chart("latency", ["p50", "p99", "p99.9"], duration, LOGARITHMIC);
const rates = new Chart("rates", ["in", "out"], count);
const stage = document.getElementById("stage");
stage.addEventListener("change", () => latency.clear());

// The previous responses, from which rates are computed.
const last = { varz: null, stages: new Map(), connections: new Map(), p99: NaN, assets: 0 };

async function get(path) {
  const response = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS), cache: "no-store" });
  // An unhealthy server explains itself in the body.
  if (!response.ok && path !== "healthz") throw new Error(`${path}: ${response.status}`);
  return response.json();
}

// Runs `update` while the page is visible. It may return the seconds until the next run.
async function poll(update) {
  for (;;) {
    const seconds = document.hidden ? 1 : await update().catch((error) => console.warn(error));
    await new Promise((resolve) => setTimeout(resolve, 1000 * (seconds ?? 1)));
  }
}

// The rate of a counter between two samples with a `now`; null after a restart.
function rate(before, after, field) {
  const seconds = (Date.parse(after.now) - Date.parse(before?.now)) / 1000;
  return seconds > 0 && after[field] >= before[field] ? (after[field] - before[field]) / seconds : null;
}

// Health checks and totals visit every stream, and on a follower every consumer.
const scanSeconds = () => Math.min(10, Math.max(1, last.assets / 2000));

async function updateHealth() {
  const health = await get("healthz").catch(() => null);
  const isOk = health?.status === "ok";
  const text = isOk ? "healthy" : (health?.error ?? health?.status ?? "server unreachable");
  show("health", element("span", { class: isOk ? "good" : "bad" }, `● ${text}`));
  document.body.classList.toggle("stale", health === null);
  return scanSeconds();
}

async function updateTotals() {
  const varz = await get("varz");
  const [inbound, outbound] = ["in_msgs", "out_msgs"].map((field) => rate(last.varz, varz, field));
  last.varz = varz;
  rates.push(Date.parse(varz.now), [inbound, outbound]);
  document.title = `${varz.server_name} · Ringmesh`;
  const cluster = varz.cluster?.name && `cluster ${varz.cluster.name}`;
  const facts = [varz.server_name.slice(0, 32), cluster, `${varz.ringmesh} on ${varz.io}`, `up ${varz.uptime}`];
  show("server", facts.filter(Boolean).join(" · "));
  const totals = {
    "Delivery p99": duration(last.p99),
    "Messages in": `${count(inbound ?? NaN)}/s`,
    "Messages out": `${count(outbound ?? NaN)}/s`,
    Connections: count(varz.connections),
    "Slow consumers": count(varz.slow_consumers),
    Memory: bytes(varz.mem),
  };
  const card = ([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value));
  show("totals", ...Object.entries(totals).map(card));
  return scanSeconds();
}

async function updateLatency() {
  const latencyz = await get("latencyz?buckets=1");
  const stages = new Map(latencyz.stages.map((stage) => [stage.stage, stage.buckets ?? []]));
  const quantiles = (name, which) => {
    const now = stages.get(name) ?? [];
    return quantilesBetween(last.stages.get(name) ?? now, now, which);
  };
  latency.push(Date.parse(latencyz.now), quantiles(stage.value, [0.5, 0.99, 0.999]));
  last.p99 = quantiles("delivery", [0.99])[0] ?? NaN;
  last.stages = stages;
}

async function updateCluster() {
  const routez = await get("routez?ping=1");
  const peers = (routez.mesh ?? []).map((peer) => {
    const routes = routez.routes.filter((route) => route.remote_id === peer.id);
    const rtts = routes.map((route) => parseDuration(route.rtt)).filter(Number.isFinite);
    // A route whose packets are dropped stays open until its keepalive times out.
    const silence = Math.max(...routes.map((route) => parseDuration(route.ringmesh.silence) || 0));
    const problem = peer.missing > 0 ? `${peer.missing} of ${peer.expected} missing` : silence > 0 && `silent for ${duration(silence)}`;
    return { name: peer.name || peer.url, label: problem || duration(Math.max(...rtts)), isBroken: Boolean(problem) };
  });
  if (peers.length === 0) return showEmpty("cluster", "This server has no peers.");
  showGraph("cluster", routez.server_name, peers.sort((a, b) => a.name.localeCompare(b.name)));
}

function describe(connection) {
  return `${connection.name || `${connection.ip}:${connection.port}`} (${connection.cid})`;
}

async function updateConnections() {
  const found = new Map();
  let total = 0;
  for (const sort of ["msgs_from", "msgs_to", "pending"]) {
    const connz = await get(`connz?auth=1&limit=${4 * ROWS_MAX}&sort=${sort}`);
    connz.connections.forEach((connection) => found.set(connection.cid, { ...connection, now: connz.now }));
    total = connz.total;
    if (connz.connections.length === total) break;
  }
  const all = [...found.values()].map((connection) => {
    const [sent, received] = ["in_msgs", "out_msgs"].map((field) => rate(last.connections.get(connection.cid), connection, field));
    return { ...connection, sent, received, nanos: parseDuration(connection.rtt) };
  });
  last.connections = found;
  const top = (order) => all.sort(order).slice(0, ROWS_MAX);
  const busiest = top((a, b) => b.sent + b.received - a.sent - a.received || a.cid - b.cid).map((connection) => [
    describe(connection), connection.account ?? "$G", count(connection.sent ?? NaN), count(connection.received ?? NaN), count(connection.subscriptions),
  ]);
  showTable("busiest", ["client", "account", ">published/s", ">received/s", ">subscriptions"], busiest, "No connections.");
  const slowest = top((a, b) => b.pending_bytes - a.pending_bytes || (b.nanos || 0) - (a.nanos || 0)).map((connection) => [
    describe(connection), connection.account ?? "$G", [bytes(connection.pending_bytes), connection.pending_bytes >= 1 << 20 ? "bad" : ""], duration(connection.nanos),
  ]);
  showTable("slowest", ["client", "account", ">pending", ">round trip"], slowest, "No connections.");
  return Math.max(2, total / 500);
}

async function updateIncidents() {
  const { incidents } = await get("slowz");
  const rows = incidents.map((incident) => [
    new Date(incident.time).toLocaleTimeString([], { hourCycle: "h23" }),
    incident.type === "stall" ? "stall" : [incident.type === "shed" ? "shed" : "closed", "bad"],
    describe(incident),
    incident.account ?? "",
    incident.cause,
    incident.subjects.map((subject) => subject.subject).join(", "),
    bytes(incident.pending_bytes),
  ]);
  const headings = ["time", "event", "client", "account", "bottleneck", "subjects", ">pending"];
  showTable("incidents", headings, rows, "None since the server started.");
}

function replicaState({ leader, replicas, behind }) {
  if (!leader) return ["no leader", "bad"];
  const problems = behind.map((replica) => `${replica.name} ${replica.offline ? "offline" : `lags ${count(replica.lag)}`}`);
  return [[`R${replicas}, leader ${leader}`, ...problems].join(", "), behind.length ? "bad" : "good"];
}

function streamRows(stream) {
  const name = stream.account === "$G" ? stream.name : `${stream.account} / ${stream.name}`;
  const nested = (text, lag = "", unacked = "") => Object.assign([text, "", "", lag, unacked, ""], { nested: true });
  // Only the leader knows the lag of consumers.
  const hidden = stream.consumer_count - stream.consumers.length;
  const more = stream.is_leader ? `${count(hidden)} more` : `${count(hidden)} on ${stream.leader || "its leader"}`;
  return [
    [name, count(stream.messages), bytes(stream.bytes), "", "", replicaState(stream)],
    ...stream.consumers.map((consumer) => nested(consumer.name, count(consumer.lag), count(consumer.unacked))),
    ...(hidden > 0 ? [nested(more)] : []),
  ];
}

async function updateStreams() {
  const { totals, streams } = await get("ui/streams");
  if (!totals) {
    showEmpty("streams", "JetStream is not enabled.");
    return 10;
  }
  last.assets = totals.streams + totals.consumers;
  const headings = ["stream, consumer", ">messages", ">size", ">lag", ">unacked", "replicas"];
  showTable("streams", headings, streams.flatMap(streamRows), "No streams.");
  return 2 * scanSeconds();
}

[updateHealth, updateLatency, updateTotals, updateCluster, updateConnections, updateIncidents, updateStreams].forEach(poll);
