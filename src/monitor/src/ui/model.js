// Polls `ui/data`, and merges the answers of all servers.
//
// A view calls `ask` for what it needs while it renders, and only that is polled. Tables are polled
// less often as they grow, so that an open dashboard does not affect the latency that it shows.

import { quantilesBetween } from "./charts.js";
import { byText, count, duration, parseDuration, plural } from "./view.js";

const TIMEOUT_MS = 5000;
// A server that leaves a question unanswered for this long counts as unavailable.
const SILENCE_MS = 2000;
const INTERVAL_MAX_SECONDS = 20;
const RETRY_MS = 300;
// A smaller lag degrades a stream only if two consecutive reports have it.
const BRIEF_LAG_MAX = 100;

// The polled questions by their query string.
const feeds = new Map();

// The latest answers to a question, one per server; null before the first response.
export function ask(topic, params = {}, seconds = 1) {
  const query = String(new URLSearchParams([["topic", topic], ...Object.entries(params).filter(([, value]) => value)]));
  if (!feeds.has(query)) feeds.set(query, { answers: null, polledAt: -Infinity });
  const feed = Object.assign(feeds.get(query), { isWanted: true, seconds: Math.min(seconds, INTERVAL_MAX_SECONDS) });
  return feed.answers;
}

// Runs `render`, and forgets the questions that it no longer asks.
export function collect(render) {
  for (const feed of feeds.values()) feed.isWanted = false;
  render();
  for (const [query, feed] of feeds) if (!feed.isWanted) feeds.delete(query);
}

// Sends the questions that are due, and calls `onResponse` with the query of each.
export function poll(onResponse) {
  for (const [query, feed] of feeds) {
    const isIncomplete = feed.answers?.some((answer) => isPending(answer) && answer.waiting_ms < SILENCE_MS);
    if (feed.isBusy || performance.now() < feed.polledAt + (isIncomplete ? RETRY_MS : 1000 * feed.seconds)) continue;
    Object.assign(feed, { isBusy: true, polledAt: performance.now() });
    load(query, feed).then(() => (feed.error = null), (error) => (feed.error = error)).finally(() => {
      feed.isBusy = false;
      onResponse(query);
    });
  }
}

async function load(query, feed) {
  // Unlike the page's own URL, this one has no credentials, which `fetch` would reject.
  const url = new URL(`ui/data?${query}`, location.origin + location.pathname);
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS), cache: "no-store" });
  if (!response.ok) throw new Error(`status ${response.status}`);
  const { server, servers } = await response.json();
  const earlier = new Map(feed.answers?.map((answer) => [answer.name, answer]));
  for (const answer of servers) {
    answer.isOrigin = answer.name === server;
    answer.at = answer.data?.now ? Date.parse(answer.data.now) : Date.now() - answer.age_ms;
    // Rates need the previous sample, and the server may have returned the same one again.
    const last = earlier.get(answer.name);
    answer.before = last?.data && Math.abs(answer.at - last.at) > 400 ? { data: last.data, at: last.at } : last?.before;
  }
  feed.answers = servers.sort((a, b) => byText(a.name, b.name));
}

const isPending = (answer) => answer.connected && answer.age_ms == null;

// Why the server of this page does not respond; undefined if it does.
export const originError = () => feeds.get("topic=varz")?.error;

// The rate of a counter between an answer and the previous one; NaN after a restart.
export function rate(answer, before, after) {
  return after >= before ? (after - before) / ((answer.at - answer.before.at) / 1000) : NaN;
}

// The sum of the values that are known; NaN if none is.
export function sum(rows, value) {
  const known = rows.map(value).filter(Number.isFinite);
  return known.length ? known.reduce((a, b) => a + b) : NaN;
}

export const matches = (search, ...names) => names.some((name) => String(name ?? "").toLowerCase().includes(search.toLowerCase()));
const keyOf = (...names) => JSON.stringify(names);
const index = (rows, key) => new Map((rows ?? []).map((row) => [key(row), row]));

const state = (tone, label, detail) => ({ tone, label, detail, rank: ["good", "muted", "warn", "bad"].indexOf(tone) });

