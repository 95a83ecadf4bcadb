// What the console knows about a topic or a subscription.

import { secondsOf } from "../format.js";

export class Topic {
  /** @param {Json} settings an entry of ListTopics */
  constructor(settings) {
    /** @type {string} */
    this.name = settings.name;
    this.settings = settings;
    /** @type {Subscription[]} */
    this.subscriptions = [];
    /** @type {Subscription[]} Those whose dead letters go to this topic. */
    this.deadLetterSources = [];
    this.unavailablePartitions = 0;
    /** @type {number | undefined} Unknown while a partition is unavailable, like `bytes`. */
    this.messages = undefined;
    /** @type {number | undefined} */
    this.bytes = undefined;
    /** @type {number | undefined} Published messages per second. */
    this.rate = undefined;
  }

  /** @param {Json} summary an entry of ListTopicSummaries */
  setSummary({ unavailable_partitions, messages, bytes, published_per_second }) {
    this.unavailablePartitions = unavailable_partitions;
    this.messages = unavailable_partitions > 0 ? undefined : messages;
    this.bytes = unavailable_partitions > 0 ? undefined : bytes;
    this.rate = published_per_second;
  }
}

export class Subscription {
  /** @param {Json} settings an entry of ListSubscriptions */
  constructor(settings) {
    /** @type {string} */
    this.name = settings.name;
    this.settings = settings;
    this.unavailablePartitions = 0;
    /** @type {Json | undefined} Its summary, with `oldest` in seconds. It leaves out unavailable partitions. */
    this.numbers = undefined;
  }

  /** @param {Json} summary an entry of ListSubscriptionSummaries */
  setSummary(summary) {
    this.unavailablePartitions = summary.unavailable_partitions;
    // An unavailable partition may hold a backlog, so zero would mislead.
    const isUnknown = summary.unavailable_partitions > 0 && summary.backlog_messages === 0;
    this.numbers = isUnknown ? undefined : { ...summary, oldest: secondsOf(summary.oldest_unacknowledged_age) };
  }

  /** Describes who consumes: `route`, `push`, `connected`, `pulling` or `none`. Undefined while unknown. */
  consumers() {
    if (this.settings.route) return "route";
    if (this.settings.push) return "push";
    if (!this.numbers) return undefined;
    if (this.numbers.subscribers > 0) return "connected";
    return this.numbers.consumer_count > 0 ? "pulling" : "none";
  }
}
