// The failover services, who provides each bus service, and how its requests fare.

import { h } from "./dom.js";
import { failoverServices, failoverTable } from "./failover.js";
import { count, ms, number, plural } from "./format.js";
import { href, nodeName, query, use } from "./state.js";
import { badge, choice, filters, heading, loaded, muted, nodeLink, nodeOptions, panel, sample, searchField, sparkline, table } from "./widgets.js";

const MOST_NAMED = 6;

export function services({ node, topic }) {
  const found = query("bus/services", { node }, 2);
  const failover = failoverServices();
  const isSelected = (service) => !node || service.node === nodeName(Number(node));
  const part = (builtin, nothing) => (rows) => serviceTable(found, rows.filter((row) => row.builtin === builtin), nothing);
  return [
    heading("Services", {
      beside: filters(choice("node", node, "Node", [["", "All nodes"], ...nodeOptions()])),
      below: "Rates are measured for one second, and latency for the last 10 to 20. Totals and the overall p99 cover the time since each provider's broker started.",
    }),
    failover.data?.some(isSelected) && panel("Failover services", loaded(failover, (all) => failoverTable(all.filter(isSelected)))),
    panel("Programs", loaded(found, part(false, "No program provides a service")), h("a", { href: href("bus", { view: "map", node: "all" }) }, "Call map")),
    panel("Subscriptions", subscriptions(node, topic),
      filters(searchField("topic", topic, "Topic", "A topic to see who receives it, or words"))),
    panel("Built in", found.data ? part(true)(found.data) : loaded(found)),
  ];
}

/** Draw the subscriptions that match a topic, followed by the others that contain it as words. */
function subscriptions(node, topic) {
  const identity = (row) => `${row.node} ${row.client} ${row.pattern} ${row.scope}`;
  const found = (topic && query("bus/subscriptions", { node, search: topic }, 2).data) || [];
  const receivers = query("bus/subscriptions", { node, topic }, 2);
  const isNoTopic = found.length > 0 && !receivers.data?.length;
  return loaded(isNoTopic ? { ...receivers, warnings: [] } : receivers, (rows) => {
    const listed = new Set(rows.map(identity));
    const others = found.filter((row) => !listed.has(identity(row)));
    return subscriptionTable([...rows, ...others], topic);
  });
}

const receives = (row) =>
  h("span", { class: !row.receives && "loss" }, row.receives ? "yes" : `${row.receives_from.length ? "partly" : "no"}: ${row.reason}`);

const subscriptionTable = (rows, topic) =>
  table([
    ["Client", (row) => h("span", { title: `${row.client}, process ${row.pid}` }, row.name), "strong"],
    ["Node", (row) => nodeLink(row.node)],
    ["Pattern", (row) => row.pattern],
    ["Events of", (row) => row.scope, "wrap"],
    ["Backlog", (row) => (row.backlog == null ? "unknown" : count(row.backlog)), "number"],
    ["Lost", (row) => h("span", { class: row.lost && "loss" }, `${row.lost && !row.lost_is_exact ? "about " : ""}${count(row.lost)}`), "number"],
    ...(rows.some((row) => row.receives != null) ? [["Receives it", (row) => (row.receives == null ? null : receives(row)), "wrap"]] : []),
  ], rows, topic ? "No subscription matches" : "No program has a subscription");

/** Record the rates of all services, for their charts. */
function rateHistory(found) {
  const past = use(`history ${found.path}`, () => ({ loads: 0, series: new Map() }));
  if (past.loads !== found.loads) {
    past.series = new Map(found.data.map((row) => [row.service, sample(past.series.get(row.service), row.rate)]));
    past.loads = found.loads;
  }
  return past.series;
}

function providers({ nodes, shared }) {
  const total = nodes.reduce((sum, node) => sum + node.providers.length, 0);
  if (nodes.length > MOST_NAMED) return `${count(total)} on ${plural(nodes.length, "node")}`;
  const client = ({ client, pid }) => (pid ? `${client}, process ${pid}` : client);
  const one = (node, index) => [
    index > 0 && ", ",
    h("span", { title: [...node.providers.map(client), `${number(node.rate)}/s, ${plural(node.requests, "request")}`].join("\n") },
      nodeLink(node.node), node.providers.length > 1 && muted(` ×${node.providers.length}`)),
  ];
  return [nodes.map(one), shared && [" ", badge(shared === "cluster" ? "balanced" : "shared")]];
}

/** Draw some `rows` of the query `bus/services`. A service's name leads to its messages, and its errors to those. */
export function serviceTable(found, rows, nothing) {
  const rates = rateHistory(found);
  const topics = (row) => `topic =~ "${row.service}.*"`;
  const messages = (row) => href("bus", { node: "all", filter: topics(row) });
  const recentErrors = (row) => href("bus", { node: "all", filter: `${topics(row)} && kind == "error"`, period: "recent" });
  const errors = (row) => h("a", { href: recentErrors(row), class: row.error_rate && "loss" }, count(row.errors));
  return table([
    ["Service", (row) => h("a", { href: messages(row) }, row.service), "strong"],
    ["Providers", providers, "wrap"],
    ["Rate", (row) => [sparkline(rates.get(row.service), `Recent rate of ${row.service}`), `${number(row.rate)}/s`], "number"],
    ["Failing", (row) => h("span", { class: row.error_rate && "loss" }, `${number(row.error_rate)}/s`), "number"],
    ["Median", (row) => ms(row.recent_p50_ms), "number"],
    ["p99", (row) => ms(row.recent_p99_ms), "number"],
    ["Overall p99", (row) => ms(row.p99_ms), "number"],
    ["Queued", (row) => (row.shared ? count(row.queued) : null), "number"],
    ["Requests", (row) => count(row.requests), "number"],
    ["Errors", (row) => (row.errors ? errors(row) : 0), "number"],
    ["Unanswered", (row) => count(row.unanswered), "number"],
  ], rows, nothing);
}
