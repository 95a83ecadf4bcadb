// Finds the newest messages of a topic across its partitions.
//
// The API lists one partition after another, the oldest message first. So each partition is read backwards in windows
// of offsets, until its remaining messages are older than those that are shown:
//
//     start            low              high           end of the log
//       |── not read ───|───── read ─────|── new: `follow` ──|

import { RequestError, forEachLimited, path, request } from "../api/client.js";
import { sum } from "../format.js";

export const PAGE_SIZE = 50;

/** A window grows by this factor while it has too few matches. */
const WINDOW_GROWTH = 4;

/** The largest window if the broker filters, and if the browser has to download each message. */
const WINDOW_MAX = { broker: 20_000, browser: 1000 };

/**
 * @typedef {object} Search
 * @property {string} [filter] a CEL expression
 * @property {string} [key] an ordering key
 * @property {string} [before] a time
 * @property {string} [partition]
 * @property {boolean} [withoutData]
 * @property {(message: Json) => boolean} [accept] a further condition, which the browser evaluates
 */

/** @typedef {{partition: number, start: number, low: number, high: number, window: number, found: Json[]}} Cursor */

/**
 * @param {Json} one
 * @param {Json} other
 */
const newestFirst = (one, other) =>
  other.sortTime - one.sortTime || one.partition - other.partition || other.offset - one.offset;

/**
 * Sets each message's `sortTime`, which never decreases along the log. Publish times can: they come from producers'
 * clocks, and a dead letter keeps that of its original.
 * @param {Json[]} messages of one partition, the highest offset first
 */
function setSortTimes(messages) {
  let latest = 0;
  for (const message of [...messages].reverse()) {
    latest = Math.max(latest, Date.parse(message.publish_time));
    message.sortTime = latest;
  }
}

export class Scan {
  /**
   * @param {string} topic
   * @param {Search} search
   * @param {() => void} onChange
   */
  constructor(topic, search, onChange) {
    this.topic = topic;
    this.search = search;
    this.onChange = onChange;
    const conditions = [
      search.key && `ordering_key == ${JSON.stringify(search.key)}`,
      search.filter && `(${search.filter}\n)`,
    ];
    this.filter = conditions.filter(Boolean).join(" && ");
    /** @type {Map<number, Cursor>} */
    this.cursors = new Map();
    /** @type {Json[]} The result so far, the newest first. */
    this.messages = [];
    /** @type {number[]} Partitions whose messages are missing. */
    this.unavailable = [];
    /** @type {unknown} */
    this.error = undefined;
    this.limit = PAGE_SIZE;
    this.hasMore = false;
    this.isLoaded = false;
    this.isBusy = false;
    this.isStopped = false;
    this.queue = Promise.resolve();
  }

  /** The number of offsets that were read, and of all offsets. */
  progress() {
    const cursors = [...this.cursors.values()];
    return { read: sum(cursors, (it) => it.high - it.low), total: sum(cursors, (it) => it.high - it.start) };
  }

  /** Reads what was published since the last call, and searches until the result is complete. */
  follow() {
    return this.run(async () => {
      // The broker reports an error in the filter as the user wrote it.
      if (!this.isLoaded && this.search.filter)
        await this.list({ filter: this.search.filter, "start.latest": "", page_size: 1 });
      const { topic } = await request(path`topics/${this.topic}`);
      /** @type {Json[]} */
      const all = topic.partition_status.filter(
        (/** @type {Json} */ it) => !this.search.partition || String(it.partition) === this.search.partition,
      );
      this.unavailable = all.filter((it) => it.unavailable).map((it) => it.partition);
      const window = Math.min(PAGE_SIZE, Math.ceil((2 * PAGE_SIZE) / all.length));
      await forEachLimited(
        all.filter((it) => !it.unavailable),
        (status) => this.readNew(status, window),
      );
    });
  }

  /** Continues a stopped search, or extends the result by a page. */
  more() {
    if (!this.isStopped && !this.error) this.limit += PAGE_SIZE;
    this.isStopped = false;
    return this.isLoaded ? this.run(async () => {}) : this.follow();
  }

  stop() {
    this.isStopped = true;
  }

  /**
   * Runs `first` and then the search, after earlier calls have ended.
   * @param {() => Promise<void>} first
   */
  run(first) {
    this.queue = this.queue.then(async () => {
      try {
        await first();
        for (let open = this.merge(); open.length > 0 && !this.isStopped; open = this.merge()) {
          this.isBusy = true;
          this.onChange();
          await forEachLimited(open, (cursor) => this.readOlder(cursor));
        }
        this.error = undefined;
        this.isLoaded = true;
      } catch (error) {
        this.error = error;
      }
      this.isBusy = false;
      this.onChange();
    });
    return this.queue;
  }

