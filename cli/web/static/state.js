// What pages draw from: the route, the cluster status, and data that stays loaded while a page asks for it.

import { get, withQuery } from "./client.js";
import { isWords } from "./format.js";

export const app = {
  about: null, // the response of /api
  locked: false, // the server wants a token
  status: null, // the last `cluster status`
  via: null, // the node that the console is connected to
  stale: null, // why the status cannot be trusted
  freshAt: null, // when it last could
  version: "", // changes with the membership, and so reloads all data
  takeStatus: () => {}, // a live tap brings the status too
  hasLiveTap: false, // the page that is being drawn has one
  redraw: () => {},
};

export function route() {
  const [path, search] = location.hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  return { page: path || "overview", parameters: Object.fromEntries(new URLSearchParams(search)) };
}

export const href = (page, parameters) => withQuery(`#/${page}`, parameters);

/** Return the address of this page with some parameters changed. */
export const changed = (parameters) => href(route().page, { ...route().parameters, ...parameters });

/** Node names by number that came with messages. A recording has no status from which to take them. */
export const recordedNames = new Map();

const knownName = (number) => app.status?.nodes.find((node) => node.number === number)?.name || recordedNames.get(number);

export const nodeName = (number) => knownName(number) || (number ? `node ${number}` : "this node");

/** Return a bus address such as `dcm@3` with the name of its node, if that is known, in place of the number. */
export const withNodeName = (address) => address?.replace(/(?<=@)\d+$/, (number) => knownName(Number(number)) || number);

const held = new Map();
const used = new Set();

/** Return the value under `key`, made by `start()` if necessary. It is stopped after a drawing that does not use it. */
export function use(key, start) {
  if (!held.has(key)) held.set(key, start());
  used.add(key);
  return held.get(key);
}

export function releaseUnused() {
  for (const [key, value] of held) {
    if (used.has(key)) continue;
    value.stop?.();
    held.delete(key);
  }
  used.clear();
}

export class Query {
  data = undefined;
  error = null;
  warnings = [];
  loads = 0;

  constructor(path, seconds) {
    Object.assign(this, { path, seconds });
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    this.version = app.version;
    this.loading = true;
    const began = Date.now();
    try {
      const { data, warnings, total } = await get(this.path);
      Object.assign(this, { data, warnings, total, error: null, at: Date.now(), loads: this.loads + 1 });
    } catch (error) {
      this.error = error;
    }
    this.loading = false;
    if (this.stopped) return;
    const seconds = this.error?.status === 400 ? 0 : this.error ? Math.min(this.seconds || 5, 5) : this.seconds;
    // An expensive query is repeated less often, so that an open page costs the cluster little.
    if (seconds) this.schedule(Math.max(seconds * 1000, this.error ? 0 : Math.min((Date.now() - began) * 10, 30000)));
    app.redraw();
  }

  schedule(ms) {
    this.timer = setTimeout(() => (document.hidden ? this.schedule(1000) : this.load()), ms);
  }

  stop() {
    this.stopped = true;
    clearTimeout(this.timer);
  }
}

/** Return `{data, error, warnings}` of an API path, reloaded every `seconds` (0: once). An error keeps the old data. */
export function query(path, parameters, seconds = 5) {
  const address = withQuery(path, parameters);
  const found = use(address, () => new Query(address, seconds));
  found.version ||= app.version; // it began before the first status
  if (seconds && !found.loading && found.version !== app.version) found.load();
  return found;
}

/** Return the query for the text of a search field. One that is no valid expression may still be words, as `disk (old)` is. */
export function wordsOrExpression(text, queryWords, queryExpression) {
  if (isWords(text)) return queryWords();
  const selected = queryExpression();
  if (selected.error?.code !== "expression.invalid") return selected;
  const found = queryWords();
  return found.total === 0 ? selected : found;
}
