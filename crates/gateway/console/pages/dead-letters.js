// The dead-letter topics, and the dead letters of one with their errors.

import { redrive } from "../api/redrive.js";
import { NONE, count, counted, rate, time } from "../format.js";
import { ScanStatus, emptyText, useScan } from "../messages/results.js";
import { html } from "../preact.js";
import { href } from "../router.js";
import { can } from "../state/caller.js";
import { cluster, deadLetterTopics, deadLettersIn } from "../state/cluster.js";
import { describe, total } from "../state/figures.js";
import { useRedriven } from "../state/redriven.js";
import { Action } from "../ui/dialog.js";
import { Card, Header, Tiles, badge, joined, link } from "../ui/parts.js";
import { Listing, Table, measured, select } from "../ui/table.js";
import { MissingPage } from "./missing.js";
import { PUBLISHED_COLUMN, messageKey } from "./topic-messages.js";

/** @typedef {import("../state/resources.js").Topic} Topic */

/** @param {Topic} topic */
const arriving = (topic) => total(topic.deadLetterSources.map((it) => it.figure("dead_lettered_per_second")));

/** @param {Topic} topic */
const sources = ({ deadLetterSources: all }) =>
  all.length > 0 ? joined(all.map((it) => link("subscriptions", it.name))) : "earlier subscriptions";

/** @type {import("../ui/table.js").Column<Topic>[]} */
const TOPIC_COLUMNS = [
  { title: "Topic", value: (it) => it.name, cell: (it) => link("dead-letters", it.name), style: "name" },
  { title: "From", value: (it) => it.deadLetterSources.map((one) => one.name).join(), cell: sources, style: "name" },
  measured("Not redriven", deadLettersIn),
  measured("Stored", (it) => it.messages),
  measured("Arriving", arriving, rate),
];

export function DeadLetterTopicsPage() {
  const selection = select(TOPIC_COLUMNS, deadLetterTopics());
  return html`
    <${Header} title="Dead letters" about="Failed messages, kept until they are redriven or purged" />
    <${Card}>
      <${Listing} selection=${selection} noun="topic" empty="No subscription has a dead-letter topic." />
    <//>`;
}

/**
 * @param {string} title
 * @param {string} attribute
 * @param {string} [page]
 * @returns {import("../ui/table.js").Column<Json>}
 */
function attributeColumn(title, attribute, page) {
  const value = (/** @type {Json} */ it) => it.attributes[`quorate.${attribute}`];
  return { title, cell: (it) => (page && value(it) ? link(page, value(it)) : value(it) || NONE) };
}

/** @type {import("../ui/table.js").Column<Json>[]} */
const LETTER_COLUMNS = [
  { ...PUBLISHED_COLUMN, style: "folded-time" },
  { ...attributeColumn("Last error", "last_error"), style: "wrapped" },
  { ...attributeColumn("Topic", "source_topic", "topics"), style: "folded" },
  { ...attributeColumn("Subscription", "subscription", "subscriptions"), style: "folded" },
  { ...attributeColumn("Attempts", "attempts"), style: "number" },
  {
    title: "Last failed",
    value: (it) => time(Number(it.attributes["quorate.last_returned_ms"])),
    style: "folded-time",
  },
];

/**
 * The subscriptions whose dead letters in a topic the caller may redrive.
 * @param {Topic} topic
 */
export const redrivable = ({ name, deadLetterSources }) =>
  deadLetterSources.map((it) => it.name).filter((it) => can("topics.read", name) && can("buses.join", it));

/**
 * @param {string[]} subscriptions
 * @param {Parameters<typeof redrive>[1]} which
 * @param {import("../ui/dialog.js").Task} task
 */
async function runRedrive(subscriptions, which, { report, signal }) {
  let [redriven, unavailable] = [0, 0];
  let reason = "";
  const done = () => `${counted(redriven, "dead letter")} redriven.`;
  for (const name of subscriptions) {
    for await (const response of redrive(name, which, signal)) {
      redriven += response.redriven;
      unavailable += response.unavailable;
      reason ||= response.unavailable_reason;
      report(html`<progress /> ${done()} ${response.backlog_full && `Waiting for ${name} to process them.`}`);
    }
  }
  if (unavailable === 0) return done();
  return `${done()} ${count(unavailable)} couldn't be redriven${reason ? `: ${reason}` : ""}.`;
}

/**
 * @param {Topic} topic
 * @returns {import("../ui/dialog.js").Form}
 */
export function redriveAll(topic) {
  const names = redrivable(topic);
  /** @type {[string, string][]} */
  const options = names.map((it) => [it, it]);
  return {
    title: `Redrive ${topic.name}`,
    text:
      "Each message is delivered again, only to the subscription in which it failed. " +
      "Cancel stops the redrive, and the next one continues there.",
    fields: [
      { name: "subscription", label: "Subscription", options: names.length > 1 ? [["", "All"], ...options] : options },
      {
        name: "filter",
        label: "Filter",
        hint: 'Such as `attributes["quorate.last_error"].contains("timeout")`. Empty: all.',
      },
    ],
    submit: "Redrive",
    isStoppable: true,
    run: ({ subscription, filter }, task) => runRedrive(subscription ? [subscription] : names, { filter }, task),
  };
}

/**
 * @param {string} subscription
 * @param {string} id
 * @returns {import("../ui/dialog.js").Form}
 */
const redriveOne = (subscription, id) => ({
  title: "Redrive this dead letter",
  text: `The message is delivered to ${subscription} again, unless it was redriven already.`,
  submit: "Redrive",
  run: (_values, task) => runRedrive([subscription], { message_id: id }, task),
});

/** @param {{topic: Topic}} props */
function Letters({ topic }) {
  const scan = useScan(topic.name, { withoutData: true }, true, []);
  const isRedriven = useRedriven(topic, scan.messages);
  const action = (/** @type {Json} */ letter) => {
    if (isRedriven(letter)) return badge("redriven", "good");
    const name = letter.attributes["quorate.subscription"];
    const form = () => redriveOne(name, letter.message_id);
    return redrivable(topic).includes(name) && html`<${Action} style="small" form=${form}>Redrive one<//>`;
  };
  return html`
    <${Card}>
      <${Table} columns=${[...LETTER_COLUMNS, { title: "", cell: action, style: "buttons" }]} rows=${scan.messages}
        rowKey=${messageKey} empty=${emptyText(scan, "There are no dead letters.")} />
      <${ScanStatus} scan=${scan} />
    <//>`;
}

/** @param {{name: string}} props */
export function DeadLettersPage({ name }) {
  const topic = cluster.topics.get(name);
  if (!topic) return html`<${MissingPage} kind="topics" name=${name} />`;
  const tiles = [
    ["Not redriven", describe(deadLettersIn(topic))],
    ["Stored", describe(topic.messages)],
    ["Arriving", describe(arriving(topic), rate)],
  ];
  const mayRead = can("topics.read", name);
  return html`
    <${Header} title="Dead letters in ${name}" parent=${["Dead letters", href("dead-letters")]}
      about=${["From ", sources(topic)]}>
      ${mayRead && html`<a class="button" href=${href("topics", name)}>Search</a>`}
      ${redrivable(topic).length > 0 &&
        html`<${Action} style="primary" form=${() => redriveAll(topic)}>Redrive<//>`}
    <//>
    <${Tiles} tiles=${tiles} />
    ${mayRead && html`<${Letters} topic=${topic} />`}`;
}
