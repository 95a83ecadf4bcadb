// The schemas, one schema with its revisions and topics, and the schema in a topic's settings.

import { path, request } from "../api/client.js";
import { NONE, counted, time } from "../format.js";
import { isJson } from "../messages/json.js";
import { JsonText } from "../messages/payload.js";
import { html, useRef } from "../preact.js";
import { address, href } from "../router.js";
import { can, canAny } from "../state/caller.js";
import { cluster, topicsWithSchema } from "../state/cluster.js";
import { useDiagnosis } from "../state/findings.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Facts, Header, Loading, badge, code, joined, link } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Listing, Table, numeric, select } from "../ui/table.js";
import {
  COMPATIBILITIES, ENCODINGS, LANGUAGES, PROTOBUF,
  addRevision, attachSchema, createSchema, deleteRevision, deleteSchema, detachSchema,
} from "./schema-forms.js";

/** @typedef {import("../state/resources.js").Topic} Topic */

/** @param {Json} schema */
const topicNames = ({ name }) => topicsWithSchema(name).map((it) => it.name);

/** @type {import("../ui/table.js").Column<Json>[]} */
const SCHEMA_COLUMNS = [
  { title: "Name", value: (it) => it.name, cell: (it) => link("schemas", it.name), style: "name" },
  { title: "Language", value: (it) => LANGUAGES[it.type] },
  {
    title: "Topics",
    value: (it) => topicNames(it).join(),
    cell: (it) => joined(topicNames(it).map((name) => link("topics", name))),
    style: "name",
  },
  { title: "Compatibility", value: (it) => COMPATIBILITIES[it.compatibility]?.split(":")[0] },
  numeric("Revisions", (it) => it.revisions.length),
  { title: "Newest revision", value: (it) => time(it.revisions.at(-1).create_time) },
];

export function SchemasPage() {
  const selection = select(SCHEMA_COLUMNS, [...cluster.schemas.values()]);
  const empty = can("topics.get") ? "There are no schemas yet." : "Your roles cover no schema.";
  return html`
    <${Header} title="Schemas" about="The formats that topics enforce on their publishers">
      ${canAny("topics.update") && html`<${Action} style="primary" form=${createSchema}>Create schema<//>`}
    <//>
    <${ErrorBox} error=${cluster.schemasError} />
    ${!cluster.schemasError && html`<${Card}><${Listing} selection=${selection} noun="schema" empty=${empty} /><//>`}`;
}

/**
 * A topic keeps the name of a deleted schema, but doesn't use a new schema with that name. Only a finding tells.
 * @returns {(topic: Topic) => View} a badge if the topic's schema was deleted
 */
function useDeletedBadge() {
  const deleted = useDiagnosis().findings.filter((it) => it.kind === "schema_deleted");
  return ({ name }) => deleted.some((it) => it.subject?.topic === name) && badge("schema deleted", "bad");
}

/** @param {Json} attached a `TopicSchema` */
const encodingOf = ({ encoding, registry_header }) =>
  `${ENCODINGS[encoding]}${registry_header ? ", after a registry header" : ""}`;

/** @param {Json} attached a `TopicSchema` */
const scopeOf = ({ enforced }) => (enforced ? "all publishers" : "only Pub/Sub's publishers");

/** @param {{name: string}} props */
function SchemaTopics({ name }) {
  const deletedBadge = useDeletedBadge();
  const detach = (/** @type {Topic} */ it) =>
    can("topics.update", it.name) && html`<${Action} style="small" form=${() => detachSchema(it)}>Detach<//>`;
  /** @type {import("../ui/table.js").Column<Topic>[]} */
  const columns = [
    { title: "Topic", cell: (it) => [link("topics", it.name), deletedBadge(it)], style: "name" },
    { title: "Encoding", value: (it) => encodingOf(it.settings.schema) },
    { title: "Checks", value: (it) => scopeOf(it.settings.schema) },
    { title: "", cell: detach, style: "pinned" },
  ];
  const attach =
    canAny("topics.update") && html`<${Action} form=${() => attachSchema({ schema: name })}>Attach to a topic<//>`;
  const empty = can("topics.get") ? "No topic has this schema." : "No topic that you may see has this schema.";
  return html`
    <${Card} title="Topics" actions=${attach}>
      <${Table} columns=${columns} rows=${topicsWithSchema(name)} empty=${empty} />
    <//>`;
}