function serverState(answer, health) {
  if (!answer.connected) return { ...state("bad", "offline", "is offline"), isDown: true };
  if (answer.error === "no response" || answer.waiting_ms >= SILENCE_MS) {
    return { ...state("bad", "not responding", "is connected, but does not respond"), isDown: true };
  }
  if (answer.error) return state("warn", "no data", `cannot be shown: ${answer.error}`);
  if (!answer.data || !health) return state("muted", "loading");
  return health.status === "ok" ? state("good", "healthy") : state("warn", "unhealthy", `is unhealthy: ${health.error ?? health.status}`);
}

// What keeps the applications of a stream from working, whatever the state of its replicas.
function faultStates({ rejection, broken_sources: sources, blocked_letters: letters } = {}) {
  const others = sources?.count > 1 ? `, and ${sources.count - 1} more` : "";
  return [
    rejection && state("bad", "rejects publishes", rejection),
    sources && state("bad", sources.is_mirror ? "broken mirror" : "broken source", `${sources.origin}: ${sources.error}${others}`),
    letters && { ...state("bad", "blocked dead letters", `${plural(letters.count, "message")} cannot be stored`), consumer: letters.consumer },
  ].filter(Boolean);
}

// nats-server reports no state, and lists only the peers that are connected.
function pairState({ state: name = "connected", missing, expected }) {
  return name === "partial" ? state("bad", `${missing} of ${expected} missing`) : linkState(name);
}

function linkState(name = "connected") {
  return state({ connected: "good", suspected: "warn" }[name] ?? "bad", name);
}

// The servers, and through its methods everything on them, as of one rendering.
export class Cluster {
  // Health checks and totals visit every stream, and on a follower every consumer.
  static replicatedStreams = 0;

  constructor() {
    const health = index(ask("healthz", {}, Math.max(2, Cluster.replicatedStreams / 1000)), (answer) => answer.name);
    const latency = index(ask("latencyz"), (answer) => answer.name);
    this.servers = (ask("varz") ?? []).map((answer) => {
      const status = serverState(answer, health.get(answer.name)?.data);
      const varz = status.isDown ? null : answer.data;
      // The counters of clients leave out replication and other traffic between servers.
      const traffic = (way, unit) => {
        const value = (sample) => sample?.[`${way}_client_${unit}`] ?? sample?.[`${way}_${unit}`];
        return rate(answer, value(answer.before?.data), value(varz));
      };
      return {
        name: answer.name, isRingmesh: answer.ringmesh, isOrigin: answer.isOrigin, state: status, varz,
        waits: ((varz && health.get(answer.name)?.data?.waits) ?? []).map((detail) => state("warn", "waiting stream", detail)),
        latency: varz && latency.get(answer.name),
        messagesIn: traffic("in", "msgs"), messagesOut: traffic("out", "msgs"),
        bytesIn: traffic("in", "bytes"), bytesOut: traffic("out", "bytes"),
      };
    });
    this.byName = index(this.servers, (server) => server.name);
    this.origin = this.servers.find((server) => server.isOrigin);
    this.hasJetStream = this.servers.some((server) => server.varz?.jetstream?.config);
    this.connectionCount = sum(this.servers, (server) => server.varz?.connections);
    Cluster.replicatedStreams = Math.max(0, ...this.servers.map((server) => server.varz?.jetstream?.stats?.ha_assets ?? 0));
  }

  isDown(name) {
    return Boolean(this.byName.get(name)?.state.isDown);
  }

  // The answers that have data. Those of unavailable servers are outdated, and left out.
  answers(topic, params, seconds) {
    const all = ask(topic, params, seconds);
    const usable = (all ?? []).filter((answer) => answer.data && !this.isDown(answer.name));
    const others = (all ?? []).filter((answer) => !answer.data && !this.isDown(answer.name));
    return Object.assign(usable, { isLoading: !all || others.some(isPending), failed: others.filter((answer) => answer.error) });
  }

  // Merges the rows that `rowsOf` finds in each answer.
  rows(topic, params, seconds, rowsOf) {
    const answers = this.answers(topic, params, seconds);
    const rows = answers.flatMap((answer) => rowsOf(answer).map((row) => ({ ...row, server: answer.name })));
    const omitted = sum(answers, (answer) => answer.data.omitted) || 0;
    return Object.assign(rows, { isLoading: answers.isLoading, failed: answers.failed, omitted, answers });
  }

