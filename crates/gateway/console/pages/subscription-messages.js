// A subscription's messages by state, and the form that cancels one. The selection is part of the address.

import { path, request } from "../api/client.js";
import { listByState, stateOf } from "../api/message-states.js";
import { isRedrive } from "../api/redrive.js";
import { counted } from "../format.js";
import { useDecoding } from "../messages/decoding.js";
import { preview } from "../messages/payload.js";
import { html, useEffect, useMemo, useState } from "../preact.js";
import { address, setQuery } from "../router.js";
import { can } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { Action } from "../ui/dialog.js";
import { STATE_COLUMN, STATE_LEVELS, attemptColumns, whyUnknown } from "../ui/message-status.js";
import { Card, ErrorBox } from "../ui/parts.js";
import { SearchForm } from "../ui/search-form.js";
import { Table } from "../ui/table.js";
import { PUBLISHED_COLUMN, messageKey } from "./topic-messages.js";

const CANCELLABLE = ["scheduled", "waiting", "retrying"];

/** Why a message in each state wasn't cancelled. */
const REFUSALS = new Map([
  ["running", "Too late: a consumer has the message. If that attempt fails, you can cancel the next."],
  ["done", "Too late: the message was acknowledged."],
  ["dead", "Too late: the message became a dead letter."],
  ["expired", "Not cancelled: the message has expired."],
]);

/**
 * Cancelling a dead letter in the subscription that holds it would mark it as redriven without delivering it.
 * @param {string} name of a subscription
 */
export const mayCancel = (name) =>
  can("subscriptions.consume", name) && !isRedrive({ name, topic: cluster.subscriptions.get(name)?.settings.topic });

/**
 * @param {string} subscription
 * @param {string} id of the message
 * @param {(status: Json) => void} [onStatus] gets the message's status after the request
 * @returns {import("../ui/dialog.js").Form}
 */
export const cancelMessage = (subscription, id, onStatus) => ({
  title: `Cancel message ${id}`,
  text: `It stays in the topic, but ${subscription} never delivers it, even after a seek. This can't be undone.`,
  submit: "Cancel message",
  dismiss: "Keep it",
  danger: true,
  async run() {
    const { cancelled, status } = await request(path`messages/${id}:cancel`, { body: { subscription } });
    onStatus?.(status);
    if (cancelled) return html`<p class="notice good">Cancelled in time: no further attempt begins.</p>`;
    const state = stateOf(status);
    if (state === "unknown") return html`<p class="notice warn">Not cancelled. ${whyUnknown(status)}</p>`;
    return html`<p class="notice warn">${REFUSALS.get(state) ?? `Not cancelled: the message is ${state}.`}</p>`;
  },
});

/** @type {import("../ui/table.js").Column<Json>[]} */
const COLUMNS = [
  PUBLISHED_COLUMN,
  STATE_COLUMN,
  { title: "Data", cell: preview, style: "clipped wide" },
  ...attemptColumns("clipped"),
];

/**
 * A list reads the topic, so it isn't polled.
 * @param {{selection: import("../api/message-states.js").Selection}} props
 */
function MessageList({ selection }) {
  const [{ messages, token, isLoading, error }, setList] = useState(
    /** @type {{messages: Json[], token: string, isLoading?: boolean, error?: unknown}} */ ({
      messages: [],
      token: "",
      isLoading: true,
    }),
  );
  const abort = useMemo(() => new AbortController(), []);
  const load = async () => {
    setList((it) => ({ ...it, isLoading: true }));
    try {
      const batch = await listByState(selection, token, abort.signal);
      setList((it) => ({ ...batch, messages: [...it.messages, ...batch.messages] }));
    } catch (failure) {
      setList((it) => ({ ...it, isLoading: false, error: failure }));
    }
  };
  useEffect(() => {
    load();
    return () => abort.abort();
  }, []);
  useDecoding(messages);
  const { subscription, state } = selection;
  const action = (/** @type {Json} */ { message_id: id, status: known }) => {
    const onStatus = (/** @type {Json} */ status) =>
      setList((list) => ({
        ...list,
        messages: list.messages.map((it) => (it.message_id === id ? { ...it, status } : it)),
      }));
    return (
      CANCELLABLE.includes(stateOf(known)) &&
      mayCancel(subscription) &&
      html`<${Action} style="small danger" form=${() => cancelMessage(subscription, id, onStatus)}>Cancel<//>`
    );
  };
  const none = state ? `No message is ${state}.` : "There are no messages.";
  const empty = token || error ? "Nothing found so far." : none;
  const order = selection.newestFirst ? "the newest first" : "by partition, the oldest first";
  return html`
    <${Table} columns=${[...COLUMNS, { title: "", cell: action, style: "buttons" }]} rows=${messages}
      rowKey=${messageKey} empty=${isLoading ? "Searching…" : empty} />
    <${ErrorBox} error=${error} />
    ${(messages.length > 0 || token) && html`
      <div class="pager">
        <span class="quiet">
          ${counted(messages.length, "message")}${token && " so far"}; ${order}</span>
        ${token && html`<button disabled=${isLoading} onClick=${load}>Continue the search</button>`}
      </div>`}`;
}

/** @param {{subscription: import("../state/resources.js").Subscription}} props */
export function SubscriptionMessages({ subscription: { name, settings } }) {
  const { query } = address();
  const [state, since] = [query.get("state") ?? "", query.get("since") ?? ""];
  const newestFirst = query.get("order") !== "oldest";
  const [loads, setLoads] = useState(0);
  if (!can("topics.read", settings.topic))
    return html`<${Card}><p class="empty">Seeing the messages needs the role reader on ${settings.topic}.</p><//>`;
  const selection = { topic: settings.topic, subscription: name, state, since, newestFirst };
  return html`
    <${Card}>
      <${SearchForm} values=${[since]} onRepeat=${() => setLoads(loads + 1)}>
        <div class="segments" role="group" aria-label="State">
          ${["", ...STATE_LEVELS.keys()].map((it) => html`<button type="button" aria-pressed=${it === state}
            onClick=${() => setQuery({ state: it })}>${it || "all"}</button>`)}
        </div>
        <div class="segments" role="group" aria-label="Order">
          <button type="button" aria-pressed=${newestFirst} onClick=${() => setQuery({ order: "" })}>newest</button>
          <button type="button" aria-pressed=${!newestFirst}
            onClick=${() => setQuery({ order: "oldest" })}>oldest</button>
        </div>
        <label class="time"><span>Published since</span>
          <input name="since" type="datetime-local" defaultValue=${since} /></label>
        <button>Load</button>
      <//>
      <${MessageList} key=${JSON.stringify([selection, loads])} selection=${selection} />
    <//>`;
}
