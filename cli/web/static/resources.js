// Tables and detail pages of resources, generated from their class descriptions.

import { declaration } from "./configuration.js";
import { h } from "./dom.js";
import { ago, clip, duration, json, quantity } from "./format.js";
import { changed, href, nodeName, query, use, wordsOrExpression } from "./state.js";
import { badge, choice, command, empty, filters, heading, loaded, muted, nodeLink, nodeOptions, pager, panel, sample, searchField, sparkline, table, tabs } from "./widgets.js";

const PAGE = 50;

const isNumber = (field) => /int|float|duration/.test(field.type) && !field.many;
const isCharted = (field) => field.kind === "dynamic" && isNumber(field);
const keyText = (row) => Object.values(row.key).map((value) => json(value)).join(",");

export function resources(parameters) {
  const classes = query("resource/classes", {}, 15);
  const names = [...new Set((classes.data ?? []).map((one) => one.class))];
  const name = parameters.class ?? names[0];
  return [
    heading("Resources"),
    tabs("Classes", names.map((one) => [one, href("resources", { class: one }), one === name])),
    name ? classPanel(name, names, parameters) : loaded(classes, () => empty("No resource classes yet")),
  ];
}

function classPanel(name, classNames, { select, node, sort, offset = 0 }) {
  const description = query("resource/class", { class: name }, 30);
  // The name of a boolean attribute is an expression by itself.
  const isFlag = description.data?.attributes.some((field) => field.name === select && field.type === "bool");
  const listed = (field) => query("resource/ls", { class: name, [field]: select, node, sort, offset, limit: PAGE });
  const rows = isFlag ? listed("select") : wordsOrExpression(select, () => listed("search"), () => listed("select"));
  const sought = select?.trim().toLowerCase();
  const otherClasses = classNames.filter((one) => sought && one !== name && one.toLowerCase().includes(sought));
  const classLinks = otherClasses.map((one) => [" ", h("a", { href: href("resources", { class: one, node }) }, one)]);
  const example = description.data?.attributes.find(isCharted);
  const form = filters([
    searchField("select", select, "Selection", example ? `words   or   ${example.name} > 90` : "Words or an expression"),
    choice("node", node, "Node", [["", "All nodes"], ...nodeOptions()]),
  ]);
  const draw = (found) => [listing(description.data ?? undescribed(found), rows, sort, select), pager(Number(offset), PAGE, rows.total)];
  return panel(name, [description.data?.summary && h("p.summary", description.data.summary), classLinks.length > 0 && h("p.summary", "Matching classes:", classLinks), loaded(rows, draw)], form);
}

/** Stand in for the description of a class whose controller was uninstalled. */
function undescribed(rows) {
  const names = new Set(rows.flatMap((row) => Object.keys(row.attributes)));
  return { key: Object.keys(rows[0]?.key ?? {}), attributes: [...names].map((name) => ({ name, type: "" })) };
}

/** Record the numbers of the rows on show, for their charts. Returns `(row, field) => values`. */
function histories(found, rows, fields) {
  const past = use(`history ${found.path}`, () => ({ loads: 0, series: new Map() }));
  const key = (row, field) => `${row.id} ${field.name}`;
  if (past.loads !== found.loads) {
    const next = (row, field) => {
      const value = row.attributes[field.name];
      return [key(row, field), sample(past.series.get(key(row, field)), typeof value === "number" ? value : null)];
    };
    past.series = new Map(rows.flatMap((row) => fields.filter(isCharted).map((field) => next(row, field))));
    past.loads = found.loads;
  }
  return (row, field) => past.series.get(key(row, field)) ?? [];
}

/** During an upgrade, a row carries the units of its own node's class. */
const withUnit = (row, field) => (row.units ? { ...field, unit: row.units[field.name] } : field);

function value(row, field, longest = Infinity) {
  const found = row.attributes[field.name];
  const wasDiscarded = row.last_known?.[field.name] || (found === null && !field.optional);
  if (found == null && row.unreadable && (field.kind !== "persistent" || wasDiscarded)) return muted("unknown");
  return clip(quantity(found, withUnit(row, field)), longest);
}

const flags = (row) => ["unreadable", "orphaned", "gone"].filter((flag) => row[flag]).map((flag) => [" ", badge(flag)]);

