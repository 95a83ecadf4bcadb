// Reads and replaces the definitions of schedules.

import { path, request } from "./client.js";

/**
 * @param {string} name
 * @returns {Promise<Json>}
 */
export const getSchedule = async (name) => (await request(path`schedules/${name}`)).schedule;

/**
 * @param {Json} schedule
 * @param {{create_only?: boolean, validate_only?: boolean}} [options]
 * @returns {Promise<Json>} the schedule as it is now, or would be
 */
export const putSchedule = async (schedule, options) =>
  (await request("schedules", { body: { schedule, ...options } })).schedule;

/**
 * The fields that a put replaces. It would replace a hidden message with an empty one.
 * @param {Json} schedule
 */
export function definitionOf({ name, topic, cron, time_zone, interval, start_time, message, missed, missed_limit }) {
  if (!message) throw new Error(`Your roles hide the message of ${name}, so you can't change the schedule.`);
  return { name, topic, cron, time_zone, interval, start_time, message, missed, missed_limit };
}

/**
 * A definition as text, with the attributes in order.
 * @param {Json} schedule
 */
function comparable(schedule) {
  const { message, ...rest } = definitionOf(schedule);
  const attributes = Object.keys(message.attributes).sort().map((it) => [it, message.attributes[it]]);
  return JSON.stringify([rest, { ...message, attributes }]);
}

/**
 * Fails if a schedule was changed or deleted. It has no etag, so a change just after this check goes unnoticed.
 * @param {Json} known
 */
export async function checkUnchanged(known) {
  if (comparable(await getSchedule(known.name)) !== comparable(known))
    throw new Error(`${known.name} has changed since this form was opened. Close it, and edit the schedule again.`);
}
