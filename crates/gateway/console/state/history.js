// Loads the samples behind the charts.

import { request } from "../api/client.js";
import { useRef } from "../preact.js";
import { usePolled } from "../ui/polling.js";

export const HISTORY_SECONDS = 3600;

/** A request repeats this much of the previous one, whose last points may have been incomplete. */
const OVERLAP_SECONDS = 20;

/** @typedef {{time: number} & Json} Sample A point of GetHistory, with its time in seconds since 1970. */
/** @typedef {{samples: Sample[], missingNodes: number[]}} History */

/** @type {History} */
const EMPTY = { samples: [], missingNodes: [] };

/**
 * Loads the last hour, and then what is new at each refresh.
 * @param {{topic?: string, subscription?: string}} scope
 * @returns {History}
 */
export function useHistory(scope) {
  const last = useRef({ ...EMPTY, loadedAt: Number.NEGATIVE_INFINITY });
  const { data } = usePolled(async () => {
    const loadedAt = Date.now() / 1000;
    const elapsed = Math.ceil(Math.abs(loadedAt - last.current.loadedAt));
    const period = `${Math.min(elapsed + OVERLAP_SECONDS, HISTORY_SECONDS)}s`;
    const query = { ...scope, period };
    const { points, missing_node_ids: missingNodes } = await request("cluster:history", { query });
    /** @type {Sample[]} */
    const received = points.map((/** @type {Json} */ it) => ({ ...it, time: Date.parse(it.time) / 1000 }));
    // A point stays as it was when all nodes had it: a node that stops takes its samples along.
    const byTime = new Map(last.current.samples.map((it) => [it.time, it]));
    for (const it of received) if (!it.partial || !byTime.has(it.time)) byTime.set(it.time, it);
    const all = [...byTime.values()].sort((one, other) => one.time - other.time);
    const samples = all.filter((it) => it.time > all[all.length - 1].time - HISTORY_SECONDS);
    // A node that didn't answer may have the whole hour once it does.
    const hasReturned = last.current.missingNodes.some((it) => !missingNodes.includes(it));
    last.current = { samples, missingNodes, loadedAt: hasReturned ? Number.NEGATIVE_INFINITY : loadedAt };
    return last.current;
  });
  return data ?? EMPTY;
}