function listing(description, rows, sort, select) {
  // A wide table scrolls, so the values that change come early.
  const others = description.attributes.filter((field) => !description.key.includes(field.name));
  const fields = [...new Set([...others.slice(0, 2), ...others.filter((field) => field.kind === "dynamic"), ...others])];
  const history = histories(rows, rows.data, fields);
  const sorter = (name, text, title) =>
    h("a", { href: changed({ sort: sort === name ? `-${name}` : name, offset: null }), title, "data-focus": `sort ${name}` }, text, { [name]: " ↑", [`-${name}`]: " ↓" }[sort]);
  const cell = (row, field) => {
    const values = history(row, field);
    const moving = new Set(values).size > 1;
    const percent = withUnit(row, field).unit === "%" && Number.isFinite(row.attributes[field.name]);
    const meter = percent && h("span.meter", h("span", { style: `width: ${Math.min(row.attributes[field.name], 100)}%` }));
    return [meter || (moving && sparkline(values, `Recent ${field.name}`)), value(row, field, 60)];
  };
  const link = (row) => h("a", { href: href("resource", { class: row.class, key: row.id, node: row.node }) }, clip(keyText(row), 60));
  return table([
    [sorter(description.key[0], description.key.join(", ")), (row) => [link(row), flags(row)], "strong"],
    [sorter("node", "Node"), (row) => nodeLink(row.node)],
    ...fields.map((field) => [sorter(field.name, field.name, field.summary), (row) => cell(row, field), isNumber(field) ? "number" : null]),
  ], rows.data, select ? "No resource matches the selection" : "No resources of this class");
}

export function resource({ class: name, key, node }) {
  const found = query("resource/show", { class: name, key, node }, 2);
  const own = found.data?.class_version ? node : null;
  const description = query("resource/class", { class: name, node: own }, 30);
  const row = found.data;
  return [
    heading(row ? keyText(row) : key, {
      parents: [["Resources", href("resources")], [name, href("resources", { class: name })]],
      beside: row && flags(row),
      below: row && ["On ", nodeLink(row.node), row.age_s != null && ` · read ${duration(Math.round(row.age_s))} ago`],
    }),
    loaded(found, () => details(found, description.data ?? undescribed([row]))),
  ];
}

function details(found, description) {
  const row = found.data;
  const history = histories(found, [row], description.attributes);
  const lastKnown = (field) => {
    const last = row.last_known?.[field.name];
    return last && h("small", `was ${quantity(last.value, withUnit(row, field))}, ${duration(Math.round(last.age_s))} ago`);
  };
  const chart = (field) =>
    h("li", { title: field.summary }, h("small", field.name), h("b", value(row, field)), lastKnown(field), sparkline(history(row, field), `Recent ${field.name}`, 200, 36));
  const charted = description.attributes.filter(isCharted);
  return h(".stack",
    row.unreadable && h("p.notice.warn", "Unreadable", row.unreadable_since && ` since ${ago(row.unreadable_since)}`, `: ${row.reason}`),
    charted.length > 0 && h("ul.charts", charted.map(chart)),
    declaration(row),
    panel("Attributes", table([
      ["Name", (field) => field.name, "strong"],
      ["Value", (field) => [value(row, field), lastKnown(field)], "wrap"],
      ["Kind", (field) => muted(field.kind, field.writable && ", writable", field.create_only && ", create only"), "wide-only"],
      ["Description", (field) => muted(field.summary), "wrap wide-only"],
    ], description.attributes)),
    panel("Commands", commands(row, description), muted("the console changes nothing")));
}

function commands(row, description) {
  const key = /^[^-]/.test(keyText(row)) && !/[\0-\x1f]/.test(keyText(row)) ? keyText(row) : row.id;
  const line = (verb, ...more) => command("resource", verb, row.class, key, more, "--node", nodeName(row.node));
  const assignment = (field) => `${field.name}=${field.enum?.[0] ?? field.type.toUpperCase()}`;
  const item = (title, summary, text) => h("li", h("div", h("span.strong", title), " ", muted(summary)), text);
  const required = (action) => (action.arguments ?? []).filter((one) => !one.has_default && !one.optional);
  return h("ul.commands",
    (description.actions ?? []).map((action) => item(action.name, action.summary, line("run", action.name, ...required(action).map(assignment)))),
    description.attributes.filter((field) => field.writable).map((field) => item(`Set ${field.name}`, field.summary, line("set", assignment(field)))),
    item("Read now", "Bypass the cached values.", line("show", "--fresh")));
}
