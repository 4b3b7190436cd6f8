// The parts that pages are made of.

import { h, svg } from "./dom.js";
import { ago, count, shellWord } from "./format.js";
import { app, changed, href, nodeName } from "./state.js";

const TONES = {
  good: ["online", "running", "ok", "join", "done", "complete"],
  warn: ["pending online", "pending offline", "starting", "stopping", "waiting", "paused", "warning", "one-way",
    "learner", "shadowed", "gone", "orphaned", "unreadable", "not evaluable", "applying", "unsupported", "differs", "different",
    "missing", "pending", "congested", "lossy"],
  bad: ["offline", "failed", "failing", "damaged", "incompatible", "blocked", "stopped", "error", "critical", "down",
    "halted", "stuck", "lost", "invalid"],
};

/** Return the colour of a state. Nothing is green while the data is stale. */
export function tone(state) {
  const found = Object.keys(TONES).find((name) => TONES[name].includes(state));
  return !found || (found === "good" && app.stale) ? "plain" : found;
}

export const badge = (state, colour = tone(state)) => h("span.badge", { class: colour }, state);
export const nodeLabels = (node) => Object.entries(node.labels ?? {}).map(([key, value]) => `${key}=${value}`).join(", ");

const knownState = (node) => (node.other_cluster ? `in cluster ${node.other_cluster}` : node.health ?? node.state);
export const nodeState = (node) => (app.stale ? "unknown" : knownState(node));
export const nodeLink = (number) => h("a", { href: href("node", { number }) }, nodeName(number));
export const traceLink = (cause, text = cause) => cause && h("a", { href: href("trace", { cause }) }, text);
export const empty = (...text) => h("p.empty", text);
export const muted = (...text) => h("span.muted", text);

export function heading(title, { parents = [], beside, below } = {}) {
  const crumbs = parents.map(([text, address]) => [h("a", { href: address }, text), h("span.muted", " / ")]);
  return h("header.heading", h("h1", crumbs, title), beside, below && h("p.muted", below));
}

export function panel(title, body, beside) {
  return h("section.panel", { "aria-label": title }, h("header", h("h2", title), beside), body);
}

export const figure = (name, value, note) => h("div", h("dt", name), h("dd", value, note && h("small", note)));

/** A result of `health.js`, with a few figures beside it. */
export const healthBanner = ({ tone, title, reasons }, figures) =>
  h("section.verdict", { class: tone, "aria-label": "Health" },
    h("div", { role: "status" }, h("h2", title), h("ul", reasons.map((reason) => h("li", reason)))),
    h("dl.figures", figures));

export function failure(error) {
  return h("p.notice.bad", h("span.lines", error.message), error.hint && h("small", error.hint));
}

export const warnings = (texts) => [
  texts.slice(0, 3).map((text) => h("p.notice.warn", text)),
  texts.length > 3 && h("details.notice.warn", h("summary", `${texts.length - 3} more`), texts.slice(3, 200).map((text) => h("p", text))),
];

/** Draw a query's data. Data that could not be reloaded is marked as stale. */
export function loaded(found, draw) {
  if (found.data === undefined) return found.error ? failure(found.error) : h("p.empty", { "aria-busy": "true" }, "Loading…");
  const old = found.error && h("p.notice.warn", `Stale, from ${ago(found.at)}: ${found.error.message}`);
  return [h("div", old, warnings(found.warnings)), h("div", { class: old && "outdated" }, draw(found.data))];
}

/** A table. Each column is `[heading, cell(row), class]`. */
export function table(columns, rows, nothing = "None") {
  if (!rows.length) return empty(nothing);
  const head = h("tr", columns.map(([title, , kind]) => h("th", { scope: "col", class: kind }, title)));
  const body = rows.map((row) => h("tr", columns.map(([, cell, kind]) => h("td", { class: kind }, cell(row) ?? "–"))));
  return scrolling(h("table", h("thead", head), h("tbody", body)));
}

export const scrolling = (...content) => h(".scroll", { tabindex: 0 }, content);

export const facts = (pairs) =>
  h("dl.facts", pairs.filter(Boolean).map(([name, value]) => h("div", h("dt", name), h("dd", value ?? "–"))));

