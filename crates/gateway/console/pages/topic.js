// A topic: its messages, traffic, subscriptions, consumer groups, schedules, partitions and settings.

import { path, request } from "../api/client.js";
import {
  NONE, count, counted, duration, exactDuration, exactSize, pairLines, rate, secondsOf, size, sum, time,
} from "../format.js";
import { html } from "../preact.js";
import { href } from "../router.js";
import { can, canAny } from "../state/caller.js";
import { cluster, consumersOf, isDeadLetterTopic } from "../state/cluster.js";
import { describe } from "../state/figures.js";
import { useHistory } from "../state/history.js";
import { Charts } from "../ui/chart.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Facts, Header, Tabs, Tiles, badge, code, joined, link } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Listing, numeric, select } from "../ui/table.js";
import { TopicGroups } from "./groups.js";
import { MissingPage } from "./missing.js";
import { FindingNotice } from "./remedies.js";
import { TopicSchedules } from "./schedules.js";
import { TopicSchema } from "./schemas.js";
import { putForm } from "./store-forms.js";
import { StoreValues } from "./store-values.js";
import { createSubscription } from "./subscription-forms.js";
import { SubscriptionListing } from "./subscriptions.js";
import { compactTopic, deleteTopic, editTopic, publishMessage, purgeTopic, transferLeader } from "./topic-forms.js";
import { UNHANDLED_CHOICES } from "./topic-kinds.js";
import { TopicMessages } from "./topic-messages.js";
import { backlogOf, isStore, topicBadges } from "./topics.js";

/** @typedef {import("../state/resources.js").Topic} Topic */

/** @param {{name: string, tab?: string}} props */
export function TopicPage({ name, tab = "" }) {
  const topic = cluster.topics.get(name);
  if (!topic) return html`<${MissingPage} kind="topics" name=${name} />`;
  const views = {
    values: StoreValues,
    messages: TopicMessages,
    traffic: Traffic,
    subscriptions: Subscriptions,
    groups: TopicGroups,
    schedules: TopicSchedules,
    partitions: Partitions,
    settings: Settings,
  };
  /** @type {Record<string, boolean>} */
  const isShown = {
    values: isStore(topic),
    messages: can("topics.read", name),
    schedules: canAny("subscriptions.get"),
  };
  const tabs = Object.keys(views).filter((it) => isShown[it] ?? true);
  const current = /** @type {keyof typeof views} */ (tabs.includes(tab) ? tab : tabs[0]);
  const { partitions, replication_factor } = topic.settings;
  const about = [`${counted(partitions, "partition")} · ${counted(replication_factor, "replica")}`, topicBadges(topic)];
  const groups = topic.groups.length;
  const tiles = [
    ["Published", describe(topic.rate, rate)],
    ["Messages", describe(topic.messages), isStore(topic) && "with replaced values and tombstones"],
    ["Size", describe(topic.bytes, size)],
    ["Backlog", describe(backlogOf(topic)), groups > 0 && `with ${counted(groups, "consumer group")}`],
  ];
  return html`
    <${Header} title=${name} parent=${["Topics", href("topics")]} about=${about}>
      ${isDeadLetterTopic(topic) && html`<a class="button" href=${href("dead-letters", name)}>Dead letters</a>`}
      ${canAny("subscriptions.create") && can("topics.read", name) &&
        html`<${Action} form=${() => createSubscription(name)}>Create subscription<//>`}
      ${can("topics.publish", name) && (isStore(topic)
        ? html`<${Action} style="primary" form=${() => putForm(name)}>Put value<//>`
        : html`<${Action} style="primary" form=${() => publishMessage(topic)}>Publish<//>`)}
    <//>
    ${topic.settings.queue && html`<${JobNotices} key=${name} topic=${topic} />`}
    <${Tiles} tiles=${tiles} />
    <${Tabs} tabs=${tabs} current=${current} path=${["topics", name]} />
    <${views[current]} topic=${topic} />`;
}

/**
 * The notices of a queue: its unhandled jobs, and an oldest job that holds it up.
 * @param {{topic: Topic}} props
 */
function JobNotices({ topic }) {
  const { data } = usePolled(() => request(path`topics/${topic.name}`));
  /** @type {Json[]} */
  const partitions = data?.topic.partition_status ?? [];
  const statuses = partitions.map((it) => it.cleanup).filter(Boolean);
  return [unhandledNotice(topic, statuses), oldestJobNotice(statuses)].map(
    (it) => it && html`<${FindingNotice} finding=${{ level: "info", subject: { topic: topic.name }, ...it }} />`,
  );
}

/**
 * The unhandled jobs of all partitions, and the command that gets them.
 * @param {Topic} topic
 * @param {Json[]} statuses the partitions' `cleanup`
 */
function unhandledNotice({ name, settings }, statuses) {
  const jobs = sum(statuses, (it) => it.unhandled?.messages ?? 0);
  if (jobs === 0 || settings.unhandled === "drop") return undefined;
  const remedy = `They stay until a subscription takes them: \`quorate subscription create NAME --topic ${name}\`.`;
  return { text: counted(jobs, "unhandled job"), remedy };
}

