// Numbers, sizes and times as text. Units are UCUM codes, as in class descriptions.

export const count = (value) => value.toLocaleString("en-US");
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const number = (value) =>
  Number.isInteger(value) ? String(value) : String(Number(Math.abs(value) >= 100 ? value.toFixed(0) : value.toPrecision(3)));
export const clip = (text, length) => (text.length > length ? text.slice(0, length - 1) + "…" : text);

/** Whether a search is plain words, and not an expression or a pattern. */
export const isWords = (text) => /^[^"'=<>&|!()*?[]+$/.test(text ?? "");

/** List a few names and count the rest. */
export const some = (names, most = 4) =>
  names.slice(0, most).join(", ") + (names.length > most ? ` and ${names.length - most} more` : "");

function scaled(value, step, units) {
  let power = 0;
  for (; Math.abs(value) >= step && power < units.length - 1; power++) value /= step;
  return `${number(value)} ${units[power]}`;
}

export const bytes = (value) => scaled(value, 1024, ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"]);
export const ms = (value) => (value == null ? "–" : value >= 1000 ? `${number(value / 1000)} s` : `${number(value)} ms`);

export function duration(seconds) {
  if (seconds < 0) return `-${duration(-seconds)}`;
  if (seconds < 60) return `${number(seconds)} s`;
  const [large, small] = seconds < 3600 ? [60, 1] : seconds < 86400 ? [3600, 60] : [86400, 3600];
  const names = { 1: "s", 60: "min", 3600: "h", 86400: "d" };
  const rest = Math.floor((seconds % large) / small);
  return `${Math.floor(seconds / large)} ${names[large]}` + (rest ? ` ${rest} ${names[small]}` : "");
}

export const ago = (time) => `${duration(Math.max(0, Math.round((Date.now() - new Date(time)) / 1000)))} ago`;

const CLOCK = { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" };
const SECONDS = new Intl.DateTimeFormat("en-GB", CLOCK);
const MILLISECONDS = new Intl.DateTimeFormat("en-GB", { ...CLOCK, fractionalSecondDigits: 3 });

export function clock(time, precise = false) {
  const date = new Date(time);
  return time == null || isNaN(date) ? "–" : (precise ? MILLISECONDS : SECONDS).format(date);
}

export const json = (value, indent) => (typeof value === "string" ? value : JSON.stringify(value, null, indent));

/** Format a value by its declaration in a resource class. */
export function quantity(value, field = {}) {
  if (value == null || value === "") return "–";
  if (Array.isArray(value)) return value.map((item) => quantity(item, field)).join(", ") || "–";
  if (typeof value === "boolean") return value ? "yes" : "no";
  if (typeof value === "string") return value;
  if (value.rawJSON && JSON.isRawJSON(value)) return [value.rawJSON, field.unit].join(" ").trim();
  if (typeof value === "object") {
    const part = (name) => field.values ?? field.fields?.find((one) => one.name === name);
    return Object.entries(value).map(([name, item]) => `${name}=${quantity(item, part(name))}`).join(", ") || "–";
  }
  if (field.unit === "By") return bytes(value);
  if (field.unit === "By/s") return `${bytes(value)}/s`;
  if (field.unit === "bit/s") return scaled(value, 1000, ["bit/s", "kbit/s", "Mbit/s", "Gbit/s", "Tbit/s"]);
  if (field.type === "duration" || field.unit === "s") return duration(value);
  const unit = { Cel: " °C", "%": "%", 1: "" }[field.unit] ?? (field.unit ? ` ${field.unit}` : "");
  return number(value) + unit;
}

/** Quote a word for a POSIX shell. */
export const shellWord = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
