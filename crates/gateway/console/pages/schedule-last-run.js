// How a schedule's last run ended: the state of its last message in each subscription of the topic.

import { forEachLimited, hasReason, path, request } from "../api/client.js";
import { count, counted } from "../format.js";
import { html, useRef, useState } from "../preact.js";
import { can } from "../state/caller.js";
import { cluster, workingSubscriptions } from "../state/cluster.js";
import { FILTERED, NOT_FOUND, STATE_COLUMN, attemptColumns } from "../ui/message-status.js";
import { Card, ErrorBox, Loading, code, link } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Table } from "../ui/table.js";
import { lastOf } from "./schedules.js";

/** Each subscription takes a request at every refresh, and a topic may have thousands. */
const SUBSCRIPTIONS_PER_PAGE = 25;

/** @typedef {import("../state/resources.js").Subscription} Subscription */

/** @type {import("../ui/table.js").Column<Json>[]} */
const COLUMNS = [
  { title: "Subscription", cell: (it) => link("subscriptions", it.name), style: "name" },
  STATE_COLUMN,
  ...attemptColumns("wrapped"),
];

/**
 * The subscriptions of a schedule's topic that the caller may ask. If the message is a task of a bus, the task's own
 * subscription comes first, because the others usually don't take it.
 * @param {Json} schedule
 */
function subscriptionsOf({ topic, message }) {
  const own = `${topic.replace(/\.tasks$/, "")}.task.${message?.attributes.task}`;
  return workingSubscriptions()
    .filter((it) => it.settings.topic === topic && can("subscriptions.get", it.name))
    .sort((one, other) => Number(other.name === own) - Number(one.name === own));
}

/**
 * Asks for the status of a message in each subscription. One that was deleted meanwhile is left out.
 * @param {string} id of the message
 * @param {Subscription[]} subscriptions
 * @param {Map<string, Json>} earlier the result of the previous call. A filter that didn't match isn't tried again.
 * @returns {Promise<Map<string, Json>>} rows with `name` and `status`, by a key of the message and the subscription
 */
async function loadStatuses(id, subscriptions, earlier) {
  const rows = new Map();
  await forEachLimited(subscriptions, async ({ name, settings }) => {
    const key = JSON.stringify([id, name, settings.filter]);
    if (earlier.get(key)?.status.unknown_reason === FILTERED) {
      rows.set(key, earlier.get(key));
      return;
    }
    try {
      const { status } = await request(path`messages/${id}:status`, { query: { subscription: name } });
      rows.set(key, { name, status });
    } catch (error) {
      if (!hasReason(error, "SUBSCRIPTION_NOT_FOUND")) throw error;
    }
  });
  return rows;
}

/** @param {{topic: string}} props */
function Removed({ topic }) {
  // The caller may not see the topic's settings.
  const settings = cluster.topics.get(topic)?.settings;
  if (settings && !settings.queue)
    return html`<p class="empty">The message was deleted, or retention has removed it, so its end is unknown.</p>`;
  return html`
    <p class="empty">
      The ${settings ? "queue" : "topic"} has already removed the job, so its end is unknown. To keep finished jobs
      ${" "}longer, run ${code(`quorate topic update ${topic} --retention-acknowledged DURATION`)}.</p>`;
}

/** @param {{schedule: Json, subscriptions: Subscription[]}} props */
function Statuses({ schedule, subscriptions }) {
  const earlier = useRef(new Map());
  const { data, error } = usePolled(async () => {
    earlier.current = await loadStatuses(schedule.status.last_message_id, subscriptions, earlier.current);
    const byName = new Map([...earlier.current.values()].map((it) => [it.name, it]));
    // The schedule may have run again meanwhile, so the rows keep the one that they are about.
    return { asked: schedule, rows: subscriptions.flatMap((it) => byName.get(it.name) ?? []) };
  });
  if (!data) return error ? html`<${ErrorBox} error=${error} />` : html`<${Loading} />`;
  const isRemoved = data.rows.some((it) => it.status.unknown_reason === NOT_FOUND);
  const rows = data.rows.filter((it) => it.status.unknown_reason !== FILTERED);
  const filtered = data.rows.length - rows.length;
  return html`
    <p class="trace">Planned for ${lastOf(data.asked)}.${filtered > 0 && !isRemoved &&
      html` <span class="quiet">Not shown: ${counted(filtered, "subscription")} whose filter doesn't match.</span>`}</p>
    <${ErrorBox} error=${error} />
    ${isRemoved
      ? html`<${Removed} topic=${schedule.topic} />`
      : html`<${Table} columns=${COLUMNS} rows=${rows} empty="None of these subscriptions takes the message." />`}`;
}

/** @param {{schedule: Json}} props */
export function LastRun({ schedule }) {
  const [wantedStart, setStart] = useState(0);
  if (!schedule.status?.last_message_id) return null;
  const all = subscriptionsOf(schedule);
  const start = wantedStart < all.length ? wantedStart : 0;
  const shown = all.slice(start, start + SUBSCRIPTIONS_PER_PAGE);
  const end = start + shown.length;
  const seesAll = can("subscriptions.get");
  const none = `The topic has no subscription${seesAll ? "" : " that your roles let you see"}.`;
  return html`
    <${Card} title="Last run">
      ${all.length > 0
        ? html`<${Statuses} key=${start} schedule=${schedule} subscriptions=${shown} />`
        : html`<p class="empty">${none}</p>`}
      ${all.length > 0 && !seesAll && html`<p class="trace quiet">Your roles may hide further subscriptions.</p>`}
      ${all.length > shown.length && html`
        <div class="pager">
          <span class="quiet">Subscriptions ${count(start + 1)} to ${count(end)} of ${count(all.length)}</span>
          <button disabled=${start === 0} onClick=${() => setStart(start - SUBSCRIPTIONS_PER_PAGE)}>Previous</button>
          <button disabled=${end === all.length} onClick=${() => setStart(end)}>Next</button>
        </div>`}
    <//>`;
}
