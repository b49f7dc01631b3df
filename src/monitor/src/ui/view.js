// Formatting and DOM construction. Text only ever becomes text nodes, never markup, because clients
// choose the names of connections, subjects, streams and consumers.

export function element(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

export function show(id, ...children) {
  document.getElementById(id).replaceChildren(...children);
}

export function showEmpty(id, text) {
  show(id, element("p", { class: "empty" }, text));
}

// A heading that starts with ">" is right-aligned. A cell is a string or [string, class].
export function showTable(id, headings, rows, emptyText) {
  if (rows.length === 0) return showEmpty(id, emptyText);
  const align = (column) => (headings[column].startsWith(">") ? "number" : "");
  const heading = (text, column) => element("th", { class: align(column) }, text.replace(">", ""));
  const cell = (value, column) => {
    const [text, style = ""] = [value].flat();
    return element("td", { class: `${align(column)} ${style}`, title: text }, text);
  };
  const row = (cells) => element("tr", { class: cells.nested ? "nested" : "" }, ...cells.map(cell));
  show(id, element("table", {}, element("tr", {}, ...headings.map(heading)), ...rows.map(row)));
}

function scaled(value, base, units) {
  if (!Number.isFinite(value)) return "–";
  let unit = 0;
  for (; value >= base && unit < units.length - 1; unit++) value /= base;
  return `${+value.toFixed(value < 10 ? 1 : 0)}${units[unit]}`;
}

export const count = (value) => scaled(value, 1000, ["", "k", "M", "G", "T"]);
export const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
export const duration = (nanos) => scaled(nanos, 1000, [" ns", " µs", " ms", " s"]);

// Parses a duration in Go's format into nanoseconds; NaN if there is none.
export function parseDuration(text) {
  const units = { ns: 1, µs: 1e3, ms: 1e6, s: 1e9, m: 6e10, h: 3.6e12 };
  const parts = [...(text ?? "").matchAll(/([\d.]+)(ns|µs|ms|s|m|h)/g)];
  return parts.length ? parts.reduce((sum, [, n, unit]) => sum + n * units[unit], 0) : NaN;
}

// Draws this server and its peers, each `{name, label, isBroken}`, on an ellipse.
export function showGraph(id, self, peers) {
  const position = (index) => {
    const angle = (2 * Math.PI * index) / (peers.length + 1) - Math.PI / 2;
    return [210 + 165 * Math.sin(angle + Math.PI / 2), 135 + 100 * Math.sin(angle)];
  };
  const node = (name, [x, y], offset) => [
    svg("circle", { cx: x, cy: y, r: 10 }),
    svg("text", { x, y: y + offset }, name.length > 20 ? `${name.slice(0, 19)}…` : name),
  ];
  const [x1, y1] = position(0);
  const links = peers.map(({ name, label, isBroken }, index) => {
    const [x2, y2] = position(index + 1);
    const text = svg("text", { x: (x1 + 2 * x2) / 3, y: (y1 + 2 * y2) / 3 }, label);
    const line = svg("line", { x1, y1, x2, y2 });
    return svg("g", { class: isBroken ? "bad" : "good" }, line, text, ...node(name, [x2, y2], 27));
  });
  const height = Math.max(...peers.map((_, index) => position(index + 1)[1])) + 35;
  const own = svg("g", { class: "self" }, ...node(self, [x1, y1], -17));
  show(id, svg("svg", { viewBox: `0 0 420 ${height}`, role: "img" }, ...links, own));
}
