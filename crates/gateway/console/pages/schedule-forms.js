// The forms that create, change and run schedules.

import { RequestError, path, request } from "../api/client.js";
import { checkUnchanged, definitionOf, getSchedule, putSchedule } from "../api/schedules.js";
import { capitalised, exactDuration, pairLines, parsePairs, time, timeIn } from "../format.js";
import { editable } from "../messages/binary.js";
import { html } from "../preact.js";
import { navigate } from "../router.js";
import { can } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { link, withCode } from "../ui/parts.js";

/** @typedef {import("../ui/dialog.js").Form} Form */
/** @typedef {import("../ui/dialog.js").Field} Field */

const MISSED_ALL = "MISSED_POLICY_ALL";

/** @type {[string, string][]} What a schedule publishes after downtime. */
export const MISSED_POLICIES = [
  ["MISSED_POLICY_LATEST", "Publish the newest"],
  ["MISSED_POLICY_SKIP", "Skip them"],
  [MISSED_ALL, "Publish all, up to a limit"],
];

/** The forms' fields that are named differently in a request. */
const FIELDS = new Map([
  ["time_zone", "zone"],
  ["start_time", "start"],
  ["missed_limit", "limit"],
  ["message", "data"],
  ["data_base64", "data"],
  ["ordering_key", "key"],
]);

/**
 * The field that an error is about. The broker names a path, such as `cron` or `schedule.message.attributes.task`.
 * @param {Error} error
 */
