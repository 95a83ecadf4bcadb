// The forms that change topics and their messages.

import { path, request, update } from "../api/client.js";
import { count, counted, exactSize, pairLines, parseDuration, parsePairs, parseSize, some, sum } from "../format.js";
import { announceChange } from "../messages/results.js";
import { html } from "../preact.js";
import { href, navigate } from "../router.js";
import { consumersOf, refresh } from "../state/cluster.js";
import { removalWarning } from "./removal.js";
import { DEFAULT_KEPT, keptField, keptOf, keptWarning, retentionFields, retentionOf } from "./retention-fields.js";
import { KIND_FIELD, compactionFields, compactionOf, compacts, queueFields, queueOf } from "./topic-kinds.js";

/** @typedef {import("../state/resources.js").Topic} Topic */
/** @typedef {import("../ui/dialog.js").Form} Form */
/** @typedef {import("../ui/dialog.js").Field} Field */

/** The most subscriptions, and the most routes, that the form for deleting their topic names. */
const NAMES_MAX = 50;

/** @type {Field} */
const FORCE_FIELD = {
  name: "force",
  label: "If keys or deduplication ids are in use",
  options: [
    ["", "Add no partitions"],
    ["yes", "Add them anyway (force)"],
  ],
};

const MOVED_KEYS = "Messages may overtake unfinished ones of their key, and repeats may be stored again.";

/** @param {string} text */
export const optionalNumber = (text) => (text === "" ? undefined : Number(text));

/** @param {Field[]} fields */
export const initialValues = (fields) => Object.fromEntries(fields.map((it) => [it.name, String(it.value ?? "")]));

/**
 * @param {Json} settings
 * @returns {Field[]}
 */
function settingFields({ partitions, replication_factor, retention = {}, max_message_bytes, labels = {} }) {
  return [
    {
      name: "partitions",
      label: "Partitions",
      type: "number",
      value: partitions,
      required: true,
      half: true,
      hint: "Can be raised, which moves keys, but not lowered.",
    },
    {
      name: "replicas",
      label: "Replicas",
      type: "number",
      value: replication_factor,
      half: true,
      hint: "Default: 3, but 1 until the cluster has 3 nodes.",
    },
    ...retentionFields(retention),
    { name: "largest", label: "Largest message", value: exactSize(max_message_bytes), half: true },
    { name: "labels", label: "Labels", type: "textarea", value: pairLines(labels), hint: "One `key=value` a line." },
  ];
}

/**
 * @param {Record<string, string>} values
 * @param {Json} [retention] the stored one
 */
function settingsOf(values, retention) {
  return {
    partitions: optionalNumber(values.partitions),
    replication_factor: optionalNumber(values.replicas),
    retention: retentionOf(values, retention),
    max_message_bytes: parseSize("Largest message", values.largest),
    labels: parsePairs("Labels", values.labels),
  };
}

/**
 * Shows a field only for some kinds of topics.
 * @param {Field} field
 * @param {(kind: string) => boolean} applies
 * @returns {Field}
 */
const onlyFor = (field, applies) => ({
  ...field,
  when: (values) => applies(values.kind) && (field.when?.(values) ?? true),
});

/** @returns {Field[]} */
function newTopicFields() {
  const defaults = { partitions: 3, max_message_bytes: 1024 ** 2 };
  const [partitions, replicas, age, bytes, messages, largest, labels] = settingFields(defaults);
  return [
    { name: "name", label: "Name", required: true },
    KIND_FIELD,
    onlyFor(partitions, (kind) => !compacts(kind)),
    onlyFor({ ...partitions, hint: "More would separate a key's messages." }, (kind) => kind === "compacted"),
    onlyFor({ ...partitions, hint: "Can't change later." }, (kind) => kind === "store"),
    replicas,
    ...[keptField(`${DEFAULT_KEPT.seconds}s`), age].map((it) => onlyFor(it, (kind) => kind === "")),
    ...[bytes, messages].map((it) => onlyFor(it, (kind) => !compacts(kind))),
    largest,
    ...queueFields({}).map((it) => onlyFor(it, (kind) => kind === "queue")),
    ...compactionFields({}).map((it) => onlyFor(it, compacts)),
    labels,
  ];
}

/**
 * A queue has no retention by age. In a compacted topic, any retention would remove a key's last message too.
 * @param {Record<string, string>} values
 */
function newTopicOf(values) {
  if (values.kind === "queue") return { ...settingsOf({ ...values, age: "" }), ...queueOf(values) };
  if (!compacts(values.kind)) return newPlainTopicOf(values);
  const unlimited = settingsOf({ ...values, age: "", bytes: "", messages: "" });
  return { ...unlimited, ...compactionOf(values), keyed: values.kind === "store" };
}

/**
 * The default kept time is left to the cluster, whose operator may have set a limit on age instead.
 * @param {Record<string, string>} values
 */
