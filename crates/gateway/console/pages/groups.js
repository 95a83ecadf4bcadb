// The consumer groups of Kafka clients: the table of all, and one group with its members, offsets and lag.

import { path, request } from "../api/client.js";
import { NONE, count, counted, duration, secondsOf, some } from "../format.js";
import { html } from "../preact.js";
import { href } from "../router.js";
import { can } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { describe, figure } from "../state/figures.js";
import { oneLinePerCause, useDiagnosis } from "../state/findings.js";
import { Group } from "../state/resources.js";
import { Action } from "../ui/dialog.js";
import { catchUpTile, forecastTile } from "../ui/forecast.js";
import { Card, ErrorBox, Header, Loading, Tiles, badge, link } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Listing, Table, measured, numeric, select } from "../ui/table.js";
import { deleteGroup, seekGroup } from "./group-forms.js";
import { FindingNotice } from "./remedies.js";

/** @param {Json} group */
function stateBadge({ state, lag }) {
  if (state === "Stable") return badge("stable", "good");
  return state === "Empty" ? badge("empty", lag ? "warn" : "") : badge("rebalancing", "info");
}

/** @param {Group} group */
const troubleBadges = ({ isPartial, status }) => [
  isPartial && badge("unavailable", "bad"),
  status.lost_offsets > 0 && badge(`${count(status.lost_offsets)} lost`, "bad"),
];

/** @param {Group} group */
export const groupName = (group) => [link("groups", group.name), troubleBadges(group)];

/** @type {import("../ui/table.js").Column<Group>[]} */
const FIRST_COLUMNS = [
  { title: "Name", value: (it) => it.name, cell: groupName, style: "name" },
  { title: "State", value: (it) => it.status.state, cell: (it) => stateBadge(it.status) },
  numeric("Members", (it) => it.status.member_count),
];

/** @type {import("../ui/table.js").Column<Group>[]} */
const GROUP_COLUMNS = [
  ...FIRST_COLUMNS,
  measured("Lag", (it) => it.backlog),
  measured("Oldest", (it) => it.oldest, duration),
  { title: "Protocol", value: (it) => it.status.protocol },
  { title: "Topics", value: (it) => it.status.topics.join(" "), cell: (it) => some(it.status.topics) || NONE },
];

export const GroupsWarning = () =>
  cluster.groupsWarning &&
  html`<p class="notice warn"><strong>Not all consumer groups are known:</strong> ${cluster.groupsWarning}</p>`;

/** @param {{groups: Group[], columns: import("../ui/table.js").Column<Group>[], empty: string}} props */
function GroupListing({ groups, columns, empty }) {
  if (!cluster.updatedAt) return html`<${Loading} />`;
  return html`
    <${GroupsWarning} />
    ${(groups.length > 0 || !cluster.groupsWarning) &&
      html`<${Card}><${Listing} selection=${select(columns, groups)} noun="group" empty=${empty} /><//>`}`;
}

export function GroupsPage() {
  return html`
    <${Header} title="Consumer groups" about="The groups of Kafka clients" />
    <${GroupListing} groups=${[...cluster.groups.values()]} columns=${GROUP_COLUMNS}
      empty="No Kafka client has joined a group or committed an offset." />`;
}

/** @param {{topic: import("../state/resources.js").Topic}} props */
export function TopicGroups({ topic: { name, groups } }) {
  /** @type {import("../ui/table.js").Column<Group>[]} */
  const columns = [
    ...FIRST_COLUMNS,
    measured("Lag", (it) => it.lagIn(name)),
    measured("Oldest", (it) => it.oldestIn(name), duration),
  ];
  return html`<${GroupListing} groups=${groups} columns=${columns} empty="No consumer group reads this topic." />`;
}

/** @param {Json} partition */
const isUnreachable = ({ committed_offset, lag }) => committed_offset !== undefined && lag === undefined;

/** @type {import("../ui/table.js").Column<Json>[]} */
const PARTITION_COLUMNS = [
  { title: "Topic", value: (it) => it.topic, cell: (it) => link("topics", it.topic), style: "name" },
  numeric("Partition", (it) => it.partition),
  numeric("Committed", (it) => it.committed_offset),
  numeric("End", (it) => it.end_offset),
  measured("Lag", (it) => figure(it.lag, isUnreachable(it))),
  measured("Oldest", (it) => figure(secondsOf(it.oldest_age), !it.oldest_age && it.lag !== 0), duration),
  numeric("Stalled for", (it) => secondsOf(it.stalled_for) || undefined, duration),
  measured("Lost", (it) => figure(it.lost_offsets, isUnreachable(it))),
  { title: "Member", value: (it) => it.member_id || NONE, style: "clipped" },
];

/** @type {import("../ui/table.js").Column<Json>[]} */
const MEMBER_COLUMNS = [
  { title: "Member", value: (it) => it.member_id, style: "clipped" },
  { title: "Instance", value: (it) => it.instance_id || NONE, style: "clipped" },
  { title: "Client", value: (it) => it.client_id || NONE, style: "clipped" },
  { title: "Host", value: (it) => it.client_host },
];

/** @param {{name: string}} props */
export function GroupPage({ name }) {
  const { data: group, error } = usePolled(async () => (await request(path`consumerGroups/${name}`)).group);
  const findings = useDiagnosis().findings.filter((it) => it.link === href("groups", name));
  const parent = ["Consumer groups", href("groups")];
  if (!group) {
    return html`<${Header} title=${name} parent=${parent} />
      ${error ? html`<${ErrorBox} error=${error} />` : html`<${Loading} />`}`;
  }
  const isEmpty = group.member_count === 0;
  const unreachable = group.unreachable_partitions;
  const { backlog, oldest, isPartial } = new Group(group);
  const lagTiles = [
    ["Lag", describe(backlog), isPartial && `without ${counted(unreachable, "unavailable partition")}`],
    ["Oldest", describe(oldest, duration), "not committed"],
    catchUpTile(group.caught_up_in, isEmpty && Boolean(backlog.value)),
    forecastTile("Loses messages in", group.loses_messages_in),
  ];
  const tiles = [
    ["Lost", describe(figure(group.lost_offsets, isPartial)), "offsets that retention removed"],
    ["Members", count(group.member_count)],
    ["Protocol", group.protocol, group.assignor],
    ["Generation", count(group.generation), `coordinated by node ${group.coordinator_node_id}`],
  ];
  return html`
    <${Header} title=${name} parent=${parent} about=${["A group of Kafka clients", stateBadge(group)]}>
      ${isEmpty && group.topics.length > 0 && can("subscriptions.seek", name) &&
        html`<${Action} form=${() => seekGroup(group)}>Seek<//>`}
      ${isEmpty && can("subscriptions.delete", name) &&
        html`<${Action} style="danger" form=${() => deleteGroup(name)}>Delete<//>`}
    <//>
    <${ErrorBox} error=${error} />
    ${oneLinePerCause(findings).map((it) => html`<${FindingNotice} finding=${it} />`)}
    <${Tiles} tiles=${lagTiles} />
    <${Tiles} tiles=${tiles} />
    <${Card} title="Partitions">
      <${Listing} selection=${select(PARTITION_COLUMNS, group.partitions)} noun="partition"
        rowKey=${(/** @type {Json} */ it) => `${it.topic}/${it.partition}`} empty="The group has no offsets." />
    <//>
    <${Card} title="Members">
      <${Table} columns=${MEMBER_COLUMNS} rows=${group.members} rowKey=${(/** @type {Json} */ it) => it.member_id}
        empty="The group has no members." />
    <//>`;
}
