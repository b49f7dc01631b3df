// Decides who is slow, and what is only waiting for something else. "Slow now", the header and the
// tables of members all show these results.
//
// It imports nothing, so that a test can run it without a browser. Times are in nanoseconds, and
// NaN means unknown. The rows are those of model.js.

const MS = 1e6;
// A connection that is this late is a problem. `/slowz` has the same limit.
export const LATE_NANOS = 1000 * MS;
const DELAY_MIN = 1 * MS;
// A delayed TCP acknowledgement counts as lag. It takes 40 ms, and up to 200 ms outside Linux.
const LINK_LAG_MIN = 50 * MS;
const CLIENT_LAG_MIN = 250 * MS;
// The server's last minute has 30 to 60 seconds.
const MINUTE_MIN = 30_000 * MS;
// An incident explains a percentile for as long as the server's last minute can contain it.
const MEMORY_SECONDS = 62;
// `/slowz` repeats a lasting `lag` every 30 s, and a lasting `held` every 10 s.
const INCIDENT_SECONDS = 35;
const HELD_SECONDS = 15;
// Shorter pauses are ranked, but happen now and then on any shared host.
const PAUSED_ALARMING = { once: 500 * MS, together: 3000 * MS };

// A member is slow if its `figure` is `SLOWER` times the `peers` figure of the fastest others, and
// `margin` more. It needs `samples` responses, so that two of them decide, and the others need
// `peerSamples` together. Their figure is a higher percentile, or else a service whose requests are
// slow now and then would accuse whichever member has been unlucky.
const SLOWER = 3;
const SLOWNESS = [
  { figure: "p50", samples: 20, peers: "p90", peerSamples: 20, margin: 5 * MS },
  { figure: "p50", samples: 3, peers: "p90", peerSamples: 8, margin: 50 * MS },
  { figure: "p50", samples: 2, peers: "p90", peerSamples: 8, margin: 500 * MS },
  { figure: "p90", samples: 10, peers: "p99", peerSamples: 50, margin: 50 * MS },
  { figure: "p99", samples: 500, peers: "max", peerSamples: 500, margin: 100 * MS },
];
// The share of the responses that are above each percentile.
const TAILS = { p50: 0.5, p90: 0.1, p99: 0.01 };
// Errors and lost requests accuse a member from this number, and from this share of its requests.
const FAULTS_MIN = { count: 3, share: 0.1 };
// A worker often has only one job, so it hangs only after a long silence. While that job may still
// be its own, that is the default `ack_wait`, within which a long job says "in progress".
const JOB_SILENCE_MIN = { expired: 10_000 * MS, pending: 30_000 * MS };

const most = (values) => values.filter(Number.isFinite).reduce((a, b) => Math.max(a, b), 0);
const total = (values) => values.reduce((a, b) => a + b, 0);
const figureOf = (summary, figure) => (summary?.count > 0 ? 1000 * summary[`${figure}_us`] : NaN);
const accountsFor = (part, whole) => whole > 0 && 2 * part >= whole;

// Requests that got no response. If most of the overdue ones got it in the end, the rest are
// probably still being worked on.
export const lostRequests = ({ unanswered = 0, late = 0 } = {}) => (2 * late < unanswered ? unanswered - late : 0);

// The pauses of the last minute, by server.
export const pausesOf = (incidents) => Map.groupBy(incidents.filter(({ type, ageSeconds }) => type === "pause" && ageSeconds < MEMORY_SECONDS), ({ server }) => server);

// The pauses of one second add up for a client.
const lengthOf = (pause) => 1000 * pause.paused_us;

// A member is timed by its server, whose pauses therefore count as the member's. Each delays the
// response that is under way, and its share of the others. Returns whether they are enough to have
// caused the verdict.
function isExcused(member, { figure, delay }, pauses = []) {
  const { count = 0 } = member.last_minute ?? {};
  const long = pauses.map(lengthOf).filter((length) => accountsFor(length, delay));
  return long.length > 0 && total(long.map((length) => 1 + (count * length) / MINUTE_MIN)) >= count * (TAILS[figure] ?? 0);
}

