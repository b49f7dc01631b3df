// "Slow now", and the header's problems that are delays. Both put the entries of ranking.js into words.

import { loadingText } from "./feeds.js";
import { filtered } from "./model.js";
import { LATE_NANOS, alarming } from "./ranking.js";
import { ageNote, awaited, busyTable, clientLink, failureNotes, incidentTable, isSilent, serviceLink } from "./tables.js";
import { badge, card, duration, element, empty, exact, link, more, muted, name, note, percent, plural, table, toned } from "./view.js";

const RANKED_MAX = 20;
const EXCERPT = 5;
const SUSPECTS_MAX = 5;
// A link can explain thousands of consumers, which must not hide the next cause.
const SYMPTOMS_MAX = 5;

const consumerLink = ({ account, stream, name }) => link(["consumer", account, stream, name], `${stream} / ${name}`);
const stageLink = (stage) => ({ row }) => link(["server", row.name], row.name, { stage });
const lateLink = (label, peerOf) => ({ row, delay }) => ["slow", more("network", {}, label), ` from ${row.server} to ${peerOf(row)}: ${duration(delay)}`];
const isBehind = (entry) => [describe(entry).what(entry), ` is ${duration(entry.delay)} behind`];
const takes = (entry) => ["slow", ...mention(entry), `: ${entry.measure} ${duration(entry.delay)}`];

// For each kind of entry: its link, what is known about its `cause` if no other entry explains it,
// and the label and the description of its `problem`.
const KINDS = {
  Server: {
    what: ({ servers }) => link(["server", servers[0]]),
    cause: ({ row }) => `it could not run, ${plural(row.pauses.length, "time")} in the last minute: stopped, at its CPU limit, or on a busy host`,
    problem: ({ servers, delay }) => ["paused", link(["server", servers[0]]), ` could not run for ${duration(delay)}`],
  },
  Publisher: {
    what: ({ row }) => clientLink(row),
    cause: ({ row }) => ["waits for ", awaited(row)],
    problem: ({ row, delay }) => ["held publisher", clientLink(row), ` has waited ${duration(delay)} for `, awaited(row)],
  },
  Client: {
    what: ({ row }) => clientLink(row),
    cause: (entry) => backlog(entry) || (isSilent(entry.row) && "it has not answered a PING: it is busy, has stopped, or cannot be reached"),
    problem: (entry) => ["slow client", isBehind(entry)],
  },
  Route: {
    what: ({ row }) => more("network", { q: row.peer }, name(`${row.server} → ${row.peer}`)),
    cause: backlog,
    problem: lateLink("Routes", (row) => row.peer),
  },
  Gateway: {
    what: ({ row }) => more("network", { q: row.cluster }, name(`${row.server} → ${row.cluster}`)),
    cause: backlog,
    problem: lateLink("Gateway", (row) => row.cluster),
  },
  "Leaf node": { what: ({ row }) => clientLink(row, row.id), cause: backlog, problem: (entry) => ["slow leaf node", isBehind(entry)] },
  Service: {
    what: ({ row }) => serviceLink(row),
    cause: (entry) => suspects(entry) || (entry.row.members.length > 1 && muted("no member stands out")),
    problem: (entry) => ["slow service", serviceLink(entry.row), ": ", suspects(entry) || `${entry.measure} ${duration(entry.delay)}`],
  },
  Stream: { what: ({ row }) => link(["stream", row.account, row.name]), problem: takes },
  Consumer: {
    what: ({ row }) => consumerLink(row),
    cause: workers,
    problem: (entry) => ["slow consumer", isBehind(entry), [entry.cause ? null : workers(entry)].filter(Boolean).map((cause) => [": ", cause]).flat()],
  },
  Disk: { what: stageLink("fsync"), problem: takes },
  "Event loop": { what: stageLink("turn"), cause: () => muted("see the clients below"), problem: takes },
};

const describe = (entry) => KINDS[entry.kind];
const mention = (entry) => [`${entry.kind.toLowerCase()} `, describe(entry).what(entry)];

// What the latest incident of a connection knows: the bottleneck, and the share of each subject.
function backlog({ incident }) {
  if (!incident) return null;
  const known = incident.subjects.reduce((total, subject) => total + subject.pending_bytes, 0);
  const subjects = incident.subjects.map(({ subject, pending_bytes }) => `${subject} ${percent((100 * pending_bytes) / known)}`).join(", ");
  const bottleneck = { receiver: "it reads too slowly", network: "the network is too slow" }[incident.cause];
  return [bottleneck, bottleneck && subjects && "; ", subjects && ["waiting: ", name(subjects)]];
}

