// Bus traffic, live, from the flight recorders or from a recording: what programs did, single messages and the call map.

import { callMap } from "./call_map.js";
import { follow, withQuery } from "./client.js";
import { h } from "./dom.js";
import { clock, count, some } from "./format.js";
import { entryRow, messageRow } from "./rows.js";
import { app, changed, nodeName, query, recordedNames, use } from "./state.js";
import { badge, choice, empty, failure, filters, heading, loaded, muted, nodeOptions, pager, panel, searchField, tabs, warnings } from "./widgets.js";

const MOST_ROWS = 200;
const TITLES = { activity: "Activity", messages: "Messages", map: "Call map" };

/** The newest rows of a live tap. While it is paused, they are only counted. */
class LiveTap {
  rows = [];
  warnings = [];
  map = { edges: [], unmapped: 0 };
  lostNodes = [];
  paused = false;
  error = null;
  #connection = 0;
  #heardAt = 0;
  #unshown = 0;
  #earlier = { seen: 0, skipped: 0, dropped: 0, routine: 0 };
  #counts = this.#earlier;

  constructor(path) {
    this.stop = follow(path, (batch) => this.#take(batch), (error) => this.#fail(error));
  }

  get counts() {
    return { ...this.#counts, skipped: this.#counts.skipped + this.#unshown };
  }

  #take({ entries, messages = entries, counts, map, warnings, lost_nodes }) {
    this.#counts = Object.fromEntries(Object.entries(counts).map(([name, value]) => [name, value + (this.#earlier[name] ?? 0)]));
    this.warnings = [...new Set([...this.warnings, ...warnings])].slice(-3);
    this.lostNodes = lost_nodes;
    if (this.error && this.rows.length) this.#add([{ interrupted: [this.#heardAt, Date.now()], number: 0 }]);
    this.#heardAt = Date.now();
    this.error = null;
    this.attached = true;
    if (this.paused) {
      this.#unshown += messages.length;
    } else {
      this.#add(messages);
      this.map = map;
    }
    app.redraw();
  }

  #add(rows) {
    this.rows = [...this.rows, ...keyed(rows, this.#connection)].slice(-MOST_ROWS);
  }

  #fail(error) {
    this.error = error;
    this.#earlier = this.#counts;
    this.#connection += 1;
    app.redraw();
  }
}

export function bus({ filter, node, payload, routine, period, view = payload ? "messages" : "activity", offset }) {
  const { recording } = app.about;
  const brief = view !== "messages";
  const form = filters([
    searchField("filter", filter, "Filter", 'order.*   or   kind == "error" && source == "shop"'),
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
  const path = withQuery("tap", parameters);
  const tap = use(path, () => new LiveTap(path));
  const pause = (paused) => ((tap.paused = paused), app.redraw());
  const { seen, skipped, dropped, routine = 0 } = tap.counts;
  const controls = h(".controls",
    h("span.muted", { title: "Skipped: not sent to this page, in a flood or a pause. Dropped: lost in the broker's buffer." },
      `${count(seen + routine)} matched · `, routine > 0 && `${count(routine)} routine hidden · `, `${count(skipped)} skipped · `, h("span", { class: dropped && "loss" }, `${count(dropped)} dropped`)),
    tap.error ? badge("disconnected", "bad") : tap.lostNodes.length ? badge(`no tap on ${some(tap.lostNodes.map(nodeName))}`, "bad") : tap.paused ? badge("paused") : tap.attached ? badge("live", "accent") : badge("connecting"),
    h("button", { type: "button", onclick: () => pause(!tap.paused) }, tap.paused ? "Resume" : "Pause"));
  const nothing = ["Nothing so far. For earlier traffic, see ", h("a", { href: changed({ period: "recent" }) }, "Recent"), "."];
  const content = view === "map" ? callMap(tap.map) : list(tap.rows, nothing, () => pause(true));
  return [[h("div", tap.error && failure(tap.error), warnings(tap.warnings)), h("div", { class: tap.error && "outdated" }, content)], controls];
}

/** A page of a recording, or else the newest matches in the flight recorders. */
function past(parameters, view) {
  const { recording } = app.about;
  const found = query(recording ? "recording" : "recent", parameters, 0);
  const { seen, skipped, routine = 0 } = found.data?.counts ?? {};
  const draw = ({ entries, messages = entries, map }) =>
    view === "map" ? callMap(map) : [list(keyed(messages, found.loads), "Nothing matches"), recording && pager(Number(parameters.offset ?? 0), MOST_ROWS, seen)];
  const controls = found.data && h(".controls",
    h("span.muted", `${count(seen + routine)} matched`, routine > 0 && ` · ${count(routine)} routine hidden`, !recording && view !== "map" && skipped > 0 && ` · ${count(skipped)} older not listed`),
    !recording && h("button", { type: "button", onclick: () => found.loading || found.load() }, "Reload"));
  // Each node may report the period that it has recorded, so the warnings follow the rows.
  return [[loaded({ ...found, warnings: [] }, draw), h("div", warnings(found.warnings))], controls];
}

/** A call has one key, so that its outcome replaces the entry that said that it was waiting. */
const keyed = (rows, load) =>
  rows.map((row) => ({ ...row, key: row.type === "call" && row.id ? `${row.source} ${row.id} ${row.at}` : `${load}.${row.number}` }));

/** The newest row is first, except in a recording. `onclick` pauses a live list, so that an opened row stays in place. */
function list(rows, nothing, onclick) {
  if (!rows.length) return empty(nothing);
  for (const row of rows) if (row.node_name) recordedNames.set(row.node, row.node_name);
  const distinct = [...new Map(rows.map((row) => [row.key, row])).values()];
  const gap = ({ key, interrupted: [since, until] }) =>
    h("p.notice.warn", { "data-key": key }, `The tap was disconnected from ${clock(since)} to ${clock(until)}. Messages in that time are not counted.`);
  const draw = (row) => (row.interrupted ? gap : row.type ? entryRow : messageRow)(row, onclick);
  return h(".rows", (app.about.recording ? distinct : distinct.reverse()).map(draw));
}
