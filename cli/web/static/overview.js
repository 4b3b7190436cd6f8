// The first page: whether the cluster is healthy, and why not.

import { holdNotice } from "./configuration.js";
import { h } from "./dom.js";
import { failoverServices, failoverTable } from "./failover.js";
import { ago, clock, count, json, some } from "./format.js";
import { alertsOf, health } from "./health.js";
import { jobsAddress } from "./queues.js";
import { app, href, nodeName, query } from "./state.js";
import { badge, empty, figure, heading, healthBanner, loaded, muted, nodeLabels, nodeLink, nodeState, panel, table, tone } from "./widgets.js";

const MOST_ROWS = 50;
const MOST_OPEN = 3;
const MOST_DETAILED = 12;

export function overview() {
  const { status } = app;
  if (!status) return [heading("Overview"), empty(app.stale ?? "Loading…")];
  const checks = healthChecks();
  const verdict = health(status, app.stale, checks);
  return [
    heading("Overview"),
    healthBanner(verdict, figures(status)),
    holdNotice(),
    h(".columns",
      h(".stack",
        panel("Nodes", nodes(status), muted(`cluster view ${status.view.id?.join(".") ?? "–"}`)),
        panel("Alerts", loaded(checks.conditions, alertList)),
        silences(),
        panel("Failover services", loaded(checks.services, failoverTable))),
      h(".stack",
        panel("Doctor findings", loaded(checks.doctor, findings), checks.doctor.at && muted(`checked ${ago(checks.doctor.at)}`)),
        panel("Membership", loaded(query("cluster/views", { last: 100 }, 30), timeline)))),
  ];
}

/** Return the queries that health depends on. */
export const healthChecks = () => ({
  conditions: query("condition/ls", { all: true }),
  services: failoverServices(),
  doctor: query("doctor", {}, 30),
});

function figures({ nodes, quorate, registry }) {
  const online = nodes.filter((node) => node.state === "online").length;
  const unless = (value) => (app.stale ? "unknown" : value);
  const left = registry.tolerates_now;
  const losses = left === 1 ? "1 server loss" : `${left} server losses`;
  return [
    figure("Nodes online", unless(`${online} of ${nodes.length}`)),
    figure("Quorum", quorate ? unless("yes") : "no", !app.stale && left != null && `tolerates ${losses}`),
    figure("Primary", unless(registry.primary ? nodeLink(registry.primary) : "none")),
    figure("Registry", unless(registry.writable ? "writable" : "read-only"), !app.stale && `revision ${count(registry.revision ?? 0)}`),
  ];
}

const serverState = (server) => (server?.timed_out ? "unknown" : server?.state);

function nodes(status) {
  const servers = new Map(app.stale ? [] : status.registry.servers.map((server) => [server.number, server]));
  if (status.nodes.length <= MOST_DETAILED) {
    return table([
      ["Node", (node) => nodeLink(node.number), "strong"],
      ["State", (node) => badge(nodeState(node))],
      ["Registry", (node) => serverState(servers.get(node.number))],
      ...(status.nodes.some(nodeLabels) ? [["Labels", nodeLabels, "wrap"]] : []),
      ["Addresses", (node) => node.addresses.join(", "), "mono wide-only"],
      ["Number", (node) => node.number, "number"],
    ], status.nodes, "This node is not in a cluster");
  }
  const troubledFirst = status.nodes.toSorted((a, b) => (a.state === "online") - (b.state === "online"));
  return h("ul.tiles", troubledFirst.map((node) => {
    const note = !app.stale && (node.state === "online" ? serverState(servers.get(node.number)) : nodeState(node));
    const attributes = { href: href("node", { number: node.number }), class: tone(nodeState(node)), title: `${node.name}: ${nodeState(node)}\n${nodeLabels(node)}`.trim() };
    return h("li", { class: note && "double" }, h("a", attributes, h("span", node.name), note && h("small", note)));
  }));
}

