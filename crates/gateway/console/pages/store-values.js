// The current values of a store: all keys, those with a prefix, or one. The search is part of the address.

import { hasReason } from "../api/client.js";
import { getValue, listValues } from "../api/stores.js";
import { counted, size, time } from "../format.js";
import { bytesOf } from "../messages/binary.js";
import { useDecoding } from "../messages/decoding.js";
import { Payload, preview } from "../messages/payload.js";
import { html, useEffect, useMemo, useState } from "../preact.js";
import { address, href } from "../router.js";
import { can } from "../state/caller.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Facts, Loading, code, link } from "../ui/parts.js";
import { SearchForm } from "../ui/search-form.js";
import { Table } from "../ui/table.js";
import { deleteForm, editForm } from "./store-forms.js";

const COLLATOR = new Intl.Collator("en", { numeric: true });

/** @param {Json} message */
const keyOf = (message) => message.ordering_key;

/**
 * @param {Json} message
 * @param {string} style
 */
const actionsOf = (message, style) =>
  can("topics.publish", message.topic) &&
  html`
    <${Action} style=${style} form=${() => editForm(message)}>Edit<//>
    <${Action} style="${style} danger" form=${() => deleteForm(message)}>Delete<//>`;

/** @param {Json} message */
function keyLink(message) {
  const query = new URLSearchParams({ key: keyOf(message) });
  return html`<a href="${href("topics", message.topic, "values")}?${query}">${keyOf(message)}</a>`;
}

/** @type {import("../ui/table.js").Column<Json>[]} */
const COLUMNS = [
  { title: "Key", cell: keyLink, style: "clipped" },
  { title: "Value", cell: preview, style: "clipped wide" },
  { title: "Size", cell: (it) => size(it.bytes), style: "number" },
  { title: "Changed", cell: (it) => time(it.publish_time) },
  { title: "", cell: (it) => actionsOf(it, "small"), style: "number" },
];

/**
 * A list reads the whole store, so it isn't polled.
 * @param {{store: string, prefix: string, version: number}} props a new `version` loads the list again
 */
function ValueList({ store, prefix, version }) {
  const [list, setList] = useState(
    /** @type {{values: Json[], token: string, isLoading?: boolean, error?: unknown}} */ ({
      values: [],
      token: "",
      isLoading: true,
    }),
  );
  const abort = useMemo(() => new AbortController(), [version]);
  const load = async (/** @type {Json[]} */ known, /** @type {string} */ start) => {
    setList((it) => ({ ...it, isLoading: true }));
    try {
      const { values, token } = await listValues(store, prefix, start, abort.signal);
      const measured = values.map((it) => ({ ...it, bytes: bytesOf(it).length }));
      // A key may be listed again after a change of leader.
      const all = [...new Map([...known, ...measured].map((it) => [keyOf(it), it])).values()];
      all.sort((one, other) => COLLATOR.compare(keyOf(one), keyOf(other)));
      if (!abort.signal.aborted) setList({ values: all, token });
    } catch (error) {
      if (!abort.signal.aborted) setList((it) => ({ ...it, isLoading: false, error }));
    }
  };
  useEffect(() => {
    load([], "");
    return () => abort.abort();
  }, [abort]);
  const { values, token, isLoading, error } = list;
  useDecoding(values);
  if (values.length === 0 && error) return html`<${ErrorBox} error=${error} />`;
  const none = prefix ? "No key has this prefix." : "The store has no values.";
  return html`
    <${Table} columns=${COLUMNS} rows=${values} rowKey=${keyOf} empty=${isLoading ? "Loading…" : none} />
    <${ErrorBox} error=${error} />
    ${values.length > 0 && html`
      <div class="pager">
        <span class="quiet">${counted(values.length, "key")}${token && " so far; others may sort between them"}</span>
        ${token && html`<button disabled=${isLoading} onClick=${() => load(values, token)}>Show more</button>`}
      </div>`}`;
}

/** @param {{store: string, name: string, version: number}} props `name` is the key */
function OneValue({ store, name, version }) {
  const [{ message, error }, setResult] = useState(/** @type {{message?: Json, error?: unknown}} */ ({}));
  useEffect(() => {
    const abort = new AbortController();
    getValue(store, name)
      .then(
        (found) => ({ message: found }),
        (failure) => ({ error: failure }),
      )
      .then((result) => abort.signal.aborted || setResult(result));
    return () => abort.abort();
  }, [version]);
  if (hasReason(error, "VALUE_NOT_FOUND")) return html`<p class="empty">The key has no value.</p>`;
  if (!message) return error ? html`<${ErrorBox} error=${error} />` : html`<${Loading} />`;
  const changes = `${href("topics", store, "messages")}?${new URLSearchParams({ key: name })}`;
  const rows = [
    ["Key", code(name)],
    ["Revision", link("messages", message.message_id)],
    ["Changed", time(message.publish_time, true)],
  ];
  return html`
    <${Facts} rows=${rows} />
    <${Payload} key=${message.message_id} message=${message} />
    <div class="pager"><a href=${changes}>Earlier values</a>${actionsOf(message, "")}</div>`;
}

/** @param {{topic: import("../state/resources.js").Topic}} props */
export function StoreValues({ topic: { name, settings } }) {
  const { prefix = "", key = "" } = Object.fromEntries(address().query);
  const [version, setVersion] = useState(0);
  const reload = () => setVersion((it) => it + 1);
  useEffect(() => {
    addEventListener("messageschange", reload);
    return () => removeEventListener("messageschange", reload);
  }, []);
  if (!can("topics.read", name))
    return html`<${Card}><p class="empty">Seeing the values needs the role reader on ${name}.</p><//>`;
  const search = JSON.stringify([settings.topic_id, prefix, key]);
  return html`
    <${Card}>
      <${SearchForm} values=${[prefix, key]} onRepeat=${reload}>
        <label><span>Prefix</span><input name="prefix" defaultValue=${prefix} spellcheck=${false} /></label>
        <label><span>Exact key</span><input name="key" defaultValue=${key} spellcheck=${false} /></label>
        <button>Load</button>
        ${(prefix || key) && html`<a class="button" href=${href("topics", name, "values")}>All keys</a>`}
      <//>
      ${key ? html`<${OneValue} key=${search} store=${name} name=${key} version=${version} />`
        : html`<${ValueList} key=${search} store=${name} prefix=${prefix} version=${version} />`}
    <//>`;
}