/**
 * A scheduled or failing job is ordinary, so it gets a notice only if its partition is full or can't free space.
 * @param {Json[]} statuses the partitions' `cleanup`
 */
function oldestJobNotice(statuses) {
  const status = statuses.find((it) => (it.full || it.held_bytes > 0) && oldestJobText(it));
  if (!status) return undefined;
  const remedy = status.oldest_due_time
    ? "Publish jobs with long delays to a queue of their own, and route them to this one."
    : "Mend the handler, or give the subscription a dead-letter topic, which keeps the job.";
  const effect = status.full ? "is full" : `keeps ${size(status.held_bytes)} of acknowledged jobs`;
  return { text: `A partition ${effect}: ${oldestJobText(status)}`, remedy };
}

/** @param {Json} status a partition's `cleanup` */
function oldestJobText({ oldest_due_time: dueTime, oldest_attempts: attempts }) {
  if (dueTime) return `the oldest job is scheduled for ${time(dueTime)}`;
  return attempts > 0 ? `the oldest job keeps failing (${counted(attempts, "attempt")})` : "";
}

/** @param {{topic: Topic}} props */
function Traffic({ topic }) {
  const rates = { published_per_second: "Published", acknowledged_per_second: "Acknowledged" };
  return html`<${Charts} history=${useHistory({ topic: topic.name })} rates=${rates}
    omitsGroups=${topic.groups.length > 0} />`;
}

/** @param {{topic: Topic}} props */
const Subscriptions = ({ topic }) => html`<${SubscriptionListing} subscriptions=${consumersOf(topic)} />`;

/**
 * A partition's state as a queue, the progress of its rewrite, and what blocks either.
 * @param {Json} partition
 */
function cleanupCell({ cleanup }) {
  if (!cleanup) return NONE;
  const { activity, percent, blocked_by, blocker, why, settled_offset, compacted_offset, uncompacted_bytes } = cleanup;
  const rewrite = () => {
    if (activity === "failed") return badge("rewrite failed", "bad");
    if (activity === "waiting") return badge("rewrite waiting", "warn");
    if (activity) return badge(`${activity} ${percent} %`, "info");
    return cleanup.requested && badge("rewrite requested", "info");
  };
  const name = blocker && [": ", blocked_by === "subscription" ? link("subscriptions", blocker) : blocker];
  const offsets = [
    settled_offset !== undefined && `acknowledged before offset ${count(settled_offset)}`,
    compacted_offset > 0 && `compacted before offset ${count(compacted_offset)}`,
    uncompacted_bytes > 0 && `${size(uncompacted_bytes)} not compacted`,
    cleanup.held_bytes > 0 && `${size(cleanup.held_bytes)} acknowledged but not freed`,
  ].filter(Boolean);
  const parts = [
    cleanup.full && badge("full", "bad"),
    rewrite(),
    why && html`<div>${why}${name} (for ${duration(secondsOf(cleanup.blocked_for) ?? 0)})</div>`,
    oldestJobText(cleanup) && html`<div>${oldestJobText(cleanup)}</div>`,
    cleanup.unhandled?.messages > 0 && html`<div>${counted(cleanup.unhandled.messages, "unhandled job")}</div>`,
    offsets.length > 0 && html`<div class="quiet">${offsets.join(", ")}</div>`,
  ];
  return parts.some(Boolean) ? parts : NONE;
}

