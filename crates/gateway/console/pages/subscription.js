// A subscription or route: its backlog, messages, consumers, partitions and settings.

import { NONE, count, counted, duration, exactDuration, pairLines, rate, time } from "../format.js";
import { html } from "../preact.js";
import { href } from "../router.js";
import { can } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { describe, figure } from "../state/figures.js";
import { useDiagnosis } from "../state/findings.js";
import { Action } from "../ui/dialog.js";
import { catchUpTile, forecastTile } from "../ui/forecast.js";
import { Card, Facts, Header, Tabs, Tiles, code, joined, link } from "../ui/parts.js";
import { PUSH_FORMATS } from "./delivery-fields.js";
import { MissingPage } from "./missing.js";
import { FindingNotice } from "./remedies.js";
import {
  STRATEGIES,
  deleteSubscription,
  editSubscription,
  pauseOrResume,
  seekSubscription,
} from "./subscription-forms.js";
import { SubscriptionMessages } from "./subscription-messages.js";
import { Consumers, Status } from "./subscription-status.js";
import { consumersBadge, troubleBadges } from "./subscriptions.js";

/** @typedef {import("../state/resources.js").Subscription} Subscription */

/** @param {{name: string}} props */
const Findings = ({ name }) => useDiagnosis(name).findings.map((it) => html`<${FindingNotice} finding=${it} />`);