function suspects({ suspects: all }) {
  const one = (member, index) => {
    const { figure, delay } = member.verdict;
    return element("span", { class: "suspect" }, index > 0 && ", ", clientLink(member), " ", badge(member.state), figure && muted(` ${figure} ${duration(delay)}`));
  };
  return all.length > 0 && [...all.slice(0, SUSPECTS_MAX).map(one), all.length > SUSPECTS_MAX && muted(`, and ${exact(all.length - SUSPECTS_MAX)} more`)];
}

function workers(entry) {
  const { row, measure, delay } = entry;
  if (entry.suspects.length > 0) return suspects(entry);
  if (measure !== "oldest message" || delay < LATE_NANOS) return row.workers.length > 1 && muted("no worker stands out");
  const waiting = `${plural(row.pending, "message")} waiting`;
  return row.isAbandoned ? `nobody works for it; ${waiting}` : `its workers do not keep up; ${waiting}`;
}

export function slow({ cluster, ranking }) {
  const incidents = cluster.incidents();
  const others = cluster.servers.filter((server) => !server.isRingmesh).map((server) => server.name);
  return [
    card({ id: "slow", title: "Slow now", aside: muted("Percentiles are of the last minute") },
      ranking.entries.length === 0 && ranking.isLoading ? empty(loadingText()) : rankingTable(ranking.entries),
      others.length > 0 && note(`nats-server measures only round trips, so the clients, services and streams of ${others.join(", ")} are not ranked.`),
      ageNote(ranking.receivedAt), failureNotes(ranking.failed)),
    card({ id: "busy", title: "Clients that keep a shard busy", aside: more("connections", { sort: "busy" }) },
      busyTable(filtered(cluster.connections({ sort: "busy" }), (client) => client.busy_last_minute_us > 0), { limit: EXCERPT })),
    incidents.length > 0 && card({ id: "incidents", title: "Latest incidents", aside: more("incidents") }, incidentTable(incidents, { limit: EXCERPT })),
  ];
}

function rankingTable(all) {
  let symptoms = 0;
  const entries = all.filter((entry) => (symptoms = entry.cause ? symptoms + 1 : 0) <= SYMPTOMS_MAX);
  const hasAccounts = entries.some(({ row }) => row.account && row.account !== "$G");
  const what = (entry) => [
    element("span", { class: `kind muted ${entry.cause ? "symptom" : ""}` }, entry.kind), describe(entry).what(entry),
    hasAccounts && entry.row.account && element("span", { class: "tag" }, name(entry.row.account)),
  ];
  const delay = (entry) => [
    element("strong", {}, entry.delay >= LATE_NANOS ? toned("warn", duration(entry.delay)) : duration(entry.delay)), " ", muted(entry.measure ?? "now"),
    entry.peak > 2 * entry.delay && muted(`, lately ${duration(entry.peak)}`),
  ];
  const cause = (entry) => (entry.cause ? ["waits for ", mention(entry.cause)] : describe(entry).cause?.(entry));
  return table([
    { title: "What", cell: what },
    { title: "Delay", cell: delay },
    { title: "Server", cell: ({ servers }) => servers[0] && link(["server", servers[0]]), hide: 1 },
    { title: "Cause", cell: (entry) => element("span", { class: "cause" }, cause(entry)) },
  ], entries, { limit: RANKED_MAX, none: "Nothing takes longer than a millisecond." });
}

// One problem for each kind of delay, in the form of `findProblems`.
export function delayProblems(cluster, ranking) {
  // The routes to an unavailable server would only repeat that it is.
  const entries = alarming(ranking.entries).filter((entry) => entry.kind !== "Route" || !cluster.isDown(entry.row.peer));
  return [...Map.groupBy(entries, ({ kind }) => kind).values()].flatMap((ofKind) => {
    // Both directions of a long route are slow, and neither comes first.
    const shown = ofKind.slice(0, ofKind[0].kind === "Route" ? 2 : 1);
    const others = ofKind.length > shown.length && [", and ", more("slow", {}, `${exact(ofKind.length - shown.length)} more`)];
    return shown.map((entry) => {
      const [label, ...description] = describe(entry).problem(entry);
      return [{ tone: "warn", label, rank: 2 }, [description, entry === shown.at(-1) && others]];
    });
  });
}
