// One saga with its steps and history.

import { hasReason, path, request } from "../api/client.js";
import { SagaHistory, conditionOf, sagasPath, statusOf } from "../api/sagas.js";
import { counted, time } from "../format.js";
import { JsonText } from "../messages/payload.js";
import { html, useMemo } from "../preact.js";
import { href } from "../router.js";
import { can } from "../state/caller.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Header, Loading, badge } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Timeline } from "./message.js";
import { LEVELS, statusBadge } from "./sagas.js";

const HISTORY_MAX = 100;

/**
 * @param {Json} saga
 * @param {number} index
 * @param {Set<string>} seen the values of `next` so far
 * @returns {Parameters<typeof badge>}
 */
function stepState(saga, index, seen) {
  const { action, compensation } = saga.steps[index];
  const skips = (/** @type {Json} */ it) => it.skipped && it.step === `undo:${compensation}`;
  if (saga.next && index === saga.position) return [conditionOf(saga), LEVELS[conditionOf(saga)]];
  if (statusOf(saga) === "completed" || (saga.next && index < saga.position)) return ["done", "good"];
  if (seen.has(`undo:${compensation}`)) {
    return saga.interventions.some(skips) ? ["compensation skipped", "warn"] : ["undone", ""];
  }
  if (saga.failure?.action === action) return ["failed", "bad"];
  return seen.has(`do:${action}`) ? ["done", "good"] : ["not started", ""];
}

/**
 * Replaces each run of equal events by its last.
 * @param {SagaHistory["events"]} events
 */
function withoutRepeats(events) {
  let times = 0;
  return events.flatMap((it, index) => {
    const next = events[index + 1];
    times++;
    if (next?.kind === it.kind && next.detail === it.detail) return [];
    const detail = times > 1 ? `${it.detail} (${times} times)` : it.detail;
    times = 0;
    return [{ ...it, detail }];
  });
}

/**
 * @param {string} target the saga's path
 * @param {Json} saga
 * @param {"retry" | "skip"} verb
 * @returns {import("../ui/dialog.js").Form}
 */
const intervention = (target, { next, position }, verb) => ({
  title: `${verb === "skip" ? "Skip" : "Retry"} ${next}`,
  text:
    verb === "skip"
      ? "The saga continues as if this compensation had succeeded. It can't be undone."
      : "A worker tries the step now, without waiting for its backoff.",
  fields: [{ name: "reason", label: "Reason", required: true, hint: "It is stored with the saga." }],
  submit: verb === "skip" ? "Skip" : "Retry",
  danger: verb === "skip",
  isStoppable: true,
  async run({ reason }, { report, signal }) {
    while (!signal.aborted) {
      try {
        await request(`${target}:${verb}`, { body: { reason, step: next, position } });
        return;
      } catch (error) {
        // The broker has waited for the attempt before it responds so.
        if (!hasReason(error, "SAGA_BUSY")) throw error;
        report("Waiting for the running attempt…");
      }
    }
  },
});

/** @param {{name: string, id: string}} props */
export function SagaPage({ name: topic, id }) {
  const target = sagasPath(topic) + path`/${id}`;
  const history = useMemo(() => new SagaHistory(topic, id), []);
  const { data: saga, error } = usePolled(async () => {
    const response = await request(target);
    await history.read();
    return response.saga;
  });
  const parent = ["Sagas", href("sagas", topic)];
  if (!saga) {
    return html`<${Header} title=${id} parent=${parent} />
      ${error ? html`<${ErrorBox} error=${error} />` : html`<${Loading} />`}`;
  }
  const seen = new Set(history.events.map((it) => it.kind));
  const step = (/** @type {Json} */ { action, compensation }, /** @type {number} */ index) => {
    const failures = (saga.failures[`do:${action}`] ?? 0) + (saga.failures[`undo:${compensation}`] ?? 0);
    const notes = [
      compensation && `compensation: ${compensation}`,
      failures > 0 && counted(failures, "failed attempt"),
    ];
    return html`<li><strong>${action}</strong>${badge(...stepState(saga, index, seen))}<div class="quiet">
      ${notes.filter(Boolean).join(" · ")}</div></li>`;
  };
  const interventions = saga.interventions.map((/** @type {Json} */ it) => ({
    kind: it.skipped ? "skipped" : "retried",
    detail: `${it.step}: ${it.reason}`,
    time: Date.parse(it.time) - 1,
  }));
  const events = withoutRepeats([...history.events, ...interventions].sort((one, other) => one.time - other.time));
  const results = Object.entries(saga.results).map(([action, json]) => `${JSON.stringify(action)}:${json}`);
  const mayChange = Boolean(saga.next) && can("topics.publish", topic);
  const deadline = saga.deadline_time ? ` · deadline ${time(saga.deadline_time)}` : "";
  return html`
    <${Header} title=${id} parent=${parent}
      about=${[`${saga.name} · began ${time(saga.start_time)}${deadline}`, statusBadge(saga)]}>
      ${mayChange && html`<${Action} form=${() => intervention(target, saga, "retry")}>Retry<//>`}
      ${mayChange && statusOf(saga) === "compensating" &&
        html`<${Action} style="danger" form=${() => intervention(target, saga, "skip")}>Skip<//>`}
    <//>
    <${ErrorBox} error=${error} />
    ${saga.last_error && html`<p class="notice bad"><strong>${saga.next} fails:</strong> ${saga.last_error}</p>`}
    ${saga.failure && html`<p class="notice warn"><strong>
      ${`${saga.failure.action} failed:`}</strong> ${saga.failure.error}</p>`}
    <ol class="steps" aria-label="Steps">${saga.steps.map(step)}</ol>
    <div class="columns">
      <div class="stack">
        <${Card} title="Input"><${JsonText} text=${saga.input} /><//>
        <${Card} title="Results"><${JsonText} text=${`{${results.join()}}`} /><//>
      </div>
      <${Card} title=${events.length > HISTORY_MAX ? `The last ${HISTORY_MAX} events` : "History"}>
        <div class="trace"><${Timeline} events=${events.slice(-HISTORY_MAX)} /></div>
      <//>
    </div>`;
}