/** @param {{name: string, tab?: string}} props */
export function SubscriptionPage({ name, tab = "" }) {
  const subscription = cluster.subscriptions.get(name);
  if (!subscription) return html`<${MissingPage} kind="subscriptions" name=${name} />`;
  const { settings, numbers } = subscription;
  const dead = settings.dead_letter_policy?.topic;
  const about = [
    settings.route ? "Route from " : "Subscription of ",
    link("topics", settings.topic),
    settings.route && [" to ", destinations(settings)],
    consumersBadge(subscription),
    troubleBadges(numbers),
  ];
  const shown = (/** @type {string} */ field) => describe(subscription.figure(field));
  const isUnattended = subscription.consumers() === "none" && numbers?.backlog_messages > numbers?.scheduled_messages;
  const backlogTiles = [
    ["Backlog", describe(subscription.backlog), `${shown("in_flight_messages")} in flight`],
    ["Oldest", describe(subscription.oldest, duration), "of the messages that are due"],
    catchUpTile(numbers?.caught_up_in, isUnattended),
    forecastTile("Loses messages in", numbers?.loses_messages_in),
  ];
  const scheduled = figure(numbers?.scheduled_messages, Boolean(subscription.backlog.mayBeHigher), numbers?.accuracy);
  const recent = numbers?.recently_lost_messages;
  const tiles = [
    [
      settings.route ? "Processed" : "Acknowledged",
      describe(subscription.figure("acknowledged_per_second"), rate),
      `${shown("acknowledged_total")} in all`,
    ],
    ["Scheduled", describe(scheduled), "for later delivery"],
    ["Retrying", shown("delayed_messages"), `${shown("redelivered_total")} redelivered`],
    [
      "Dead-lettered",
      shown("dead_lettered_total"),
      dead ? ["to ", link("dead-letters", dead)] : "no dead-letter topic",
    ],
    ["Lost", shown("lost_total"), recent ? `to retention, ${count(recent)} recently` : "to retention"],
  ];
  const views = { status: Status, messages: SubscriptionMessages, consumers: Consumers, settings: Settings };
  const tabs = Object.keys(views);
  const current = /** @type {keyof typeof views} */ (tabs.includes(tab) ? tab : tabs[0]);
  return html`
    <${Header} title=${name} parent=${["Subscriptions", href("subscriptions")]} about=${about}>
      ${can("subscriptions.update", name) && html`<${Action} style=${settings.paused ? "primary" : ""}
        form=${() => pauseOrResume(subscription)}>${settings.paused ? "Resume" : "Pause"}<//>`}
      ${can("subscriptions.seek", name) && html`<${Action} form=${() => seekSubscription(subscription)}>Seek<//>`}
    <//>
    <${Findings} name=${name} />
    <${Tiles} tiles=${backlogTiles} />
    <${Tiles} tiles=${tiles} />
    <${Tabs} tabs=${tabs} current=${current} path=${["subscriptions", name]} />
    <${views[current]} subscription=${subscription} />`;
}

/** @param {Json} settings */
const destinations = ({ route }) =>
  joined(
    route.to.map((/** @type {Json} */ it) => [link("topics", it.topic), it.weight > 1 && ` (weight ${it.weight})`]),
  );

/** @param {Json} breaker */
const describeBreaker = ({ failure_percent, window, min_failures, probe_interval }) =>
  `opens when ${failure_percent} % of the last ${window} messages have failed, and at least ${min_failures}; ` +
  `probes every ${exactDuration(probe_interval)}`;

/** @param {Json} skip */
const describeSkipping = ({ max_backlog_age: age }) =>
  age ? `skipped, also with a backlog older than ${exactDuration(age)}` : "skipped";

/** @param {Json} push */
const pushRows = ({ url, format, max_concurrency, secret_fingerprint }) => [
  ["Push to", code(url)],
  ["Push format", PUSH_FORMATS.find(([it]) => it === format)?.[1]],
  ["Concurrent requests", `${count(max_concurrency)} per node`],
  ["Signature", secret_fingerprint ? ["by the secret ", code(secret_fingerprint)] : "none"],
];

/** @param {Json} policy */
function describeRetry({ fixed, linear, exponential, explicit }) {
  const range = (/** @type {string} */ from, /** @type {string} */ to) =>
    `from ${exactDuration(from)} to ${exactDuration(to)}`;
  if (fixed) return `fixed, ${exactDuration(fixed.pause)}`;
  if (linear) return `linear, ${range(linear.first, linear.maximum)} in steps of ${exactDuration(linear.step)}`;
  if (exponential) {
    const { minimum, maximum, jitter_percent } = exponential;
    return `exponential, ${range(minimum, maximum)}, with ${jitter_percent} % jitter`;
  }
  return explicit ? explicit.pauses.map(exactDuration).join(", ") : "immediate";
}

/** @param {{subscription: Subscription}} props */
function Settings({ subscription }) {
  const { name, settings } = subscription;
  const { route, dead_letter_policy: dead, max_deliveries_per_second: limit } = settings;
  const specific = route
    ? [
        ["Destinations", destinations(settings)],
        ["Strategy", STRATEGIES.find(([it]) => it === route.strategy)?.[1]],
        ["Unhealthy destinations", route.skip_unhealthy ? describeSkipping(route.skip_unhealthy) : "not skipped"],
        ["Set attributes", code(pairLines(route.set_attributes))],
        ["Remove attributes", joined(route.remove_attributes)],
        ["New ordering key", code(route.ordering_key)],
        ["New data", code(route.data)],
      ]
    : [
        ...(settings.push ? pushRows(settings.push) : []),
        ["Circuit breaker", settings.circuit_breaker ? describeBreaker(settings.circuit_breaker) : NONE],
        ["Ordered by key", settings.ordered ? "yes" : "no"],
        ["Ack deadline", exactDuration(settings.ack_deadline)],
        ["Retry backoff", [describeRetry(settings.retry_policy), settings.retries_steps && ", also for saga steps"]],
      ];
  const rows = [
    ["Topic", link("topics", settings.topic)],
    ["Filter", code(settings.filter)],
    ...specific,
    [
      "Dead-letter topic",
      dead
        ? [link("dead-letters", dead.topic), !route && `, after ${counted(dead.max_delivery_attempts, "attempt")}`]
        : NONE,
    ],
    ["Rate limit", limit ? `${count(limit)} per second` : NONE],
    ["Labels", code(pairLines(settings.labels))],
    ["Owners", joined(settings.owners)],
    ["Created", time(settings.create_time)],
    ["Changed", time(settings.update_time)],
  ];
  const actions = html`
    ${can("subscriptions.update", name) && html`<${Action} form=${() => editSubscription(subscription)}>Edit<//>`}
    ${can("subscriptions.delete", name) &&
      html`<${Action} style="danger" form=${() => deleteSubscription(subscription)}>Delete<//>`}`;
  return html`<${Card} title="Settings" actions=${actions}><${Facts} rows=${rows} /><//>`;
}
