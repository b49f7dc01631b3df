// The frame of the page: navigation, search, and the loop that polls and renders.

import { drawCharts, record } from "./charts.js";
import * as details from "./details.js";
import { Cluster, collect, originError, poll, sum } from "./model.js";
import * as pages from "./pages.js";
import { badge, count, element, empty, href, hrefWith, plural, route, update } from "./view.js";

const TICK_MS = 100;
// Responses that arrive within this time are rendered together.
const RENDER_DELAY_MS = 80;
const TYPING_DELAY_MS = 200;

// By the first part of a URL: the view, and the tab that it belongs to.
const VIEWS = new Map([
  ["", [pages.overview, ""]], ["server", [details.server, ""]], ["search", [pages.search, null]],
  ["streams", [pages.streams, "streams"]], ["stream", [details.stream, "streams"]],
  ["consumers", [pages.consumers, "consumers"]], ["consumer", [details.consumer, "consumers"]],
  ["connections", [pages.connections, "connections"]], ["connection", [details.connection, "connections"]], ["incidents", [pages.incidents, "connections"]],
  ["services", [pages.services, "services"]], ["network", [pages.network, "network"]],
]);

const byId = (id) => document.getElementById(id);
const searchField = byId("search");
let renderTimer = null;
let typingTimer = null;
let hasNewSample = false;

// Adds a sample to the charts of the cluster and of each server, whichever view is open.
function recordHistory(cluster) {
  for (const [owner, servers] of [["", cluster.servers], ...cluster.servers.map((server) => [server.name, [server]])]) {
    record(`messages ${owner}`, [sum(servers, (server) => server.messagesIn), sum(servers, (server) => server.messagesOut)]);
    for (const [stage] of pages.STAGES) record(`${stage} ${owner}`, cluster.latency(stage, servers));
  }
  for (const { name, varz } of cluster.servers) {
    record(`cpu ${name}`, [varz?.cpu]);
    record(`memory ${name}`, [varz?.mem]);
  }
}

function overallState(cluster, streams, problems) {
  if (originError()) return { tone: "bad", label: "server unreachable" };
  if (problems.length > 0) return { tone: problems[0][0].tone, label: plural(problems.length, "problem") };
  const isLoading = !cluster.origin || streams.isLoading || cluster.servers.some((server) => server.state.tone === "muted");
  return isLoading ? { tone: "muted", label: "loading" } : { tone: "good", label: "healthy" };
}

function render() {
  const { page, names, params } = route();
  const [view, tab] = VIEWS.get(page) ?? VIEWS.get("");
  const cluster = new Cluster();
  const streams = cluster.streams();
  const consumerCount = sum(streams, (stream) => stream.consumers) || 0;
  const problems = pages.findProblems(cluster, streams);
  if (hasNewSample && !originError()) recordHistory(cluster);
  hasNewSample = false;

  const context = { cluster, streams, consumerCount, params, search: params.get("q")?.trim() ?? "" };
  const tabs = [
    ["", "Overview"], ["streams", "Streams", streams.length], ["consumers", "Consumers", consumerCount],
    ["connections", "Connections", cluster.connectionCount], ["services", "Services"], ["network", "Network"],
  ];
  update(byId("tabs"), tabs.map(([path, label, total]) =>
    element("a", { href: href([path]), "aria-current": path === tab && "page" }, label, total > 0 && element("span", { class: "tag" }, count(total)))));
  const clusterName = cluster.origin?.varz?.cluster?.name;
  update(byId("origin"), cluster.origin && (clusterName ? `${clusterName} · via ${cluster.origin.name}` : cluster.origin.name));
  update(byId("health"), badge(overallState(cluster, streams, problems)));
  update(byId("main"), element("div", { class: "alerts" }, pages.problemList(problems)), cluster.origin ? view(context, ...names) : empty("Loading…"));
  document.body.classList.toggle("stale", Boolean(originError()));
  document.title = [problems.length > 0 && `(${problems.length})`, names.at(-1), clusterName ?? cluster.origin?.name, "Ringmesh"].filter(Boolean).join(" · ");
  drawCharts();
}

function refresh() {
  clearTimeout(renderTimer);
  renderTimer = null;
  collect(render);
}

function onResponse(query) {
  hasNewSample ||= query === "topic=varz";
  renderTimer ??= setTimeout(refresh, RENDER_DELAY_MS);
}

// On a list, the search filters the list. Elsewhere it searches everything.
function search() {
  const { page } = route();
  const text = searchField.value;
  if (page === "search" || (page !== "" && VIEWS.get(page)?.[1] === page)) location.replace(hrefWith({ q: text, page: "" }));
  else if (text) location.assign(href(["search"], { q: text }));
}

function onNavigation(event) {
  const path = (url) => url.split("#")[1]?.split("?")[0];
  const isNewView = !event || path(event.oldURL) !== path(event.newURL);
  if (document.activeElement !== searchField) searchField.value = route().params.get("q") ?? "";
  refresh();
  if (isNewView) scrollTo(0, 0);
}

searchField.addEventListener("input", () => {
  clearTimeout(typingTimer);
  typingTimer = setTimeout(search, TYPING_DELAY_MS);
});
addEventListener("keydown", (event) => {
  if (event.key !== "/" || document.activeElement === searchField) return;
  event.preventDefault();
  searchField.select();
  searchField.focus();
});
addEventListener("hashchange", onNavigation);
addEventListener("resize", refresh);
setInterval(() => document.hidden || poll(onResponse), TICK_MS);
onNavigation();
