// The table of subscriptions and routes.

import { NONE, count, duration, rate } from "../format.js";
import { html } from "../preact.js";
import { canAny } from "../state/caller.js";
import { workingSubscriptions } from "../state/cluster.js";
import { Action } from "../ui/dialog.js";
import { Card, Header, badge, link } from "../ui/parts.js";
import { Listing, numeric, select } from "../ui/table.js";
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
  return [kind ? "no consumer" : NONE, it.numbers?.backlog_messages ? "warn" : ""];
}

/** @param {Subscription} it */
export const consumersBadge = (it) => badge(...consumersState(it));

/** @param {Subscription} it */
const nameCell = (it) => [
  link("subscriptions", it.name),
  it.unavailablePartitions > 0 && badge("unavailable", "bad"),
];

/** @type {import("../ui/table.js").Column<Subscription>[]} */
export const SUBSCRIPTION_COLUMNS = [
  { title: "Name", value: (it) => it.name, cell: nameCell, style: "name" },
  { title: "Consumers", value: (it) => consumersState(it)[0], cell: consumersBadge },
  numeric("Backlog", (it) => it.numbers?.backlog_messages),
  numeric("Oldest", (it) => it.numbers?.oldest, duration),
  numeric("Acknowledged", (it) => it.numbers?.acknowledged_per_second, rate),
  numeric("In flight", (it) => it.numbers?.in_flight_messages),
  numeric("Dead-lettered", (it) => it.numbers?.dead_lettered_total),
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
