// The forms that change schemas, and attach them to topics.

import { path, request } from "../api/client.js";
import { some } from "../format.js";
import { navigate } from "../router.js";
import { can } from "../state/caller.js";
import { cluster, refresh, topicsWithSchema } from "../state/cluster.js";

/** @typedef {import("../state/resources.js").Topic} Topic */
/** @typedef {import("../ui/dialog.js").Form} Form */
/** @typedef {import("../ui/dialog.js").Field} Field */

const JSON_SCHEMA = "SCHEMA_TYPE_JSON_SCHEMA";
export const PROTOBUF = "SCHEMA_TYPE_PROTOCOL_BUFFER";

/** @type {Record<string, string>} */
export const LANGUAGES = { [JSON_SCHEMA]: "JSON Schema", SCHEMA_TYPE_AVRO: "Avro", [PROTOBUF]: "Protobuf" };

/** @type {Record<string, string>} */
export const COMPATIBILITIES = {
  SCHEMA_COMPATIBILITY_FULL: "full: in both directions",
  SCHEMA_COMPATIBILITY_BACKWARD: "backward: new readers read old messages",
  SCHEMA_COMPATIBILITY_FORWARD: "forward: old readers read new messages",
};

/** @type {Record<string, string>} */
export const ENCODINGS = { SCHEMA_ENCODING_JSON: "JSON", SCHEMA_ENCODING_BINARY: "binary" };

/**
 * @param {Json} revision the one to start from
 * @param {(values: Record<string, string>) => boolean} isProtobuf
 * @param {string} [compatibility]
 * @returns {Field[]}
 */
const revisionFields = ({ definition, message_name }, isProtobuf, compatibility) => [
  { name: "definition", label: "Definition", type: "textarea", rows: 12, value: definition, required: true },
  {
    name: "message",
    label: "Message",
    value: message_name,
    hint: "The one that is checked. Empty: the first. To import further files, use `quorate schema put`.",
    when: isProtobuf,
  },
  { name: "compatibility", label: "Compatibility", value: compatibility, options: Object.entries(COMPATIBILITIES) },
];

/**
 * @param {string} name
 * @param {Json} body a `PutSchemaRequest`
 */
const put = (name, body) => request(path`schemas/${name}`, { body });

/**
 * @param {string} name
 * @param {Json} body
 */
async function check(name, body) {
  const { changed } = await put(name, { ...body, validate_only: true });
  return changed ? "The definition is accepted. Nothing is saved yet." : "The newest revision has this definition.";
}

/**
 * A put to an existing name would add a revision to another's schema.
 * @param {Record<string, string>} values
 */
function unusedName(values) {
  const name = values.name.trim();
  if (/^\.{0,2}$/.test(name)) throw new Error(`Name: "${name}" isn't a name such as order.`);
  if (cluster.schemas.has(name)) throw new Error(`The schema ${name} exists already. Add a revision on its page.`);
  return name;
}

/** @param {Record<string, string>} values */
const newSchemaOf = ({ type, definition, message, compatibility }) => ({
  type,
  definition,
  message_name: type === PROTOBUF ? message.trim() : "",
  compatibility,
});

/** @returns {Form} */
export const createSchema = () => ({
  title: "Create a schema",
  fields: [
    { name: "name", label: "Name", required: true, half: true },
    { name: "type", label: "Language", options: Object.entries(LANGUAGES), half: true },
    ...revisionFields({}, (values) => values.type === PROTOBUF),
  ],
  submit: "Create",
  check: (values) => check(unusedName(values), newSchemaOf(values)),
  async run(values) {
    const name = unusedName(values);
    await put(name, newSchemaOf(values));
    await refresh();
    navigate("schemas", name);
  },
});

/**
 * @param {Json} schema
 * @param {Json} revision the one to start from
 * @returns {Form}
 */