/**
 * A partition's messages in the tier, what keeps more from moving there, and its damaged objects.
 * @param {Json} partition
 */
function tierCell({ cleanup }) {
  if (!cleanup?.tier) return NONE;
  const { local_start_offset, local_bytes, stored_bytes, objects, why, blocked_for, damage } = cleanup.tier;
  return [
    html`<div>${objects > 0 ? `${size(stored_bytes)} in ${counted(objects, "object")}` : "no objects"}</div>`,
    html`<div class="quiet">${size(local_bytes)} local, from offset ${count(local_start_offset)}</div>`,
    why && html`<div>${badge("blocked", "warn")} ${why} (for ${duration(secondsOf(blocked_for) ?? 0)})</div>`,
    damage.map((/** @type {string} */ it) => html`<div>${badge("damaged", "bad")} ${it}</div>`),
  ];
}

/** @param {{topic: Topic}} props */
function Partitions({ topic }) {
  const { data, error } = usePolled(() => request(path`topics/${topic.name}`));
  /** @type {Map<number, Json>} */
  const conditions = new Map(
    cluster.status?.conditions
      .filter((/** @type {Json} */ it) => it.topic === topic.name)
      .map((/** @type {Json} */ it) => [it.partition, it]),
  );
  const replicas = (/** @type {Json} */ it) => {
    const { lagging_node_ids: lagging, move } = conditions.get(it.partition) ?? {};
    const replica = (/** @type {number} */ id) =>
      lagging?.includes(id)
        ? badge(`${id} out of sync`, "bad")
        : badge(String(id), id === it.leader_node_id ? "info" : "");
    return [it.replica_node_ids.map(replica), move && badge("moving", "warn")];
  };
  const known = (/** @type {(it: Json) => number} */ value) => (/** @type {Json} */ it) =>
    it.unavailable ? undefined : value(it);
  const transfer = (/** @type {Json} */ it) =>
    can("cluster.operate") &&
    !it.unavailable &&
    it.replica_node_ids.length > 1 &&
    html`<${Action} style="small" form=${() => transferLeader(topic, it)}>Transfer leader<//>`;
  /** @type {Json[]} */
  const partitions = data?.topic.partition_status ?? [];
  /** @type {import("../ui/table.js").Column<Json>[]} */
  const columns = [
    { title: "Partition", value: (it) => String(it.partition) },
    {
      title: "Leader",
      value: (it) => `node ${it.leader_node_id}`,
      cell: (it) => (it.unavailable ? badge("unavailable", "bad") : `node ${it.leader_node_id}`),
    },
    { title: "Replicas", cell: replicas },
    numeric(
      "Messages",
      known((it) => it.end_offset - it.log_start_offset - it.deleted_messages),
    ),
    numeric(
      "Size",
      known((it) => it.bytes),
      size,
    ),
    numeric(
      "First offset",
      known((it) => it.log_start_offset),
    ),
    numeric(
      "Next offset",
      known((it) => it.end_offset),
    ),
    ...(partitions.some((it) => it.cleanup) ? [{ title: "Cleanup", cell: cleanupCell, style: "wrapped" }] : []),
    ...(partitions.some((it) => it.cleanup?.tier) ? [{ title: "Tier", cell: tierCell, style: "wrapped" }] : []),
    { title: "", cell: transfer, style: "number" },
  ];
  const selection = select(columns, partitions);
  return html`
    <${ErrorBox} error=${error} />
    <${Card}><${Listing} selection=${selection} rowKey=${(/** @type {Json} */ it) => it.partition}
      noun="partition" empty="Loading…" /><//>`;
}

