// A topic's messages, the newest first, with search and a live tail. The search is part of the address.

import { NONE, time } from "../format.js";
import { bytesOf } from "../messages/binary.js";
import { useDecoding } from "../messages/decoding.js";
import { unescaped } from "../messages/json.js";
import { preview } from "../messages/payload.js";
import { ScanStatus, emptyText, useScan } from "../messages/results.js";
import { html, useState } from "../preact.js";
import { address, href, setQuery } from "../router.js";
import { Card } from "../ui/parts.js";
import { SearchForm } from "../ui/search-form.js";
import { Table } from "../ui/table.js";

/** @type {import("../ui/table.js").Column<Json>} */
export const PUBLISHED_COLUMN = {
  title: "Published",
  style: "time",
  cell: (it) => html`<a href=${href("messages", it.message_id)}>${time(it.publish_time, true)}</a>`,
};

/** @type {import("../ui/table.js").Column<Json>[]} */
const COLUMNS = [
  PUBLISHED_COLUMN,
  { title: "Data", cell: preview, style: "clipped wide" },
  { title: "Key", cell: (it) => it.ordering_key || NONE, style: "clipped" },
  { title: "Partition", value: (it) => it.partition, style: "number" },
  { title: "Offset", value: (it) => it.offset, style: "number" },
];

/** @param {Json} message */
export const messageKey = (message) => message.message_id;

/**
 * Whether the data, the key or an attribute contains a text, as it is stored or with JSON's escapes resolved.
 * @param {string} text
 */
export function containing(text) {
  const needle = text.toLowerCase();
  const has = (/** @type {string} */ it) => it.toLowerCase().includes(needle);
  return (/** @type {Json} */ it) => {
    // The strings in Avro and Protobuf are UTF-8, although the whole message isn't.
    const data = it.data ?? new TextDecoder().decode(bytesOf(it));
    return [data, it.ordering_key, ...Object.values(it.attributes)].some((one) => has(one) || has(unescaped(one)));
  };
}

/** @param {{topic: import("../state/resources.js").Topic}} props */
export function TopicMessages({ topic }) {
  const {
    text = "",
    filter = "",
    key = "",
    before = "",
    partition = "",
    live = "",
  } = Object.fromEntries(address().query);
  const [searches, setSearches] = useState(0);
  const isLive = Boolean(live) && !before;
  const search = { filter, key, before, partition, accept: text ? containing(text) : undefined };
  const scan = useScan(topic.name, search, isLive, [
    text,
    filter,
    key,
    before,
    partition,
    searches,
    topic.settings.topic_id,
  ]);
  useDecoding(scan.messages);
  const isSearch = text || filter || key || before || partition;
  return html`
    <${Card}>
      <${SearchForm} values=${[text, filter, key, before, partition]} onRepeat=${() => setSearches(searches + 1)}>
        <label><span>Contains</span><input name="text" defaultValue=${text} /></label>
        <label class="grow"><span>Filter</span>
          <input name="filter" defaultValue=${filter} spellcheck=${false} placeholder="json.total > 100" /></label>
        <label><span>Key</span><input name="key" defaultValue=${key} /></label>
        <label class="narrow"><span>Partition</span><input name="partition" type="number" min="0"
          max=${topic.settings.partitions - 1} defaultValue=${partition} /></label>
        <label class="time"><span>Before</span>
          <input name="before" type="datetime-local" defaultValue=${before} /></label>
        <button>Search</button>
        ${!before && html`<button type="button" class="live" aria-pressed=${isLive}
          onClick=${() => setQuery({ live: isLive ? "" : "1" })}>Live</button>`}
      <//>
      <${Table} columns=${COLUMNS} rows=${scan.messages} rowKey=${messageKey} empty=${emptyText(scan, isSearch
        ? "No message matches." : "The topic has no messages.")} />
      <${ScanStatus} scan=${scan} />
    <//>`;
}
