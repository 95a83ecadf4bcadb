// Decodes binary messages by the schema of their topic.

import { path, request } from "../api/client.js";
import { useEffect, useState } from "../preact.js";
import { can } from "../state/caller.js";
import { cluster } from "../state/cluster.js";

/** Limits of one request, in characters of data. A character takes up to three bytes. */
const BATCH = { messages: 100, length: 349_000 };

/** @typedef {{schema: string, schema_type: string, json: string, revision_id: string, error: string}} Decoded */

/** @type {WeakMap<Json, Decoded | undefined>} By message. Undefined: requested, or the topic has no schema. */
const results = new WeakMap();

/** @type {Map<string, number>} The version of the cluster map in which a topic had no schema for binary data. */
const withoutSchema = new Map();

/** @param {Json} message */
export const decodedOf = (message) => results.get(message);

/** @param {Json} message */
const lengthOf = ({ data, data_base64 }) => (data ?? data_base64).length;

/**
 * The topic whose schema applies. For a dead letter, that is its source.
 * @param {Json} message
 * @returns {string}
 */
function topicOf({ topic, attributes }) {
  const source = attributes["quorate.source_topic"];
  return cluster.topics.has(source) && can("topics.read", source) ? source : topic;
}

/**
 * @param {string} topic
 * @param {Json[]} messages
 */
async function decode(topic, messages) {
  const call = (/** @type {Json[]} */ batch) => {
    const encoded = batch.map(({ data, data_base64, attributes }) => ({
      data,
      data_base64,
      revision_id: attributes.googclient_schemarevisionid,
    }));
    return request(path`topics/${topic}:decode`, { body: { messages: encoded } });
  };
  // An empty request finds out whether there is a schema, without uploading data.
  if (withoutSchema.get(topic) === cluster.map?.version) return;
  if (!(await call([])).schema) {
    withoutSchema.set(topic, cluster.map?.version);
    return;
  }
  const rest = messages.filter((it) => lengthOf(it) <= BATCH.length);
  while (rest.length > 0) {
    let length = 0;
    const end = rest.findIndex((it, index) => {
      length += lengthOf(it);
      return index === BATCH.messages || length > BATCH.length;
    });
    const batch = rest.splice(0, end < 0 ? rest.length : end);
    const { messages: decoded, ...schema } = await call(batch);
    for (const [index, it] of decoded.entries()) results.set(batch[index], { ...schema, ...it });
  }
}

/**
 * Decodes the messages that weren't yet, and then draws the component again.
 * @param {Json[]} messages
 */
export function useDecoding(messages) {
  const [, redraw] = useState({});
  useEffect(() => {
    const fresh = messages.filter((it) => !results.has(it));
    for (const it of fresh) results.set(it, undefined);
    for (const topic of new Set(fresh.map(topicOf))) {
      const ofTopic = fresh.filter((it) => topicOf(it) === topic);
      // Without a result, the data is shown as it is stored.
      decode(topic, ofTopic)
        .catch(() => {})
        .then(() => ofTopic.some(decodedOf) && redraw({}));
    }
  });
}