// Gives each of the members of a service, or of the workers of a `consumer`, a `verdict` if the
// last minute has evidence against it: `{ label, figure, delay }`.
export function judge(members, pauses, consumer) {
  const recent = (member) => member.last_minute ?? {};
  const baselines = SLOWNESS.map((test) => {
    const known = members.filter((member) => recent(member).count > 0);
    let samples = 0;
    const figures = known.map((member) => [figureOf(recent(member), test.peers), recent(member).count]).sort(([a], [b]) => a - b);
    return figures.find(([, count]) => (samples += count) >= test.peerSamples)?.[0];
  });
  const longest = most(members.map((member) => figureOf(recent(member), "max")));
  const isAnyReliable = members.some((member) => recent(member).count > 0 && lostRequests(recent(member)) === 0);
  const verdicts = (member) => {
    const { count = 0, errors = 0 } = recent(member);
    const [lost, silence] = [lostRequests(recent(member)), 1000 * member.waiting_us];
    const isFrequent = (faults) => faults >= FAULTS_MIN.count && faults >= FAULTS_MIN.share * (count + lost);
    // Where jobs take minutes, so does the silence. Such a worker hangs once its job has expired,
    // and so waits for a worker again. nats-server reports neither jobs nor waiting messages.
    const hasExpired = consumer && !consumer.oldest_job && consumer.oldest_pending_us > 0;
    // Once another worker has done the expired job, it is evidence for a minute more.
    const owesJob = consumer?.ack_pending > 0 || silence < JOB_SILENCE_MIN.pending + 1000 * MS * MEMORY_SECONDS;
    const hangs = consumer
      ? owesJob && (hasExpired ? silence >= JOB_SILENCE_MIN.expired : silence >= JOB_SILENCE_MIN.pending && longest > 0 && silence > SLOWER * longest)
      : lost >= 2 && silence >= LATE_NANOS && silence > SLOWER * most([figureOf(recent(member), "max")]) && members.some(({ responses }) => responses > 0);
    const slow = SLOWNESS.map(({ figure, samples, margin }, index) => {
      const delay = figureOf(recent(member), figure);
      return count >= samples && delay > SLOWER * baselines[index] && delay > baselines[index] + margin && { label: "slow", figure, delay };
    });
    return [
      hangs && { label: "hangs", figure: "silent for", delay: silence },
      isFrequent(errors) && 2 * errors >= count && { label: "failing" },
      ...slow,
      isFrequent(lost) && isAnyReliable && { label: "unanswered" },
      isFrequent(errors) && { label: "errors" },
    ];
  };
  const isOwn = (member) => (verdict) => verdict && !isExcused(member, verdict, pauses.get(member.server));
  return members.map((member) => ({ ...member, verdict: verdicts(member).find(isOwn(member)) }));
}

const suspectsOf = (members) => members.filter(({ verdict }) => verdict).sort((a, b) => (b.verdict.delay ?? 0) - (a.verdict.delay ?? 0));

// The highest of some delays, each with its name.
const worst = (measures) => Object.entries(measures).reduce((found, [measure, delay]) => (delay > found.delay ? { measure, delay } : found), { delay: 0 });

