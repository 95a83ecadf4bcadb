// What needs attention: the findings and notices of the RPC Diagnose. The console has no rules of its own.

import { request } from "../api/client.js";
import { capitalised, some } from "../format.js";
import { href } from "../router.js";
import { usePolled } from "../ui/polling.js";
import { cluster, workingSubscriptions } from "./cluster.js";

/**
 * @typedef {object} Finding
 * @property {string} kind
 * @property {"bad" | "warn" | "info"} level
 * @property {string} text
 * @property {string} remedy
 * @property {string} [link]
 * @property {{node_id?: number, topic?: string, subscription?: string, group?: string, schedule?: string}} [subject]
 * @property {Finding[]} [similar] further findings of the same kind
 * @property {number} [omitted] the number of those that the broker left out
 */

/** The kinds of findings that can be about a schedule. */
const SCHEDULE_KINDS = ["schedule_failing", "no_owner"];

/**
 * The subject of a schedule's finding is the topic. The command in its remedy names the schedule; unlike the cause,
 * the remedy holds no text that a client chose.
 * @param {Json} finding
 * @returns {string | undefined}
 */
const scheduleOf = ({ kind, remedy }) =>
  SCHEDULE_KINDS.includes(kind) ? remedy.match(/`quorate schedule \w+ ([^\s`]+)`/)?.[1] : undefined;

/** @param {Json} finding */
function linkOf(finding) {
  const { symptom, kind, node_id, topic, subscription, group } = finding;
  const schedule = scheduleOf(finding);
  if (schedule) return href("schedules", schedule);
  if (subscription) return href("subscriptions", subscription);
  if (group) return href("groups", group);
  if (topic && kind === "dead_letters") return href("dead-letters", topic);
  if (topic && kind === "stuck_sagas") return `${href("sagas", topic)}?status=stuck`;
  if (topic && kind === "schema_deleted") return href("topics", topic, "settings");
  if (topic) return href("topics", topic, "partitions");
  if (node_id) return href("nodes", node_id);
  if (symptom === "transactions") return href("transactions");
  return kind === "no_leader" && cluster.status ? href("nodes") : undefined;
}

/**
 * Keeps the findings of Diagnose current.
 * @param {string} [subscription] only those about its backlog
 * @returns {{findings: Finding[], isLoaded: boolean, missingNodes: number[], error: unknown}}
 */
export function useDiagnosis(subscription = "") {
  const { data, error } = usePolled(() => request("cluster:diagnose", { query: { subscription } }));
  /** @type {Record<string, Json[]>} */
  const { findings: faults = [], notices = [] } = data ?? {};
  /** @type {(it: Json, level: Finding["level"]) => Finding} */
  const convert = (it, level) => ({
    kind: it.kind,
    level,
    // A cause may begin with the name of a caller, such as key:billing.
    text: /^\w+:\S/.test(it.cause) ? it.cause : capitalised(it.cause),
    remedy: capitalised(it.remedy),
    link: linkOf(it),
    subject: {
      node_id: it.node_id,
      topic: it.topic,
      subscription: it.subscription,
      group: it.group,
      schedule: scheduleOf(it),
    },
    omitted: data?.omitted[it.kind],
  });
  const findings = [
    ...faults.map((it) => convert(it, it.critical ? "bad" : "warn")),
    ...notices.map((it) => convert(it, "info")),
  ];
  return { findings, isLoaded: Boolean(data), missingNodes: data?.missing_node_ids ?? [], error };
}

/**
 * Merges the findings of each kind into one.
 * @param {Finding[]} all
 * @returns {Finding[]}
 */
export function oneLinePerCause(all) {
  return [...new Set(all.map((it) => it.kind))].map((kind) => {
    const [first, ...similar] = all.filter((it) => it.kind === kind);
    return { ...first, similar };
  });
}

/**
 * What couldn't be read, and so may hide a finding.
 * @param {number[]} missingNodes
 * @returns {string[]}
 */
export function unexamined(missingNodes) {
  const partial = [
    ...[...cluster.topics.values(), ...workingSubscriptions()].filter((it) => it.unavailablePartitions > 0),
    ...[...cluster.groups.values()].filter((it) => it.isPartial),
  ];
  return [
    missingNodes.length > 0 ? `node ${some(missingNodes)}` : "",
    partial.length > 0 ? `partitions of ${some(partial.map((it) => it.name))}` : "",
    cluster.groupsWarning && "some consumer groups",
  ].filter(Boolean);
}