  // Percentiles of a stage since the previous poll.
  latency(stage, servers = this.servers) {
    const buckets = (data) => data.stages.find((candidate) => candidate.stage === stage)?.buckets ?? [];
    const sampled = servers.map((server) => server.latency).filter((answer) => answer?.data && answer.before);
    return quantilesBetween(sampled.map(({ before, data }) => [buckets(before.data), buckets(data)]), [0.5, 0.99, 0.999]);
  }

  // One row for each server and each of its peers.
  routes() {
    return this.rows("routez", {}, this.servers.length > 9 ? 5 : 1, (answer) => {
      const { routes, mesh } = answer.data;
      const before = index(answer.before?.data.routes, (route) => route.rid);
      // nats-server lists only the routes that exist.
      const peers = mesh ?? [...index(routes, (route) => route.remote_id).values()].map((route) => ({ id: route.remote_id, name: route.remote_name }));
      return peers.map((peer) => {
        const own = routes.filter((route) => route.remote_id === peer.id);
        const traffic = (field) => sum(own, (route) => rate(answer, before.get(route.rid)?.[field], route[field]));
        return {
          peer: peer.name || peer.url, state: pairState(peer), stateSeconds: (Date.parse(answer.data.now) - Date.parse(peer.since)) / 1000,
          connections: own.length, rtt: Math.min(...own.map((route) => parseDuration(route.rtt)).filter(Number.isFinite)),
          pending: sum(own, (route) => route.pending_size), sent: traffic("out_msgs"), bytesSent: traffic("out_bytes"),
          compression: own[0]?.compression,
        };
      });
    });
  }

  // One row for each server and each remote cluster that it is connected to, or should be.
  gateways() {
    if (!this.servers.some((server) => server.varz?.gateway?.name)) return [];
    return this.rows("gatewayz", {}, 2, (answer) => {
      const [outbound, inbound, before] = [answer.data.outbound_gateways, answer.data.inbound_gateways, answer.before?.data.outbound_gateways]
        .map((byCluster) => new Map(Object.entries(byCluster ?? {})));
      const configured = this.byName.get(answer.name)?.varz?.gateway?.gateways?.map((gateway) => gateway.name) ?? [];
      const clusters = [...new Set([...configured, ...outbound.keys(), ...inbound.keys()])].filter((name) => name !== answer.data.name);
      return clusters.map((cluster) => {
        const connection = outbound.get(cluster)?.connection;
        return {
          cluster, connection, inbound: inbound.get(cluster)?.length ?? 0,
          state: linkState(connection ? outbound.get(cluster).state : "not connected"),
          sent: rate(answer, before.get(cluster)?.connection.out_msgs, connection?.out_msgs),
        };
      });
    });
  }

  leafs() {
    if (!this.servers.some((server) => server.varz?.leafnodes > 0)) return [];
    return this.rows("leafz", {}, this.scanSeconds(), (answer) => {
      const before = index(answer.before?.data.leafs, (leaf) => leaf.id);
      return (answer.data.leafs ?? []).map((leaf) => ({
        ...leaf,
        state: linkState(leaf.state),
        received: rate(answer, before.get(leaf.id)?.in_msgs, leaf.in_msgs),
        sent: rate(answer, before.get(leaf.id)?.out_msgs, leaf.out_msgs),
      }));
    });
  }

  // The interval of questions that scan all connections.
  scanSeconds() {
    return Math.max(2, ...this.servers.map((server) => (server.varz?.connections ?? 0) / 1000));
  }

  connections(params) {
    const rows = this.rows("connz", params, this.scanSeconds(), (answer) => {
      const before = index(answer.before?.data.connections, (connection) => connection.cid);
      const isMatch = ({ name, account, authorized_user, mqtt_client, ip, port, cid }) =>
        answer.ringmesh || matches(params.search ?? "", name, account, authorized_user, mqtt_client, `${ip}:${port}`, cid);
      return (answer.data.connections ?? []).filter(isMatch).map((connection) => ({
        ...connection,
        now: answer.data.now,
        published: rate(answer, before.get(connection.cid)?.in_msgs, connection.in_msgs),
        received: rate(answer, before.get(connection.cid)?.out_msgs, connection.out_msgs),
      }));
    });
    rows.omitted = sum(rows.answers, ({ data }) => data.total - data.num_connections) || 0;
    return rows;
  }

