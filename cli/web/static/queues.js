// The job queues, the jobs of one, and one job.

import { h } from "./dom.js";
import { ago, bytes, clip, count, duration, json } from "./format.js";
import { originPanel } from "./origin.js";
import { changed, href, query } from "./state.js";
import { badge, command, empty, facts, failure, heading, loaded, muted, pager, panel, table, tabs, traceLink } from "./widgets.js";

const STATES = { ready: "Ready", delayed: "Delayed", running: "Running", failing: "Failing", failed: "Failed", done: "Done", cancelled: "Cancelled" };
const STATES_OF_FINDINGS = { jobs_failed: "failed", jobs_failing: "failing", jobs_paused: "ready", jobs_waiting: "ready", jobs_stalled: "running" };
const PAGE_SIZE = 100;
const MOST_LISTED = 1000; // the limit of `covey queue ls`

/** Return the address of the jobs that a finding of the doctor is about, if it is about queues. */
export function jobsAddress(code, queue) {
  if (code === "doctor.queues_full" || code === "doctor.events_not_durable") return href("queues");
  const state = code.startsWith("doctor.jobs_") && STATES_OF_FINDINGS[code.slice("doctor.".length)];
  return state && href("queues", queue && { queue, state });
}

export function queues({ queue, state, offset, newest }) {
  const start = Math.max(Number(offset) || 0, 0);
  if (queue) return jobs(queue, Object.hasOwn(STATES, state) ? state : null, start, Boolean(newest));
  const draw = (rows) => [queueTable(rows.slice(start, start + PAGE_SIZE)), (start > 0 || rows.length > PAGE_SIZE) && pager(start, PAGE_SIZE, rows.length)];
  return [
    heading("Queues", { below: "Oldest is how long a queue's next job has been ready. Failing jobs have failed several times, and are still retried." }),
    panel("Jobs by queue", loaded(query("queue/ls", {}, 2), draw)),
  ];
}

function queueTable(rows) {
  const jobsIn = (state) => (row) =>
    row[state] && h("a", { href: href("queues", { queue: row.name, state }), class: ["failing", "failed"].includes(state) && "loss" }, count(row[state]));
  const marks = (row) => ["failed", "failing", "paused"].filter((mark) => row[mark]).map((mark) => [" ", badge(mark)]);
  return table([
    ["Queue", (row) => [h("a", { href: href("queues", { queue: row.name }) }, row.name), marks(row)], "strong"],
    ...Object.entries(STATES).map(([state, title]) => [title, jobsIn(state), "number"]),
    ["Oldest", (row) => (row.ready > (row.held_up ?? 0) ? duration(Math.round(row.oldest_seconds)) : null), "number"],
    ["Workers", (row) => h("span", { class: row.ready > 0 && !row.workers && "loss" }, count(row.workers)), "number"],
    ["Size", (row) => bytes(row.bytes), "number"],
  ], rows, "No queue has jobs or workers");
}

const isPaused = (queue) => Boolean(query("queue/ls", {}, 2).data?.find((row) => row.name === queue)?.paused);

const pauseNotice = (queue) =>
  isPaused(queue) && panel("The queue is paused", h(".inset", muted("It accepts jobs, but hands out none until it is resumed."), command("queue", "resume", queue)));

function jobs(queue, state, start, newest) {
  const found = query("queue/ls", { queue, newest, limit: Math.min(start + PAGE_SIZE, MOST_LISTED), ...(state && { [state]: true }) });
  const tab = ([name, title]) => [title, href("queues", { queue, state: name, newest }), name === state];
  const hasFailed = found.data?.jobs.some((job) => job.state === "failed");
  const draw = ({ jobs, total }) => [
    jobTable(jobs.slice(start)),
    total > MOST_LISTED && empty(`These pages have the first ${count(MOST_LISTED)} of ${count(total)} jobs.`),
    total > 0 && pager(start, PAGE_SIZE, Math.min(total, MOST_LISTED)),
  ];
  const order = h("a", { href: changed({ newest: !newest, offset: null }) }, newest ? "List in their turn" : "List the newest first");
  return [
    heading(queue, { parents: [["Queues", href("queues")]], beside: isPaused(queue) && badge("paused") }),
    pauseNotice(queue),
    tabs("States", [[null, "All"], ...Object.entries(STATES)].map(tab)),
    // The command warns that it has listed only the first jobs, which the pager says better.
    panel("Jobs", loaded(found.data?.total ? { ...found, warnings: [] } : found, draw), order),
    hasFailed && panel("Retry the failed jobs", h(".inset", command("queue", "retry", queue, "--failed"))),
  ];
}

