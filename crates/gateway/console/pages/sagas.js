// The sagas of a bus.

import { conditionOf, isSagaTopic, sagaPages, statusOf } from "../api/sagas.js";
import { NONE, count, time } from "../format.js";
import { html, useEffect, useRef, useState } from "../preact.js";
import { address, href, setQuery } from "../router.js";
import { can } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { Card, ErrorBox, Header, Tabs, badge, code } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Listing, select } from "../ui/table.js";

export const LEVELS = /** @type {const} */ ({
  stuck: "bad",
  running: "info",
  compensating: "warn",
  completed: "good",
  compensated: "",
});

/** Sagas in these conditions are listed however old they are. */
const UNFINISHED = ["stuck", "running", "compensating"];

/** How far back the other lists go, in milliseconds. */
const PERIODS = new Map([
  ["hour", 3_600_000],
  ["day", 86_400_000],
  ["unlimited", undefined],
]);

/** A list keeps this many sagas, the most recently changed ones. */
const SAGAS_MAX = 5000;

/** A refresh repeats this much of the previous one, because the clocks of the nodes and the browser may differ. */
const OVERLAP_MS = 60_000;

/** @param {Json} saga */
export const statusBadge = (saga) => badge(conditionOf(saga), LEVELS[conditionOf(saga)]);

/** @param {{name?: string}} props the bus's saga topic */
export function SagasPage({ name }) {
  const topics = [...cluster.topics.values()]
    .filter((it) => isSagaTopic(it.settings) && can("topics.read", it.name))
    .map((it) => it.name);
  const topic = name ?? topics[0];
  const { status = "", period = "hour" } = Object.fromEntries(address().query);
  const buttons = (/** @type {string} */ key, /** @type {string[]} */ values, /** @type {string} */ current) => html`
    <div class="segments" role="group" aria-label=${key}>
      ${values.map((it) => html`<button aria-pressed=${it === current}
        onClick=${() => setQuery({ [key]: it, page: "" })}>${it || "all"}</button>`)}
    </div>`;
  const list = html`
    <div class="toolbar">
      ${buttons("status", ["", ...Object.keys(LEVELS)], status)}
      ${!UNFINISHED.includes(status) &&
        html`<span class="quiet">Changed within</span>${buttons("period", [...PERIODS.keys()], period)}`}
    </div>
    <${SagaList} key=${[topic, status, period].join()} topic=${topic} status=${status}
      periodMs=${PERIODS.get(period)} />`;
  return html`
    <${Header} title="Sagas" about=${topic && `In ${topic}, the most recently changed first`} />
    ${topics.length > 1 && html`<${Tabs} tabs=${topics} current=${topic} path=${["sagas"]} />`}
    <${Card}>${topic ? list
      : html`<p class="empty">There are no sagas. A bus keeps them in its topic <code>BUS.sagas</code>.</p>`}<//>`;
}

/**
 * Lists the sagas in a condition, and then follows their changes.
 * @param {string} topic
 * @param {string} status empty for all
 * @param {number | undefined} periodMs
 */
function useSagas(topic, status, periodMs) {
  const [sagas, setSagas] = useState(/** @type {Json[]} */ ([]));
  const state = useRef({ known: /** @type {Json[]} */ ([]), listedAt: 0, isClosed: false }).current;
  useEffect(
    () => () => {
      state.isClosed = true;
    },
    [],
  );
  const { data: isLoaded, error } = usePolled(async () => {
    const [began, unfinished] = [Date.now(), UNFINISHED.includes(status)];
    const pages = state.listedAt
      ? sagaPages(topic, {}, state.listedAt - OVERLAP_MS)
      : sagaPages(topic, { unfinished }, unfinished || !periodMs ? undefined : began - periodMs);
    for await (const page of pages) {
      if (state.isClosed) break;
      const changed = page.map((it) => ({ ...it, changedMs: Date.parse(it.change_time) }));
      const all = [...new Map([...state.known, ...changed].map((it) => [it.id, it])).values()];
      const matching = all.filter((it) => ["", statusOf(it), conditionOf(it)].includes(status));
      state.known = matching.sort((one, other) => other.changedMs - one.changedMs).slice(0, SAGAS_MAX);
      setSagas(state.known);
    }
    state.listedAt = began;
    return true;
  });
  return { sagas, isLoaded, error };
}

/** @param {{topic: string, status: string, periodMs?: number}} props */
function SagaList({ topic, status, periodMs }) {
  const { sagas, isLoaded, error } = useSagas(topic, status, periodMs);
  /** @type {import("../ui/table.js").Column<Json>[]} */
  const columns = [
    {
      title: "Id",
      value: (it) => it.id,
      cell: (it) => html`<a href=${href("sagas", topic, it.id)}>${it.id}</a>`,
      style: "name",
    },
    { title: "Status", value: conditionOf, cell: statusBadge },
    { title: "Saga", value: (it) => it.name, style: "clipped" },
    { title: "Next step", value: (it) => it.next, cell: (it) => code(it.next) },
    { title: "Error", value: (it) => it.last_error || it.failure?.error || NONE, style: "clipped wide" },
    { title: "Changed", value: (it) => it.changedMs, cell: (it) => time(it.changedMs) },
  ];
  return html`
    <${ErrorBox} error=${error} />
    <${Listing} selection=${select(columns, sagas)} rowKey=${(/** @type {Json} */ it) => it.id} noun="saga"
      empty=${isLoaded ? "No saga matches." : "Searching…"} />
    ${!isLoaded && !error && html`<div class="pager"><progress aria-label="Search" /></div>`}
    ${sagas.length === SAGAS_MAX && html`<p class="notice warn">Only the last ${count(SAGAS_MAX)} are listed.
      ${" "}<code>quorate saga get</code> shows any saga.</p>`}`;
}
