// The kinds of topics, and the fields that only queues, compacted topics and stores have.

import { exactDuration } from "../format.js";

/** @typedef {import("../ui/dialog.js").Field} Field */

/** @type {[string, string][]} What a queue does with a job that no subscription takes. */
export const UNHANDLED_CHOICES = [
  ["keep", "keep: report them, and keep them"],
  ["drop", "drop: remove them without a report"],
];

/** @type {Field} */
export const KIND_FIELD = {
  name: "kind",
  label: "Kind",
  options: [
    ["", "Topic: keeps messages for a week, and until processed"],
    ["queue", "Queue: keeps jobs until acknowledged"],
    ["compacted", "Compacted: keeps each key's last message"],
    ["store", "Store: gets and puts values by key"],
  ],
};

/** @param {string} kind */
export const compacts = (kind) => kind === "compacted" || kind === "store";

/**
 * @param {Json} settings
 * @returns {Field[]}
 */
export function queueFields({ acknowledged_retention, unhandled }) {
  return [
    {
      name: "acknowledged",
      label: "Keep finished jobs for",
      value: exactDuration(acknowledged_retention),
      half: true,
      hint: "Empty: `1h`.",
    },
    {
      name: "unhandled",
      label: "Unhandled jobs",
      value: unhandled || "keep",
      options: UNHANDLED_CHOICES,
      hint: "Jobs that no subscription takes. Kept ones count towards the limits.",
    },
  ];
}

/**
 * @param {Json} compaction
 * @returns {Field[]}
 */
export function compactionFields({ tombstone_retention, min_lag, max_lag }) {
  /** @type {(name: string, label: string, value: string | undefined, hint: string) => Field} */
  const field = (name, label, value, hint) => ({ name, label, value: exactDuration(value), hint, half: true });
  return [
    field("tombstones", "Tombstone retention", tombstone_retention, "Empty: `1d`."),
    field("minLag", "Minimum compaction lag", min_lag, "No younger message is removed."),
    field("maxLag", "Maximum compaction lag", max_lag, "Older values go then, even if unread. Empty: no limit."),
  ];
}

/** @param {string} text */
const optional = (text) => text.trim() || undefined;

/** @param {Record<string, string>} values */
export const queueOf = ({ acknowledged, unhandled }) => ({
  queue: true,
  acknowledged_retention: optional(acknowledged),
  unhandled,
});

/** @param {Record<string, string>} values */
export const compactionOf = ({ tombstones, minLag, maxLag }) => ({
  compaction: { tombstone_retention: optional(tombstones), min_lag: optional(minLag), max_lag: optional(maxLag) },
});