/** Return the badges of a job's state. Only the queue knows which jobs count as failing. */
function stateOf({ queue, id, state, error }) {
  const isRetried = error && !["failed", "done", "cancelled"].includes(state);
  const failing = isRetried && query("queue/ls", { queue, failing: true, limit: MOST_LISTED }).data?.jobs;
  return [badge(state), failing && failing.some((job) => job.id === id) && badge("failing")];
}

const errorOf = ({ error }) => error && `${error.code}: ${error.message}`;

const progressOf = ({ progress }) =>
  progress && (progress.fraction === null ? progress.message : `${Math.round(progress.fraction * 100)}% ${progress.message}`);

const jobTable = (rows) =>
  table([
    ["Job", (job) => h("a", { href: href("job", { queue: job.queue, id: job.id }) }, job.id), "strong wrap"],
    ["State", stateOf, "badges"],
    ...(rows.some((job) => job.priority) ? [["Priority", (job) => job.priority ?? 0, "number"]] : []),
    ["Since", (job) => ago(job.since * 1000), "wide-only"],
    ["Attempts", (job) => `${job.attempt}/${job.attempts}`, "number wide-only"],
    ["Worker", (job) => job.worker, "wide-only"],
    ["Progress", progressOf, "wrap wide-only"],
    ["Last error", (job) => job.error && clip(errorOf(job), 300), "wrap"],
  ], rows, "No jobs");

export function job({ queue, id }) {
  const found = query("queue/show", { queue, id }, 2);
  const parents = [["Queues", href("queues")], [queue, href("queues", { queue })]];
  return [heading(`Job ${id}`, { parents, beside: found.data && h("span", stateOf(found.data)) }), loaded(found, jobDetails)];
}

function jobDetails(job) {
  const text = (selector, content) => h(".inset", h(selector, { tabindex: 0 }, content));
  const isDone = job.state === "done";
  const isCancelled = job.state === "cancelled";
  return h(".stack",
    ["ready", "delayed"].includes(job.state) && pauseNotice(job.queue),
    panel("Job", facts([
      ["Trace", traceLink(job.cause, job.trace)],
      job.topic && ["Topic", job.topic],
      job.progress && ["Progress", progressOf(job)],
      job.key && ["Key", job.key],
      job.waits_for && ["Waits for", h("a", { href: href("job", { queue: job.queue, id: job.waits_for }) }, job.waits_for)],
      ["Priority", job.priority ?? 0],
      job.timeout && ["Timeout", duration(job.timeout)],
      ["Attempts", `${job.attempt} of ${job.attempts}`],
      ["Added", ago(job.created * 1000)],
      ["Last change", ago(job.since * 1000)],
      job.due && ["Due", new Date(job.due * 1000).toLocaleString()],
      job.worker && ["Worker", job.worker],
      Object.keys(job.headers).length > 0 && ["Headers", h("pre", json(job.headers, 2))],
    ])),
    job.origin && originPanel(job.origin),
    // A string keeps its quotes, so that "1" looks different from the number 1.
    !isCancelled && panel(isDone ? "Result" : "Body", text("pre", JSON.stringify(isDone ? job.result : job.body, null, 2))),
    job.error && panel("Last error", [failure({ message: errorOf(job) }), job.error.traceback && text("pre.traceback", job.error.traceback)]),
    job.error && !isDone && !isCancelled && panel("Retry it", h(".inset", command("queue", "retry", job.queue, job.id.startsWith("-") ? "--" : null, job.id))));
}
