// Redrives dead letters. Its progress is shared with `quorate dlq redrive` and `quorate subscription redrive`.

import { delay, path, request } from "./client.js";

/** The pause while a subscription has too many messages awaiting delivery. */
const FULL_PAUSE_MS = 1000;

/**
 * The subscription that holds a topic's dead letters until they are redriven.
 * @param {string} topic
 */
export const redriveSubscription = (topic) => `quorate.redrive.${topic}`;

/**
 * Whether a subscription only holds dead letters. It has a backlog and no consumer by design.
 * @param {Json} it
 */
export const isRedrive = (it) => it.name === redriveSubscription(it.topic);

/**
 * Delivers a subscription's dead letters to it again, and yields the response of each call.
 * @param {string} subscription
 * @param {{filter?: string, message_id?: string}} which
 * @param {AbortSignal} signal stops after the current call
 * @returns {AsyncGenerator<Json>}
 */
export async function* redrive(subscription, which, signal) {
  const body = { ...which, page_token: "" };
  while (!signal.aborted) {
    const response = await request(path`subscriptions/${subscription}:redrive`, { body });
    yield response;
    body.page_token = response.next_page_token;
    if (response.backlog_full) await delay(FULL_PAUSE_MS);
    else if (!body.page_token) return;
  }
}
