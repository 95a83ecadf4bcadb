// Polls the cluster, and holds the state that all pages show.

import { hasReason, listAll, request } from "../api/client.js";
import { listGroups } from "../api/groups.js";
import { isRedrive } from "../api/redrive.js";
import { can, canAny, identity } from "./caller.js";
import { UNKNOWN } from "./figures.js";
import { Group, Subscription, Topic } from "./resources.js";

/** The pause between refreshes. It is twice as long as the last one took, within these limits. */
const PAUSE_MS = { min: 2000, max: 10_000, hidden: 30_000 };

export const cluster = {
  /** @type {Json | undefined} The cluster map. */
  map: undefined,
  /** @type {Json | undefined} The response of GetStatus. It needs the permission `cluster.get`. */
  status: undefined,
  /** @type {Map<string, Topic>} */
  topics: new Map(),
  /** @type {Map<string, Subscription>} */
  subscriptions: new Map(),
  /** @type {Map<string, Group>} */
  groups: new Map(),
  /** Why `groups` is incomplete. Empty if it isn't. */
  groupsWarning: "",
  /** @type {Map<string, Json>} Without their definitions. */
  schemas: new Map(),
  /** @type {unknown} Why the schemas couldn't be listed. */
  schemasError: undefined,
  isLoaded: false,
  needsSignIn: false,
  /** @type {unknown} Why the last refresh failed. */
  error: undefined,
  /** The time of the last refresh that succeeded. */
  updatedAt: 0,
};

/** Identifies the map and the grants for which the lists were fetched. */
let listedFor = "";
let onChange = () => {};
let queue = Promise.resolve();

/** @type {ReturnType<typeof setTimeout> | undefined} */
let timer;

/**
 * Starts polling.
 * @param {() => void} listener called after each change
 */
export function startPolling(listener) {
  onChange = listener;
  document.addEventListener("visibilitychange", () => document.hidden || refresh());
  refresh();
}

/** Refreshes now, or after the refresh in progress. */
export function refresh() {
  queue = queue.then(async () => {
    clearTimeout(timer);
    const began = performance.now();
    try {
      await load();
      Object.assign(cluster, { error: undefined, needsSignIn: false, isLoaded: true, updatedAt: Date.now() });
    } catch (error) {
      const needsSignIn = hasReason(error, "UNAUTHENTICATED") || hasReason(error, "TLS_REQUIRED");
      Object.assign(cluster, { error, needsSignIn });
    }
    onChange();
    // Each attempt with a revoked key would be recorded in the audit log.
    if (cluster.needsSignIn) return;
    const pause = Math.min(Math.max(2 * (performance.now() - began), PAUSE_MS.min), PAUSE_MS.max);
    timer = setTimeout(refresh, document.hidden ? PAUSE_MS.hidden : pause);
  });
  return queue;
}

async function load() {
  Object.assign(identity, await request("access/caller"));
  const [{ cluster: map }, status] = await Promise.all([
    request("cluster"),
    can("cluster.get") ? request("cluster:status") : undefined,
  ]);
  const listing = JSON.stringify([map.cluster_id, map.version, identity]);
  const lists = listing !== listedFor && (await Promise.all([listAll("topics"), listAll("subscriptions")]));
  if (lists || cluster.schemasError) await loadSchemas();
  Object.assign(cluster, { map, status });
  // Summaries wait for every node, so the first page is drawn without them.
  if (lists && !cluster.isLoaded) {
    setLists(...lists);
    cluster.isLoaded = true;
    onChange();
  }
  const [topics, subscriptions, { groups, warning }] = await Promise.all([
    listAll("topics", ":summaries"),
    listAll("subscriptions", ":summaries"),
    canAny("subscriptions.get") ? listGroups() : { groups: [], warning: "" },
  ]);
  if (lists) setLists(...lists);
  listedFor = listing;
  for (const summary of topics) cluster.topics.get(summary.name)?.setSummary(summary);
  for (const summary of subscriptions) cluster.subscriptions.get(summary.name)?.setSummary(summary);
  setGroups(groups);
  cluster.groupsWarning = warning;
}

/** A failure affects only the pages of schemas: the nodes behind a gateway may be too old to have any. */
async function loadSchemas() {
  try {
    const schemas = await listAll("schemas");
    Object.assign(cluster, { schemas: new Map(schemas.map((it) => [it.name, it])), schemasError: undefined });
  } catch (error) {
    cluster.schemasError = error;
  }
}

/** @param {Json[]} groups */
function setGroups(groups) {
  cluster.groups = new Map(groups.map((it) => [it.name, new Group(it)]));
  for (const topic of cluster.topics.values()) topic.groups = [];
  for (const group of cluster.groups.values()) {
    for (const topic of group.status.topics) cluster.topics.get(topic)?.groups.push(group);
  }
}

/** The share of the groups that aren't listed, to add to any total over groups. */
export const unlistedGroups = () => (cluster.groupsWarning || !cluster.updatedAt ? [UNKNOWN] : []);

/**
 * @param {Json[]} topics
 * @param {Json[]} subscriptions
 */
function setLists(topics, subscriptions) {
  cluster.topics = new Map(topics.map((it) => [it.name, new Topic(it)]));
  cluster.subscriptions = new Map(subscriptions.map((it) => [it.name, new Subscription(it)]));
  for (const it of cluster.subscriptions.values()) {
    cluster.topics.get(it.settings.topic)?.subscriptions.push(it);
    cluster.topics.get(it.settings.dead_letter_policy?.topic)?.deadLetterSources.push(it);
  }
}

/** The subscriptions of applications, without those that store the progress of a redrive. */
export const workingSubscriptions = () => [...cluster.subscriptions.values()].filter((it) => !isRedrive(it.settings));

/** @param {Topic} topic */
export const consumersOf = (topic) => topic.subscriptions.filter((it) => !isRedrive(it.settings));

/**
 * The number of a topic's dead letters that weren't redriven.
 * @param {Topic} topic
 */
export function deadLettersIn(topic) {
  const progress = topic.subscriptions.find((it) => isRedrive(it.settings));
  return progress ? progress.backlog : topic.messages;
}

/**
 * Whether a topic gets dead letters, or has got some from a subscription that no longer names it.
 * @param {Topic} topic
 */
export const isDeadLetterTopic = (topic) =>
  topic.deadLetterSources.length > 0 || topic.subscriptions.some((it) => isRedrive(it.settings));

export const deadLetterTopics = () => [...cluster.topics.values()].filter(isDeadLetterTopic);

/** @param {string} name of a schema */
export const topicsWithSchema = (name) =>
  [...cluster.topics.values()].filter((it) => it.settings.schema?.name === name);
