// The rows that the Bus page has received. They outlast a page and its filter, because a recorder ends with its node.

import { post, withQuery } from "./client.js";
import { app } from "./state.js";

export const MOST_ROWS = 200;
const MOST_LISTS = 20;
const SAME_TIME_MS = 50; // Each capture corrects the nodes' clocks by a measurement of its own.
const UNANSWERED = ["waiting", "no answer", "answer unseen"];

const lists = new Map();
let batches = 0;

/** Return the list for these parameters of a tap. Only the most recently used ones are kept. */
export function rowList(parameters) {
  const key = withQuery("", parameters);
  const list = lists.get(key) ?? new RowList(parameters);
  lists.delete(key); // A Map is ordered by insertion, so the first list is the least recently used.
  lists.set(key, list);
  if (lists.size > MOST_LISTS) lists.delete(lists.keys().next().value);
  return list;
}

/** The newest rows that match one search, oldest first. */
class RowList {
  rows = [];
  error = null; // why the rows of the other lists could not be searched

  constructor(parameters) {
    this.parameters = parameters;
  }

  /** Add a batch of a live tap. */
  append(batch) {
    this.#keep([...this.rows, ...keyed(batch)]);
  }

  /** Add what the flight recorders have, and then the matches that only the other lists still have. */
  async complete(recorded) {
    const unanswered = this.rows.filter((row) => UNANSWERED.includes(row.outcome));
    const known = this.rows.filter((row) => !UNANSWERED.includes(row.outcome));
    this.#keep([...unanswered, ...notAmong(keyed(recorded), known), ...known]);
    try {
      for (const other of [...lists.values()].toReversed()) await this.#adopt(other);
      this.error = null;
    } catch (error) {
      this.error = error;
    }
    app.redraw();
  }

  async #adopt(other) {
    const { brief, node, payload } = this.parameters;
    if (other.parameters.brief !== brief) return;
    const isOnNode = (row) => node === "all" || row.node === (node ? Number(node) : app.via?.number);
    // A call that was waiting in an idle list has probably ended since.
    const candidates = notAmong(other.rows.filter((row) => isOnNode(row) && row.outcome !== "waiting"), this.rows);
    if (!candidates.length) return;
    const { data: isMatch } = await post(withQuery("match", this.parameters), candidates.map((row) => row.facts));
    const matches = candidates.filter((_, index) => isMatch[index]).map((row) => (payload ? row : { ...row, text: "", headers: null }));
    this.#keep([...notAmong(matches, this.rows), ...this.rows]);
  }

  #keep(rows) {
    this.rows = distinct(rows).sort((a, b) => (a.at > b.at) - (a.at < b.at)).slice(-MOST_ROWS);
  }
}

/** Return the rows of a batch. A call has one key, so that its outcome replaces the entry that said that it was waiting. */
export const keyed = ({ entries, messages = entries }, batch = ++batches) =>
  messages.map((row) => ({ ...row, key: row.type === "call" && row.id ? `${row.source} ${row.id} ${row.cause}` : `${batch}.${row.number}` }));

/** Return the last row of each key. */
export const distinct = (rows) => [...new Map(rows.map((row) => [row.key, row])).values()];

const notAmong = (rows, others) => rows.filter((row) => !others.some((other) => isSame(row, other)));

/** Whether two captures show the same thing. An event has no id, so its time counts too. */
function isSame(one, other) {
  const fields = one.type ? ["source", "id", "topic", "cause", "job", "outcome"] : ["source", "id", "topic", "cause", "kind", "node", "direction"];
  const isClose = () => Math.abs(Date.parse(one.at) - Date.parse(other.at)) < SAME_TIME_MS;
  return one.key === other.key || (fields.every((name) => one[name] === other[name]) && (one.id > 0 || isClose()));
}
