// Pending transactions: half messages, and committed messages that aren't in their topics yet.

import { forEachLimited, path, request } from "../api/client.js";
import { NONE, count, counted, duration, secondsOf, size, some, sum } from "../format.js";
import { html } from "../preact.js";
import { can } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Header, badge } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Listing, numeric, select } from "../ui/table.js";

/** Without `cluster.get`, a caller can list only the transactions of its own topics, one topic at a time. */
async function load() {
  const topics = can("cluster.get") ? [""] : [...cluster.topics.keys()].filter((it) => can("topics.update", it));
  /** @type {Json[]} */
  const pages = [];
  await forEachLimited(topics, async (topic) => pages.push(await request("transactions", { query: { topic } })));
  /** @type {Json[]} */
  const transactions = pages
    .flatMap((it) => it.transactions)
    .sort((one, other) => Number.parseFloat(other.age) - Number.parseFloat(one.age));
  return {
    transactions,
    omitted: sum(pages, (it) => it.omitted),
    unavailable: sum(pages, (it) => it.unavailable_partitions),
  };
}

/**
 * @param {Json} transaction
 * @param {"Publish" | "Discard"} decision
 * @returns {import("../ui/dialog.js").Form}
 */
const decide = ({ handle, to, messages }, decision) => ({
  title: `${decision} the half message`,
  text: `This decides on ${counted(messages, "message")} to ${some(to)} for the producer. It can't be undone.`,
  submit: decision,
  danger: true,
  async run() {
    await request(path`transactions/${handle}:decide`, {
      body: { decision: `TRANSACTION_DECISION_${decision.toUpperCase()}` },
    });
  },
});

/** @param {Json} it */
function decisions(it) {
  if (!it.handle || !it.to.every((/** @type {string} */ to) => can("topics.publish", to.split("/")[0]))) return null;
  return html`
    <${Action} style="small" form=${() => decide(it, "Publish")}>Publish<//>
    <${Action} style="small danger" form=${() => decide(it, "Discard")}>Discard<//>`;
}

/** @type {import("../ui/table.js").Column<Json>[]} */
const COLUMNS = [
  {
    title: "State",
    value: (it) => (it.handle ? "half message" : "committed"),
    cell: (it) => (it.handle ? badge("half message", "info") : badge("committed", "warn")),
  },
  { title: "Id", value: (it) => it.transaction_id || NONE, style: "clipped" },
  { title: "Stored in", value: (it) => it.home, style: "clipped" },
  { title: "To", value: (it) => some(it.to), style: "clipped" },
  { title: "Waits for", value: (it) => it.waits_for, style: "phrase" },
  numeric("Messages", (it) => it.messages),
  numeric("Size", (it) => it.bytes, size),
  numeric("Age", (it) => secondsOf(it.age), duration),
  { title: "", cell: decisions, style: "pinned" },
];

export function TransactionsPage() {
  const { data, error } = usePolled(load);
  const rowKey = (/** @type {Json} */ it) => it.handle || `${it.home} ${it.to}`;
  return html`
    <${Header} title="Transactions"
      about="Half messages that wait for a decision, and committed messages that wait for their topic" />
    <${ErrorBox} error=${error} />
    ${data && data.unavailable > 0 && html`<p class="notice warn">
      The transactions of ${counted(data.unavailable, "unavailable partition")} are missing.</p>`}
    ${data && data.omitted > 0 &&
      html`<p class="notice warn">${count(data.omitted)} newer transactions aren't listed.</p>`}
    <${Card}>
      <${Listing} selection=${select(COLUMNS, data?.transactions ?? [])} rowKey=${rowKey} noun="transaction"
        empty=${data ? "No transaction is pending." : "Loading…"} />
    <//>`;
}