  incidents(server) {
    return this.rows("slowz", { server }, 3, (answer) => answer.data.incidents);
  }

  // One row for each service. Percentiles cannot be merged, so they are those of the slowest server.
  services() {
    const merged = new Map();
    const rows = this.rows("servicez", {}, 2, (answer) => {
      const key = (service) => keyOf(service.account, service.subject, service.queue);
      const before = index(answer.before?.data.services, key);
      return answer.data.services.map((service) => ({ ...service, key: key(service), rate: rate(answer, before.get(key(service))?.responses, service.responses) }));
    });
    for (const row of rows) merged.set(row.key, [...(merged.get(row.key) ?? []), row]);
    const services = [...merged.values()].map((parts) => ({
      ...parts[0],
      responses: sum(parts, (part) => part.responses), unanswered: sum(parts, (part) => part.unanswered), rate: sum(parts, (part) => part.rate),
      p50: 1000 * Math.max(...parts.map((part) => part.p50_us)), p99: 1000 * Math.max(...parts.map((part) => part.p99_us)),
    }));
    return Object.assign(services, { isLoading: rows.isLoading });
  }

  // The streams of the catalog, with the state that their leaders report.
  streams(params = {}) {
    if (!this.hasJetStream) return [];
    const keeper = [this.origin, ...this.servers].find((server) => server?.isRingmesh && server.varz?.jetstream?.config);
    const catalog = keeper ? this.rows("catalog", { ...params, server: keeper.name }, 5, (answer) => answer.data.rows) : [];
    const reports = this.rows("streams", params, Math.max(1, catalog.length / 500), (answer) => {
      const before = index(answer.before && streamRows(answer.name, answer.before.data, params), (row) => keyOf(row.account, row.name));
      const growth = (row) => rate(answer, before.get(keyOf(row.account, row.name))?.last_seq, row.last_seq);
      const earlier = (row) => before.get(keyOf(row.account, row.name))?.followers;
      return streamRows(answer.name, answer.data, params).map((row) => ({ ...row, rate: growth(row), earlier: earlier(row) }));
    });
    const found = new Map(catalog.map((placement) => [keyOf(placement.account, placement.name), { placement }]));
    for (const report of reports) {
      const key = keyOf(report.account, report.name);
      const other = found.get(key)?.report;
      // A deposed leader may not know it yet, but its successor has the later messages.
      const isBetter = !other || (Boolean(report.followers) - Boolean(other.followers) || report.last_seq - other.last_seq) > 0;
      if (isBetter) found.set(key, { ...found.get(key), report });
    }
    const complete = new Set(reports.answers.filter((answer) => !answer.data.omitted).map((answer) => answer.name));
    const rows = [...found.values()].map((parts) => this.stream(parts, complete));
    const omitted = Math.max(catalog.omitted ?? 0, reports.omitted);
    return Object.assign(rows, { isLoading: reports.isLoading || catalog.isLoading, failed: reports.failed, omitted });
  }

