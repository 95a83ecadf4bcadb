// The nodes of the cluster, and one node with its settings.

import { NONE, count, counted, duration, rate, size, some, time } from "../format.js";
import { html } from "../preact.js";
import { href } from "../router.js";
import { can } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { useDiagnosis } from "../state/findings.js";
import { useMetrics } from "../state/metrics.js";
import { Action } from "../ui/dialog.js";
import { forecastColumn, forecastTile } from "../ui/forecast.js";
import { Card, Header, Notice, Tiles, badge, code, joined } from "../ui/parts.js";
import { Listing, Table, numeric, select } from "../ui/table.js";
import { drain } from "./node-forms.js";
import { FindingNotice } from "./remedies.js";

/** @param {Json} condition */
const partitionName = (condition) =>
  condition.topic ? `${condition.topic}/${condition.partition}` : "the metadata group";

/**
 * Adds `metrics` to a node's status.
 * @param {Json} node
 * @param {ReturnType<typeof useMetrics>} metrics
 * @returns {Json}
 */
const withMetrics = (node, metrics) => ({ ...node, metrics: metrics.get(node.node_id) });

/** @param {Json} node */
const versionOf = (node) => node.version || NONE;

/** @param {Json} node */
const uptimeOf = (node) => (node.metrics?.uptimeMs ?? 0) / 1000 || undefined;

/** @param {Json} node */
const stateBadges = (node) => [
  node.answers ? badge("up", "good") : badge("down", "bad"),
  node.certificate_problem && badge("certificate problem", "bad"),
  node.draining && badge("draining", "warn"),
  node.node_id === cluster.status?.metadata_leader_node_id && badge("metadata leader"),
];

/** @type {import("../ui/table.js").Column<Json>[]} */
const NODE_COLUMNS = [
  { title: "Node", cell: (it) => html`<a href=${href("nodes", it.node_id)}>node ${it.node_id}</a>` },
  { title: "State", cell: stateBadges, style: "phrase" },
  { title: "Address", value: (it) => it.address, style: "clipped" },
  { title: "Zone", value: (it) => it.zone || NONE, style: "clipped" },
  { title: "Version", value: versionOf },
  numeric("Leads", (it) => it.leads),
  numeric("Replicas", (it) => it.replicas),
  numeric("Memory", (it) => it.metrics?.value("process_resident_memory_bytes") || undefined, size),
  numeric("Free disk", (it) => (it.answers ? it.disk_free_bytes : undefined), size),
  forecastColumn("Disk full in", (it) => it.disk_full_in),
  numeric("Uptime", uptimeOf, duration),
];

/** @param {Json | undefined} move */
function describeMove(move) {
  if (!move) return NONE;
  const ends = [move.from_node_id && `from node ${move.from_node_id}`, move.to_node_id && `to node ${move.to_node_id}`];
  const copied = move.percent_copied === undefined ? "" : `, ${move.percent_copied} % copied`;
  const progress = move.turned_back ? "being rolled back" : `${count(move.entries_behind)} entries behind${copied}`;
  return `${ends.filter(Boolean).join(" ")}, ${progress}`;
}

/** @type {import("../ui/table.js").Column<Json>[]} */
const CONDITION_COLUMNS = [
  {
    title: "Partition",
    value: partitionName,
    cell: (it) =>
      cluster.topics.has(it.topic)
        ? html`<a href=${href("topics", it.topic, "partitions")}>${partitionName(it)}</a>`
        : partitionName(it),
    style: "wrapped",
  },
  {
    title: "Leader",
    value: (it) => it.leader_node_id,
    cell: (it) => (it.leader_node_id ? `node ${it.leader_node_id}` : badge("no leader", "bad")),
  },
  { title: "Replicas", cell: (it) => joined(it.replica_node_ids) },
  { title: "Out of sync", cell: (it) => joined(it.lagging_node_ids) },
  { title: "Move", cell: (it) => describeMove(it.move) },
];

const NotPermitted = () => html`<${Header} title="Nodes" about="Seeing the nodes needs the role operator." />`;

/**
 * Describes an upgrade that is held, and names the nodes that keep it from being finished.
 * @param {Json} status
 * @returns {import("../state/findings.js").Finding}
 */
