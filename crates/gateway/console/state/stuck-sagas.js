// Looks for stuck sagas among the recent states of each bus.

import { isSagaTopic, sagaPages } from "../api/sagas.js";
import { can } from "./caller.js";

const INTERVAL_MS = 15_000;

/** A stuck saga is retried at least every five minutes, so it has a state that is younger than this. */
const RECENT_MS = 600_000;

/** Limits on the work of one search. It misses the sagas beyond them. */
const TOPICS_MAX = 10;
const PAGES_MAX = 10;

/** @type {Map<string, string[]>} The ids of stuck sagas, by topic. */
export const stuckSagas = new Map();

let searchedAt = Number.NEGATIVE_INFINITY;

/**
 * Searches again if the last search is old enough.
 * @param {import("./resources.js").Topic[]} topics
 */
export async function findStuckSagas(topics) {
  const names = topics.filter((it) => isSagaTopic(it.settings) && can("topics.read", it.name)).map((it) => it.name);
  for (const name of stuckSagas.keys()) if (!names.includes(name)) stuckSagas.delete(name);
  if (names.length === 0 || performance.now() - searchedAt < INTERVAL_MS) return;
  searchedAt = performance.now();
  // A partition without a leader has a finding of its own.
  for (const name of names.slice(0, TOPICS_MAX)) stuckSagas.set(name, await search(name).catch(() => []));
}

/** @param {string} topic */
async function search(topic) {
  /** @type {Set<string>} */
  const stuck = new Set();
  let pages = 0;
  for await (const sagas of sagaPages(topic, { stuck: true }, Date.now() - RECENT_MS)) {
    for (const saga of sagas) stuck.add(saga.id);
    if (++pages === PAGES_MAX) break;
  }
  return [...stuck];
}