function fieldOf(error) {
  // The form's own errors begin with the label of their field.
  if (!(error instanceof RequestError)) return error.message.match(/^(Attributes|Start): /)?.[1].toLowerCase();
  // The path of any invalid name is `name`.
  if (error.reason === "TOPIC_NOT_FOUND" || error.message.startsWith("topic name ")) return "topic";
  const [first] = (error.metadata.field ?? "").replace(/^(schedule\.)?(message\.)?/, "").split(/[.[]/);
  return FIELDS.get(first) ?? first;
}

/**
 * Whether the caller has a permission on a schedule. For one that submits a task of a bus, `buses.join` is enough.
 * @param {string} permission
 * @param {string} name
 * @param {string} topic
 */
export function canOnSchedule(permission, name, topic) {
  const isOfBus = topic.endsWith(".tasks") && name.startsWith(topic.replace(/tasks$/, "schedule."));
  return can(isOfBus ? "buses.join" : permission, name);
}

/**
 * Whether the caller may replace a schedule's definition.
 * @param {string} name
 * @param {string} topic
 */
export const mayPut = (name, topic) =>
  canOnSchedule("subscriptions.create", name, topic) && can("topics.publish", topic);

/**
 * The coming occurrences, also in the schedule's time zone where its clock differs from the browser's.
 * @param {{schedule: Json}} props
 */
export function NextTimes({ schedule: { next_times: times, time_zone: zone } }) {
  const item = (/** @type {string} */ when) => {
    const there = zone && timeIn(when, zone);
    return html`<li>${time(when)}${there && there !== time(when) &&
      html`<div class="quiet">${there} in ${zone}</div>`}</li>`;
  };
  return html`<ol class="timeline">${times.map(item)}</ol>`;
}

/**
 * The broker's warnings about a timing that probably doesn't mean what was intended.
 * @param {{schedule: Json}} props
 */
export const Warnings = ({ schedule: { warnings = [] } }) =>
  warnings.map((/** @type {string} */ it) => html`<p class="notice warn">${withCode(capitalised(it))}</p>`);

/**
 * A time as the value of an input. Empty if there is none.
 * @param {string | undefined} when
 */
const inputTime = (when) => (when ? time(when).replace(" ", "T") : "");

/**
 * @param {string} text the value of the field
 * @param {string | undefined} known the start that the form began with
 */
function parseStart(text, known) {
  if (!text) return undefined;
  const start = new Date(text);
  if (Number.isNaN(start.getTime())) throw new Error(`Start: "${text}" isn't a time in the years 1970 to 2999.`);
  // When the clocks are put back, two times have the same text. An unchanged field must keep its time.
  return start.getTime() === new Date(inputTime(known)).getTime() ? known : start.toISOString();
}

/**
 * @param {Json} schedule
 * @returns {Field[]}
 */
function timingFields({ cron, time_zone, interval, start_time, missed, missed_limit }) {
  const isCron = (/** @type {Record<string, string>} */ values) => values.timing === "cron";
  return [
    {
      name: "timing",
      label: "Timing",
      value: interval ? "interval" : "cron",
      options: [
        ["cron", "By a cron expression"],
        ["interval", "At an interval"],
      ],
    },
    {
      name: "cron",
      label: "Cron expression",
      value: cron,
      required: true,
      half: true,
      hint: "Minute, hour, day, month, weekday: `30 2 * * *`. Or `@daily`.",
      when: isCron,
    },
    {
      name: "zone",
      label: "Time zone",
      value: time_zone || Intl.DateTimeFormat().resolvedOptions().timeZone,
      half: true,
      suggestions: /** @type {Json} */ (Intl).supportedValuesOf?.("timeZone"),
      hint: "Such as `Europe/Berlin`. Empty: UTC.",
      when: isCron,
    },
    {
      name: "interval",
      label: "Interval",
      value: exactDuration(interval),
      required: true,
      hint: "Such as `30s`, `2h` or `14d`.",
      when: (values) => !isCron(values),
    },
    {
      name: "start",
      label: "Start",
      type: "datetime-local",
      step: 1,
      value: inputTime(start_time),
      hint: "The first occurrence, in your time zone. Empty: the interval counts from 1970, in UTC.",
      when: (values) => !isCron(values),
    },
    { name: "missed", label: "Missed occurrences", value: missed, options: MISSED_POLICIES },
    {
      name: "limit",
      label: "Limit",
      type: "number",
      value: missed_limit || 100,
      hint: "1 to 100, the newest ones.",
      when: (values) => values.missed === MISSED_ALL,
    },
  ];
}

/**
 * Whether `key=value` lines would give these attributes back.
 * @param {Record<string, string>} attributes
 */
const fitLines = (attributes) =>
  Object.entries(attributes).every(
    ([key, value]) => key === key.trim() && !key.includes("=") && !/\p{Cc}/u.test(key + value),
  );

/**
 * @param {Json} message
 * @returns {Field[]}
 */
function messageFields(message) {
  const { text, isBase64 } = editable(message);
  const { attributes, priority } = message;
  return [
    { name: "data", label: "Data", type: "textarea", value: text, hint: "A bus's task without data gets `null`." },
    {
      name: "encoding",
      label: "Encoding",
      value: isBase64 ? "data_base64" : "data",
      half: true,
      options: [
        ["data", "Text"],
        ["data_base64", "Base64"],
      ],
    },
    {
      name: "priority",
      label: "Priority",
      type: "number",
      value: priority,
      half: true,
      hint: "0 to 9. Higher is delivered first.",
    },
    {
      name: "attributes",
      label: "Attributes",
      type: "textarea",
      ...(fitLines(attributes)
        ? { value: pairLines(attributes), hint: "One `key=value` a line. A bus's task needs `task=NAME`." }
        : { value: JSON.stringify(attributes, null, 2), hint: "A JSON object, because these don't fit on lines." }),
    },
  ];
}

/** @param {string} text */
function parseJsonAttributes(text) {
  try {
    return JSON.parse(text.trim() || "{}");
  } catch {
    throw new Error('Attributes: write a JSON object, such as {"task": "report"}.');
  }
}

/**
 * The part of a definition that can change.
 * @param {Record<string, string>} values
 * @param {Json} schedule as the form began with it
 */
function settingsOf(values, { message: known, start_time }) {
  const { timing, cron, zone, interval, start, missed, limit, data, encoding, priority, attributes } = values;
  return {
    ...(timing === "cron"
      ? { cron, time_zone: zone.trim() }
      : { interval: interval.trim(), start_time: parseStart(start, start_time) }),
    missed,
    missed_limit: missed === MISSED_ALL ? Number(limit) : 0,
    message: {
      [encoding]: data,
      attributes: fitLines(known.attributes) ? parsePairs("Attributes", attributes) : parseJsonAttributes(attributes),
      ordering_key: values.key ?? known.ordering_key,
      priority: Number(priority),
    },
  };
}

/** @param {Json} schedule as it would be */
function previewOf(schedule) {
  const none = schedule.paused ? "A paused schedule has no next times." : "The schedule has no next times.";
  return html`
    <${Warnings} schedule=${schedule} />
    ${schedule.next_times.length > 0
      ? html`<h3>Next times</h3><${NextTimes} schedule=${schedule} />`
      : `The definition is valid. ${none}`}`;
}

/**
 * @param {string} topic the initial one, or empty
 * @returns {Form}
 */
export function createSchedule(topic) {
  const message = { data: "", attributes: {}, priority: 0 };
  const put = (/** @type {Record<string, string>} */ values, /** @type {boolean} */ isPreview) => {
    const schedule = { name: values.name.trim(), topic: values.topic.trim(), ...settingsOf(values, { message }) };
    return putSchedule(schedule, { create_only: true, validate_only: isPreview });
  };
  const topics = [...cluster.topics.keys()].filter((it) => can("topics.publish", it));
  return {
    title: "Create a schedule",
    text: "It publishes the message at each occurrence, with your permissions.",
    fields: [
      { name: "name", label: "Name", required: true, half: true },
      { name: "topic", label: "Topic", value: topic, required: true, half: true, suggestions: topics },
      ...timingFields({}),
      ...messageFields(message),
      { name: "key", label: "Ordering key", hint: "Can't change later." },
    ],
    fieldOf,
    checkLabel: "Preview",
    check: async (values) => previewOf(await put(values, true)),
    submit: "Create",
    run: async (values) => navigate("schedules", (await put(values, false)).name),
  };
}

/**
 * @param {Json} schedule with its message
 * @returns {Form}
 */
export function editSchedule(schedule) {
  const { name, topic, message } = schedule;
  const put = async (/** @type {Record<string, string>} */ values, /** @type {boolean} */ isPreview) => {
    await checkUnchanged(schedule);
    return putSchedule({ name, topic, ...settingsOf(values, schedule) }, { validate_only: isPreview });
  };
  return {
    title: `Edit ${name}`,
    text: "After a change, it publishes with your permissions. Its topic and its ordering key can't change.",
    fields: [...timingFields(schedule), ...messageFields(message)],
    fieldOf,
    checkLabel: "Preview",
    check: async (values) => previewOf(await put(values, true)),
    submit: "Save",
    async run(values) {
      await put(values, false);
    },
  };
}

/**
 * Makes the caller the owner of a schedule that is stopped or has no owner.
 * @param {string} name
 * @returns {Form}
 */
export const takeOverSchedule = (name) => ({
  title: `Take over ${name}`,
  text: "You become its owner, and it publishes its message with your permissions.",
  submit: "Take over",
  async run() {
    await putSchedule(definitionOf(await getSchedule(name)), { create_only: true });
  },
});

/**
 * @param {string} name
 * @param {boolean} isPaused
 * @returns {Form}
 */
export const pauseOrResumeSchedule = (name, isPaused) => ({
  title: `${isPaused ? "Resume" : "Pause"} ${name}`,
  text: isPaused
    ? "It continues with the occurrences that were due at the pause, and then with its next one."
    : "The occurrences until you resume it are neither published nor counted. Those that are already due wait.",
  submit: isPaused ? "Resume" : "Pause",
  async run() {
    await request(path`schedules/${name}:${isPaused ? "resume" : "pause"}`, { body: {} });
  },
});

/**
 * @param {Json} schedule
 * @returns {Form}
 */
export const runSchedule = ({ name, topic }) => ({
  title: `Run ${name} now`,
  text: `This publishes its message to ${topic} once more, with your permissions. The next times stay.`,
  submit: "Run",
  async run(_values, { requestId }) {
    const { message_id: id } = await request(path`schedules/${name}:run`, { body: { request_id: requestId } });
    return html`Published as ${link("messages", id)}.`;
  },
});

/**
 * @param {string} name
 * @returns {Form}
 */
export const deleteSchedule = (name) => ({
  title: `Delete ${name}`,
  text: "This deletes the schedule. The messages that it has published stay. It can't be undone.",
  confirm: name,
  submit: "Delete",
  danger: true,
  async run() {
    await request(path`schedules/${name}`, { method: "DELETE" });
    navigate("schedules");
  },
});