function newPlainTopicOf(values) {
  const settings = settingsOf(values);
  const kept = keptOf(values);
  if (kept === DEFAULT_KEPT.text && settings.retention.age) return settings;
  if (kept !== DEFAULT_KEPT.text || values.age.trim()) return { ...settings, acknowledged_retention: kept };
  return { ...settings, default_limits: values.bytes.trim() ? ["age"] : ["age", "bytes"] };
}

/** @returns {Form} */
export const createTopic = () => ({
  title: "Create a topic",
  fields: newTopicFields(),
  submit: "Create",
  async run(values) {
    const { topic } = await request("topics", { body: { name: values.name.trim(), ...newTopicOf(values) } });
    await refresh();
    navigate("topics", topic.name);
  },
});

/** @param {Json} settings */
function retentionText({ queue, compaction }) {
  if (queue) return "A queue has no retention by age. At its limit on size or count, it refuses publishers.";
  if (compaction) return "A retention limit also removes the last message of a key.";
  return "A limit on age, size or count also deletes messages that a subscription hasn't processed.";
}

/** @param {string} name of a queue */
async function unhandledWarning(name) {
  /** @type {Json[]} */
  const partitions = (await request(path`topics/${name}`)).topic.partition_status;
  const jobs = sum(partitions, (it) => it.cleanup?.unhandled?.messages ?? 0);
  if (jobs > 0) return html`<strong>This deletes ${counted(jobs, "job")} that no subscription takes.</strong>`;
  return partitions.some((it) => it.unavailable) && html`<strong>The unhandled jobs couldn't be counted.</strong>`;
}

/**
 * What an edit would delete.
 * @param {Topic} topic
 * @param {Json} before
 * @param {Json} after
 */
async function editLoss(topic, before, after) {
  const { name, settings } = topic;
  if (settings.queue) return after.unhandled === "drop" && before.unhandled !== "drop" && unhandledWarning(name);
  const { retention, acknowledged_retention: kept } = after;
  const isLimited = Object.entries(retention).some(([it, limit]) => limit && limit !== before.retention[it]);
  const byLimits = isLimited && (await removalWarning({ topic: name, retention }));
  const byKeptTime = kept && kept !== before.acknowledged_retention && (await keptWarning(topic, kept));
  return (byLimits || byKeptTime) && [byLimits, byKeptTime];
}

/**
 * @param {Topic} topic
 * @returns {Form}
 */
export function editTopic(topic) {
  const { name, settings } = topic;
  const { retention, etag, queue, compaction } = settings;
  const common = settingFields(settings);
  const hasKeptTime = !queue && !compaction;
  const own = [...(queue ? queueFields(settings) : []), ...(compaction ? compactionFields(compaction) : [])];
  // The kept time comes before the limits, and the labels stay last.
  const fields = [...common.slice(0, -1), ...own, ...common.slice(-1)];
  if (hasKeptTime) fields.splice(2, 0, keptField(settings.acknowledged_retention));
  /** @type {(values: Record<string, string>) => Json} */
  const allOf = (values) => ({
    ...settingsOf(values, retention),
    ...(hasKeptTime && { acknowledged_retention: keptOf(values) }),
    ...(queue && queueOf(values)),
    ...(compaction && compactionOf(values)),
  });
  const before = allOf(initialValues(fields));
  /** @type {(values: Record<string, string>) => boolean} */
  const grows = (values) => Number(values.partitions) > settings.partitions;
  return {
    title: `Edit ${name}`,
    text: retentionText(settings),
    fields: [...fields, { ...FORCE_FIELD, when: grows }],
    warning: (values) => grows(values) && Boolean(values.force) && MOVED_KEYS,
    loss: async (values) => editLoss(topic, before, allOf(values)),
    confirm: name,
    submit: "Save",
    run(values) {
      const after = allOf(values);
      // Writing the limits clears the default kept time, unless the update names it. Only a new limit on age should.
      const isResized = ["bytes", "messages"].some((it) => after.retention[it] !== before.retention[it]);
      const namesKept = hasKeptTime && isResized && after.retention.age === before.retention.age;
      const unchanged = namesKept ? { ...before, acknowledged_retention: null } : before;
      return update(path`topics/${name}`, etag, unchanged, after, grows(values) && values.force ? { force: true } : {});
    },
  };
}

/**
 * @param {Topic} topic
 * @returns {Form}
 */
export const compactTopic = ({ name, settings }) => ({
  title: `Compact ${name}`,
  text: "This removes the messages that a later one with the same key has replaced. It can't be undone.",
  warning: () => !settings.compaction?.started && "The topic has kept every message. This starts its compaction.",
  confirm: name,
  confirmsOnlyWarning: true,
  submit: "Compact",
  danger: true,
  async run() {
    await request(path`topics/${name}:compact`, { body: {} });
    return html`The compaction is requested. <a href=${href("topics", name, "partitions")}>Show its progress</a>`;
  },
});

