// The forms that change subscriptions and routes.

import { path, request, update } from "../api/client.js";
import { exactDuration, pairLines, parsePairs, splitDurations } from "../format.js";
import { navigate } from "../router.js";
import { cluster, deadLettersIn, refresh } from "../state/cluster.js";
import { describe, mayBePositive } from "../state/figures.js";
import { breakerFields, breakerOf, pushFields, pushOf } from "./delivery-fields.js";
import { removalWarning } from "./removal.js";
import { initialValues, optionalNumber } from "./topic-forms.js";

/** @typedef {import("../state/resources.js").Subscription} Subscription */
/** @typedef {import("../ui/dialog.js").Form} Form */
/** @typedef {import("../ui/dialog.js").Field} Field */

/** @type {[string, string][]} */
export const STRATEGIES = [
  ["ROUTE_STRATEGY_FIRST", "The first that has a leader"],
  ["ROUTE_STRATEGY_TURNS", "Round robin"],
  ["ROUTE_STRATEGY_WEIGHT", "At random, by weight"],
  ["ROUTE_STRATEGY_KEY", "By ordering key and weight"],
  ["ROUTE_STRATEGY_ALL", "All destinations"],
];

/** @param {string} text */
const words = (text) => text.split(/[\s,]+/).filter(Boolean);

/**
 * Whether a route's strategy allows skipping unhealthy destinations.
 * @param {Record<string, string>} values
 */
const canSkip = ({ strategy }) => strategy === "ROUTE_STRATEGY_FIRST";

/**
 * @param {Json} policy
 * @returns {Field[]}
 */
function retryFields(policy) {
  const [[kind, { pause, first, minimum, step, maximum, jitter_percent, pauses }]] = Object.entries(policy);
  const when = (/** @type {string[]} */ ...kinds) => ({
    half: true,
    required: true,
    when: (/** @type {Json} */ values) => kinds.includes(values.retry),
  });
  return [
    {
      name: "retry",
      label: "Retry backoff",
      value: kind,
      half: true,
      options: ["exponential", "linear", "fixed", "explicit", "immediate"].map((it) => [it, it]),
    },
    {
      name: "first",
      label: "First pause",
      value: exactDuration(pause ?? first ?? minimum ?? "1s"),
      ...when("exponential", "linear", "fixed"),
    },
    {
      name: "maximum",
      label: "Longest pause",
      value: exactDuration(maximum ?? "600s"),
      ...when("exponential", "linear"),
    },
    { name: "step", label: "Step", value: exactDuration(step ?? "1s"), ...when("linear") },
    { name: "jitter", label: "Jitter in percent", type: "number", value: jitter_percent ?? 20, ...when("exponential") },
    {
      name: "pauses",
      label: "Pauses",
      value: pauses?.map(exactDuration).join(", "),
      hint: "Such as `1s, 10s, 5m`.",
      ...when("explicit"),
    },
  ];
}

/** @param {Record<string, string>} values */
function retryOf({ retry, first, maximum, step, jitter, pauses }) {
  /** @type {Json} */
  const policies = {
    exponential: { minimum: first, maximum, jitter_percent: Number(jitter) },
    linear: { first, step, maximum },
    fixed: { pause: first },
    explicit: { pauses: splitDurations(pauses) },
    immediate: {},
  };
  return { [retry]: policies[retry] };
}

/**
 * @param {Json} route
 * @returns {Field[]}
 */
function routeFields({ to, strategy, skip_unhealthy, set_attributes, remove_attributes, ordering_key, data }) {
  const destinations = to
    .map((/** @type {Json} */ it) => (it.weight > 1 ? `${it.topic}=${it.weight}` : it.topic))
    .join(", ");
  return [
    {
      name: "to",
      label: "Destinations",
      value: destinations,
      required: true,
      half: true,
      hint: "Topics, each with an optional `=WEIGHT`.",
    },
    { name: "strategy", label: "Strategy", value: strategy, options: STRATEGIES, half: true },
    {
      name: "skip",
      label: "Unhealthy destinations",
      value: skip_unhealthy ? "yes" : "",
      options: [
        ["", "Don't skip"],
        ["yes", "Skip"],
      ],
      hint: "All their subscriptions are paused, stopped, or have an open breaker.",
      half: true,
      when: canSkip,
    },
    {
      name: "age",
      label: "Maximum backlog age",
      value: exactDuration(skip_unhealthy?.max_backlog_age),
      hint: "An older backlog is unhealthy too. Empty: no limit.",
      half: true,
      when: (values) => canSkip(values) && values.skip !== "",
    },
    {
      name: "set",
      label: "Set attributes",
      type: "textarea",
      value: pairLines(set_attributes),
      hint: "One `key=EXPRESSION` a line.",
    },
    {
      name: "remove",
      label: "Remove attributes",
      type: "textarea",
      value: remove_attributes.join("\n"),
      hint: "One a line.",
    },
    { name: "key", label: "New ordering key", value: ordering_key, hint: "An expression. Empty: unchanged." },
    { name: "data", label: "New data", type: "textarea", value: data, hint: "An expression. Empty: unchanged." },
  ];
}

