// One trace as a sequence diagram, with a lifeline for each process, grouped by node.

import { h, svg } from "./dom.js";
import { bytes, clip, json, ms, plural } from "./format.js";
import { log } from "./node.js";
import { originPanel } from "./origin.js";
import { entryRow } from "./rows.js";
import { app, changed, href, nodeName, query, recordedNames, withNodeName } from "./state.js";
import { command, empty, heading, loaded, muted, panel, scrolling } from "./widgets.js";

const [GUTTER, HEAD, ROW] = [76, 84, 32];

export function trace({ cause = "", routine }) {
  const { recording } = app.about;
  const draw = (lines) => {
    if (!lines.length) return empty(`No messages have this trace id${recording ? "" : ". The flight recorders keep only recent ones, and none from before a node's restart."}`);
    for (const line of lines) line.nodes.forEach((number, index) => recordedNames.set(number, line.node_names[index]));
    const steps = stepsOf(lines.filter((line) => routine || !line.internal));
    const own = lines.filter((line) => line.internal).length;
    const fold = own > 0 && h("a", { href: changed({ routine: !routine }) }, `${routine ? "Fold" : "Show"} ${plural(own, "step")} within covey`);
    const nodes = new Set(lines.flatMap((line) => line.nodes));
    return h(".stack",
      missingAddition(lines, recording),
      panel("Sequence", scrolling(diagram(steps)), h("span.muted", `${plural(steps.length, "step")} on ${plural(nodes.size, "node")}`)),
      panel("Steps", [stepList(steps, cause), h(".inset", command("tap", recording ? ["read", recording] : [], "--trace", cause))], fold));
  };
  // A flight recorder ends with its daemon, but the log stays.
  const logged = !recording && query("log/show", { node: "all", select: `cause == ${JSON.stringify(cause)}` }, 0).data;
  return [
    heading(`Trace ${cause}`, { parents: [["Bus", href("bus")]] }),
    loaded(query("trace", { cause }, 0), draw),
    logged?.length > 0 && panel("Log", log(logged)),
  ];
}

/** For the first job whose addition is not among the lines, return the origin that it has kept, or else a notice. */
function missingAddition(lines, recording) {
  const jobs = lines.map((line) => line.job).filter(Boolean);
  const additions = jobs.filter((job) => ["added", "already added"].includes(job.outcome));
  const job = jobs.find(({ queue, id }) => !additions.some((added) => added.queue === queue && added.id === id));
  if (!job) return null;
  const found = recording ? {} : query("queue/show", { queue: job.queue, id: job.id }, 0);
  if (found.data?.origin) return originPanel(found.data.origin, `Origin of job ${job.id}`);
  return !found.loading && h("p.notice.warn", `The call that added job ${job.id} is too old, or was not captured`);
}

const nodeOf = (client) => client.slice(client.lastIndexOf("@") + 1);

function stepsOf(lines) {
  // Date keeps only milliseconds, and the timestamps have six decimals.
  const time = (at) => Date.parse(at.slice(0, 19) + "Z") + Number(at.slice(19, -1)) * 1000;
  const first = Math.min(...lines.map((line) => time(line.at)));
  // A worker asks for jobs before they are added, and gets them with the response.
  const start = (line) => time(line.at) - first + (line.job?.outcome === "started" ? line.latency_ms : 0);
  return lines.map((line) => ({ ...line, from: withNodeName(line.from), to: withNodeName(line.to), start: start(line) }));
}

/** Return the arrows in order of time. Clock offsets cannot put a call before its parent, or a response before its call. */
function arrowsOf(steps) {
  const parents = [];
  return steps.flatMap((step) => {
    const at = (parents[step.depth] = Math.max(step.start, parents[step.depth - 1] ?? 0));
    const { job, what, outcome, failed } = step.entry;
    const call = { step, at, from: step.from, to: step.to, text: job ? `${what} ${outcome}` : step.topic, kind: job && failed ? "error" : step.kind };
    if (job && outcome === "started") return [{ ...call, from: step.to, to: step.from }];
    if (job || step.latency_ms == null) return [call];
    const text = `${outcome} · ${ms(step.latency_ms)}`;
    return [call, { step, at: at + step.latency_ms, from: step.to, to: step.from, text, kind: failed ? "error" : "reply", call }];
  }).sort((a, b) => a.at - b.at);
}

