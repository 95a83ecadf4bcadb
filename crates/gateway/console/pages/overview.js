// The overview: findings first, then totals, charts, and the resources with the most traffic and backlog.

import { count, counted, duration, knownSum, rate, some, sum } from "../format.js";
import { html } from "../preact.js";
import { href } from "../router.js";
import { cluster, deadLetterTopics, deadLettersIn, workingSubscriptions } from "../state/cluster.js";
import { oneLinePerCause, useDiagnosis } from "../state/findings.js";
import { useHistory } from "../state/history.js";
import { findStuckSagas } from "../state/stuck-sagas.js";
import { Charts } from "../ui/chart.js";
import { Card, ErrorBox, Header, Notice, Tiles } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Table } from "../ui/table.js";
import { SUBSCRIPTION_COLUMNS } from "./subscriptions.js";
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

function Findings() {
  const { findings, isLoaded, missingNodes, error } = useDiagnosis();
  usePolled(() => findStuckSagas([...cluster.topics.values()]));
  const found = oneLinePerCause(findings);
  const isFine = found.length === 0 && isLoaded && cluster.updatedAt > 0 && !error && !cluster.error;
  return html`
    <section class="findings" aria-label="Findings">
      ${!cluster.error && html`<${ErrorBox} error=${error} />`}
      ${found.map((it) => html`<${Notice} key=${it.kind} finding=${it} />`)}
      ${isFine && html`<div class="notice finding good"><strong>Nothing needs attention</strong>
        ${missingNodes.length > 0 &&
          html`<span class="quiet">Node ${some(missingNodes)} wasn't examined</span>`}</div>`}
    </section>`;
}

export function OverviewPage() {
  const { status } = cluster;
  const [history, topics, subscriptions] = [useHistory({}), [...cluster.topics.values()], workingSubscriptions()];
  const busiest = top(topics, (it) => it.rate);
  const behind = top(subscriptions, (it) => it.numbers?.backlog_messages);
  const total = (/** @type {string} */ field) =>
    subscriptions.length === 0 ? 0 : knownSum(subscriptions, (it) => it.numbers?.[field]);
  const up = status?.nodes.filter((/** @type {Json} */ it) => it.answers).length;
  const isUp = status && up === status.nodes.length;
  const nodes = isUp
    ? up === 1
      ? "The node is up"
      : `All ${up} nodes are up`
    : status && `${up} of ${status.nodes.length} nodes are up`;
  const about = [nodes, counted(cluster.topics.size, "topic"), counted(subscriptions.length, "subscription")];
  const unknown = subscriptions.filter((it) => it.unavailablePartitions > 0).length;
  const inFlight = `${count(total("in_flight_messages"))} in flight`;
  const tiles = [
    ["Published", rate(topics.length === 0 ? 0 : knownSum(topics, (it) => it.rate)), "messages"],
    ["Acknowledged", rate(total("acknowledged_per_second")), "by all subscriptions"],
    [
      "Backlog",
      count(total("backlog_messages")),
      unknown > 0 ? `${counted(unknown, "subscription")} incomplete` : inFlight,
    ],
    ["Dead letters", count(sum(deadLetterTopics(), deadLettersIn)), "not redriven"],
    ...(status ? [["Publish latency", duration(history.samples.at(-1)?.publish_p99_seconds), "99th percentile"]] : []),
  ];
  return html`
    <${Header} title="Overview" about=${about.filter(Boolean).join(" · ")} />
    <${Findings} />
    <${Tiles} tiles=${tiles} />
    <${Charts} history=${history} rates=${{ published_per_second: "In", acknowledged_per_second: "Out" }}
      hasLatency=${Boolean(status)} />
    <div class="columns">
      <${Card} title="Busiest topics" actions=${html`<a href=${href("topics")}>All topics</a>`}>
        <${Table} columns=${only(TOPIC_COLUMNS, ["Name", "Published", "Messages", "Size"])} rows=${busiest}
          empty="There are no topics yet." />
      <//>
      <${Card} title="Largest backlogs" actions=${html`<a href=${href("subscriptions")}>All subscriptions</a>`}>
        <${Table} columns=${only(SUBSCRIPTION_COLUMNS, ["Name", "Consumers", "Backlog", "Oldest"])} rows=${behind}
          empty="There are no subscriptions yet." />
      <//>
    </div>`;
}
