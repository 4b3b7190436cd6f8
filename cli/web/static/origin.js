// Where a job came from. The job itself keeps that, so it outlasts the flight recorders.

import { h } from "./dom.js";
import { href, withNodeName } from "./state.js";
import { facts, muted, panel, traceLink } from "./widgets.js";

export function originPanel({ sender, method, caller, job, cause }, title = "Origin") {
  return panel(title, facts([
    ["Added by", withNodeName(sender)],
    method && ["In method", method],
    caller && ["Called by", withNodeName(caller)],
    job && ["In job", jobLink(job)],
    cause && ["Trace", traceLink(cause)],
  ]), muted("The broker has verified only who added the job"));
}

/** Link to a job that is given as QUEUE/ID. Its id may have further slashes. */
function jobLink(name) {
  const [queue, ...parts] = name.split("/");
  return h("a", { href: href("job", { queue, id: parts.join("/") }) }, name);
}