export function addRevision({ name, type, compatibility }, revision) {
  const { definition, descriptor_set, descriptor_set_base64 } = revision;
  // Beside a definition, the descriptor set holds its imports. Without one, it holds the definition itself.
  const imports = definition ? { descriptor_set, descriptor_set_base64 } : {};
  const bodyOf = (/** @type {Record<string, string>} */ values) => ({
    ...imports,
    // A text area has replaced the carriage returns, which alone would make a new revision.
    definition: values.definition === definition.replace(/\r\n?/g, "\n") ? definition : values.definition,
    message_name: values.message.trim(),
    compatibility: values.compatibility === compatibility ? undefined : values.compatibility,
    force: Boolean(values.force),
  });
  return {
    title: `Add a revision to ${name}`,
    text: `It starts as a copy of revision ${revision.id}.`,
    fields: [
      ...revisionFields(revision, () => type === PROTOBUF, compatibility),
      {
        name: "force",
        label: "If it doesn't fit an earlier revision",
        options: [
          ["", "Refuse it"],
          ["yes", "Add it anyway (force)"],
        ],
      },
    ],
    warning: ({ force }) => force && "Readers may fail on messages of another revision.",
    submit: "Add",
    check: (values) => check(name, bodyOf(values)),
    async run(values) {
      const { changed } = await put(name, bodyOf(values));
      if (!changed) return "The newest revision has this definition. Nothing has changed.";
      await refresh();
      return navigate("schemas", name);
    },
  };
}

/**
 * @param {string} name
 * @param {string} id
 * @returns {Form}
 */
export const deleteRevision = (name, id) => ({
  title: `Delete revision ${id} of ${name}`,
  text: "Topics then refuse the messages that match only this revision. It can't be undone.",
  submit: "Delete",
  danger: true,
  async run() {
    await request(path`schemas/${name}`, { method: "DELETE", query: { revision_id: id } });
    navigate("schemas", name);
  },
});

/**
 * @param {string} name
 * @returns {Form}
 */
export function deleteSchema(name) {
  const topics = topicsWithSchema(name).map((it) => it.name);
  const users = topics.length > 0 ? ` Topics that have it: ${some(topics)}.` : "";
  return {
    title: `Delete ${name}`,
    text: `This deletes the schema with all its revisions. It can't be undone.${users}`,
    fields: [
      {
        name: "force",
        label: "If a topic enforces it",
        options: [
          ["", "Keep the schema, and fail"],
          ["yes", "Delete it anyway (force)"],
        ],
      },
    ],
    warning: ({ force }) => force && "Its topics refuse all messages until they get another schema, or none.",
    confirm: name,
    submit: "Delete",
    danger: true,
    async run({ force }) {
      await request(path`schemas/${name}`, { method: "DELETE", query: { force: Boolean(force) } });
      navigate("schemas");
    },
  };
}

/**
 * @param {{topic?: string, schema?: string}} given the form asks for the other
 * @returns {Form}
 */
export function attachSchema({ topic = "", schema = "" }) {
  const present = cluster.topics.get(topic)?.settings.schema;
  const schemas = [...cluster.schemas.keys()];
  const topics = [...cluster.topics.keys()].filter((it) => can("topics.update", it));
  const schemaOf = (/** @type {Record<string, string>} */ values) => schema || values.schema.trim();
  const isJson = (/** @type {Record<string, string>} */ values) =>
    cluster.schemas.get(schemaOf(values))?.type === JSON_SCHEMA;
  return {
    title: topic ? `Attach a schema to ${topic}` : `Attach ${schema} to a topic`,
    text: "The topic then refuses the messages that don't match. Stored messages aren't checked.",
    fields: [
      topic
        ? { name: "schema", label: "Schema", value: present?.name, suggestions: schemas, required: true }
        : { name: "topic", label: "Topic", suggestions: topics, required: true },
      {
        name: "encoding",
        label: "Encoding",
        options: [["", "Unchanged, or else binary"], ...Object.entries(ENCODINGS)],
        when: (values) => !isJson(values),
      },
      {
        name: "header",
        label: "Registry header",
        value: present?.registry_header ? "yes" : "",
        options: [
          ["", "None"],
          ["yes", "Each message begins with one"],
        ],
        hint: "The serializers of Kafka's schema registries write it.",
      },
    ],
    warning(values) {
      const replaced = !topic && cluster.topics.get(values.topic.trim())?.settings.schema?.name;
      return replaced && replaced !== schema && `This replaces the topic's schema ${replaced}.`;
    },
    submit: "Attach",
    async run(values) {
      const encoding = (!isJson(values) && values.encoding) || undefined;
      const body = { schema: { name: schemaOf(values), encoding, registry_header: Boolean(values.header) } };
      await request(path`topics/${topic || values.topic.trim()}:setSchema`, { body });
    },
  };
}

/**
 * @param {Topic} topic
 * @returns {Form}
 */
export const detachSchema = ({ name }) => ({
  title: `Detach the schema of ${name}`,
  text: "The topic then accepts any data.",
  submit: "Detach",
  async run() {
    await request(path`topics/${name}:setSchema`, { body: {} });
  },
});
