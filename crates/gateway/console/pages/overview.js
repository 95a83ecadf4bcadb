// The overview: findings first, then totals, charts, and the resources with the most traffic and backlog.

import { count, counted, duration, rate } from "../format.js";
import { html } from "../preact.js";
import { href } from "../router.js";
import { cluster, deadLetterTopics, deadLettersIn, unlistedGroups, workingSubscriptions } from "../state/cluster.js";
import { describe, total } from "../state/figures.js";
import { oneLinePerCause, unexamined, useDiagnosis } from "../state/findings.js";
import { useHistory } from "../state/history.js";
import { Group } from "../state/resources.js";
import { Charts } from "../ui/chart.js";
import { Card, ErrorBox, Header, Tiles, badge } from "../ui/parts.js";
import { Table, measured } from "../ui/table.js";
import { groupName } from "./groups.js";
import { FindingNotice } from "./remedies.js";
import { consumersBadge, subscriptionName } from "./subscriptions.js";
import { TOPIC_COLUMNS } from "./topics.js";

const TOP_ROWS = 6;

/**
 * @template T
 * @param {T[]} all
 * @param {(item: T) => number | undefined} value
 */
const top = (all, value) => all.sort((one, other) => (value(other) ?? 0) - (value(one) ?? 0)).slice(0, TOP_ROWS);

/**
 * @template {{title: string}} C
 * @param {C[]} columns
 * @param {string[]} titles
 */
const only = (columns, titles) => columns.filter((it) => titles.includes(it.title));

/** @typedef {import("../state/resources.js").Subscription | Group} Consumer */

/** @param {Group} group */
const membersBadge = ({ status: { member_count, lag } }) =>
  member_count > 0 ? badge(`group of ${count(member_count)}`, "good") : badge("empty group", lag ? "warn" : "");

/** @type {import("../ui/table.js").Column<Consumer>[]} */
const BACKLOG_COLUMNS = [
  { title: "Name", cell: (it) => (it instanceof Group ? groupName(it) : subscriptionName(it)), style: "name" },
  { title: "Consumers", cell: (it) => (it instanceof Group ? membersBadge(it) : consumersBadge(it)) },
  measured("Backlog", (it) => it.backlog),
  measured("Oldest", (it) => it.oldest, duration),
];

/** @param {Consumer} it */
const consumerKey = (it) => `${it instanceof Group ? "group" : "subscription"} ${it.name}`;

function Findings() {
  const { findings, isLoaded, missingNodes, error } = useDiagnosis();
  const found = oneLinePerCause(findings);
  const missing = unexamined(missingNodes).join("; ");
  const hasNone = found.length === 0 && isLoaded && cluster.updatedAt > 0 && !error && !cluster.error;
  return html`
    <section class="findings" aria-label="Findings">
      <${ErrorBox} error=${error} />
      ${found.map((it) => html`<${FindingNotice} key=${it.kind} finding=${it} />`)}
      ${hasNone && !missing && html`<div class="notice finding good"><strong>Nothing needs attention</strong></div>`}
      ${missing && html`<p class=${hasNone ? "notice warn" : "quiet"}>Couldn't be read: ${missing}.</p>`}
    </section>`;
}

export function OverviewPage() {
  const { status } = cluster;
  const [history, topics, subscriptions] = [useHistory({}), [...cluster.topics.values()], workingSubscriptions()];
  const groups = [...cluster.groups.values()];
  const consumers = [...subscriptions, ...groups];
  const busiest = top(topics, (it) => it.rate.value);
  const behind = top(consumers, (it) => it.backlog.value);
  const totalOf = (/** @type {string} */ field) => total(subscriptions.map((it) => it.figure(field)));
  const up = status?.nodes.filter((/** @type {Json} */ it) => it.answers).length;
  const isUp = status && up === status.nodes.length;
  const nodes = isUp
    ? up === 1
      ? "The node is up"
      : `All ${up} nodes are up`
    : status && `${up} of ${status.nodes.length} nodes are up`;
  const about = [nodes, counted(cluster.topics.size, "topic"), counted(subscriptions.length, "subscription")];
  if (groups.length > 0) about.push(counted(groups.length, "consumer group"));
  const tiles = [
    ["Published", describe(total(topics.map((it) => it.rate)), rate), "messages"],
    ["Acknowledged", describe(totalOf("acknowledged_per_second"), rate), "by all subscriptions"],
    [
      "Backlog",
      describe(total([...consumers.map((it) => it.backlog), ...unlistedGroups()])),
      groups.length > 0
        ? `${describe(total([...groups.map((it) => it.backlog), ...unlistedGroups()]))} in groups`
        : `${describe(totalOf("in_flight_messages"))} in flight`,
    ],
    ["Dead letters", describe(total(deadLetterTopics().map(deadLettersIn))), "not redriven"],
    ...(status ? [["Publish latency", duration(history.samples.at(-1)?.publish_p99_seconds), "99th percentile"]] : []),
  ];
  return html`
    <${Header} title="Overview" about=${about.filter(Boolean).join(" · ")} />
    <${Findings} />
    <${Tiles} tiles=${tiles} />
    <${Charts} history=${history} rates=${{ published_per_second: "In", acknowledged_per_second: "Out" }}
      hasLatency=${Boolean(status)} omitsGroups=${groups.length > 0} />
    <div class="columns">
      <${Card} title="Busiest topics" actions=${html`<a href=${href("topics")}>All topics</a>`}>
        <${Table} columns=${only(TOPIC_COLUMNS, ["Name", "Published", "Messages", "Size"])} rows=${busiest}
          empty="There are no topics yet." />
      <//>
      <${Card} title="Largest backlogs" actions=${html`<a href=${href("subscriptions")}>All subscriptions</a>
        ${groups.length > 0 && html`·<a href=${href("groups")}>All groups</a>`}`}>
        <${Table} columns=${BACKLOG_COLUMNS} rows=${behind} rowKey=${consumerKey}
          empty="There are no subscriptions yet." />
      <//>
    </div>`;
}
