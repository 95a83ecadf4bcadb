// The tabs of a subscription that show its partitions and its consumers.

import { path, request } from "../api/client.js";
import { NONE, capitalised, count, counted, duration, rate, some, sum, time } from "../format.js";
import { html } from "../preact.js";
import { href } from "../router.js";
import { describe, figure } from "../state/figures.js";
import { useHistory } from "../state/history.js";
import { oldestOf } from "../state/resources.js";
import { Charts } from "../ui/chart.js";
import { Card, ErrorBox, badge } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Listing, measured, numeric, select } from "../ui/table.js";
import { describeLimit, troubleBadges } from "./subscriptions.js";

/** @typedef {import("../state/resources.js").Subscription} Subscription */

/**
 * @param {string} name
 * @returns {{data?: Json[], error?: unknown}}
 */
const usePartitions = (name) =>
  usePolled(async () => (await request(path`subscriptions/${name}`)).subscription.partition_status);

/**
 * The last word of an enum value, such as `open`.
 * @param {string} value
 */
const lastWord = (value) => value.replace(/.*_/, "").toLowerCase();

/** @param {Subscription} subscription */
function summary(subscription) {
  const { numbers, settings, backlog, unavailablePartitions } = subscription;
  if (!numbers) return "";
  if (backlog.value === undefined) return "The backlog is unknown.";
  const consumers = {
    route: "The broker publishes them to the destinations.",
    push: "The broker posts them to the push URL.",
    connected: `${counted(numbers.subscribers, "consumer")} connected.`,
    pulling: "Workers take them with Pull.",
    none: "No consumer is connected, and none has pulled in the last minute.",
    unknown: "",
  }[subscription.consumers() ?? "unknown"];
  const missing = unavailablePartitions > 0 ? " Unavailable partitions aren't counted." : "";
  const waiting = `${capitalised(describe(backlog))} ${backlog.value === 1 ? "message waits" : "messages wait"}`;
  const limit = numbers.reached_limit ? ` A partition is at its limit of ${describeLimit(numbers.reached_limit)}.` : "";
  const state = settings.paused ? "Deliveries are paused." : consumers;
  return `${waiting}, ${count(numbers.in_flight_messages)} of them in flight. ${state}${limit}${missing}`;
}

/** @param {Json} partition */
function breakerBadge({ breaker_state, breaker_open_time: since }) {
  return since && badge(`breaker ${lastWord(breaker_state)} since ${time(since).slice(11)}`, "bad");
}

/** @param {string} name */
const field = (name) => (/** @type {Json} */ it) => (it.unavailable ? undefined : it[name]);

/** @type {import("../ui/table.js").Column<Json>[]} */
const PARTITION_COLUMNS = [
  {
    title: "Partition",
    value: (it) => String(it.partition),
    cell: (it) => [html`<span>${it.partition}</span>`, troubleBadges(it), breakerBadge(it)],
  },
  measured("Backlog", (it) => figure(it.backlog_messages, it.unavailable, it.accuracy)),
  measured("Oldest", (it) => oldestOf(it, it.unavailable), duration),
  numeric("Position", field("position_offset")),
  numeric("End", field("end_offset")),
  numeric("In flight", field("in_flight_messages")),
  numeric("Retrying", field("delayed_messages")),
  numeric("Acknowledged", field("acknowledged_total")),
  numeric("Redelivered", field("redelivered_total")),
  numeric("Dead-lettered", field("dead_lettered_total")),
  numeric("Cancelled", field("cancelled_total")),
];

/** @param {{subscription: Subscription}} props */
export function Status({ subscription }) {
  const history = useHistory({ subscription: subscription.name });
  const { data: partitions = [], error } = usePartitions(subscription.name);
  const failing = partitions.find(
    (it) => it.last_error && (it.breaker_open_time || it.filter_failed_message_id || it.attempts.length > 0),
  );
  const rates = { acknowledged_per_second: "Acknowledged", dead_lettered_per_second: "Dead" };
  const cancelled = figure(sum(partitions, field("cancelled_total")), partitions.some((it) => it.unavailable));
  return html`
    <${ErrorBox} error=${error} />
    <p>${summary(subscription)}${Boolean(cancelled.value) && html`${" "}
      <a href="${href("subscriptions", subscription.name, "messages")}?state=cancelled">
        ${capitalised(describe(cancelled))} cancelled</a> in all.`}</p>
    ${failing && html`<p class="notice warn"><strong>Last error:</strong> ${failing.last_error}</p>`}
    <${Charts} history=${history} rates=${rates} />
    <${Card}>
      <${Listing} selection=${select(PARTITION_COLUMNS, partitions)}
        rowKey=${(/** @type {Json} */ it) => it.partition} noun="partition" empty="Loading…" />
    <//>`;
}

