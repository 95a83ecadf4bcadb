// The fields of a topic's retention.

import { counted, exactDuration, exactSize, parseDuration, parseSize, secondsOf } from "../format.js";
import { html } from "../preact.js";
import { previewRemoval } from "./removal.js";

/** The kept time of a new topic, and the least that applies to a topic without subscriptions. */
export const DEFAULT_KEPT = { text: "7d", seconds: 7 * 86400 };

const LABELS = { age: "Retention by age", bytes: "Retention by size", messages: "Retention by count" };

/**
 * @param {Json} retention
 * @returns {import("../ui/dialog.js").Field[]}
 */
export const retentionFields = ({ age, bytes, messages }) => [
  field("age", exactDuration(age), "Also removes unprocessed messages."),
  field("bytes", exactSize(bytes), "Per partition, such as `10GB`. Approximate."),
  field("messages", String(messages ?? ""), "Messages per partition. Approximate: more may stay for a while."),
];

/**
 * The field for the time after which a topic removes the messages that every subscription has finished.
 * @param {string} [kept] as the API gives it
 * @returns {import("../ui/dialog.js").Field}
 */
export const keptField = (kept) => ({
  name: "kept",
  label: "Keep messages for",
  value: exactDuration(kept),
  half: true,
  hint: "Unprocessed ones stay longer. Empty: forever. A new limit on age replaces `7d`.",
});

/** @param {Record<string, string>} values */
export const keptOf = ({ kept }) => limitOf(kept) || undefined;

/**
 * @param {keyof LABELS} name
 * @param {string} value
 * @param {string} hint
 */
function field(name, value, hint) {
  return { name, label: LABELS[name], value, half: true, hint: `${hint} Empty or \`forever\`: no limit.` };
}

/** @param {string} text */
const limitOf = (text) => text.trim().replace(/^forever$/i, "");

/**
 * @param {Record<string, string>} values
 * @param {Json} [stored] the topic's retention. A limit of 0 that it has already may stay.
 */
export function retentionOf(values, stored = {}) {
  const [age, count] = [limitOf(values.age), limitOf(values.messages)];
  if (!/^\d{0,20}$/.test(count)) throw new Error(`${LABELS.messages}: "${count}" isn't a whole number such as 1000.`);
  const [bytes, messages] = [parseSize(LABELS.bytes, limitOf(values.bytes)), count ? Number(count) : undefined];
  if (/^0[^1-9]*$/.test(age) && secondsOf(stored.age) !== 0) throw ambiguousZero(LABELS.age);
  if (bytes === 0 && stored.bytes !== 0) throw ambiguousZero(LABELS.bytes);
  if (messages === 0 && stored.messages !== 0) throw ambiguousZero(LABELS.messages);
  return { age: age || undefined, bytes, messages };
}

/** @param {string} label */
const ambiguousZero = (label) =>
  new Error(`${label}: 0 is ambiguous. For no limit, write "forever". To delete the messages, purge the topic.`);

/**
 * Says how many finished messages a shorter kept time would delete now.
 * @param {import("../state/resources.js").Topic} topic
 * @param {string} kept
 * @returns {Promise<View>} nothing if none would go
 */
export async function keptWarning({ name, settings, subscriptions }, kept) {
  const seconds = knownSeconds(kept);
  if (seconds >= (secondsOf(settings.acknowledged_retention) ?? Number.POSITIVE_INFINITY)) return undefined;
  const age = subscriptions.length === 0 && seconds < DEFAULT_KEPT.seconds ? DEFAULT_KEPT.text : kept;
  // A limit on age would delete the same messages, and the owed ones besides.
  const { messages, owed_messages: owed, incomplete, estimated } =
    await previewRemoval({ topic: name, retention: { age } });
  if (incomplete || estimated) return html`<strong>The messages that would go couldn't be counted.</strong>`;
  const finished = messages - owed;
  return finished > 0 && html`<strong>This deletes about ${counted(finished, "processed message")} now.</strong>`;
}

/**
 * The broker knows more spellings of a duration than the console. Those give NaN.
 * @param {string} duration
 */
function knownSeconds(duration) {
  try {
    return parseDuration("", duration);
  } catch {
    return Number.NaN;
  }
}