/**
 * @param {Topic} topic
 * @returns {Form}
 */
export const purgeTopic = ({ name }) => ({
  title: `Purge ${name}`,
  text: "This deletes the topic's messages, also those that a subscription hasn't processed. It can't be undone.",
  fields: [{ name: "before", label: "Only messages before", type: "datetime-local", hint: "Empty: all messages." }],
  loss: ({ before }) =>
    removalWarning({ topic: name, before: before ? { time: new Date(before).toISOString() } : { latest: {} } }),
  confirm: name,
  submit: "Purge",
  danger: true,
  async run({ before }) {
    const body = before ? { before: { time: new Date(before).toISOString() } } : {};
    const { deleted } = await request(path`topics/${name}:purge`, { body });
    return `${counted(deleted, "message")} deleted.`;
  },
});

/**
 * @param {Topic} topic
 * @returns {Form}
 */
export function deleteTopic(topic) {
  const { name, groups } = topic;
  const also = (/** @type {string} */ kind, /** @type {boolean} */ isRoute) => {
    const names = consumersOf(topic).filter((it) => Boolean(it.settings.route) === isRoute).map((it) => it.name);
    return names.length > 0 ? ` Its ${kind} are deleted too: ${some(names, NAMES_MAX)}.` : "";
  };
  const dependents = also("subscriptions", false) + also("routes", true);
  const readers = groups.length > 0 ? ` Consumer groups that read it: ${some(groups.map((it) => it.name))}.` : "";
  return {
    title: `Delete ${name}`,
    text: `This deletes the topic, its messages and any schedules.${dependents} It can't be undone.${readers}`,
    loss: () => removalWarning({ topic: name }),
    confirm: name,
    submit: "Delete",
    danger: true,
    async run() {
      await request(path`topics/${name}`, { method: "DELETE" });
      navigate("topics");
    },
  };
}

/**
 * @param {Topic} topic
 * @returns {Form}
 */
export const publishMessage = ({ name }) => ({
  title: `Publish to ${name}`,
  fields: [
    { name: "data", label: "Data", type: "textarea" },
    {
      name: "encoding",
      label: "Encoding",
      half: true,
      options: [
        ["data", "Text"],
        ["data_base64", "Base64"],
      ],
    },
    { name: "key", label: "Ordering key", half: true },
    { name: "attributes", label: "Attributes", type: "textarea", hint: "One `key=value` a line." },
    {
      name: "priority",
      label: "Priority",
      type: "number",
      value: 0,
      half: true,
      hint: "0 to 9. Higher is delivered first.",
    },
    { name: "delay", label: "Delay", half: true, hint: "Such as `30s` or `2h`." },
  ],
  submit: "Publish",
  async run({ data, encoding, key, attributes, priority, delay }, { requestId }) {
    const deliverAt = delay.trim()
      ? new Date(Date.now() + 1000 * parseDuration("Delay", delay)).toISOString()
      : undefined;
    const message = {
      [encoding]: data,
      ordering_key: key,
      attributes: parsePairs("Attributes", attributes),
      priority: Number(priority),
      deliver_at: deliverAt,
      deduplication_id: requestId,
    };
    const { results } = await request(path`topics/${name}:publish`, { body: { messages: [message] } });
    const { message_id: id, partition, offset } = results[0].published;
    announceChange();
    return html`Published as <a href=${href("messages", id)}>
      ${id}</a>, at offset ${count(offset)} of partition ${partition}.`;
  },
});

/**
 * @param {Topic} topic
 * @param {Json} status of the partition
 * @returns {Form}
 */
export function transferLeader({ name }, { partition, leader_node_id, replica_node_ids }) {
  const others = replica_node_ids.filter((/** @type {number} */ id) => id !== leader_node_id);
  return {
    title: `Transfer the leader of ${name}/${partition}`,
    text: "The node also becomes the partition's preferred leader.",
    fields: [
      {
        name: "node",
        label: "New leader",
        options: others.map((/** @type {number} */ id) => [String(id), `node ${id}`]),
      },
    ],
    submit: "Transfer",
    async run({ node }) {
      await request(path`topics/${name}/partitions/${partition}:transferLeader`, {
        body: { target_node_id: Number(node) },
      });
    },
  };
}

/**
 * @param {Json} message
 * @returns {Form}
 */
export const deleteMessage = ({ message_id: id, topic }) => ({
  title: `Delete message ${id}`,
  text: "No subscription or reader gets the message afterwards. It can't be undone.",
  submit: "Delete",
  danger: true,
  async run() {
    await request("messages:delete", { body: { message_ids: [id] } });
    navigate("topics", topic);
  },
});