/** @param {Record<string, string>} values */
function routeOf({ to, strategy, skip, age, set, remove, key, data }) {
  const destinations = words(to).map((word) => {
    const [, topic, weight = "1"] = word.match(/^(.*?)(?:=(\d+))?$/) ?? [];
    return { topic, weight: Number(weight) };
  });
  return {
    to: destinations,
    strategy,
    skip_unhealthy: skip && canSkip({ strategy }) ? { max_backlog_age: age.trim() || undefined } : undefined,
    set_attributes: parsePairs("Set attributes", set),
    remove_attributes: remove.split("\n").filter(Boolean),
    ordering_key: key,
    data,
  };
}

/**
 * @param {Json} settings
 * @returns {Field[]}
 */
function settingFields(settings) {
  const { filter, route, ack_deadline, retry_policy, dead_letter_policy: dead, labels } = settings;
  /** @type {Field[]} */
  const delivery = [
    { name: "deadline", label: "Ack deadline", value: exactDuration(ack_deadline), required: true, half: true },
    ...retryFields(retry_policy),
  ];
  return [
    {
      name: "filter",
      label: "Filter",
      value: filter,
      hint: 'Such as `attributes.region == "eu"`. Empty: all messages.',
    },
    ...(route ? routeFields(route) : delivery),
    {
      name: "dead",
      label: "Dead-letter topic",
      value: dead?.topic,
      suggestions: [...cluster.topics.keys()],
      half: true,
    },
    {
      name: "attempts",
      label: "Attempts",
      type: "number",
      value: dead?.max_delivery_attempts ?? 5,
      half: true,
      when: (values) => !route && values.dead !== "",
    },
    {
      name: "limit",
      label: "Rate limit",
      type: "number",
      value: settings.max_deliveries_per_second || undefined,
      hint: "Deliveries per second, retries included. Empty: no limit.",
    },
    ...(route ? [] : [...breakerFields(settings.circuit_breaker), ...pushFields(settings.push)]),
    { name: "labels", label: "Labels", type: "textarea", value: pairLines(labels), hint: "One `key=value` a line." },
  ];
}

/** @param {Record<string, string>} values */
function settingsOf(values) {
  const dead = values.dead.trim();
  const delivery = () => ({
    ack_deadline: values.deadline,
    retry_policy: retryOf(values),
    circuit_breaker: breakerOf(values),
    push: pushOf(values),
  });
  return {
    filter: values.filter,
    ...("to" in values ? { route: routeOf(values) } : delivery()),
    dead_letter_policy: dead ? { topic: dead, max_delivery_attempts: optionalNumber(values.attempts) } : undefined,
    max_deliveries_per_second: optionalNumber(values.limit),
    labels: parsePairs("Labels", values.labels),
  };
}

/**
 * Whether a subscription without a start gets unhandled jobs, as it does in a queue.
 * @param {Record<string, string>} values
 */
const startsAtUnhandled = ({ topic }) => Boolean(cluster.topics.get(topic.trim())?.settings?.queue);

/** @type {Field[]} One of them is shown. The empty value sends no start, so the broker chooses it. */
const START_FIELDS = [
  {
    name: "start",
    label: "Start with",
    half: true,
    options: [
      ["", "New messages"],
      ["earliest", "The oldest message"],
    ],
    when: (values) => !startsAtUnhandled(values),
  },
  {
    name: "start",
    label: "Start with",
    half: true,
    options: [
      ["", "The jobs that nobody has handled"],
      ["latest", "Only new messages"],
      ["earliest", "The oldest message, even if handled"],
    ],
    when: startsAtUnhandled,
  },
];

