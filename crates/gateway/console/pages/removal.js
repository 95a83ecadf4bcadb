// Counts the messages that a change would delete, for the forms that ask before they do so.

import { hasReason, request } from "../api/client.js";
import { redriveSubscription } from "../api/redrive.js";
import { count, counted } from "../format.js";
import { html } from "../preact.js";
import { describe } from "../state/figures.js";

const LINES_MAX = 8;

/**
 * Asks the broker for the counts. If it can't give them, they are unknown.
 * @param {Json} body a `PreviewRemovalRequest`
 * @returns {Promise<Json>} a `PreviewRemovalResponse`
 */
export async function previewRemoval(body) {
  try {
    return await request("removals:preview", { body });
  } catch (error) {
    if (hasReason(error, "INVALID_ARGUMENT")) throw error;
    return { messages: 0, owed_messages: 0, subscriptions: {}, consumer_groups: {}, incomplete: true };
  }
}

/**
 * Says how many messages a change would delete or skip now, and who has yet to process them.
 * @param {Json} body a `PreviewRemovalRequest`
 * @returns {Promise<View>} nothing if no message would go
 */
export async function removalWarning(body) {
  const { messages, owed_messages: owed, subscriptions, consumer_groups, incomplete, estimated } =
    await previewRemoval(body);
  const goes = body.topic ? messages : owed;
  if (goes === 0) return incomplete && html`<strong>The messages that would go couldn't be counted.</strong>`;

  const shown = (/** @type {number} */ value) => describe({ value, mayBeHigher: incomplete, mayBeLower: estimated });
  if (!body.topic) return html`<strong>Messages that ${body.subscription} would never process: ${shown(owed)}</strong>`;

  const holder = (/** @type {string} */ name) =>
    name === redriveSubscription(body.topic) ? "Dead letters, not redriven" : `Subscription ${name}`;
  const lines = [
    ...Object.entries(subscriptions).map(([name, value]) => ({ label: holder(name), value })),
    ...Object.entries(consumer_groups).map(([name, value]) => ({ label: `Consumer group ${name}`, value })),
  ].sort((one, other) => other.value - one.value);
  const accuracy = incomplete ? "at least " : body.retention ? "about " : "";
  return html`
    <strong>This deletes ${accuracy}${counted(messages, "message")} now.</strong>
    ${owed > 0 && ` Still to be processed: ${shown(owed)}.`}
    <ul>
      ${lines.slice(0, LINES_MAX).map(({ label, value }) => html`<li>${label}: ${shown(value)}</li>`)}
      ${lines.length > LINES_MAX && html`<li>and ${count(lines.length - LINES_MAX)} more</li>`}
    </ul>`;
}
