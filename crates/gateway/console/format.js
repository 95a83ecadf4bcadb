// Formats and parses numbers, sizes, durations and times.

/** Shown for a value that is unknown or doesn't apply. */
export const NONE = "–";

const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

/** @type {[string, number][]} The units of forms, the largest first. */
const EXACT_SIZE_UNITS = [
  ["TiB", 1024 ** 4],
  ["TB", 1e12],
  ["GiB", 1024 ** 3],
  ["GB", 1e9],
  ["MiB", 1024 ** 2],
  ["MB", 1e6],
  ["KiB", 1024],
  ["kB", 1e3],
  ["B", 1],
];

/** @type {[string, number][]} */
const DURATION_UNITS = [
  ["d", 86400],
  ["h", 3600],
  ["m", 60],
  ["s", 1],
];

/** @param {number | undefined} value */
export const count = (value) => (value === undefined ? NONE : WHOLE.format(value));

/** @param {number} value */
export const compact = (value) => COMPACT.format(value);

/**
 * @param {number} value
 * @param {string} noun in the singular
 */
export const counted = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number | undefined} perSecond */
export function rate(perSecond) {
  if (perSecond === undefined) return NONE;
  if (perSecond > 0 && perSecond < 0.1) return "<0.1/s";
  return `${perSecond > 0 && perSecond < 10 ? perSecond.toFixed(1) : count(perSecond)}/s`;
}

/** @param {number | undefined} bytes */
export function size(bytes) {
  if (bytes === undefined) return NONE;
  const unit = bytes < 1024 ? 0 : Math.min(Math.floor(Math.log2(bytes) / 10), SIZE_UNITS.length - 1);
  const scaled = bytes / 1024 ** unit;
  return `${Number(scaled.toFixed(unit && scaled < 10 ? 1 : 0))} ${SIZE_UNITS[unit]}`;
}

/**
 * Formats a size without rounding, so that `parseSize` returns it.
 * @param {number | undefined} bytes
 */
export function exactSize(bytes) {
  if (bytes === undefined) return "";
  const [unit, length] = EXACT_SIZE_UNITS.find(([, it]) => bytes > 0 && bytes % it === 0) ?? ["B", 1];
  return `${bytes / length} ${unit}`;
}

/**
 * @param {string} label
 * @param {string} text such as `10 MiB`, `10GB` or `10G`
 * @returns {number | undefined} undefined if empty
 */
export function parseSize(label, text) {
  if (!text.trim()) return undefined;
  const [, number, unit = ""] = text.trim().match(/^(\d+(?:\.\d+)?) *([a-z]*)$/i) ?? [];
  const known = EXACT_SIZE_UNITS.find(([it]) => it.toLowerCase() === unit.toLowerCase().replace(/b?$/, "b"));
  if (!number || !known) throw new Error(`${label}: "${text}" isn't a size such as 500 KiB or 10 GB.`);
  return Math.round(Number(number) * known[1]);
}

/**
 * Formats seconds, rounded to two units.
 * @param {number | undefined} seconds
 */
export function duration(seconds) {
  if (seconds === undefined) return NONE;
  if (seconds < 1) return `${Number((seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0))} ms`;
  if (seconds < 60) return `${Number(seconds.toFixed(seconds < 10 ? 1 : 0))} s`;
  const first = DURATION_UNITS.findIndex(([, length]) => seconds >= length);
  const [[unit, length], [smallUnit, smallLength]] = DURATION_UNITS.slice(first);
  const rest = Math.floor((seconds % length) / smallLength);
  const name = (/** @type {string} */ it) => (it === "m" ? "min" : it);
  return `${Math.floor(seconds / length)} ${name(unit)}${rest ? ` ${rest} ${name(smallUnit)}` : ""}`;
}

/** @param {string | undefined} text a duration in a response, such as `2.5s` */
export const secondsOf = (text) => (text === undefined ? undefined : Number.parseFloat(text));

/**
 * Formats a response's duration without rounding, such as `7d`.
 * @param {string | undefined} text
 */
export function exactDuration(text) {
  const seconds = secondsOf(text);
  if (seconds === undefined) return "";
  const unit = DURATION_UNITS.find(([, length]) => seconds >= length && seconds % length === 0);
  return unit ? `${seconds / unit[1]}${unit[0]}` : `${Math.round(seconds * 1000)}ms`;
}

