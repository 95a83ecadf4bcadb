// The table of subscriptions and routes.

import { count, duration, rate } from "../format.js";
import { html } from "../preact.js";
import { canAny } from "../state/caller.js";
import { workingSubscriptions } from "../state/cluster.js";
import { Action } from "../ui/dialog.js";
import { Card, Header, badge, link } from "../ui/parts.js";
import { Listing, measured, select } from "../ui/table.js";
import { createSubscription } from "./subscription-forms.js";

/** @typedef {import("../state/resources.js").Subscription} Subscription */

/**
 * @param {Subscription} it
 * @returns {Parameters<typeof badge>}
 */
function consumersState(it) {
  if (it.settings.stopped) return ["stopped", "bad"];
  if (it.settings.paused) return ["paused", "warn"];
  if (it.numbers?.open_breakers) return ["breaker open", "bad"];
  const kind = it.consumers();
  if (kind === "route" || kind === "push") return [kind, "info"];
  if (kind === "connected") return [`${count(it.numbers?.subscribers)} connected`, "good"];
  if (kind === "pulling") return [`${count(it.numbers?.consumer_count)} pulling`, "good"];
  return [kind ? "no consumer" : "unknown", it.numbers?.backlog_messages ? "warn" : ""];
}

/** @param {Subscription} it */
export const consumersBadge = (it) => badge(...consumersState(it));

/** @type {Record<string, string>} */
const LIMITS = { unsettled: "unsettled messages", dead_letters: "pending dead letters" };

/** @param {Json} limit a `ReachedLimit` */
export const describeLimit = ({ name, value }) => `${value ? `${count(value)} ` : ""}${LIMITS[name] ?? name}`;

/** @param {Json} [status] a subscription's summary, or its status in a partition */
export const troubleBadges = (status = {}) => [
  (status.unavailable || status.unavailable_partitions > 0) && badge("unavailable", "bad"),
  status.reached_limit && badge("limit reached", "warn"),
  status.filter_failed_message_id && badge("filter fails", "bad"),
  status.recently_lost_messages > 0 && badge(`${count(status.recently_lost_messages)} lost`, "bad"),
];

/** @param {Subscription} it */
export const subscriptionName = (it) => [link("subscriptions", it.name), troubleBadges(it.numbers)];

/** @type {import("../ui/table.js").Column<Subscription>[]} */
const SUBSCRIPTION_COLUMNS = [
  { title: "Name", value: (it) => it.name, cell: subscriptionName, style: "name" },
  { title: "Consumers", value: (it) => consumersState(it)[0], cell: consumersBadge },
  measured("Backlog", (it) => it.backlog),
  measured("Oldest", (it) => it.oldest, duration),
  measured("Acknowledged", (it) => it.figure("acknowledged_per_second"), rate),
  measured("In flight", (it) => it.figure("in_flight_messages")),
  measured("Dead-lettered", (it) => it.figure("dead_lettered_total")),
  { title: "Topic", value: (it) => it.settings.topic, cell: (it) => link("topics", it.settings.topic), style: "name" },
];

/** @param {{subscriptions: Subscription[]}} props */
export function SubscriptionListing({ subscriptions }) {
  const selection = select(SUBSCRIPTION_COLUMNS, subscriptions);
  return html`
    <${Card}>
      <${Listing} selection=${selection} noun="subscription" empty="There are no subscriptions yet." />
    <//>`;
}

export function SubscriptionsPage() {
  return html`
    <${Header} title="Subscriptions">
      ${canAny("subscriptions.create") &&
        html`<${Action} style="primary" form=${() => createSubscription("")}>Create subscription<//>`}
    <//>
    <${SubscriptionListing} subscriptions=${workingSubscriptions()} />`;
}
