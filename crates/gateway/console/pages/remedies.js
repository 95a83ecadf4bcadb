// Shows a finding with a button for each of its remedies that the console has a form for.

import { path, request } from "../api/client.js";
import { html } from "../preact.js";
import { can, canAny } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { Action } from "../ui/dialog.js";
import { Notice } from "../ui/parts.js";
import { redrivable, redriveAll } from "./dead-letters.js";
import { deleteGroup } from "./group-forms.js";
import { drain } from "./node-forms.js";
import { canOnSchedule, mayPut, pauseOrResumeSchedule, takeOverSchedule } from "./schedule-forms.js";
import { attachSchema, detachSchema } from "./schema-forms.js";
import { createSubscription, deleteSubscription, editSubscription, pauseOrResume } from "./subscription-forms.js";
import { cancelMessage, mayCancel } from "./subscription-messages.js";
import { compactTopic, editTopic } from "./topic-forms.js";

/** @typedef {import("../state/findings.js").Finding} Finding */

/** @typedef {[applies: unknown, label: string, form: () => import("../ui/dialog.js").Form]} Remedy */

/** The kinds of findings that a subscription's settings can end. */
const SUBSCRIPTION_SETTINGS = ["leases_expired", "rate_limited", "slow_endpoint", "filter_failed"];

/** The kinds of findings that a topic's settings can end. */
const TOPIC_SETTINGS = ["queue_full", "one_replica", "two_replicas"];

/** The kinds of findings whose forms need a choice on the page that they link to, with the labels of their buttons. */
const PAGES_WITH_FORMS = new Map([
  ["stuck_sagas", "Retry or skip"],
  ["undecided", "Publish or discard"],
]);

/**
 * A kind's remedy depends on the case: a saga's subscription, for example, must not be deleted. So some buttons need
 * the broker to have named their command. The subject never comes from that text.
 * @param {Finding} finding
 * @param {RegExp} words
 */
const advises = ({ remedy }, words) => words.test(remedy);

/**
 * Makes the caller the only owner of a subscription or route.
 * @param {string} name
 * @returns {import("../ui/dialog.js").Form}
 */
const takeOverSubscription = (name) => ({
  title: `Take over ${name}`,
  text: "You become its only owner, and it reads and publishes with your permissions.",
  submit: "Take over",
  async run() {
    await request(path`subscriptions/${name}`, { method: "PATCH", query: { adopt: true }, body: {} });
  },
});

/**
 * @param {Finding} finding
 * @returns {Remedy[]}
 */
function subscriptionRemedies(finding) {
  const subscription = cluster.subscriptions.get(finding.subject?.subscription ?? "");
  if (!subscription) return [];
  const { name, settings } = subscription;
  const mayUpdate = can("subscriptions.update", name);
  const blocking = finding.kind === "filter_failed" && subscription.numbers?.filter_failed_message_id;
  const needsEdit =
    SUBSCRIPTION_SETTINGS.includes(finding.kind) || advises(finding, /subscription update|change the URL/i);
  return [
    [finding.kind === "paused" && settings.paused && mayUpdate, "Resume", () => pauseOrResume(subscription)],
    [
      advises(finding, /subscription adopt/) && mayUpdate && can("topics.read", settings.topic),
      "Take over",
      () => takeOverSubscription(name),
    ],
    [blocking && mayCancel(name), "Cancel message", () => cancelMessage(name, blocking)],
    [needsEdit && mayUpdate, "Edit subscription", () => editSubscription(subscription)],
    [
      advises(finding, /subscription delete/) && can("subscriptions.delete", name),
      "Delete subscription",
      () => deleteSubscription(subscription),
    ],
  ];
}

/**
 * The remedy for lost messages is the retention of the topic that the subscription or group reads.
 * @param {Finding} finding
 * @returns {Remedy[]}
 */
function retentionRemedies(finding) {
  const { subscription = "", group = "" } = finding.subject ?? {};
  /** @type {(string | undefined)[]} */
  const names = cluster.groups.get(group)?.status.topics ?? [cluster.subscriptions.get(subscription)?.settings.topic];
  const name = names.find((it) => finding.remedy.includes(`\`quorate topic update ${it}\``));
  const topic = cluster.topics.get(name ?? "");
  return topic ? [[can("topics.erase", topic.name), "Edit retention", () => editTopic(topic)]] : [];
}

/**
 * @param {Finding} finding
 * @returns {Remedy[]}
 */
function topicRemedies(finding) {
  const topic = cluster.topics.get(finding.subject?.topic ?? "");
  if (!topic) return [];
  const { name } = topic;
  const { kind } = finding;
  const [mayUpdate, mayErase] = [can("topics.update", name), can("topics.erase", name)];
  const maySubscribe = canAny("subscriptions.create") && can("topics.read", name);
  return [
    [
      advises(finding, /subscription create|create a subscription/i) && maySubscribe,
      "Create subscription",
      () => createSubscription(name),
    ],
    [advises(finding, /dlq (peek|redrive)/) && redrivable(topic).length > 0, "Redrive", () => redriveAll(topic)],
    [advises(finding, /topic compact/) && mayErase, "Compact", () => compactTopic(topic)],
    [TOPIC_SETTINGS.includes(kind) && mayUpdate, "Edit topic", () => editTopic(topic)],
    [kind === "schema_deleted" && mayUpdate, "Attach schema", () => attachSchema({ topic: name })],
    [kind === "schema_deleted" && mayUpdate, "Detach schema", () => detachSchema(topic)],
  ];
}

/**
 * @param {Finding} finding
 * @returns {Remedy[]}
 */
function scheduleRemedies(finding) {
  const { schedule: name, topic = "" } = finding.subject ?? {};
  if (!name) return [];
  return [
    [advises(finding, /schedule update/) && mayPut(name, topic), "Take over", () => takeOverSchedule(name)],
    [
      finding.kind === "schedule_failing" && canOnSchedule("subscriptions.update", name, topic),
      "Pause schedule",
      () => pauseOrResumeSchedule(name, false),
    ],
  ];
}

/**
 * @param {Finding} finding
 * @returns {Remedy[]}
 */
function groupRemedies({ kind, subject: { group = "" } = {} }) {
  const applies = kind === "group_without_members" && can("subscriptions.delete", group);
  return [[applies, "Delete group", () => deleteGroup(group)]];
}

/**
 * @param {Finding} finding
 * @returns {Remedy[]}
 */
function nodeRemedies({ kind, subject }) {
  const node = cluster.status?.nodes.find((/** @type {Json} */ it) => it.node_id === subject?.node_id);
  return [[kind === "slow_disk" && node && !node.draining && can("cluster.operate"), "Drain node", () => drain(node)]];
}

/** @param {Finding} finding */
function buttonsOf(finding) {
  const all = [subscriptionRemedies, retentionRemedies, topicRemedies, scheduleRemedies, groupRemedies, nodeRemedies];
  const buttons = all
    .flatMap((remedies) => remedies(finding))
    .filter(([applies]) => applies)
    .map(([, label, form]) => html`<${Action} key=${label} style="small" form=${form}>${label}<//>`);
  const page = finding.link && PAGES_WITH_FORMS.get(finding.kind);
  if (page) buttons.push(html`<a class="button small" href=${finding.link}>${page}</a>`);
  return buttons.length > 0 && html`<span class="remedies">${buttons}</span>`;
}

/** @param {{finding: Finding}} props */
export const FindingNotice = ({ finding }) => html`<${Notice} finding=${finding} actionsOf=${buttonsOf} />`;