/**
 * @param {string} label
 * @param {string} text such as `90s` or `1h30m`
 * @returns {number} seconds
 */
export function parseDuration(label, text) {
  const part = /(\d+(?:\.\d+)?) *(ms|min|[smhdw])(?![a-z]) */g;
  const parts = [...text.matchAll(part)];
  if (parts.length === 0 || text.replace(part, "").trim())
    throw new Error(`${label}: "${text}" isn't a duration such as 30s, 5m or 1h30m.`);
  return sum(parts, ([, number, unit]) => Number(number) * unitLength(unit));
}

/**
 * The length of a duration's unit, in seconds. NaN if it is unknown.
 * @param {string} unit
 */
function unitLength(unit) {
  if (/^(ms|msec|milli)/.test(unit)) return 0.001;
  return DURATION_UNITS.find(([it]) => it === unit[0])?.[1] ?? (unit[0] === "w" ? 7 * 86400 : Number.NaN);
}

/**
 * Splits a list of durations at commas and blanks. A blank before a smaller unit doesn't split: `1s 5s` are two
 * durations, and `1h 30m` is one.
 * @param {string} text
 */
export function splitDurations(text) {
  /** @type {string[]} */
  const durations = [];
  for (const part of text.split(",")) {
    let lastUnit = Number.NaN;
    // In `5 s`, the unit belongs to the word before.
    for (const word of part.replace(/\s+(?=[a-z])/gi, "").split(/\s+/).filter(Boolean)) {
      const units = (word.match(/[a-z]+/gi) ?? [""]).map(unitLength);
      durations.push(units[0] < lastUnit ? `${durations.pop()} ${word}` : word);
      lastUnit = units[units.length - 1];
    }
  }
  return durations;
}

/**
 * Formats a time in the browser's time zone.
 * @param {string | number} when
 * @param {boolean} [withMs]
 */
export function time(when, withMs = false) {
  const date = new Date(when);
  if (Number.isNaN(date.getTime())) return NONE;
  const local = new Date(date.getTime() - date.getTimezoneOffset() * 60_000);
  return local
    .toISOString()
    .replace("T", " ")
    .slice(0, withMs ? -1 : -5);
}

/**
 * Formats a time as `time` does, but in a named time zone.
 * @param {string} when
 * @param {string} timeZone
 * @returns {string | undefined} undefined if the browser doesn't know the zone
 */
export function timeIn(when, timeZone) {
  try {
    // Swedish dates have the order of ISO 8601.
    return new Date(when).toLocaleString("sv-SE", { timeZone });
  } catch {
    return undefined;
  }
}

/** @param {string} text */
export const capitalised = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/**
 * Escapes the characters that change the direction of the text after them.
 * @param {string} text
 */
export const withoutReordering = (text) =>
  text.replace(/[\u202a-\u202e\u2066-\u2069]/g, (it) => `\\u${it.charCodeAt(0).toString(16)}`);

/**
 * Lists the first few names.
 * @param {(string | number)[]} all
 */
export const some = (all, most = 3) =>
  all.slice(0, most).join(", ") + (all.length > most ? ` and ${count(all.length - most)} more` : "");

/** @param {Record<string, string>} map */
export const pairLines = (map) =>
  Object.entries(map)
    .map(([key, value]) => `${key}=${value}`)
    .join("\n");

/**
 * @param {string} label
 * @param {string} text one `key=value` or `key = value` a line
 */
export function parsePairs(label, text) {
  /** @type {Map<string, string>} */
  const pairs = new Map();
  for (const line of text.split("\n").filter((it) => it.trim())) {
    const at = line.indexOf("=");
    const [key, value] = [line.slice(0, at).trim(), line.slice(at + 1)];
    if (at < 0 || !key) throw new Error(`${label}: the line "${line}" must have the form key=value.`);
    if (pairs.has(key)) throw new Error(`${label}: two lines have the key "${key}".`);
    // Without a blank before the sign, those after it belong to the value, so that a stored value survives an edit.
    pairs.set(key, /\s/.test(line[at - 1]) ? value.trim() : value);
  }
  return Object.fromEntries(pairs);
}

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => number | undefined} value
 */
export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