/** @param {{schema: Json, shown: Json}} props */
function Revisions({ schema: { name, revisions }, shown }) {
  const revision = (/** @type {Json} */ it) => [
    it === shown ? html`<b>${it.id}</b>` : html`<a href="${href("schemas", name)}?revision=${it.id}">${it.id}</a>`,
    it === revisions.at(-1) && badge("newest", "info"),
  ];
  const remove = (/** @type {Json} */ it) =>
    revisions.length > 1 &&
    can("topics.delete", name) &&
    html`<${Action} style="small danger" form=${() => deleteRevision(name, it.id)}>Delete revision<//>`;
  /** @type {import("../ui/table.js").Column<Json>[]} */
  const columns = [
    { title: "Revision", cell: revision, style: "phrase" },
    { title: "Created", value: (it) => time(it.create_time), style: "phrase" },
    { title: "", cell: remove, style: "number" },
  ];
  return html`
    <${Card} title="Revisions">
      <${Table} columns=${columns} rows=${[...revisions].reverse()} rowKey=${(/** @type {Json} */ it) => it.id} />
    <//>`;
}

/** @param {{schema: Json, revision: Json}} props */
function Definition({ schema, revision }) {
  const { id, definition, message_name, descriptor_set, descriptor_set_base64 } = revision;
  const command = code(`quorate schema get ${schema.name} --revision ${id} -o json`);
  const rows = [
    ["Message", message_name ? code(message_name) : "the first"],
    Boolean(descriptor_set || descriptor_set_base64) &&
      ["Descriptor set", html`holds ${definition ? "the imports" : "the definition"}; ${command} prints it`],
  ];
  const text = isJson(definition)
    ? html`<${JsonText} text=${definition} />`
    : html`<pre class="data" tabindex="0">${definition}</pre>`;
  return html`
    <${Card} title="Definition of revision ${id}">
      ${schema.type === PROTOBUF && html`<${Facts} rows=${rows} />`}
      ${definition && text}
    <//>`;
}

/** @param {{name: string}} props */
export function SchemaPage({ name }) {
  // Definitions can be large, so they are fetched again only when the list shows a change.
  const fetched = useRef({ summary: "", schema: /** @type {Json | undefined} */ (undefined) });
  const { data: schema, error } = usePolled(async () => {
    const summary = JSON.stringify(cluster.schemas.get(name) ?? null);
    if (summary !== fetched.current.summary)
      fetched.current = { summary, schema: (await request(path`schemas/${name}`)).schema };
    return fetched.current.schema;
  });
  const parent = ["Schemas", href("schemas")];
  if (!schema || !cluster.schemas.has(name)) {
    return html`<${Header} title=${name} parent=${parent} />
      ${error ? html`<${ErrorBox} error=${error} />` : html`<${Loading} />`}`;
  }
  /** @type {Json[]} */
  const revisions = schema.revisions;
  const shown = revisions.find((it) => it.id === address().query.get("revision")) ?? revisions[revisions.length - 1];
  const about = [
    LANGUAGES[schema.type],
    counted(revisions.length, "revision"),
    `compatibility ${COMPATIBILITIES[schema.compatibility]}`,
  ];
  return html`
    <${Header} title=${name} parent=${parent} about=${about.join(" · ")}>
      ${can("topics.update", name) &&
        html`<${Action} style="primary" form=${() => addRevision(schema, shown)}>Add revision<//>`}
      ${can("topics.delete", name) && html`<${Action} style="danger" form=${() => deleteSchema(name)}>Delete<//>`}
    <//>
    <${ErrorBox} error=${error} />
    ${!can("topics.update", name) && html`<p class="quiet">Changing this schema needs the role owner on ${name}.</p>`}
    <div class="columns">
      <${Definition} schema=${schema} revision=${shown} />
      <div class="stack"><${Revisions} schema=${schema} shown=${shown} /><${SchemaTopics} name=${name} /></div>
    </div>`;
}

/** @param {{topic: Topic}} props */
function AttachedSchema({ topic }) {
  const { schema } = topic.settings;
  const deletedBadge = useDeletedBadge();
  const rows = [
    ["Name", [link("schemas", schema.name), deletedBadge(topic)]],
    ["Language", LANGUAGES[cluster.schemas.get(schema.name)?.type] ?? NONE],
    ["Encoding", encodingOf(schema)],
    ["Checks", scopeOf(schema)],
  ];
  return html`<${Facts} rows=${rows} />`;
}

/** @param {{topic: Topic}} props */
export function TopicSchema({ topic }) {
  const { name, settings } = topic;
  const actions =
    can("topics.update", name) &&
    html`
      <${Action} form=${() => attachSchema({ topic: name })}>${settings.schema ? "Change" : "Attach"} schema<//>
      ${settings.schema && html`<${Action} form=${() => detachSchema(topic)}>Detach schema<//>`}`;
  return html`
    <${Card} title="Schema" actions=${actions}>
      ${settings.schema ? html`<${AttachedSchema} topic=${topic} />`
        : html`<p class="empty">The topic has no schema, and accepts any data.</p>`}
    <//>`;
}
