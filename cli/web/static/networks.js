// The networks: which paths between nodes work, how full the links are, and what each service sends.

import { h, svg } from "./dom.js";
import { bytes, count, ms, number, plural, quantity } from "./format.js";
import { app, nodeName, query, use } from "./state.js";
import { badge, choice, empty, filters, heading, loaded, muted, nodeOptions, panel, sample, scrolling, sparkline, table, tone } from "./widgets.js";

const MOST_LABELLED = 12;
const MOST_FAULTS = 20;
const MOST_LINKS = 12;
const MOST_TOPICS = 3;

export function networks({ node }) {
  const paths = query("liveness/paths");
  const traffic = query("network/traffic", { node }, 2);
  const broker = query("bus/status", { node }, 2);
  const picker = filters(choice("node", node ?? String(app.via?.number), "Node", nodeOptions()));
  return [
    heading("Networks"),
    panel("Link load", loaded(broker, (found) => linkTable(found.link_loads)), picker),
    panel("Paths", loaded(paths, matrices), muted("from row to column, round trip in ms")),
    panel("Traffic by service", loaded(traffic, () => trafficTable(traffic)), muted(nodeName(Number(node ?? app.via?.number)))),
    panel("Defined networks", loaded(query("network/ls", {}, 30), (found) => table([
      ["Network", (one) => one.name, "strong"],
      ["Subnets", (one) => one.subnets.join(", "), "mono wrap"],
      ["Priorities", (one) => Object.entries(one.priorities).map((pair) => pair.join("=")).join(", ") || null, "wrap"],
    ], found))),
  ];
}

function linkState(link) {
  if (link.congested) return "congested";
  if (link.lossy) return "lossy";
  return link.congested == null ? "unknown" : "ok";
}

/** The faulty and the busiest links come first. */
function linkTable(links) {
  if (!links) return empty("Unknown: this node does not report the load of its links");
  const time = (seconds) => (seconds == null ? "unknown" : ms(seconds * 1000));
  const share = (one) => `${one.topic}${one.events ? " events" : ""} ${Math.round(one.share * 100)}%`;
  return [
    table([
      ["Link", (link) => [`${link.from_node_name} → ${link.to_node_name} `, muted(link.owner)], "strong"],
      ["State", (link) => badge(linkState(link))],
      ["Round trip", (link) => time(link.rtt_seconds), "number"],
      ["Loss", (link) => (link.loss == null ? "unknown" : `${number(link.loss * 100)}%`), "number"],
      ["Throughput", (link) => quantity(link.bytes_per_second * 8, { unit: "bit/s" }), "number"],
      ["Queue", (link) => time(link.queue_seconds), "number"],
      ["Filled by", (link) => link.topics.slice(0, MOST_TOPICS).map(share).join(", ") || null, "wrap"],
    ], links.slice(0, MOST_LINKS), "No links to other nodes"),
    links.length > MOST_LINKS && empty(`${count(links.length - MOST_LINKS)} more: run `, h("code", "covey bus status")),
  ];
}

function matrices(paths) {
  if (!paths.length) return empty("No paths are probed: no other node is online");
  const nodes = app.status?.nodes ?? [];
  const faults = paths.filter((path) => path.state === "down" || path.state === "one-way");
  const figures = [...Map.groupBy(paths, (path) => path.network)].map(([network, found]) => {
    const working = found.filter((path) => path.state === "ok").length;
    const caption = h("figcaption", h("code", network), " ", muted(app.stale ? "stale" : `${count(working)} of ${plural(found.length, "probed path")} reachable`));
    return h("figure", caption, (nodes.length > MOST_LABELLED ? heatMap : matrix)(nodes, found));
  });
  return [
    h(".matrices", figures),
    faults.length > 0 && table([
      ["Path", (path) => `${nodeName(path.from_node)} → ${nodeName(path.to_node)}`],
      ["State", (path) => badge(path.state)],
      ["Probes arrive", (path) => (path.arrives == null ? "unknown" : path.arrives ? "yes" : "no")],
      ["Addresses", (path) => `${path.from} → ${path.to}`, "mono wide-only"],
    ], faults.slice(0, MOST_FAULTS)),
    faults.length > MOST_FAULTS && empty(`${count(faults.length - MOST_FAULTS)} more: run `, h("code", "covey liveness paths")),
  ];
}

