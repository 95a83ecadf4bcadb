// The forms that change topics and their messages.

import { RequestError, path, request, update } from "../api/client.js";
import { count, counted, exactSize, pairLines, parseDuration, parsePairs, parseSize, some } from "../format.js";
import { announceChange } from "../messages/results.js";
import { html } from "../preact.js";
import { href, navigate } from "../router.js";
import { cluster, refresh } from "../state/cluster.js";
import { retentionFields, retentionOf, shortensRetention } from "./retention-fields.js";
import { unreadWarning } from "./unread.js";

/** @typedef {import("../state/resources.js").Topic} Topic */
/** @typedef {import("../ui/dialog.js").Form} Form */
/** @typedef {import("../ui/dialog.js").Field} Field */

/** The feature level that a queue's setting `unhandled` needs. */
const UNHANDLED_LEVEL = 5;

/** The most subscriptions, and the most routes, that the form for deleting their topic names. */
const NAMES_MAX = 50;

/** @type {[string, string][]} What a queue does with a job that no subscription takes. */
export const UNHANDLED_CHOICES = [
  ["keep", "keep: report them, and keep them"],
  ["report", "report: report them, then remove them"],
  ["drop", "drop: remove them without a report"],
];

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
      hint: "Default: 3, or 1 with fewer nodes.",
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

/** @param {Record<string, string>} values */
const isQueue = ({ kind }) => kind === "queue";

/**
 * A caller without `cluster.get` doesn't see the feature level. It gets the choice, and the broker checks the level.
 * @param {Record<string, string>} values
 */
const offersUnhandled = (values) =>
  isQueue(values) && (cluster.status?.feature_level ?? UNHANDLED_LEVEL) >= UNHANDLED_LEVEL;

/** @type {Field[]} */
const QUEUE_FIELDS = [
  {
    name: "kind",
    label: "Kind",
    options: [
      ["", "Topic: keeps messages for its retention"],
      ["queue", "Queue: keeps jobs until acknowledged"],
    ],
  },
  {
    name: "unhandled",
    label: "Unhandled jobs",
    options: UNHANDLED_CHOICES,
    hint: "Jobs that no subscription takes. Kept ones count towards the limits. `report` removes them after a day.",
    when: offersUnhandled,
  },
];

/** @returns {Field[]} */
function newTopicFields() {
  const defaults = { partitions: 3, retention: { age: "604800s" }, max_message_bytes: 1024 ** 2 };
  // A queue has no retention by age.
  const settings = settingFields(defaults).flatMap((it) =>
    it.name === "age" ? [...QUEUE_FIELDS, { ...it, when: (/** @type {Json} */ values) => !isQueue(values) }] : [it],
  );
  return [{ name: "name", label: "Name", required: true }, ...settings];
}

/** @param {Record<string, string>} values */
function newQueueOf(values) {
  // `report` is the default, and needs no feature level if it is left out.
  const unhandled = offersUnhandled(values) && values.unhandled !== "report" ? values.unhandled : undefined;
  return { ...settingsOf({ ...values, age: "" }), queue: true, unhandled };
}

/** @returns {Form} */
export const createTopic = () => ({
  title: "Create a topic",
  fields: newTopicFields(),
  submit: "Create",
  async run(values) {
    const settings = isQueue(values) ? newQueueOf(values) : settingsOf(values);
    const { topic } = await request("topics", { body: { name: values.name.trim(), ...settings } });
    await refresh();
    navigate("topics", topic.name);
  },
});

/**
 * @param {Topic} topic
 * @returns {Form}
 */
export function editTopic({ name, settings }) {
  const fields = settingFields(settings);
  const { retention, etag, queue } = settings;
  const before = settingsOf(initialValues(fields), retention);
  return {
    title: `Edit ${name}`,
    text: queue
      ? "A queue has no retention by age. At its limit on size or count, it refuses publishers."
      : "A shorter retention deletes messages, also those that a subscription hasn't processed.",
    fields,
    warning: (values) =>
      !queue &&
      shortensRetention(values, retention) &&
      unreadWarning(name, "The shorter retention may remove unread messages"),
    confirm: name,
    confirmsOnlyWarning: true,
    submit: "Save",
    run: (values) => update(path`topics/${name}`, etag, before, settingsOf(values, retention)),
  };
}

/**
 * @param {Topic} topic
 * @returns {Form}
 */
export const purgeTopic = ({ name }) => ({
  title: `Purge ${name}`,
  text: "This deletes the topic's messages, also those that a subscription hasn't processed. It can't be undone.",
  fields: [{ name: "before", label: "Only messages before", type: "datetime-local", hint: "Empty: all messages." }],
  warning: () => unreadWarning(name, "Unread messages"),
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
export function deleteTopic({ name, messages, subscriptions, groups }) {
  const stored = messages.mayBeHigher ? "its messages" : `its ${counted(messages.value ?? 0, "message")}`;
  const also = (/** @type {string} */ kind, /** @type {boolean} */ isRoute) => {
    const names = subscriptions.filter((it) => Boolean(it.settings.route) === isRoute).map((it) => it.name);
    return names.length > 0 ? ` Its ${kind} are deleted too: ${some(names, NAMES_MAX)}.` : "";
  };
  const dependents = also("subscriptions", false) + also("routes", true);
  const readers = groups.length > 0 ? ` Consumer groups that read it: ${some(groups.map((it) => it.name))}.` : "";
  return {
    title: `Delete ${name}`,
    text: `This deletes the topic and ${stored}.${dependents} It can't be undone.${readers}`,
    warning: () => unreadWarning(name, "Unread messages"),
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
  async run({ data, encoding, key, attributes, priority, delay }) {
    const deliverAt = delay.trim()
      ? new Date(Date.now() + 1000 * parseDuration("Delay", delay)).toISOString()
      : undefined;
    const message = {
      [encoding]: data,
      ordering_key: key,
      attributes: parsePairs("Attributes", attributes),
      priority: Number(priority),
      deliver_at: deliverAt,
    };
    const { results } = await request(path`topics/${name}:publish`, { body: { messages: [message] } });
    if (results[0].error) throw new RequestError(results[0].error);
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
