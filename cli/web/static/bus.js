// Bus traffic, live, from the flight recorders or from a recording: what programs did, single messages and the call map.

import { callMap } from "./call_map.js";
import { follow, withQuery } from "./client.js";
import { h } from "./dom.js";
import { clock, count, some } from "./format.js";
import { distinct, keyed, MOST_ROWS, rowList } from "./kept_rows.js";
import { entryRow, messageRow } from "./rows.js";
import { app, changed, nodeName, Query, query, recordedNames, use } from "./state.js";
import { badge, choice, empty, failure, filters, heading, loaded, nodeOptions, pager, panel, searchField, tabs, warnings } from "./widgets.js";

const TITLES = { activity: "Activity", messages: "Messages", map: "Call map" };

/** A live tap, whose list is completed from the flight recorders after each connection. */
class LiveTap {
  warnings = [];
  map = { edges: [], unmapped: 0 };
  lostNodes = [];
  error = null;
  pause = null; // `{rows, map, byRow}`: what stays on the screen meanwhile
  past = null; // the query of the recorders; null until the tap is attached
  since = Date.now();
  counts = { seen: 0, skipped: 0, dropped: 0, routine: 0 };
  #earlier = this.counts;
  #parameters;
  #version = app.version;
  #disconnect = null;

  constructor(parameters) {
    this.#parameters = withQuery("", parameters);
    this.list = rowList(parameters);
  }

  /** Attach while the page is visible, and again when the nodes have changed. Also add what the recorders have returned. */
  update() {
    this.#version ||= app.version; // it began before the first status
    if (document.hidden || this.#version !== app.version) this.stop();
    this.#version = app.version;
    if (!document.hidden) this.#disconnect ??= follow(`tap${this.#parameters}`, (batch) => this.#take(batch), (error) => this.#fail(error));
    if (this.past?.error?.status === 504) this.past.stop(); // A search that has timed out is too costly to repeat.
    if (!this.past?.data) return;
    this.list.complete(this.past.data);
    this.past.data = null;
  }

  stop() {
    this.#disconnect?.();
    this.#disconnect = null;
    this.#detach();
  }

  #detach() {
    this.past?.stop();
    this.past = null;
    this.#earlier = this.counts;
    this.warnings = [];
    this.lostNodes = [];
  }

  #take(batch) {
    const hasNodeReturned = this.lostNodes.some((node) => !batch.lost_nodes.includes(node));
    for (const [name, value] of Object.entries(batch.counts)) this.counts = { ...this.counts, [name]: value + this.#earlier[name] };
    this.warnings = [...new Set([...this.warnings, ...batch.warnings])].slice(-3);
    this.lostNodes = batch.lost_nodes;
    this.map = batch.map;
    this.error = null;
    this.list.append(batch);
    this.past ??= new Query(`recent${this.#parameters}`, 0);
    app.takeStatus(batch);
    if (hasNodeReturned) this.stop(); // The next drawing attaches again, and so reads its recorder.
  }

  #fail(error) {
    this.error = error;
    this.#detach();
    app.redraw();
  }
}

export function bus({ filter, node, payload, routine, period, view = payload ? "messages" : "activity", offset }) {
  const { recording } = app.about;
  const brief = view !== "messages";
  const form = filters([
    searchField("filter", filter, "Filter", 'words   or   order.*   or   kind == "error" && source == "shop"'),
    !recording && choice("node", node, "Node", [["", "This node"], ["all", "All nodes"], ...nodeOptions()]),
    !recording && choice("period", period, "Period", [["", "Live"], ["recent", "Recent"]]),
    !brief && h("label", h("input", { type: "checkbox", name: "payload", checked: Boolean(payload) }), "Bodies"),
    h("label", { title: "Heartbeats, long polls and covey's periodic checks" }, h("input", { type: "checkbox", name: "routine", checked: Boolean(routine) }), "Routine traffic"),
    h("button", "Apply"),
  ], { offset: null, view });
  const parameters = { filter, node, brief, payload: !brief && payload, hide_routine: !routine, offset };
  const [content, controls] = recording || period ? past(parameters, view) : live(parameters, view);
  return [
    heading("Bus", { below: recording && `Recording ${recording}` }),
    tabs("Views", Object.entries(TITLES).map(([name, title]) => [title, changed({ view: name, offset: null }), name === view])),
    form,
    panel(TITLES[view], content, controls),
  ];
}

