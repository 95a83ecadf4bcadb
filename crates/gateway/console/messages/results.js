// Runs a scan for a component, and shows its progress.

import { delay } from "../api/client.js";
import { count, some } from "../format.js";
import { html, useEffect, useMemo, useState } from "../preact.js";
import { ErrorBox } from "../ui/parts.js";
import { Scan } from "./scan.js";

/** Interval between checks for new messages in a live view, and for partitions that were unavailable. */
const FOLLOW_MS = 1000;

/** Makes the scans on the screen look for new messages. */
export const announceChange = () => dispatchEvent(new Event("messageschange"));

/**
 * @param {string} topic
 * @param {import("./scan.js").Search} search
 * @param {boolean} isLive whether new messages are added
 * @param {unknown[]} inputs the scan starts again when one changes
 */
export function useScan(topic, search, isLive, inputs) {
  const [, redraw] = useState({});
  const scan = useMemo(() => new Scan(topic, search, () => redraw({})), [topic, ...inputs]);
  useEffect(() => {
    const follow = () => scan.follow();
    follow();
    addEventListener("messageschange", follow);
    return () => {
      removeEventListener("messageschange", follow);
      scan.stop();
    };
  }, [scan]);
  useEffect(() => {
    const abort = new AbortController();
    const follow = async () => {
      for (await delay(FOLLOW_MS); !abort.signal.aborted; await delay(FOLLOW_MS)) {
        if (!document.hidden && (isLive || scan.unavailable.length > 0)) await scan.follow();
      }
    };
    follow();
    return () => abort.abort();
  }, [scan, isLive]);
  return scan;
}

/**
 * The text of a table without rows.
 * @param {Scan} scan
 * @param {string} text
 */
export function emptyText(scan, text) {
  if (scan.error || scan.isStopped) return "Nothing found so far.";
  if (!scan.isLoaded || scan.isBusy) return "Searching…";
  return scan.unavailable.length > 0 ? "The messages are unknown while partitions are unavailable." : text;
}

/** @param {{scan: Scan}} props */
export function ScanStatus({ scan }) {
  const { read, total } = scan.progress();
  const more = scan.isStopped || scan.error ? "Continue the search" : "Show older";
  return html`
    <${ErrorBox} error=${scan.error} />
    ${scan.unavailable.length > 0 &&
      html`<p class="notice warn">Unavailable partitions are missing: ${some(scan.unavailable)}.</p>`}
    ${
      total > 0 &&
      html`
      <div class="pager">
        <span class="quiet">Read ${count(read)} of ${count(total)} messages</span>
        ${scan.isBusy && html`<progress aria-label="Search" value=${read} max=${total} />`}
        ${
          (scan.isBusy || scan.hasMore) &&
          html`
          <button onClick=${() => (scan.isBusy ? scan.stop() : scan.more())}>${scan.isBusy ? "Stop" : more}</button>`
        }
      </div>`
    }`;
}
