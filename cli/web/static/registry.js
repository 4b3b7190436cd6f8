// The registry browser: keys as folders, and one value.

import { h } from "./dom.js";
import { clip, count, json } from "./format.js";
import { app, changed, href, query } from "./state.js";
import { command, empty, facts, filters, heading, loaded, muted, pageButton, panel, searchField, table } from "./widgets.js";

const LONGEST_VALUE = 100000;

export function registry({ prefix = "/", find = "", after, key }) {
  const isPrefix = find.startsWith("/");
  if (isPrefix) prefix = find;
  const words = isPrefix ? "" : find.trim();
  const consistency = app.stale ? "stale" : null; // this node's own replica answers without a quorum
  const keys = query("registry/browse", { prefix, search: words, after, consistency });
  const search = filters(searchField("find", find || prefix, "Prefix or words", "/app/   or   words"), { prefix, after: null, key: null });
  const value = key ? loaded(query("registry/get", { key, consistency }, 3), valueOf) : empty("Select a key to see its value");
  return [
    heading("Registry", { below: crumbs(prefix) }),
    h(".columns.even", { class: key && "second-first" },
      panel("Keys", loaded(keys, (found) => listing(found, { prefix, words, after, selected: key })), search),
      panel("Value", value)),
  ];
}

function crumbs(prefix) {
  const parts = prefix.match(/[^/]*\/|[^/]+/g) ?? [];
  const link = (part, index) => h("a", { href: href("registry", { prefix: parts.slice(0, index + 1).join("") }) }, index ? part : "root /");
  return h("span.crumbs", parts.map(link));
}

function listing({ entries, next }, { prefix, words, after, selected }) {
  const name = (entry) => clip(entry.key.slice(prefix.lastIndexOf("/") + 1), 80) || entry.key;
  const link = (entry) =>
    entry.folder
      ? h("a.strong", { href: href("registry", { prefix: entry.key }) }, name(entry))
      : h("a", { href: changed({ key: entry.key }), "aria-current": entry.key === selected && "true" }, name(entry));
  const keys = words ? `keys with "${words}"` : "keys";
  const none = after ? `No more ${keys} under ${prefix}` : `No ${keys} found under ${prefix}`;
  return [
    table([
      ["Key", link],
      ["Value", (entry) => muted(entry.preview), "mono cut grow"],
      ["Revision", (entry) => entry.mod_revision ?? "", "number"],
    ], entries, next ? `No ${keys} up to ${next}. Next continues the search.` : none),
    (after || next) && h(".pager", pageButton("First", { after: null }, Boolean(after)), pageButton("Next", { after: next }, Boolean(next))),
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