// The entries of each source. An entry has:
//
// - `kind`, `row`, its `delay` and the `measure` of that;
// - `servers`, whose pauses can delay it, the first being where it is;
// - `peak`, if its delay has been higher in the last minute;
// - `suspects`, the members or workers with a verdict;
// - `isAlarming`, unless that is simply so from a delay of a second.
const SOURCES = {
  pauses: ({ incidents }) => [...pausesOf(incidents)].map(([server, pauses]) => {
    const current = pauses.filter(({ ageSeconds }) => ageSeconds < INCIDENT_SECONDS).map(lengthOf);
    const isAlarming = most(current) >= PAUSED_ALARMING.once || total(current) >= PAUSED_ALARMING.together;
    return { kind: "Server", row: { pauses }, servers: [server], delay: most(pauses.map(lengthOf)), measure: "paused", isAlarming };
  }),
  publishers: ({ incidents }) => {
    const held = incidents.filter(({ type, ageSeconds }) => type === "held" && ageSeconds < HELD_SECONDS).sort((a, b) => a.ageSeconds - b.ageSeconds);
    return [...Map.groupBy(held, ({ server, cid }) => `${cid} ${server}`).values()].map(([row]) => ({ kind: "Publisher", row, servers: [row.server], delay: row.lag, measure: "held" }));
  },
  clients: ({ clients, incidents }) => clients.filter((row) => row.kind !== "Leafnode" && row.lag >= CLIENT_LAG_MIN)
    .map((row) => ({ kind: "Client", row, servers: [row.server], cids: [row.cid], delay: row.lag, measure: "lag", incident: incidentsOf(incidents, row.server, [row.cid])[0] })),
  links: ({ routes, gateways, leafs, incidents }) => [["Route", routes], ["Gateway", gateways], ["Leaf node", leafs]].flatMap(([kind, rows]) => rows.map((row) => {
    const own = incidentsOf(incidents, row.server, row.cids);
    const lagging = (lag) => (lag >= LINK_LAG_MIN ? lag : 0);
    // The dashboard pings only routes. Another link's round trip may be minutes old, so it counts
    // only for nats-server, which measures no lag.
    const delays = worst({ lag: lagging(row.lag), "round trip": kind === "Route" || !(row.lag >= 0) ? row.rtt : 0 });
    const peakLag = lagging(most([row.lag, row.peakLag, ...own.map(({ lag }) => lag)]));
    return { kind, row, servers: [row.server, row.peer], cids: row.cids, ...delays, peakLag, peak: Math.max(peakLag, delays.delay), incident: own[0] };
  })),
  // A queue group gives a slow member fewer requests, so the service's own p99 can hide it.
  services: ({ services }) => services.map((row) => {
    const suspects = suspectsOf(row.members);
    const isHung = suspects[0]?.verdict.label === "hangs";
    const delays = worst({
      "response p99": most([row.p99, ...suspects.map((member) => figureOf(member.last_minute, "p99"))]),
      "without a response": isHung ? suspects[0].verdict.delay : 0,
    });
    const isAlarming = delays.delay >= LATE_NANOS || suspects.some(({ verdict }) => verdict.delay >= LATE_NANOS || verdict.label === "unanswered");
    return { kind: "Service", row, servers: [...suspects, ...row.members].map(({ server }) => server), ...delays, suspects, isAlarming };
  }),
  streams: ({ streams }) => streams.map((row) => ({
    kind: "Stream", row, servers: [row.leader, ...row.members.map(({ name }) => name)], delay: figureOf(row.commit_latency, "p99"), measure: "commit p99",
  })),
  // Jobs may well take long. It is alarming only if messages wait, or if a worker stands out.
  consumers: ({ consumers }) => consumers.map((row) => {
    const suspects = suspectsOf(row.workers);
    const backlog = row.paused ? 0 : 1000 * row.oldest_pending_us;
    const job = worst({
      "ack p99": most([figureOf(row.ack_latency, "p99"), ...suspects.filter(({ verdict }) => verdict.label === "slow").map(({ verdict }) => verdict.delay)]),
      "oldest job": 1000 * row.oldest_job?.age_us,
    });
    return {
      kind: "Consumer", row, servers: [row.server, ...row.workers.map(({ server }) => server)], suspects, jobTime: job.delay,
      ...(backlog > job.delay ? { delay: backlog, measure: "oldest message" } : job),
      workTime: most(row.workers.flatMap((worker) => [figureOf(worker.last_minute, "p99"), 1000 * worker.waiting_us])),
      isAlarming: backlog >= LATE_NANOS || suspects.some(({ verdict }) => verdict.delay >= LATE_NANOS),
    };
  }),
  servers: ({ servers }) => servers.flatMap((row) => [
    { kind: "Disk", row, servers: [row.name], delay: row.fsync, measure: "fsync p99" },
    { kind: "Event loop", row, servers: [row.name], ...worst({ "turn p99": row.turn, "longest turn": row.longestTurn >= LATE_NANOS ? row.longestTurn : 0 }) },
  ]),
};

// The incidents in which one of these connections was the slow recipient, the latest first.
function incidentsOf(incidents, server, cids) {
  const isOwn = (incident) => incident.server === server && incident.type !== "held" && cids.includes(incident.cid);
  return incidents.filter((incident) => isOwn(incident) && incident.ageSeconds < MEMORY_SECONDS).sort((a, b) => a.ageSeconds - b.ageSeconds);
}

const LINKS = ["Route", "Gateway", "Leaf node"];
const peakOf = (entry) => entry.peak ?? entry.delay;
const isMostOf = (symptom, cause) => accountsFor(peakOf(cause), symptom.delay);
const isAt = (symptom, cause) => symptom.servers.includes(cause.servers[0]);
const isBetween = (symptom, route) => route.servers.includes(symptom.servers[0]) && route.servers.every((server) => symptom.servers.includes(server));

