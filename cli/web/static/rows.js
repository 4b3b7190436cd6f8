// The rows of the Bus page and of a trace. Each opens to show its details.

import { h } from "./dom.js";
import { bytes, clip, clock, json, ms } from "./format.js";
import { app, href, nodeName, withNodeName } from "./state.js";
import { badge, facts, muted, tone, traceLink } from "./widgets.js";

const KINDS = { request: "accent", error: "bad", event: "event" };

const oneLine = (text) => text.replaceAll("\n", "\\n");
const way = (from, to) => [withNodeName(from), to && [muted(" → "), withNodeName(to)]];
const reason = ({ error, undelivered }) => undelivered ?? (error && [error.code, error.message].filter(Boolean).join(": "));

const delivery = (row) => [
  ["Addresses", way(row.source, row.destination)],
  reason(row) && [row.error ? "Reason" : "Not delivered", reason(row)],
  row.error?.hint && ["Hint", row.error.hint],
  row.undelivered && ["Subscriptions", h("a", { href: href("services", { topic: row.topic }) }, "Who would receive it")],
  row.headers && ["Headers", h("pre", json(row.headers, 2))],
];

const outcomeOf = ({ outcome, failed, undelivered, late, attempt, attempts, retried }) => [
  badge(outcome, failed ? "bad" : undelivered ? "warn" : tone(outcome)),
  late && badge("late", "warn"),
  (retried || attempt > 1) && muted(` attempt ${attempt}`, retried ? ` of ${attempts}` : ""),
  retried === null && muted(" attempt unknown"),
];

/** A call, an event or a step of a job, as `covey tap --brief` has it. A trace gives its own `time`, `depth` and `bodies`. */
export function entryRow(entry, onclick) {
  const { topic, source, id, node, depth, time = clock(entry.at, true) } = entry;
  const filter = `topic == ${JSON.stringify(topic)} && id == ${id} && (source == "${source}" || destination == "${source}")`;
  const messages = href("bus", { view: "messages", period: "recent", node, filter, payload: true });
  const style = `padding-left: ${Math.min(depth ?? 0, 12)}em`;
  return h("details.entry", { "data-key": entry.key },
    h("summary", { onclick },
      h("span.number.muted", time),
      h("span.way", { style }, way(entry.from, entry.to)),
      h("span.topic", oneLine(entry.what)),
      h("span.outcome", outcomeOf(entry)),
      h("span.latency.number", entry.latency_ms != null && ms(entry.latency_ms)),
      h("span.number", traceLink(entry.cause, `trace ${entry.trace}`)),
      entry.failed && entry.error?.message && h("span.cause", { style }, clip(entry.job ? reason(entry) : entry.error.message, 500))),
    facts([entry.job && ["Job", app.about.recording ? entry.job : h("a", { href: href("job", { queue: entry.to, id: entry.job }) }, entry.job)], ...delivery(entry), ...(entry.bodies ?? []), ["Messages", h("a", { href: messages }, topic)]]));
}

export function messageRow(message, onclick) {
  const preview = message.error ? reason(message) : [message.undelivered && `[${message.undelivered}]`, message.text].filter(Boolean).join(" ");
  return h("details.message", { "data-key": message.key },
    h("summary", { onclick },
      h("span.time.muted", clock(message.at, true)),
      h("span.place.muted", nodeName(message.node)),
      h("span.kind", message.expected ? badge("reply", "plain") : badge(message.kind, KINDS[message.kind] ?? "plain")),
      h("span.topic", oneLine(message.topic)),
      h("span.way", way(message.from, message.to)),
      h("span.preview.muted", oneLine(preview.slice(0, 120))),
      h("span.latency.number", { title: "From request to response, at this broker" }, message.latency_ms != null && ms(message.latency_ms)),
      h("span.size.number.muted", bytes(message.size))),
    facts([
      ["Trace", message.cause ? traceLink(message.cause) : null],
      ["Seen", `${message.at}, ${message.direction === "in" ? "entering" : "leaving"} the broker of ${nodeName(message.node)}`],
      ...delivery(message),
      message.text && ["Body", h("pre", "body" in message && !message.classes ? json(message.body, 2) : message.text)],
    ]));
}
