// The consumer groups of Kafka clients: the table of all, and one group with its members, offsets and lag.

import { path, request } from "../api/client.js";
import { NONE, count, counted, some } from "../format.js";
import { html } from "../preact.js";
import { href, navigate } from "../router.js";
import { can } from "../state/caller.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Header, Loading, Tiles, badge, link } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Listing, Table, numeric, select } from "../ui/table.js";

/** The most groups that the table loads. */
const GROUPS_MAX = 5000;

async function loadGroups() {
  /** @type {Json[]} */
  const groups = [];
  /** @type {Set<string>} */
  const warnings = new Set();
  let token = "";
  do {
    const page = await request("consumerGroups", { query: { page_size: 1000, page_token: token } });
    groups.push(...page.groups);
    for (const warning of page.warnings) warnings.add(warning);
    token = page.next_page_token;
  } while (token && groups.length < GROUPS_MAX);
  if (token) warnings.add(`Only the first ${count(groups.length)} groups are listed.`);
  return { groups, warnings: [...warnings] };
}

/** @param {Json} group */
function stateBadge({ state, lag }) {
  if (state === "Stable") return badge("stable", "good");
  return state === "Empty" ? badge("empty", lag ? "warn" : "") : badge("rebalancing", "info");
}

/** @type {import("../ui/table.js").Column<Json>[]} */
const GROUP_COLUMNS = [
  {
    title: "Name",
    value: (it) => it.name,
    cell: (it) => [link("groups", it.name), it.unreachable_partitions > 0 && badge("unavailable", "bad")],
    style: "name",
  },
  { title: "State", value: (it) => it.state, cell: stateBadge },
  numeric("Members", (it) => it.member_count),
  numeric("Lag", (it) => it.lag),
  { title: "Protocol", value: (it) => it.protocol },
  { title: "Topics", value: (it) => it.topics.join(" "), cell: (it) => some(it.topics) || NONE },
];

export function GroupsPage() {
  const { data, error } = usePolled(loadGroups);
  return html`
    <${Header} title="Consumer groups" about="The groups of Kafka clients" />
    <${ErrorBox} error=${error} />
    ${data?.warnings.map((it) => html`<p class="notice warn">${it}</p>`)}
    <${Card}>
      <${Listing} selection=${select(GROUP_COLUMNS, data?.groups ?? [])} noun="group"
        empty=${data ? "No Kafka client has joined a group or committed an offset." : "Loading…"} />
    <//>`;
}

/** @type {import("../ui/table.js").Column<Json>[]} */
const PARTITION_COLUMNS = [
  { title: "Topic", value: (it) => it.topic, cell: (it) => link("topics", it.topic), style: "name" },
  numeric("Partition", (it) => it.partition),
  numeric("Committed", (it) => it.committed_offset),
  numeric("End", (it) => it.end_offset),
  numeric("Lag", (it) => it.lag),
  { title: "Member", value: (it) => it.member_id || NONE, style: "clipped" },
];

/** @type {import("../ui/table.js").Column<Json>[]} */
const MEMBER_COLUMNS = [
  { title: "Member", value: (it) => it.member_id, style: "clipped" },
  { title: "Instance", value: (it) => it.instance_id || NONE, style: "clipped" },
  { title: "Client", value: (it) => it.client_id || NONE, style: "clipped" },
  { title: "Host", value: (it) => it.client_host },
];

/**
 * @param {Json} group
 * @returns {import("../ui/dialog.js").Form}
 */
const seekGroup = ({ name, topics }) => ({
  title: `Seek ${name}`,
  text: "The group's consumers continue at this position when they start again.",
  fields: [
    {
      name: "topic",
      label: "Topic",
      options: [["", "All topics"], ...topics.map((/** @type {string} */ it) => [it, it])],
    },
    {
      name: "to",
      label: "Position",
      options: [
        ["time", "A time"],
        ["earliest", "The oldest message: read everything again"],
        ["latest", "The end: skip the whole lag"],
      ],
    },
    { name: "time", label: "Time", type: "datetime-local", required: true, when: (values) => values.to === "time" },
  ],
  confirm: name,
  submit: "Seek",
  danger: true,
  async run({ topic, to, time }) {
    const position = to === "time" ? { time: new Date(time).toISOString() } : { [to]: {} };
    const positions = (topic ? [topic] : topics).map((/** @type {string} */ it) => ({ topic: it, position }));
    await request(path`consumerGroups/${name}:setOffsets`, { body: { positions } });
  },
});

/**
 * @param {string} name
 * @returns {import("../ui/dialog.js").Form}
 */
const deleteGroup = (name) => ({
  title: `Delete ${name}`,
  text: "Its offsets are lost. A consumer that joins later starts where its `auto.offset.reset` says.",
  confirm: name,
  submit: "Delete",
  danger: true,
  async run() {
    await request(path`consumerGroups/${name}`, { method: "DELETE" });
    navigate("groups");
  },
});

/** @param {{name: string}} props */
export function GroupPage({ name }) {
  const { data: group, error } = usePolled(async () => (await request(path`consumerGroups/${name}`)).group);
  const parent = ["Consumer groups", href("groups")];
  if (!group) {
    return html`<${Header} title=${name} parent=${parent} />
      ${error ? html`<${ErrorBox} error=${error} />` : html`<${Loading} />`}`;
  }
  const isEmpty = group.member_count === 0;
  const unreachable = group.unreachable_partitions;
  const tiles = [
    ["Lag", count(group.lag), unreachable > 0 && `without ${counted(unreachable, "unavailable partition")}`],
    ["Members", count(group.member_count)],
    ["Protocol", group.protocol, group.assignor],
    ["Generation", count(group.generation), `coordinated by node ${group.coordinator_node_id}`],
  ];
  return html`
    <${Header} title=${name} parent=${parent} about=${stateBadge(group)}>
      ${isEmpty && group.topics.length > 0 && can("subscriptions.seek", name) &&
        html`<${Action} form=${() => seekGroup(group)}>Seek<//>`}
      ${isEmpty && can("subscriptions.delete", name) &&
        html`<${Action} style="danger" form=${() => deleteGroup(name)}>Delete<//>`}
    <//>
    <${ErrorBox} error=${error} />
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