/**
 * Merges the consumers of all partitions. A worker connects to each leader, so its node doesn't identify it. Workers
 * with the same name, caller and address share a row.
 * @param {Json[]} partitions
 */
function clientsOf(partitions) {
  /** @type {Map<string, Json>} */
  const clients = new Map();
  for (const { partition, consumers } of partitions) {
    for (const it of consumers) {
      const key = JSON.stringify([it.kind, it.caller, it.address, it.name]);
      const client = clients.get(key) ?? { ...it, key, counts: new Map(), consumers: [] };
      client.consumers.push(it);
      client.counts.set(partition, (client.counts.get(partition) ?? 0) + 1);
      if (Date.parse(it.connect_time) < Date.parse(client.connect_time)) client.connect_time = it.connect_time;
      clients.set(key, client);
    }
  }
  return [...clients].sort().map(([, client]) => client);
}

/** @type {[string, "bad" | "warn" | "good"][]} The states of a consumer and their badges' levels, the worst first. */
const STATES = [
  ["failing", "bad"],
  ["slow", "warn"],
  ["healthy", "good"],
];

/**
 * A client's worst state in any partition.
 * @param {Json} client
 */
const stateOf = ({ consumers }) =>
  STATES.find(([state]) => consumers.some((/** @type {Json} */ it) => lastWord(it.state) === state));

/** @param {Json} client */
function stateBadge(client) {
  const state = stateOf(client);
  return state ? badge(...state) : NONE;
}

/** @param {Json} client */
const workersOf = (client) => Math.max(...client.counts.values());

/** @param {Json} client */
function nodesOf({ consumers }) {
  /** @type {Set<number>} */
  const ids = new Set(consumers.map((/** @type {Json} */ it) => it.node_id).filter(Boolean));
  return ids.size > 0 ? `node ${some([...ids].sort((one, other) => one - other))}` : NONE;
}

/** @param {string} name */
const total = (name) => (/** @type {Json} */ client) =>
  stateOf(client) && sum(client.consumers, (/** @type {Json} */ it) => it[name]);

/** @type {import("../ui/table.js").Column<Json>[]} */
const CONSUMER_COLUMNS = [
  { title: "Kind", value: (it) => lastWord(it.kind).replace("unspecified", "unknown") },
  { title: "Name", value: (it) => it.name || NONE, style: "name" },
  { title: "Address", value: (it) => it.address || NONE },
  { title: "State", value: (it) => stateOf(it)?.[0], cell: stateBadge },
  numeric("Acks", total("acknowledged_per_second"), rate),
  numeric("Acknowledged", total("acknowledged_total")),
  numeric("Failed", total("failed_total")),
  numeric("In flight", total("in_flight_messages")),
  { title: "Caller", value: (it) => it.caller || NONE },
  { title: "Through", value: nodesOf },
  numeric("Consumers", workersOf),
  numeric("Partitions", (it) => it.counts.size),
  { title: "Since", value: (it) => time(it.connect_time) },
];

/** @param {{subscription: Subscription}} props */
export function Consumers({ subscription }) {
  const { data: partitions, error } = usePartitions(subscription.name);
  const empty = partitions?.some((it) => it.unavailable)
    ? "The consumers of unavailable partitions are unknown."
    : "No consumer is connected, and none has pulled in the last minute.";
  const isCut = partitions?.some((it) => it.consumer_count > it.consumers.length);
  return html`
    <${ErrorBox} error=${error} />
    <${Card}>
      <${Listing} selection=${select(CONSUMER_COLUMNS, clientsOf(partitions ?? []), workersOf)}
        rowKey=${(/** @type {Json} */ it) => it.key} noun="consumer"
        empty=${partitions ? empty : "Loading…"} />
    <//>
    ${isCut && html`<p class="quiet">Some partitions have more consumers than are listed.</p>`}`;
}