  // A leader notices a dead follower only after a timeout, so the state of the servers overrides
  // its report. `complete` has the servers that have reported all their streams.
  stream({ placement, report }, complete) {
    const leader = report?.followers ? report.server : null;
    const followers = index(report?.followers, (follower) => follower.name);
    const names = leader ? [leader, ...followers.keys()] : (placement?.servers ?? [report.server]);
    const members = [...new Set(names)].sort(byText).map((name) => {
      const follower = followers.get(name);
      if (this.isDown(name) || follower?.offline) return { name, state: state("bad", "offline") };
      if (!follower) return { name, state: name === leader ? state("good", "leader") : state("muted", "unknown") };
      const behind = follower.lag > 0 ? `${count(follower.lag)} behind` : "catching up";
      // The followers of a busy stream often trail by a few entries for a moment.
      const isBrief = follower.lag < BRIEF_LAG_MAX && report.earlier?.some((earlier) => earlier.name === name && earlier.current);
      return { name, lag: follower.lag ?? 0, state: follower.current ? state("good", "current") : state(isBrief ? "good" : "warn", behind) };
    });
    const row = { ...placement, ...report, leader, members };
    const online = members.filter((member) => member.state.tone !== "bad");
    const isImpaired = online.length < Math.max(members.length, row.replicas);
    const lacksLeader = !leader && (report || isImpaired) && online.every((member) => complete.has(member.name));
    if (2 * online.length <= members.length) row.state = state("bad", "unavailable");
    else if (lacksLeader) row.state = state("bad", "no leader");
    else if (isImpaired || members.some((member) => member.state.tone === "warn")) row.state = state("warn", "degraded");
    else row.state = leader ? state("good", "healthy") : state("muted", "unknown");
    row.replicaState = row.state;
    row.faults = faultStates(report?.faults);
    if (row.state.tone !== "bad") row.state = row.faults[0] ?? row.state;
    return row;
  }

  consumers(params, expected) {
    if (!this.hasJetStream) return [];
    return this.rows("consumers", params, Math.max(2, expected / 500), (answer) => {
      const key = (row) => keyOf(row.account, row.stream, row.name);
      const before = index(answer.before && consumerRows(answer.name, answer.before.data, params), key);
      const speed = (row) => rate(answer, before.get(key(row))?.delivered, row.delivered);
      return consumerRows(answer.name, answer.data, params).map((row) => ({ ...row, rate: speed(row) }));
    });
  }

  // Each server's description of its replica of a stream, in the format of `/jsz`.
  replicas(account, stream, consumer) {
    return this.rows("stream", { account, stream, consumer }, 1, ({ data }) => jszStreams(data, { account, stream }));
  }
}

// The streams of a `/jsz` response that pass the parameters `account` and `stream`.
function jszStreams(jsz, { account, stream }) {
  const accounts = (jsz.account_details ?? []).filter(({ id }) => !account || id === account);
  const all = accounts.flatMap(({ id, stream_detail }) => (stream_detail ?? []).map((detail) => ({ ...detail, account: id })));
  return all.filter(({ name }) => !stream || name === stream);
}

export const isLedBy = (server, { cluster }) => (cluster?.leader ?? (cluster?.name ? "" : server)) === server;

// nats-server answers with `/jsz`, which these two functions convert to the rows of Ringmesh.
function streamRows(server, data, params) {
  const isReported = (stream) => (isLedBy(server, stream) || !stream.cluster?.leader) && matches(params.search ?? "", stream.account, stream.name);
  return data.rows ?? jszStreams(data, params).filter(isReported).map((stream) => ({
    account: stream.account, name: stream.name, replicas: Math.max(1, (stream.cluster?.replicas?.length ?? 0) + isLedBy(server, stream)),
    messages: stream.state.messages, bytes: stream.state.bytes, last_seq: stream.state.last_seq, consumers: stream.state.consumer_count,
    followers: isLedBy(server, stream) ? (stream.cluster?.replicas ?? []) : null,
    faults: { broken_sources: brokenSources(stream) },
  }));
}

function brokenSources({ mirror, sources }) {
  const broken = [mirror, ...(sources ?? [])].filter((source) => source?.error);
  return broken[0] && { count: broken.length, is_mirror: Boolean(mirror), origin: broken[0].name, error: broken[0].error.description };
}

function consumerRows(server, data, params) {
  const convert = (stream) => (stream.consumer_detail ?? []).filter((consumer) => isLedBy(server, consumer)).map((consumer) => ({
    account: stream.account, stream: stream.name, name: consumer.name,
    pending: consumer.num_pending, ack_pending: consumer.num_ack_pending, redelivered: consumer.num_redelivered, waiting: consumer.num_waiting,
    delivered: consumer.delivered.consumer_seq, idle: (Date.parse(consumer.ts) - Date.parse(consumer.delivered.last_active)) / 1000,
  }));
  return data.rows ?? jszStreams(data, params).flatMap(convert).filter((row) => matches(params.search ?? "", row.account, row.stream, row.name));
}
