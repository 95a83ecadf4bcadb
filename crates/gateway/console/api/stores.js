// Reads and changes the values of a key-value store.

import { path, request } from "./client.js";

/** A list stops after this many keys, or characters of values, and is continued on request. */
const BATCH = { keys: 100, length: 8 * 1024 ** 2 };

/**
 * Browsers resolve the path segments `.` and `..`, even if they are escaped, and would send the request elsewhere.
 * @param {string} store
 * @param {string} key
 */
function valuePath(store, key) {
  if (key === "." || key === "..") throw new Error(`A browser can't send the key "${key}". Use quorate kv for it.`);
  return path`stores/${store}/values/${key}`;
}

/**
 * The message that set a value, as far as an entry tells.
 * @param {string} store
 * @param {Json} entry a `KeyValue`
 * @returns {Json}
 */
const messageOf = (store, { key, value, value_base64, revision, update_time }) => ({
  topic: store,
  message_id: revision,
  ordering_key: key,
  data: value,
  data_base64: value_base64,
  publish_time: update_time,
  attributes: {},
});

/**
 * @param {string} store
 * @param {string} key
 */
export const getValue = async (store, key) => messageOf(store, (await request(valuePath(store, key))).entry);

/**
 * Lists the next batch of values. The broker's pages may be empty although more follow.
 * @param {string} store
 * @param {string} prefix
 * @param {string} start a page token, or empty
 * @param {AbortSignal} signal
 * @returns {Promise<{values: Json[], token: string}>} `token` is empty at the end
 */
export async function listValues(store, prefix, start, signal) {
  const values = [];
  let token = start;
  let length = 0;
  do {
    /** @type {Json} */
    const query = { prefix, page_size: BATCH.keys - values.length, page_token: token };
    const page = await request(path`stores/${store}/values`, { query });
    for (const entry of page.entries) {
      values.push(messageOf(store, entry));
      length += (entry.value ?? entry.value_base64).length;
    }
    token = page.next_page_token;
  } while (token && values.length < BATCH.keys && length < BATCH.length && !signal.aborted);
  return { values, token };
}

/**
 * @param {string} store
 * @param {string} key
 * @param {Json} body a `PutValueRequest`
 */
export const putValue = async (store, key, body) => request(valuePath(store, key), { body });

/**
 * @param {string} store
 * @param {string} key
 * @param {string} revision that the key must have
 */
export const deleteValue = async (store, key, revision) =>
  request(valuePath(store, key), { method: "DELETE", query: { expected_revision: revision } });