export const tabs = (label, items) =>
  h("nav.tabs", { "aria-label": label },
    items.map(([text, address, current]) => h("a", { href: address, "aria-current": current && "true" }, text)));

/** A form whose fields are parameters of the page. Submitting it also clears the parameters in `reset`. */
export function filters(fields, reset = { offset: null }) {
  const apply = (form) => {
    const values = [...form.elements].filter((one) => one.name);
    const pairs = values.map((one) => [one.name, one.type === "checkbox" ? one.checked : one.value]);
    location.hash = changed({ ...reset, ...Object.fromEntries(pairs) });
  };
  const onsubmit = (event) => (event.preventDefault(), apply(event.currentTarget));
  const onchange = (event) => event.target.type === "search" || apply(event.currentTarget);
  return h("form.filters", { onsubmit, onchange }, fields);
}

export const searchField = (name, value, label, placeholder) =>
  h("input", { type: "search", name, value: value ?? "", placeholder, "aria-label": label, spellcheck: "false", autocomplete: "off" });

export const choice = (name, current, label, options) =>
  h("select", { name, "aria-label": label },
    options.map(([value, text]) => h("option", { value, selected: String(value) === (current ?? "") }, text)));

export const nodeOptions = () => (app.status?.nodes ?? []).map((node) => [node.number, node.name]);

/** A button that changes parameters of the page. A `disabled` one would lose the focus on the last page. */
export function pageButton(text, parameters, isPossible) {
  const onclick = () => {
    if (isPossible) location.hash = changed(parameters);
  };
  return h("button", { type: "button", "aria-disabled": !isPossible && "true", "data-key": text, "data-focus": text, onclick }, text);
}

export function pager(offset, size, total) {
  const step = (text, to, isPossible) => pageButton(text, { offset: to || null }, isPossible);
  const range = total ? `${count(Math.min(offset + 1, total))}–${count(Math.min(offset + size, total))} of ${count(total)}` : "";
  const steps = [step("Previous", Math.max(offset - size, 0), offset > 0), step("Next", offset + size, offset + size < total)];
  return h(".pager", muted(range), (total > size || offset > 0) && steps);
}

/** A command line with a button that copies it. Without clipboard access, the button selects it. */
export function command(...words) {
  const text = ["covey", ...words.flat().filter((word) => word != null).map((word) => shellWord(String(word)))].join(" ");
  const copy = ({ currentTarget: button }) => {
    getSelection().selectAllChildren(button.previousSibling);
    navigator.clipboard?.writeText(button.previousSibling.textContent).then(() => (button.textContent = "Copied"), () => {});
  };
  return h(".command", h("code", text), h("button", { type: "button", onclick: copy, "aria-label": `Copy ${text}` }, "Copy"));
}

/** A small line chart with a scale from zero. Null values leave gaps. */
export function sparkline(values, label, width = 96, height = 22) {
  const known = values.filter((value) => value != null);
  const [low, high] = [Math.min(0, ...known), Math.max(0, ...known)];
  const x = (index) => 2 + (index * (width - 4)) / Math.max(values.length - 1, 1);
  const y = (value) => height - 3 - ((value - low) * (height - 6)) / (high - low || 1);
  const segments = values.slice(1).flatMap((value, index) =>
    value == null || values[index] == null ? [] : [[x(index), y(values[index]), x(index + 1), y(value)].map((one) => one.toFixed(1))]);
  const line = segments.map(([x1, y1, x2, y2]) => `M${x1} ${y1}L${x2} ${y2}`);
  const area = segments.map(([x1, y1, x2, y2]) => `M${x1} ${y(0)}V${y1}L${x2} ${y2}V${y(0)}z`);
  const attributes = { viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none", role: "img", "aria-label": label };
  return svg("svg.spark", attributes, svg("path.area", { d: area.join("") }), svg("path.line", { d: line.join("") }));
}

const SAMPLES = 60;

/** Append to a chart's values, keeping the most recent ones. */
export const sample = (values = [], value) => [...values.slice(1 - SAMPLES), value];
