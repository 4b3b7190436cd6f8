// One node: its health, services and log, and then its boot steps, identity check and plugins.

import { h } from "./dom.js";
import { failoverTable } from "./failover.js";
import { bytes, clock, duration, ms, number, plural } from "./format.js";
import { checksOf, nodeHealth } from "./health.js";
import { alertList, findings, healthChecks } from "./overview.js";
import { serviceTable } from "./services.js";
import { app, href, query, wordsOrExpression } from "./state.js";
import { badge, choice, empty, facts, figure, filters, heading, healthBanner, loaded, muted, nodeLabels, nodeOptions, nodeState, panel, searchField, table, tone, traceLink } from "./widgets.js";

const LEVELS = [["", "All levels"], ["info", "Info and above"], ["warning", "Warnings and errors"], ["error", "Errors"]];

export function node({ number, level, select }) {
  number ??= app.via?.number;
  const found = app.status?.nodes.find((one) => String(one.number) === String(number));
  if (number && !found) return [heading("Node"), empty(app.status ? `There is no node ${number}` : "Loading…")];
  const target = { node: number };
  const plugins = query("plugin/ls", target);
  const picker = found && filters(choice("number", String(number), "Node", nodeOptions()));
  const logFilters = filters([searchField("select", select, "Log filter", 'words   or   component == "registry"'), choice("level", level, "Level", LEVELS)]);
  return [
    heading(found?.name ?? "This node", {
      beside: [found && badge(nodeState(found)), picker],
      below: found && [`Node ${found.number}`, found.addresses.join(", "), `port ${found.port}`, nodeLabels(found)].filter(Boolean).join(" · "),
    }),
    found && health(found, plugins),
    panel("Log", loaded(searchLog({ ...target, level }, select), log), logFilters),
    h(".columns",
      panel("Boot", loaded(query("node/boot-log", target), waterfall)),
      h(".stack",
        panel("Identity check", loaded(query("node/verdict", target, 15), identity)),
        panel("Plugins", loaded(plugins, (listed) => pluginList(listed, target))))),
  ];
}

function health(node, plugins) {
  const target = { node: node.number };
  const checks = checksOf(node, healthChecks());
  const verdict = nodeHealth(node, app.stale, { ...checks, plugins, details: query("node/show", target) });
  const provided = query("bus/services", target);
  return [
    healthBanner(verdict, figures(node, query("resource/ls", { class: "Host", ...target }))),
    h(".columns.even",
      panel("Alerts", loaded(checks.conditions, alertList)),
      panel("Doctor findings", loaded(checks.doctor, findings))),
    h(".stack",
      checks.services.data?.length > 0 && panel("Failover services", loaded(checks.services, failoverTable)),
      panel("Services", loaded(provided, (rows) => serviceTable(provided, rows.filter((row) => !row.builtin), "No program provides a service here")))),
  ];
}

function figures(node, hosts) {
  const current = !app.stale && node.state === "online";
  const host = (current && !hosts.error && hosts.data?.[0]?.attributes) || {};
  const known = (value, format) => (value == null ? "unknown" : format(value));
  const server = app.status.registry.servers?.find((one) => one.number === node.number);
  return [
    figure("Load", known(host.Load1, number), host.CpusLogical && plural(host.CpusLogical, "CPU")),
    figure("Memory available", known(host.MemoryAvailable, bytes), host.MemoryTotal && `of ${bytes(host.MemoryTotal)}`),
    figure("Host uptime", known(host.Uptime, duration)),
    figure("Registry", app.stale ? "unknown" : server?.state ?? "not a server"),
  ];
}

/** Each bar spans the time from the previous event to its own. */
function waterfall(steps) {
  const total = Math.max(...steps.map((step) => step.ms ?? 0), 1);
  let previous = 0;
  const rows = steps.map((step) => {
    const [from, to] = step.ms == null ? [0, 0] : [previous, (previous = step.ms)];
    const bar = h("span.bar", { class: step.how, style: `left: ${(from / total) * 100}%; width: ${((to - from) / total) * 100}%` });
    const text = step.event + (step.waiting_for ? `: waiting for ${step.waiting_for}` : "");
    return h("li", { class: step.how },
      h("span.muted.number", step.step),
      h("span.event", { title: text }, h("span.component.muted", step.component), text),
      h("span.track", step.ms != null && bar),
      h("span.number", step.ms == null || step.how === "failed" ? badge(step.how) : ms(step.ms)));
  });
  return rows.length ? h("ol.waterfall", rows) : empty("This node has not booted into a cluster");
}

function identity(verdict) {
  const id = (value) => value && h("code", value);
  return h(".stacked", facts([
    ["Result", [badge(verdict.action, verdict.action === "join" ? tone("join") : "warn"), " ", verdict.reason]],
    verdict.fix && ["Fix", verdict.fix],
    ["Id of the host", id(verdict.original)],
    ["Id on its disk", id(verdict.local)],
    ["Id in the registry", id(verdict.global)],
  ]));
}

function pluginList(plugins, target) {
  const healthy = (plugin) => !["failed", "incompatible", "shadowed"].includes(plugin.state);
  const story = (plugin) =>
    h("details", h("summary", "Load history"), loaded(query("plugin/why", { ...target, name: plugin.name }, 30), (why) => h("pre", why.story.join("\n"))));
  const item = (plugin) =>
    h("li", { "data-key": `${plugin.group} ${plugin.name}` },
      h("div",
        h("span.strong", plugin.name), " ", muted(`${plugin.package} ${plugin.version}`), " ",
        plugin.classes.map((name) => [muted("· "), h("a", { href: href("resources", { class: name, ...target }) }, name), " "]),
        plugin.reason && h("small", plugin.reason), !healthy(plugin) && story(plugin)),
      badge(plugin.state, plugin.state === "blocked" ? "plain" : tone(plugin.state)));
  return h("ul.plugins", plugins.toSorted((a, b) => healthy(a) - healthy(b)).map(item));
}

/** Words are sought in as many lines as the command returns. */
function searchLog(parameters, text) {
  const lines = (selection) => query("log/show", { ...parameters, ...selection }, 3);
  return wordsOrExpression(text, () => lines({ search: text, last: 1000, limit: 1000 }), () => lines({ select: text, last: 200 }));
}

export function log(lines) {
  return h(".tall", table([
    ["Time", (line) => h("span", { title: line.at }, clock(line.at, true)), "mono"],
    ["Level", (line) => badge(line.level)],
    ["Component", (line) => line.component, "wide-only"],
    ["Message", (line) => [line.message, " ", traceLink(line.cause, "trace"), line.trace && h("pre", line.trace)], "wrap grow"],
  ], lines.toReversed(), "No entries"));
}
