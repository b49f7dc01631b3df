// "Slow now": everything that has a latency, in one ranking, with who is behind it.
//
// The figures measure different things, but each is time that a message or a request waits. So the
// first rows are where to look, whatever their kind.

import { LATE_NANOS, filtered, highest, recent } from "./model.js";
import { INCIDENT_SECONDS, more } from "./pages.js";
import { busyTable, clientLink, failureNotes, incidentTable, serviceLink } from "./tables.js";
import { badge, card, duration, element, empty, link, muted, name, note, table, toned } from "./view.js";

const RANKED_MAX = 20;
const EXCERPT = 5;
// Lags are measured in milliseconds.
const DELAY_MIN_NANOS = 1e6;
// Finding a worker scans the connections of all servers, so it is done only for the first consumers.
const WORKERS_MAX = 3;

export function slow({ cluster, streams, consumerCount }) {
  const incidents = cluster.incidents();
  const clients = cluster.connections({ sort: "lag" });
  const services = cluster.services({ members: true });
  const consumers = cluster.consumers({}, consumerCount);
  const [routes, gateways, leafs] = [cluster.routes(), cluster.gateways(), cluster.leafs()];
  const current = filtered(incidents, (incident) => incident.ageSeconds < INCIDENT_SECONDS);
  const all = [
    ...clients.filter((client) => client.kind !== "Leafnode").map((client) => ({
      ...client, kind: "Client", what: clientLink(client), delay: client.lag, measure: "lag", cause: () => waiting(current, client, [client.cid]),
    })),
    ...routes.map((route) => linkEntry("Route", route, more("network", { q: route.peer }, name(`${route.server} → ${route.peer}`)), current)),
    ...gateways.map((gateway) => linkEntry("Gateway", gateway, more("network", { q: gateway.cluster }, name(`${gateway.server} → ${gateway.cluster}`)), current)),
    ...leafs.map((leaf) => linkEntry("Leaf node", leaf, clientLink(leaf, leaf.id), current)),
    ...services.map(serviceEntry),
    ...streams.map((stream) => streamEntry(cluster, stream)),
    ...consumers.map((consumer) => consumerEntry(cluster, consumer)),
    ...cluster.servers.flatMap((server) => [["Disk", "fsync"], ["Event loop", "turn"]].map(([kind, stage]) => ({
      kind, what: link(["server", server.name], server.name, { stage }), server: server.name,
      delay: cluster.recentLatency(stage, [server])[1], measure: `${stage} p99`, cause: () => stage === "turn" && muted("see the clients below"),
    }))),
  ];
  const ranked = all.filter((entry) => entry.delay >= DELAY_MIN_NANOS).sort((a, b) => b.delay - a.delay).slice(0, RANKED_MAX);
  for (const entry of ranked.filter(({ kind }) => kind === "Consumer").slice(WORKERS_MAX)) entry.cause = () => null;
  const sources = [clients, services, consumers, streams, routes, gateways, leafs];
  const isLoading = sources.some((rows) => rows.isLoading);
  const others = cluster.servers.filter((server) => !server.isRingmesh).map((server) => server.name);
  return [
    card({ id: "slow", title: "Slow now", aside: muted("Percentiles are of the last minute") },
      ranked.length === 0 && isLoading ? empty("Loading…") : ranking(ranked),
      others.length > 0 && note(`nats-server measures only round trips, so the clients, services and streams of ${others.join(", ")} are not ranked.`),
      failureNotes(sources.flatMap((rows) => rows.failed ?? []))),
    card({ id: "busy", title: "Clients that keep a shard busy", aside: more("connections", { sort: "busy" }) },
      busyTable(filtered(cluster.connections({ sort: "busy" }), (client) => client.busy_last_minute_us > 0), { limit: EXCERPT })),
    incidents.length > 0 && card({ id: "incidents", title: "Latest incidents", aside: more("incidents") }, incidentTable(incidents, { limit: EXCERPT })),
  ];
}