/**
 * The settings of a queue or of compaction. An ordinary topic has none.
 * @param {Topic} topic
 */
function cleanupRows(topic) {
  const { queue, acknowledged_retention: acknowledged, unhandled, compaction } = topic.settings;
  const notStarted = html`not started: run <code>quorate topic compact ${topic.name}</code>`;
  return [
    queue && ["Queue", "keeps each job until it is handled; refuses publishers at a limit"],
    queue && ["Keep finished jobs for", exactDuration(acknowledged) || "1h"],
    unhandled && ["Unhandled jobs", UNHANDLED_CHOICES.find(([it]) => it === unhandled)?.[1] ?? unhandled],
    isStore(topic) && ["Key-value store", "yes"],
    compaction && ["Compaction", compaction.started ? "keeps the last message of each key" : notStarted],
    compaction && ["Tombstone retention", exactDuration(compaction.tombstone_retention) || "1d"],
    compaction && ["Minimum compaction lag", exactDuration(compaction.min_lag) || "none"],
    compaction && ["Maximum compaction lag", exactDuration(compaction.max_lag) || "no limit"],
  ].filter(Boolean);
}

/** @param {Json} limits a topic's local retention */
const localRetentionRows = ({ age, bytes }) => [
  ["Local retention by age", exactDuration(age) || "no limit"],
  ["Local retention by size", bytes === undefined ? "no limit" : `${exactSize(bytes)} per partition`],
];

/** @param {{topic: Topic}} props */
function Settings({ topic }) {
  const { name, settings } = topic;
  const { age, bytes, messages } = settings.retention ?? {};
  const kept = settings.acknowledged_retention;
  const rows = [
    ["Partitions", count(settings.partitions)],
    ["Replicas", count(settings.replication_factor)],
    ...(kept && !settings.queue ? [["Keep messages for", `${exactDuration(kept)}, and until they are processed`]] : []),
    ["Retention by age", exactDuration(age) || "no limit"],
    ["Retention by size", bytes === undefined ? "no limit" : `${exactSize(bytes)} per partition`],
    ["Retention by count", messages === undefined ? "no limit" : `${count(messages)} per partition`],
    ...(settings.local_retention ? localRetentionRows(settings.local_retention) : []),
    ...cleanupRows(topic),
    ["Largest message", exactSize(settings.max_message_bytes)],
    ["Deduplication window", exactDuration(settings.deduplication_window)],
    ["Keyed", settings.keyed ? "yes" : "no"],
    ["Partitioner", settings.partitioner || "xxh3"],
    ["Kafka settings", code(pairLines(settings.kafka_settings ?? {}))],
    ["Labels", code(pairLines(settings.labels))],
    ["Dead letters from", joined(topic.deadLetterSources.map((it) => link("subscriptions", it.name)))],
    ["Created", time(settings.create_time)],
    ["Changed", time(settings.update_time)],
  ];
  const actions = html`
    ${can("topics.update", name) && html`<${Action} form=${() => editTopic(topic)}>Edit<//>`}
    ${can("topics.erase", name) && settings.compaction &&
      html`<${Action} form=${() => compactTopic(topic)}>Compact<//>`}
    ${can("topics.erase", name) && !isStore(topic) &&
      html`<${Action} style="danger" form=${() => purgeTopic(topic)}>Purge<//>`}
    ${can("topics.delete", name) && html`<${Action} style="danger" form=${() => deleteTopic(topic)}>Delete<//>`}`;
  return html`
    <${Card} title="Settings" actions=${actions}><${Facts} rows=${rows} /><//>
    <${TopicSchema} topic=${topic} />`;
}