/**
 * @param {string} topic
 * @returns {Form}
 */
export const createSubscription = (topic) => ({
  title: "Create a subscription",
  fields: [
    { name: "name", label: "Name", required: true, half: true },
    {
      name: "topic",
      label: "Topic",
      value: topic,
      suggestions: [...cluster.topics.keys()],
      required: true,
      half: true,
    },
    ...START_FIELDS,
    {
      name: "ordered",
      label: "Order",
      half: true,
      options: [
        ["", "In order, by key"],
        ["any", "Any"],
      ],
    },
    ...settingFields({ ack_deadline: "30s", retry_policy: { exponential: {} }, labels: {} }),
  ],
  submit: "Create",
  async run(values) {
    const body = {
      name: values.name.trim(),
      topic: values.topic.trim(),
      ordered: values.ordered !== "any",
      ...settingsOf(values),
    };
    await request(values.start ? `subscriptions?start.${values.start}` : "subscriptions", { body });
    await refresh();
    navigate("subscriptions", body.name);
  },
});

/**
 * @param {Subscription} subscription
 * @returns {Form}
 */
export function editSubscription({ name, settings }) {
  const fields = settingFields(settings);
  return {
    title: `Edit ${name}`,
    fields,
    submit: "Save",
    run: (values) =>
      update(path`subscriptions/${name}`, settings.etag, settingsOf(initialValues(fields)), settingsOf(values)),
  };
}

/**
 * @param {Subscription} subscription
 * @returns {Form}
 */
export const pauseOrResume = ({ name, settings: { paused } }) => ({
  title: `${paused ? "Resume" : "Pause"} ${name}`,
  text: paused
    ? "Deliveries continue with the backlog."
    : "Deliveries stop until you resume. Consumers stay connected, and the backlog grows. Limits still apply.",
  submit: paused ? "Resume" : "Pause",
  async run() {
    await request(path`subscriptions/${name}:${paused ? "resume" : "pause"}`, { body: {} });
  },
});

/** @param {Record<string, string>} values */
const needsTime = ({ to }) => to === "time" || to === "skip";

/** @param {Record<string, string>} values */
const positionOf = ({ to, time }) => (needsTime({ to }) ? { time: new Date(time).toISOString() } : { [to]: {} });

/** @param {Record<string, string>} values */
const skipsBacklog = ({ to }) => to === "skip" || to === "latest";

/**
 * @param {Subscription} subscription
 * @returns {Form}
 */
export const seekSubscription = ({ name }) => ({
  title: `Seek ${name}`,
  text: "All messages from the position on are delivered, even if they were processed before.",
  fields: [
    {
      name: "to",
      label: "Position",
      options: [
        ["time", "A time: keep the older backlog"],
        ["skip", "A time: skip the older backlog"],
        ["earliest", "The oldest message: deliver everything again"],
        ["latest", "The end: skip the whole backlog"],
      ],
    },
    { name: "time", label: "Time", type: "datetime-local", required: true, when: needsTime },
  ],
  loss: async (values) => skipsBacklog(values) && removalWarning({ subscription: name, before: positionOf(values) }),
  confirm: name,
  submit: "Seek",
  danger: true,
  async run(values, { isConfirmed }) {
    const body = { position: positionOf(values), force: isConfirmed && skipsBacklog(values) };
    await request(path`subscriptions/${name}:seek`, { body });
  },
});

/** @param {Json} settings */
function deadLettersText({ dead_letter_policy: policy }) {
  const topic = cluster.topics.get(policy?.topic);
  if (!topic || !mayBePositive(deadLettersIn(topic))) return "";
  return ` Its dead letters stay in ${topic.name} (not redriven: ${describe(deadLettersIn(topic))}).`;
}

/**
 * @param {Subscription} subscription
 * @returns {Form}
 */
export const deleteSubscription = ({ name, settings }) => ({
  title: `Delete ${name}`,
  text: `This deletes the subscription and its position. It can't be undone.${deadLettersText(settings)}`,
  loss: () => removalWarning({ subscription: name }),
  confirm: name,
  submit: "Delete",
  danger: true,
  async run(_values, { isConfirmed }) {
    await request(path`subscriptions/${name}`, { method: "DELETE", query: { force: isConfirmed } });
    navigate("subscriptions");
  },
});
