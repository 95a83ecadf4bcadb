// Shows a `MessageStatus`: the state of a message in one subscription.

import { stateOf } from "../api/message-states.js";
import { NONE, time } from "../format.js";
import { html } from "../preact.js";
import { badge, withCode } from "./parts.js";

/** @type {Map<string, "good" | "warn" | "bad" | "info" | "">} The known states, with the colours of their badges. */
export const STATE_LEVELS = new Map([
  ["scheduled", ""],
  ["waiting", ""],
  ["running", "info"],
  ["retrying", "warn"],
  ["done", "good"],
  ["dead", "bad"],
  ["cancelled", ""],
  ["expired", ""],
]);

export const NOT_FOUND = "UNKNOWN_REASON_NOT_FOUND";
export const FILTERED = "UNKNOWN_REASON_FILTERED";

const UNKNOWN_REASONS = new Map([
  [NOT_FOUND, "The topic no longer has the message. A queue removes finished jobs after `--retention-acknowledged`."],
  [FILTERED, "The subscription's filter doesn't match the message."],
  ["UNKNOWN_REASON_BEFORE_START", "The message lies before the subscription's start or its last seek."],
  ["UNKNOWN_REASON_HANDLED_BEFORE", "The job was finished or had another subscription when this one was created."],
  ["UNKNOWN_REASON_FAILED", "The subscription's filter or route has failed for the message."],
  ["UNKNOWN_REASON_NOT_RECORDED", "The message has ended, but the subscription has no record of how."],
]);

/** For a reason that was added after this console was built. */
const ANY_REASON = "The subscription doesn't take the message, or it was removed.";

/**
 * A sentence that says why the state is unknown.
 * @param {Json} status
 */
export const whyUnknown = (status) => withCode(UNKNOWN_REASONS.get(status.unknown_reason) ?? ANY_REASON);

/** @type {import("./table.js").Column<Json>} For rows that have a `status`. */
export const STATE_COLUMN = {
  title: "State",
  cell({ status }) {
    const state = stateOf(status);
    const reason = state === "unknown" && html`<div class="quiet reason">${whyUnknown(status)}</div>`;
    return [badge(state, STATE_LEVELS.get(state)), reason];
  },
};

/**
 * The columns about the attempts, for rows that have a `status`.
 * @param {"clipped" | "wrapped"} errorStyle
 * @returns {import("./table.js").Column<Json>[]}
 */
export const attemptColumns = (errorStyle) => [
  { title: "Attempts", value: ({ status }) => status.attempts || undefined, style: "number" },
  { title: "Due", value: ({ status }) => status.next_time && time(status.next_time) },
  { title: "Last error", value: ({ status }) => status.last_error || NONE, style: errorStyle },
];