function heldUpgrade({ feature_level: level, nodes }) {
  const newest = Math.max(...nodes.map((/** @type {Json} */ it) => it.feature_level));
  const steps = nodes.flatMap((/** @type {Json} */ it) => {
    if (!it.answers) return [`start node ${it.node_id}`];
    return it.feature_level < newest ? [`upgrade node ${it.node_id}`] : [];
  });
  const first = steps.length > 0 ? `First ${some(steps)}. Then ` : "";
  return {
    kind: "upgrade_held",
    level: "info",
    text: `The upgrade is held at feature level ${level}, so every node can still go back`,
    remedy: `${first}\`quorate cluster finish-upgrade\` enables level ${newest}. No node can go back after that.`,
  };
}

export function NodesPage() {
  const { status } = cluster;
  const metrics = useMetrics(() => true);
  if (!status) return html`<${NotPermitted} />`;
  const nodes = status.nodes.map((/** @type {Json} */ it) => withMetrics(it, metrics));
  const selection = select(CONDITION_COLUMNS, status.conditions);
  const about = [
    `Cluster ${status.cluster}`,
    counted(status.partitions, "partition"),
    `feature level ${status.feature_level}`,
  ];
  return html`
    <${Header} title="Nodes" about=${about.join(" · ")} />
    ${status.upgrade_held && html`<${Notice} finding=${heldUpgrade(status)} />`}
    <${Card}><${Table} columns=${NODE_COLUMNS} rows=${nodes}
      rowKey=${(/** @type {Json} */ it) => it.node_id} /><//>
    <${Card} title="Impaired and moving partitions">
      ${
        status.conditions.length > 0
          ? html`<${Listing} selection=${selection} rowKey=${partitionName} noun="partition" empty="" />`
          : html`<p class="empty">Every partition has a leader and all its replicas.</p>`
      }
    <//>`;
}

/** @type {import("../ui/table.js").Column<[string, string]>[]} */
const SETTING_COLUMNS = [
  { title: "Setting", value: ([key]) => key },
  { title: "Value", value: ([, value]) => value, cell: ([, value]) => code(value), style: "wrapped" },
];

/** @param {{name: string}} props */
export function NodePage({ name }) {
  const [allMetrics, { findings }] = [useMetrics((id) => String(id) === name), useDiagnosis()];
  if (!cluster.status) return html`<${NotPermitted} />`;
  const found = cluster.status.nodes.find((/** @type {Json} */ it) => String(it.node_id) === name);
  const parent = ["Nodes", href("nodes")];
  if (!found) return html`<${Header} title="Node ${name}" parent=${parent} about="The cluster has no such node." />`;
  const node = withMetrics(found, allMetrics);
  const { metrics } = node;
  const tiles = [
    ["Leads", count(node.leads), `of ${counted(node.replicas, "replica")}`],
    ["Published", rate(metrics?.rate("quorate_topic_messages_in_total")), "through this node"],
    ["Uptime", duration(uptimeOf(node)), metrics && `version ${versionOf(node)}`],
  ];
  const diskTiles = [
    ["Free disk", node.answers ? size(node.disk_free_bytes) : NONE, node.answers && `of ${size(node.disk_bytes)}`],
    forecastTile("Disk full in", node.disk_full_in),
    ["Fsync", duration(metrics?.mean("quorate_wal_sync_seconds")), "on average"],
  ];
  const selection = select(SETTING_COLUMNS, Object.entries(metrics?.settings ?? {}));
  return html`
    <${Header} title="Node ${name}" parent=${parent} about=${[node.address, stateBadges(node)]}>
      ${can("cluster.operate") &&
        html`<${Action} form=${() => drain(node)}>${node.draining ? "Stop draining" : "Drain"}<//>`}
    <//>
    ${findings.filter((it) => it.link === href("nodes", name)).map((it) => html`<${FindingNotice} finding=${it} />`)}
    <${Tiles} tiles=${tiles} />
    <${Tiles} tiles=${diskTiles} />
    ${node.certificate_expires_ms > 0 &&
      html`<p class="quiet">Its certificate is valid until ${time(node.certificate_expires_ms)}.</p>`}
    ${metrics && html`<${Card}><${Listing} selection=${selection} rowKey=${(/** @type {string[]} */ [key]) => key}
      noun="setting" empty="" /><//>`}`;
}
