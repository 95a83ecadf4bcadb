// The table of topics.

import { isRedrive } from "../api/redrive.js";
import { duration, knownSum, rate, size } from "../format.js";
import { html } from "../preact.js";
import { canAny } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { Action } from "../ui/dialog.js";
import { Card, Header, badge, link } from "../ui/parts.js";
import { Listing, numeric, select } from "../ui/table.js";
import { createTopic } from "./topic-forms.js";

/** @typedef {import("../state/resources.js").Topic} Topic */

/** @param {Topic} topic */
export const consumersOf = (topic) => topic.subscriptions.filter((it) => !isRedrive(it.settings));

/** @param {Topic} topic */
export const backlogOf = (topic) => knownSum(consumersOf(topic), (it) => it.numbers?.backlog_messages);

/** @param {Topic} topic */
export const topicBadges = (topic) => [
  topic.unavailablePartitions > 0 && badge("unavailable", "bad"),
  topic.deadLetterSources.length > 0 && badge("dead letters"),
  topic.settings.keyed && badge("keyed"),
];

/** @type {import("../ui/table.js").Column<Topic>[]} */
export const TOPIC_COLUMNS = [
  { title: "Name", value: (it) => it.name, cell: (it) => [link("topics", it.name), topicBadges(it)], style: "name" },
  numeric("Published", (it) => it.rate, rate),
  numeric("Messages", (it) => it.messages),
  numeric("Size", (it) => it.bytes, size),
  numeric("Backlog", backlogOf),
  numeric(
    "Oldest",
    (it) => Math.max(0, ...consumersOf(it).map((one) => one.numbers?.oldest ?? 0)) || undefined,
    duration,
  ),
  numeric("Dead-lettered", (it) => knownSum(consumersOf(it), (one) => one.numbers?.dead_lettered_total)),
  numeric("Subscriptions", (it) => consumersOf(it).length),
  numeric("Partitions", (it) => it.settings.partitions),
];

export function TopicsPage() {
  const selection = select(TOPIC_COLUMNS, [...cluster.topics.values()]);
  return html`
    <${Header} title="Topics">${canAny("topics.create") &&
      html`<${Action} style="primary" form=${createTopic}>Create topic<//>`}<//>
    <${Card}>
      <${Listing} selection=${selection} noun="topic" empty="There are no topics yet." />
    <//>`;
}