function diagram(steps) {
  const arrows = arrowsOf(steps);
  const clients = new Set(arrows.flatMap((arrow) => [arrow.from, arrow.to]).filter(Boolean));
  const groups = [...Map.groupBy(clients, nodeOf)];
  const lanes = groups.flatMap(([, members]) => members);
  const lane = Math.max(Math.min((Math.min(innerWidth, 1440) - 160) / lanes.length, 190), 116);
  const x = (client) => GUTTER + (lanes.indexOf(client) + 0.5) * lane;
  const y = (arrow) => HEAD + (arrows.indexOf(arrow) + 0.6) * ROW;
  const [width, height] = [GUTTER + lanes.length * lane + 16, HEAD + arrows.length * ROW + 24];

  const band = ([node, members]) => {
    const left = x(members[0]) - lane / 2 + 4;
    return [
      svg("rect.band", { x: left, y: 12, width: members.length * lane - 8, height: height - 24, rx: 8 }),
      svg("text.note", { x: left + 12, y: 31 }, /^\d+$/.test(node) ? nodeName(Number(node)) : node),
    ];
  };
  const lifeline = (client) => [
    svg("line.life", { x1: x(client), x2: x(client), y1: 68, y2: height - 20 }),
    svg("rect.box", { x: x(client) - lane / 2 + 10, y: 40, width: lane - 20, height: 28, rx: 6 }),
    svg("text.strong", { x: x(client), y: 58, "text-anchor": "middle" }, clip(client.replace(/@[^@]*$/, ""), Math.floor((lane - 20) / 7)), svg("title", client)),
  ];
  const activity = (reply) => svg("rect.active", { x: x(reply.from) - 3, y: y(reply.call), width: 6, height: y(reply) - y(reply.call), rx: 2 });
  const arrow = (one) => {
    const [from, top] = [x(one.from), y(one)];
    const end = one.to && one.to !== one.from ? x(one.to) : from + 44; // an event has no single recipient
    const sign = Math.sign(end - from);
    const to = end - sign * 4;
    return svg("g.arrow", { class: one.kind },
      svg("text.note", { x: GUTTER - 8, y: top + 4, "text-anchor": "end" }, `+${ms(one.at)}`),
      svg("line", { x1: from, x2: to, y1: top, y2: top }),
      svg("path", { d: `M${to} ${top}l${-7 * sign} -4v8z` }),
      svg("text", { x: from + sign * 10, y: top - 6, "text-anchor": sign > 0 ? "start" : "end" }, clip(one.text, 36), svg("title", one.text)));
  };
  return svg("svg.diagram", { width, height, role: "img", "aria-label": "Sequence diagram; the steps below have its data" },
    groups.map(band), lanes.map(lifeline), arrows.filter((one) => one.call).map(activity), arrows.map(arrow));
}

/** Each step opens to show its bodies. An error's code and message are always visible. */
function stepList(steps, cause) {
  const body = (step, name, size) =>
    name in step ? h("pre", json(step[name], 2)) : muted(`${bytes(size)}, ${whyMissing(step)}`);
  const whyMissing = (step) => (step.cause === cause ? "not available here" : "see this step's own trace");
  const bodies = (step) => [
    [step.kind === "request" ? "Request" : "Body", body(step, "body", step.size)],
    step.answer_size != null && ["Response", body(step, "answer_body", step.answer_size)],
  ];
  const item = ({ entry, ...step }) =>
    entryRow({ ...entry, from: step.from, to: entry.job ? entry.to : step.to, destination: step.destination, headers: step.headers,
      cause: entry.cause !== cause && entry.cause, time: `+${ms(step.start)}`, depth: step.depth, bodies: bodies(step) });
  const unexplained = steps.some((step) => step.answer === "error" && !step.error?.message);
  return [
    h("div", unexplained && h("p.notice.plain", "Error messages and bodies need a console that runs with the admin role.")),
    h(".rows", steps.map(item)),
  ];
}
