// Loads and parses the metrics of nodes, and computes how their counters have grown.

import { forEachLimited, request } from "../api/client.js";
import { sum } from "../format.js";
import { useRef } from "../preact.js";
import { usePolled } from "../ui/polling.js";
import { cluster } from "./cluster.js";

/** Rates are averages over this time. */
const RATE_WINDOW_MS = 10_000;

/** A node that hangs doesn't delay the others for longer. */
const TIMEOUT_MS = 8000;

/** @typedef {{labels: Record<string, string>, value: number}} Series */
/** @typedef {Map<string, Map<string, Series>>} Metrics by name, then by the text of the labels */

/**
 * @param {string} text in the text format of Prometheus
 * @returns {Metrics}
 */
function parse(text) {
  /** @type {Metrics} */
  const metrics = new Map();
  const series = /^((?:quorate_(?!subscription_|request)|process_)\w+)(?:\{(.*)\})? (\S+)$/gm;
  for (const [, name, labels = "", value] of text.matchAll(series)) {
    const parsed = Object.fromEntries([...labels.matchAll(/(\w+)="([^"]*)"/g)].map((it) => it.slice(1)));
    metrics.set(name, (metrics.get(name) ?? new Map()).set(labels, { labels: parsed, value: Number(value) }));
  }
  return metrics;
}

/** The recent metrics of one node. */
class NodeMetrics {
  constructor() {
    /** @type {{time: number, metrics: Metrics}[]} The oldest first. */
    this.scrapes = [];
    /** @type {Record<string, string>} */
    this.settings = {};
    this.uptimeMs = 0;
  }

  /** @param {Json} response of GetMetrics */
  add({ metrics, settings, uptime_ms }) {
    const time = performance.now();
    // A restart resets the counters.
    if (uptime_ms < this.uptimeMs) this.scrapes = [];
    this.scrapes.push({ time, metrics: parse(metrics) });
    while (this.scrapes.length > 2 && time - this.scrapes[1].time > RATE_WINDOW_MS) this.scrapes.shift();
    Object.assign(this, { settings, uptimeMs: uptime_ms });
  }

  /** @param {string} name */
  series(name) {
    return [...(this.scrapes.at(-1)?.metrics.get(name)?.values() ?? [])];
  }

  /**
   * The sum of a metric's series.
   * @param {string} name
   */
  value(name) {
    return sum(this.series(name), (it) => it.value);
  }

  /**
   * The recent growth of a counter's series. Empty until there are two scrapes.
   * @param {string} name
   * @returns {(Series & {rate: number})[]}
   */
  growth(name) {
    if (this.scrapes.length < 2) return [];
    const [first, last] = [this.scrapes[0], this.scrapes[this.scrapes.length - 1]];
    return [...(last.metrics.get(name) ?? [])].map(([key, { labels, value: total }]) => {
      const value = Math.max(0, total - (first.metrics.get(name)?.get(key)?.value ?? 0));
      return { labels, value, rate: (1000 * value) / (last.time - first.time) };
    });
  }

  /**
   * The growth of a counter per second.
   * @param {string} name
   */
  rate(name) {
    return this.scrapes.length < 2 ? undefined : sum(this.growth(name), (it) => it.rate);
  }

  /**
   * The mean of a histogram's recent observations.
   * @param {string} name
   */
  mean(name) {
    const perSecond = this.rate(`${name}_count`);
    return perSecond ? (this.rate(`${name}_sum`) ?? 0) / perSecond : undefined;
  }
}

/**
 * Keeps the metrics of the nodes that answer current.
 * @param {(id: number) => boolean} isWanted
 */
export function useMetrics(isWanted) {
  const known = useRef(/** @type {Map<number, NodeMetrics>} */ (new Map()));
  usePolled(async () => {
    /** @type {Json[]} */
    const nodes = cluster.status?.nodes ?? [];
    const ids = nodes.filter((it) => it.answers && isWanted(it.node_id)).map((it) => it.node_id);
    /** @type {Map<number, NodeMetrics>} */
    const answered = new Map();
    await forEachLimited(ids, async (id) => {
      const response = await request(`nodes/${id}:metrics`, { timeoutMs: TIMEOUT_MS }).catch(() => undefined);
      if (!response) return;
      const node = known.current.get(id) ?? new NodeMetrics();
      node.add(response);
      answered.set(id, node);
    });
    known.current = answered;
  });
  return known.current;
}