function ranking(entries) {
  const hasAccounts = entries.some((entry) => entry.account && entry.account !== "$G");
  const delay = (entry) => [element("strong", {}, entry.delay >= LATE_NANOS ? toned("warn", duration(entry.delay)) : duration(entry.delay)), " ", muted(entry.measure)];
  return table([
    { title: "What", cell: (entry) => [element("span", { class: "kind muted" }, entry.kind), entry.what, hasAccounts && entry.account && element("span", { class: "tag" }, name(entry.account))] },
    { title: "Delay", cell: delay },
    { title: "Server", cell: (entry) => entry.server && link(["server", entry.server]), hide: 1 },
    { title: "Cause", cell: (entry) => element("span", { class: "cause" }, entry.cause()) },
  ], entries, { limit: RANKED_MAX, none: "Nothing takes longer than a millisecond." });
}

// What the latest incident of one of these connections knows.
function waiting(incidents, { server }, cids) {
  const incident = incidents.find((candidate) => candidate.server === server && cids.includes(candidate.cid));
  if (!incident) return null;
  const subjects = incident.subjects.map(({ subject }) => subject).join(", ");
  const bottleneck = { receiver: "it reads too slowly", network: "the network is too slow" }[incident.cause];
  return [bottleneck, bottleneck && subjects && "; ", subjects && ["waiting: ", name(subjects)]];
}

function linkEntry(kind, row, what, incidents) {
  const cause = () => waiting(incidents, row, row.cids);
  return { kind, what, server: row.server, account: row.account, delay: row.delay, measure: row.delay === row.lag ? "lag" : "round trip", cause };
}

// A queue group gives a slow member fewer requests, so the service's own p99 can hide it.
function serviceEntry(service) {
  const [worst] = service.members.filter((member) => member.state.rank > 1).sort((a, b) => (b.p50 || 0) - (a.p50 || 0));
  const cause = () => (worst ? [clientLink(worst), " ", badge(worst.state), worst.p50 > 0 && muted(` median ${duration(worst.p50)}`)] : service.members.length > 1 && muted("no member stands out"));
  const only = service.members.length === 1 && service.members[0];
  return {
    kind: "Service", what: serviceLink(service), account: service.account, server: (worst || only).server,
    delay: highest([service.p99, worst?.p99]), measure: "response p99", cause: () => cause() || (only && clientLink(only)),
  };
}

// A commit waits for the disk and for followers. Either is named if it explains half of the delay.
function streamEntry(cluster, stream) {
  const delay = recent(stream.commit_latency, "p99");
  const cause = () => {
    const isMember = (server) => stream.members.some((member) => member.name === server);
    const routes = cluster.routes().filter((route) => route.server === stream.leader && isMember(route.peer));
    const suspects = [
      ...routes.map((route) => [route.delay, more("network", { q: route.peer }, name(`the route to ${route.peer}`))]),
      ...cluster.servers.filter((server) => isMember(server.name)).map((server) =>
        [cluster.recentLatency("fsync", [server])[1], link(["server", server.name], `the disk of ${server.name}`, { stage: "fsync" })]),
    ];
    const [first] = suspects.filter(([own]) => 2 * own >= delay).sort(([a], [b]) => b - a);
    return first && [muted("perhaps "), first[1], muted(`, ${duration(first[0])}`)];
  };
  return { kind: "Stream", what: link(["stream", stream.account, stream.name]), account: stream.account, server: stream.leader, delay, measure: "commit p99", cause };
}

function consumerEntry(cluster, consumer) {
  const [ack, job] = [recent(consumer.ack_latency, "p99"), 1000 * consumer.oldest_job?.age_us];
  const cause = () => {
    // A job that has only just begun says nothing about who is slow.
    if (job < recent(consumer.ack_latency, "p50") || job < DELAY_MIN_NANOS) return null;
    const { client } = cluster.worker(consumer.account, consumer.oldest_job);
    return client && [clientLink(client), muted(` has had a job for ${duration(job)}`)];
  };
  return {
    kind: "Consumer", what: link(["consumer", consumer.account, consumer.stream, consumer.name], `${consumer.stream} / ${consumer.name}`),
    account: consumer.account, server: consumer.server, delay: highest([ack, job]), measure: job > (ack || 0) ? "oldest job" : "ack p99", cause,
  };
}