function live(parameters, view) {
  const tap = use(withQuery("tap", parameters), () => new LiveTap(parameters));
  tap.update();
  app.hasLiveTap = Boolean(tap.past);
  const setPaused = (isPaused, byRow) => {
    tap.pause = isPaused ? tap.pause ?? { rows: tap.list.rows, map: tap.map, byRow } : null;
    app.redraw();
  };
  // The list stands still while a row is open. A click comes before the row opens or closes.
  const toggleRow = ({ target, currentTarget: { parentNode: row } }) => {
    if (target.closest("a")) return; // A link does not open its row, and may open in another tab.
    if (tap.pause && !tap.pause.byRow) return;
    setPaused(!row.open || row.parentNode.querySelectorAll(":scope > [open]").length > 1, true);
  };
  const { seen, skipped, dropped, routine } = tap.counts;
  const controls = h(".controls",
    h("span.muted", { title: "Skipped: not sent to this page in a flood. Dropped: lost in the broker's buffer." },
      `Live since ${clock(tap.since)}: ${count(seen)} matched · `, routine > 0 && `${count(routine)} routine hidden · `, `${count(skipped)} skipped · `, h("span", { class: dropped && "loss" }, `${count(dropped)} dropped`)),
    tap.error ? badge("disconnected", "bad") : tap.lostNodes.length ? badge(`no tap on ${some(tap.lostNodes.map(nodeName))}`, "bad") : tap.pause ? badge("paused") : tap.past ? badge("live", "accent") : badge("connecting"),
    h("button", { type: "button", onclick: () => setPaused(!tap.pause, false) }, tap.pause ? "Resume" : "Pause"));
  const { rows, map } = tap.pause ?? { rows: tap.list.rows, map: tap.map };
  const content = view === "map" ? callMap(map) : list(rows, tap.error || tap.past?.loads ? "Nothing so far" : "Loading…", toggleRow);
  const unread = missing(tap.past?.error ?? tap.list.error);
  return [[h("div", tap.error && failure(tap.error), warnings([...tap.warnings, ...unread])), h("div", { class: tap.error && "outdated" }, content)], controls];
}

const missing = (error) => (error ? [`earlier traffic is missing: ${error.message}`] : []);

/** A page of a recording, or else the newest matches in the flight recorders. */
function past(parameters, view) {
  const { recording } = app.about;
  const found = query(recording ? "recording" : "recent", parameters, 0);
  const { seen, skipped, routine = 0 } = found.data?.counts ?? {};
  const kept = recording ? null : completedList(found, parameters);
  const draw = (batch) =>
    view === "map" ? callMap(batch.map) : [list(kept?.rows ?? distinct(keyed(batch, found.loads)), "Nothing matches"), recording && pager(Number(parameters.offset ?? 0), MOST_ROWS, seen)];
  const controls = found.data && h(".controls",
    h("span.muted", `${count(seen)} matched`, routine > 0 && ` · ${count(routine)} routine hidden`, !recording && view !== "map" && skipped > 0 && ` · ${count(skipped)} older not listed`),
    !recording && h("button", { type: "button", onclick: () => found.loading || found.load() }, "Reload"));
  // Each node may report the period that it has recorded, so the warnings follow the rows.
  return [[loaded({ ...found, warnings: [] }, draw), h("div", warnings([...found.warnings, ...missing(kept?.error)]))], controls];
}

/** Return the list for a search of the flight recorders, to which each of its results is added once. */
function completedList(found, parameters) {
  const added = use(`added ${found.path}`, () => ({ loads: 0 }));
  const kept = rowList(parameters);
  if (added.loads !== found.loads) kept.complete(found.data);
  added.loads = found.loads;
  return kept;
}

/** The newest row is first, except in a recording. */
function list(rows, nothing, onclick) {
  if (!rows.length) return empty(nothing);
  for (const row of rows) if (row.node_name) recordedNames.set(row.node, row.node_name);
  const draw = (row) => (row.type ? entryRow : messageRow)(row, onclick);
  return h(".rows", (app.about.recording ? rows : rows.toReversed()).map(draw));
}