  /**
   * Updates the result.
   * @returns {Cursor[]} the partitions that may have unread messages which belong in it
   */
  merge() {
    const cursors = [...this.cursors.values()];
    for (const cursor of cursors) {
      setSortTimes(cursor.found);
      // Forget what a live tail has pushed out of the result.
      if (cursor.found.length > 2 * this.limit) {
        cursor.found.length = this.limit;
        cursor.low = cursor.found[this.limit - 1].offset;
      }
    }
    const all = cursors.flatMap((cursor) => cursor.found).sort(newestFirst);
    this.messages = all.slice(0, this.limit);
    const unfinished = cursors.filter((it) => it.low > it.start && !this.unavailable.includes(it.partition));
    this.hasMore = all.length > this.limit || unfinished.length > 0;
    const last = all[this.limit - 1];
    return unfinished.filter(
      ({ found }) => !last || found.length === 0 || newestFirst(found[found.length - 1], last) < 0,
    );
  }

  /**
   * @param {Json} status of a partition
   * @param {number} window
   */
  async readNew(status, window) {
    const { partition, log_start_offset: start } = status;
    const cursor = this.cursors.get(partition);
    if (cursor && this.search.before) return;
    const end = await this.endOf(status);
    const gapMax = this.filter || this.search.accept ? this.windowMax() : this.limit;
    // Start again at the end if there is too much to read, or if the log was replaced.
    if (!cursor || end < cursor.high || end - cursor.high > gapMax) {
      this.cursors.set(partition, { partition, start, low: end, high: end, window, found: [] });
      return;
    }
    cursor.start = start;
    const messages = await this.read(cursor, Math.max(cursor.high, start), end);
    cursor.found = [...messages, ...cursor.found].filter((message) => message.offset >= start);
    cursor.high = end;
  }

  /**
   * The offset before which the search begins.
   * @param {Json} status
   * @returns {Promise<number>}
   */
  async endOf({ partition, end_offset }) {
    if (!this.search.before) return end_offset;
    const query = {
      partitions: partition,
      "start.time": new Date(this.search.before).toISOString(),
      page_size: 1,
      without_data: true,
    };
    return (await this.list(query)).messages[0]?.offset ?? end_offset;
  }

  /** @param {Cursor} cursor */
  async readOlder(cursor) {
    if (this.isStopped) return;
    const from = Math.max(cursor.start, cursor.low - cursor.window);
    const messages = await this.read(cursor, from, cursor.low);
    cursor.found.push(...messages);
    cursor.low = from;
    if (messages.length < PAGE_SIZE / 2) cursor.window = Math.min(cursor.window * WINDOW_GROWTH, this.windowMax());
  }

  windowMax() {
    return this.filter && !this.search.accept ? WINDOW_MAX.broker : WINDOW_MAX.browser;
  }

  /**
   * Reads the matches among the offsets `from..to`, the newest first.
   * @param {Cursor} cursor
   * @param {number} from
   * @param {number} to
   * @returns {Promise<Json[]>}
   */
  async read(cursor, from, to) {
    if (from >= to) return [];
    const query = {
      partitions: cursor.partition,
      "start.offset": from,
      // The API has no end offset. Messages from `to` on always match, which ends the broker's scan.
      filter: this.filter && `offset >= ${to} || (${this.filter})`,
      without_data: Boolean(this.search.withoutData),
      page_size: Math.min(to - from, this.filter ? 100 : 1000),
      page_token: "",
    };
    /** @type {Json[]} */
    const messages = [];
    const { accept = () => true } = this.search;
    try {
      do {
        const page = await this.list(query);
        messages.push(...page.messages.filter((/** @type {Json} */ it) => it.offset < to && accept(it)));
        query.page_token = page.messages.at(-1)?.offset >= to - 1 ? "" : page.next_page_token;
      } while (query.page_token);
    } catch (error) {
      // Retention or a purge has moved the start of the log.
      const start = error instanceof RequestError ? Number(error.metadata.log_start_offset) : Number.NaN;
      if (!(start > from)) throw error;
      cursor.start = start;
      return this.read(cursor, start, to);
    }
    return messages.reverse();
  }

  /** @param {Json} query */
  list(query) {
    return request(path`topics/${this.topic}/messages`, { query });
  }
}