const remainder = (rows, what) => rows.length > MOST_ROWS && empty(`${count(rows.length - MOST_ROWS)} more: run `, h("code", what));

/** One entry for each condition and state, since a condition often fires on many nodes at once. */
export function alertList(conditions) {
  const rank = (alert) => ["critical", "warning", "info"].indexOf(alert.severity);
  const alerts = alertsOf(conditions).sort((a, b) => rank(a) - rank(b));
  const groups = [...Map.groupBy(alerts, (alert) => `${alert.state} ${alert.condition.name}`)];
  if (!groups.length) return empty("No active alerts");
  const problem = ({ reason, nodes }) => h("div", nodes.length > 0 && `${some(nodes.map(nodeName))}: `, reason);
  const line = ({ key, node, since, condition, class: name = condition.class, stale, orphaned, silenced }) => {
    if (!key) return condition.problems.map(problem);
    const text = Object.values(key).map((value) => json(value)).join(",");
    const jobs = name === "Finding" && jobsAddress(...text.split("/"));
    return h("div", h("a", { href: jobs || href("resource", { class: name, key: text, node }) }, `${name} ${text}`),
      muted(" on "), nodeName(node), muted(` · ${ago(since)} `), stale && badge("stale"), orphaned && badge("orphaned"), silenced && badge("silenced"));
  };
  const item = ([key, found]) => {
    const { state, condition } = found[0];
    const rest = found.slice(MOST_OPEN);
    return h("li", { "data-key": key },
      h("div",
        h("div", h("span.strong", condition.name), " ", muted(condition.summary || condition.event)),
        found.slice(0, MOST_OPEN).map(line),
        rest.length > 0 && h("details", h("summary.muted", `${count(rest.length)} more`), rest.slice(0, MOST_ROWS).map(line), remainder(rest, "covey condition ls"))),
      badge(state));
  };
  return [h("ul.findings", groups.slice(0, MOST_ROWS).map(item)), remainder(groups, "covey condition ls")];
}

/** The panel appears only while there are silences. */
function silences() {
  const rows = query("condition/silences").data ?? [];
  const item = ({ condition, node_name: node, resource, until, reason }) => {
    const scope = [condition, node && `node ${node}`, resource && `resource ${resource}`].filter(Boolean).join(", ");
    return h("li", h("div", h("div", h("span.strong", scope), " ", muted(`until ${new Date(until).toLocaleString()}`)), h("div", reason)), badge("silenced"));
  };
  return rows.length > 0 && panel("Silences", [h("ul.findings", rows.slice(0, MOST_ROWS).map(item)), remainder(rows, "covey condition silences")]);
}

export function findings(found) {
  if (!found.length) return empty("No problems found");
  const message = ({ code, subject, message }) => {
    const jobs = jobsAddress(code, subject);
    return jobs ? h("a", { href: jobs }, message) : message;
  };
  const item = (finding) =>
    h("li", h("div",
      h("div", badge(finding.severity), " ", h("code.muted", finding.code), finding.node != null && [muted(" on "), nodeLink(finding.node)]),
      message(finding), h("small", finding.hint)));
  return [h("ul.findings", found.slice(0, MOST_ROWS).map(item)), remainder(found, "covey doctor")];
}

function timeline(views) {
  const changes = views.filter((view) => view.joined.length || view.left.length).slice(-12).reverse();
  if (!changes.length) return empty("No recent changes");
  const names = (numbers, verb) => numbers.length > 0 && h("div", `${some(numbers.map(nodeName))} ${verb}`);
  return h("ol.timeline", changes.map((view) =>
    h("li", { class: view.left.length ? "bad" : tone("online") },
      names(view.left, "left"), names(view.joined, "joined"),
      h("small", { title: view.at }, view.at && `${clock(view.at)} · ${ago(view.at)} · `, `${view.members.length} in view ${view.id.join(".")}`))));
}
