// The registry browser: keys as folders, and one value.

import { h } from "./dom.js";
import { clip, count, json } from "./format.js";
import { app, changed, href, query } from "./state.js";
import { command, empty, facts, filters, heading, loaded, muted, panel, searchField, table } from "./widgets.js";

const LONGEST_VALUE = 100000;

export function registry({ prefix = "/", find = "", after, key }) {
  const isPrefix = find.startsWith("/");
  if (isPrefix) prefix = find;
  const words = isPrefix ? [] : find.toLowerCase().split(" ");
  const matches = (entry) => words.every((word) => `${entry.key} ${entry.preview ?? ""}`.toLowerCase().includes(word));
  const consistency = app.stale ? "stale" : null; // this node's own replica answers without a quorum
  const keys = query("registry/browse", { prefix, after, consistency });
  const search = filters(searchField("find", find || prefix, "Prefix or words", "/app/   or   words"), { prefix, after: null, key: null });
  const value = key ? loaded(query("registry/get", { key, consistency }, 3), valueOf) : empty("Select a key to see its value");
  return [
    heading("Registry", { below: crumbs(prefix) }),
    h(".columns.even", { class: key && "second-first" },
      panel("Keys", loaded(keys, (found) => listing({ ...found, entries: found.entries.filter(matches) }, prefix, after, key)), search),
      panel("Value", value)),
  ];
}

function crumbs(prefix) {
  const parts = prefix.match(/[^/]*\/|[^/]+/g) ?? [];
  const link = (part, index) => h("a", { href: href("registry", { prefix: parts.slice(0, index + 1).join("") }) }, index ? part : "root /");
  return h("span.crumbs", parts.map(link));
}

function listing({ entries, next }, prefix, after, selected) {
  const name = (entry) => clip(entry.key.slice(prefix.lastIndexOf("/") + 1), 80) || entry.key;
  const link = (entry) =>
    entry.folder
      ? h("a.strong", { href: href("registry", { prefix: entry.key }) }, name(entry))
      : h("a", { href: changed({ key: entry.key }), "aria-current": entry.key === selected && "true" }, name(entry));
  return [
    table([
      ["Key", link],
      ["Value", (entry) => muted(entry.preview), "mono cut grow"],
      ["Revision", (entry) => entry.mod_revision ?? "", "number"],
    ], entries, `No keys found under ${prefix}`),
    (after || next) && h(".pager",
      after && h("a.button", { href: changed({ after: null }) }, "First"),
      next && h("a.button", { href: changed({ after: next }) }, "Next")),
  ];
}

function valueOf(item) {
  const text = json(item.value, 2);
  return [
    facts([
      ["Key", h("code", item.key)],
      ["Changed at", `revision ${count(item.mod_revision)} of ${count(item.revision)}`],
      item.lease && ["Lease", h("code", item.lease)],
    ]),
    h(".inset",
      h("pre", { tabindex: 0 }, clip(text, LONGEST_VALUE)),
      text.length > LONGEST_VALUE && muted("The value is longer. This prints all of it:"),
      command("registry", "get", item.key)),
  ];
}
