// The table of topics.

import { duration, rate, size } from "../format.js";
import { html } from "../preact.js";
import { canAny } from "../state/caller.js";
import { cluster, consumersOf, isDeadLetterTopic, unlistedGroups } from "../state/cluster.js";
import { highest, total } from "../state/figures.js";
import { Action } from "../ui/dialog.js";
import { Card, Header, badge, link } from "../ui/parts.js";
import { Listing, measured, numeric, select } from "../ui/table.js";
import { createTopic } from "./topic-forms.js";

/** @typedef {import("../state/resources.js").Topic} Topic */

/** @param {Topic} topic */
export function backlogOf(topic) {
  const lags = topic.groups.map((it) => it.lagIn(topic.name));
  const parts = [...consumersOf(topic).map((it) => it.backlog), ...lags, ...unlistedGroups()];
  return parts.length > 0 ? total(parts) : {};
}

/** @param {Topic} topic */
function oldestOf(topic) {
  const ages = topic.groups.map((it) => it.oldestIn(topic.name));
  return highest([...consumersOf(topic).map((it) => it.oldest), ...ages, ...unlistedGroups()]);
}

/** @param {Topic} topic */
export const isStore = ({ settings }) => Boolean(settings.keyed && settings.compaction);

/** @param {Topic} topic */
export const topicBadges = (topic) => [
  topic.unavailablePartitions > 0 && badge("unavailable", "bad"),
  isDeadLetterTopic(topic) && badge("dead letters"),
  topic.settings.queue && badge("queue"),
  isStore(topic) ? badge("store") : topic.settings.keyed && badge("keyed"),
  !isStore(topic) && topic.settings.compaction?.started && badge("compacted"),
  topic.settings.compaction && !topic.settings.compaction.started && badge("compaction not started", "warn"),
  topic.settings.schema && badge("schema"),
];

/** @type {import("../ui/table.js").Column<Topic>[]} */
export const TOPIC_COLUMNS = [
  { title: "Name", value: (it) => it.name, cell: (it) => [link("topics", it.name), topicBadges(it)], style: "name" },
  measured("Published", (it) => it.rate, rate),
  measured("Messages", (it) => it.messages),
  measured("Size", (it) => it.bytes, size),
  measured("Backlog", backlogOf),
  measured("Oldest", oldestOf, duration),
  measured("Dead-lettered", (it) => total(consumersOf(it).map((one) => one.figure("dead_lettered_total")))),
  numeric("Subscriptions", (it) => consumersOf(it).length),
  measured("Groups", (it) => total([{ value: it.groups.length }, ...unlistedGroups()])),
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