const describe = (path) => `${nodeName(path.from_node)} → ${nodeName(path.to_node)}: ${path.state}, ${ms(path.rtt_ms)}`;

function matrix(nodes, paths) {
  const byPair = new Map(paths.map((path) => [`${path.from_node} ${path.to_node}`, path]));
  const cell = (from, to) => {
    const path = byPair.get(`${from.number} ${to.number}`);
    if (from === to) return h("td");
    const absent = [from, to].find((node) => node.state === "offline");
    if (!path && absent?.other_cluster) return h("td.plain", { title: `in cluster ${absent.other_cluster}` }, "–");
    if (!path) return absent ? h("td.bad", absent.health ?? absent.state) : h("td.plain", { title: "not probed" }, "–");
    const text = path.state === "ok" && path.rtt_ms != null ? (path.rtt_ms < 0.01 ? "<0.01" : path.rtt_ms.toFixed(2)) : path.state;
    return h("td", { class: tone(path.state), title: describe(path) }, text);
  };
  const label = (node, scope) => h("th", { scope, title: node.name }, node.name);
  return scrolling(h("table.matrix",
    h("tr", h("td"), nodes.map((node) => label(node, "col"))),
    nodes.map((from) => h("tr", label(from, "row"), nodes.map((to) => cell(from, to))))));
}

/** For a large cluster, where each node probes only some of the others: one square per path. */
function heatMap(nodes, paths) {
  const place = new Map(nodes.map((node, index) => [node.number, index]));
  const square = (path) =>
    svg("rect", { x: place.get(path.to_node), y: place.get(path.from_node), width: 0.9, height: 0.9, class: tone(path.state) }, svg("title", describe(path)));
  return svg("svg.heat", { viewBox: `0 0 ${nodes.length} ${nodes.length}`, role: "img", "aria-label": "Path matrix" }, paths.map(square));
}

/** Derive rates from successive counters. */
function rates(traffic) {
  const past = use(`rates ${traffic.path}`, () => ({ loads: 0, rows: new Map() }));
  if (past.loads !== traffic.loads) {
    const seconds = (traffic.at - past.at) / 1000;
    const entries = traffic.data.map((row) => {
      const key = `${row.network} ${row.service}`;
      const before = past.rows.get(key);
      const rate = (name) => (before && row[name] >= before[name] ? (row[name] - before[name]) / seconds : null);
      const [out, incoming] = [rate("bytes_out"), rate("bytes_in")];
      return [key, { ...row, out, incoming, history: before ? sample(before.history, out == null ? null : out + incoming) : [] }];
    });
    Object.assign(past, { loads: traffic.loads, at: traffic.at, rows: new Map(entries) });
  }
  return [...past.rows.values()];
}

function trafficTable(traffic) {
  const perSecond = (value) => (value == null ? null : `${bytes(Math.round(value))}/s`);
  return table([
    ["Service", (row) => row.service, "strong"],
    ["Network", (row) => row.network],
    ["Trend", (row) => sparkline(row.history, `Traffic of ${row.service}`), "wide-only"],
    ["Out", (row) => perSecond(row.out), "number"],
    ["In", (row) => perSecond(row.incoming), "number"],
    ["Total out", (row) => bytes(row.bytes_out), "number wide-only"],
    ["Total in", (row) => bytes(row.bytes_in), "number wide-only"],
    ["Messages", (row) => count(row.messages_out + row.messages_in), "number wide-only"],
  ], rates(traffic), "No traffic with other nodes");
}