// When a symptom of one kind is explained by a cause of another. The first rule that finds a cause
// decides. Causes never lead back to their symptoms, so following them ends.
const RULES = [
  // The server has said what the publisher waits for.
  { symptoms: ["Publisher"], causes: ["Client", ...LINKS], when: (held, cause) => isAt(held, cause) && cause.cids.includes(held.row.waits_for?.cid) },
  // The verdict on a member allows for pauses already.
  {
    symptoms: ["Client", ...LINKS, "Service", "Stream", "Consumer", "Disk", "Event loop"], causes: ["Server"],
    when: (symptom, pause) => !symptom.suspects?.length && isAt(symptom, pause) && isMostOf(symptom, pause),
  },
  // The round trip of the idle direction includes the backlog of the other.
  {
    symptoms: ["Route"], causes: ["Route"],
    when: (idle, busy) => idle.row.server === busy.row.peer && idle.row.peer === busy.row.server && busy.peakLag > idle.peakLag
      && !accountsFor(idle.row.lag, idle.delay) && accountsFor(busy.peakLag, idle.delay),
  },
  // A commit waits for the followers and for the disks.
  { symptoms: ["Stream"], causes: ["Route", "Disk"], when: (stream, cause) => (cause.kind === "Disk" ? isAt : isBetween)(stream, cause) && isMostOf(stream, cause) },
  // Workers are timed at their own servers, so the rest of a job's time is spent on the way. If that
  // takes seconds, it also explains a backlog of any age.
  {
    symptoms: ["Consumer"], causes: [...LINKS, "Stream"],
    when: (consumer, cause) => consumer.suspects.length === 0 && !accountsFor(consumer.workTime, consumer.jobTime) && carries(cause, consumer)
      && accountsFor(peakOf(cause), consumer.jobTime) && (isMostOf(consumer, cause) || peakOf(cause) >= LATE_NANOS),
  },
];

// Whether a consumer's jobs may pass through a link or wait for a stream. A worker is not known
// before its first acknowledgement, nor behind a gateway or a leaf node.
function carries(cause, { row, servers }) {
  if (cause.kind === "Stream") return cause.row.account === row.account && cause.row.name === row.stream;
  if (cause.kind === "Route") return cause.servers.includes(servers[0]);
  return cause.kind === "Gateway" || cause.row.account === row.account;
}

// Ranks everything in `sources`, which has the lists that `SOURCES` reads. An entry that another
// one explains has that as its `cause`, and follows it. A cause ranks with its worst symptom.
export function rank(sources) {
  const isListed = (entry) => entry.delay >= DELAY_MIN || entry.suspects?.length > 0;
  const entries = Object.values(SOURCES).flatMap((entriesOf) => entriesOf(sources)).filter((entry) => isListed(entry) || entry.peak > 0);
  entries.sort((a, b) => peakOf(b) - peakOf(a));
  const ofKinds = (kinds) => entries.filter(({ kind }) => kinds.includes(kind));
  for (const { symptoms, causes, when } of RULES) {
    // The idle direction of a route explains nothing that the other does not.
    const candidates = ofKinds(causes).filter((entry) => entry.cause?.kind !== entry.kind);
    for (const entry of ofKinds(symptoms)) entry.cause ??= candidates.find((cause) => when(entry, cause));
  }
  // A pause makes all clients of a server late, and a row for one of them would read as a charge.
  const isBystander = (entry) => entry.kind === "Client" && entry.cause && !entries.some(({ cause }) => cause === entry);
  const symptomsOf = Map.groupBy(entries.filter((entry) => !isBystander(entry)), ({ cause }) => cause);
  const ordered = (cause) => (symptomsOf.get(cause) ?? []).map((entry) => {
    const symptoms = ordered(entry);
    // A request that fails is as bad as one that is late, however fast it fails.
    const failure = entry.suspects?.some(({ verdict }) => verdict.delay === undefined) ? LATE_NANOS : 0;
    // A service that calls a slow one is as slow, so a row that names somebody goes first. A consumer
    // that is read only at night has a backlog of hours, for which no client waits.
    const own = entry.suspects?.length > 0 ? 2 * most([entry.delay, entry.suspects[0].verdict.delay]) : entry.row.isAbandoned ? Math.min(entry.delay, 2 * LATE_NANOS) : entry.delay;
    entry.weight = most([own, failure, symptoms[0]?.weight]);
    entry.isAlarming ??= entry.delay >= LATE_NANOS;
    return isListed(entry) || symptoms.length > 0 ? [entry, ...symptoms] : [];
  }).filter((family) => family.length > 0).sort(([a], [b]) => b.weight - a.weight).flat();
  return ordered(undefined);
}

// The entries for the header: those that are alarming, unless their cause already is. A publisher
// that is held is always named, because it is the application that an operator hears from.
export function alarming(ranked) {
  const isCovered = ({ cause }) => Boolean(cause) && (cause.isAlarming || isCovered(cause));
  return ranked.filter((entry) => entry.isAlarming && (entry.kind === "Publisher" || !isCovered(entry)));
}
