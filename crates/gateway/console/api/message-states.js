// Lists a subscription's messages with their states.

import { path, request } from "./client.js";

/** The broker selects by state after it has cut a page, so the pages grow while they hold few matches. */
const PAGE_SIZE = { min: 50, max: 1000 };

/** A list stops after this many matches, or requests, and is continued on request. */
const BATCH = { messages: 50, requests: 20 };

/**
 * The name of a `MessageState`, such as `waiting`.
 * @param {Json} status a `MessageStatus`
 * @returns {string}
 */
export const stateOf = ({ state = "unknown" }) => state.replace("MESSAGE_STATE_", "").toLowerCase();

/**
 * @typedef {object} Selection
 * @property {string} topic
 * @property {string} subscription
 * @property {string} state empty for all
 * @property {string} since a publish time; empty for the start of the log
 * @property {boolean} newestFirst
 */

/**
 * Lists the next batch of messages, each with its `status`.
 * @param {Selection} selection
 * @param {string} start a page token, or empty
 * @param {AbortSignal} signal
 * @returns {Promise<{messages: Json[], token: string}>} `token` is empty at the end
 */
export async function listByState({ topic, subscription, state, since, newestFirst }, start, signal) {
  const wanted = {
    subscription,
    newest_first: newestFirst,
    ...(state && { states: `MESSAGE_STATE_${state.toUpperCase()}` }),
    ...(since && { "start.time": new Date(since).toISOString() }),
  };
  const messages = [];
  let token = start;
  let requests = 0;
  do {
    /** @type {Json} */
    const query = { ...wanted, page_size: Math.min(PAGE_SIZE.min * 2 ** requests, PAGE_SIZE.max), page_token: token };
    const page = await request(path`topics/${topic}/messages`, { query });
    for (const [index, it] of page.messages.entries()) messages.push({ ...it, status: page.statuses[index] });
    token = page.next_page_token;
    requests += 1;
  } while (token && messages.length < BATCH.messages && requests < BATCH.requests && !signal.aborted);
  return { messages, token };
}
