// A schedule: its status, last run, next times, settings and message.

import { hasReason } from "../api/client.js";
import { getSchedule } from "../api/schedules.js";
import { NONE, count, time } from "../format.js";
import { Payload } from "../messages/payload.js";
import { html, useMemo } from "../preact.js";
import { href } from "../router.js";
import { can, identity } from "../state/caller.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Facts, Header, Loading, Tiles, code, link } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import {
  MISSED_POLICIES, NextTimes, Warnings, canOnSchedule, deleteSchedule, editSchedule, mayPut, pauseOrResumeSchedule,
  runSchedule, takeOverSchedule,
} from "./schedule-forms.js";
import { LastRun } from "./schedule-last-run.js";
import { lastOf, statusBadge, timingOf } from "./schedules.js";

/** @param {{schedule: Json}} props */
function Problem({ schedule: { name, topic, owner, status } }) {
  if (!status) return html`<p class="notice warn">The status is unknown: the partition's leader doesn't answer.</p>`;
  if (!status.problem) return null;
  // Only the text tells a revocation from other problems.
  const isStopped = status.problem.startsWith(`its owner ${owner} lacks `);
  return html`
    <div class="notice finding bad">
      <strong>It can't publish: ${status.problem}</strong>
      ${isStopped && mayPut(name, topic) &&
        html`<${Action} style="small" form=${() => takeOverSchedule(name)}>Take over<//>`}
    </div>`;
}

/** @param {{schedule: Json}} props */
function Settings({ schedule }) {
  const { name, topic, partition, start_time, message, missed, missed_limit: limit, owner, create_time } = schedule;
  const rows = [
    ["Topic", [link("topics", topic), `, partition ${partition}`]],
    ["Timing", timingOf(schedule)],
    Boolean(start_time) && ["Start", time(start_time)],
    ["Missed occurrences", [MISSED_POLICIES.find(([it]) => it === missed)?.[1], limit > 0 && ` of ${limit}`]],
    Boolean(message) && ["Ordering key", message.ordering_key || NONE],
    Boolean(message) && ["Priority", message.priority],
    ["Owner", code(owner)],
    ["Created", time(create_time)],
  ];
  const actions = html`
    ${!owner && message && identity.mode === "ACCESS_MODE_CLOSED" && mayPut(name, topic) &&
      html`<${Action} form=${() => takeOverSchedule(name)}>Take over<//>`}
    ${message && mayPut(name, topic) && html`<${Action} form=${() => editSchedule(schedule)}>Edit<//>`}
    ${(canOnSchedule("subscriptions.delete", name, topic) || can("topics.delete", topic)) &&
      html`<${Action} style="danger" form=${() => deleteSchedule(name)}>Delete<//>`}`;
  return html`<${Card} title="Settings" actions=${actions}><${Facts} rows=${rows} /><//>`;
}

/** @param {{schedule: Json}} props */
function Template({ schedule: { name, topic, message } }) {
  // A payload is decoded and drawn once, so a refresh must keep it unless it has changed.
  const content = JSON.stringify([topic, message?.data, message?.data_base64]);
  const shown = useMemo(() => ({ ...message, topic, message_id: name }), [content, Boolean(message)]);
  if (!message)
    return html`
      <${Card} title="Message"><p class="empty">Seeing the message needs the role reader on ${topic}.</p><//>`;
  const attributes = Object.keys(message.attributes).sort().map((key) => [key, code(message.attributes[key])]);
  return html`
    <${Card} title="Message"><${Payload} key=${content} message=${shown} /><//>
    ${attributes.length > 0 && html`<${Card} title="Attributes"><${Facts} rows=${attributes} /><//>`}`;
}

/** @param {Json} schedule */
function whyNoNextTimes({ paused, status }) {
  if (paused) return "None while it is paused.";
  return status?.problem ? "None while it can't publish." : "None.";
}

/** @param {{name: string}} props */
export function SchedulePage({ name }) {
  const { data: schedule, error } = usePolled(() => getSchedule(name));
  const parent = ["Schedules", href("schedules")];
  if (!schedule || hasReason(error, "RESOURCE_NOT_FOUND"))
    return html`
      <${Header} title=${name} parent=${parent} />
      ${error ? html`<${ErrorBox} error=${error} />` : html`<${Loading} />`}`;
  const { topic, paused, status, next_times: times } = schedule;
  const mayUpdate = canOnSchedule("subscriptions.update", name, topic);
  const tiles = [
    ["Published", count(status?.published_total), status?.last_planned_time && ["last for ", lastOf(schedule)]],
    ["Missed", count(status?.missed_total), "left out after downtime"],
    ["Skipped", count(status?.clock_skipped_total), "when the clocks were put forward"],
  ];
  return html`
    <${Header} title=${name} parent=${parent} about=${["Publishes to ", link("topics", topic), statusBadge(schedule)]}>
      ${mayUpdate && html`<${Action} style=${paused ? "primary" : ""}
        form=${() => pauseOrResumeSchedule(name, paused)}>${paused ? "Resume" : "Pause"}<//>`}
      ${mayUpdate && can("topics.publish", topic) && html`<${Action} form=${() => runSchedule(schedule)}>Run now<//>`}
    <//>
    <${ErrorBox} error=${error} />
    <${Problem} schedule=${schedule} />
    <${Warnings} schedule=${schedule} />
    <${Tiles} tiles=${tiles} />
    <${LastRun} schedule=${schedule} />
    <div class="columns">
      <div class="stack">
        <${Card} title="Next times">${times.length > 0
          ? html`<div class="trace"><${NextTimes} schedule=${schedule} /></div>`
          : html`<p class="empty">${whyNoNextTimes(schedule)}</p>`}<//>
        <${Settings} schedule=${schedule} />
      </div>
      <div class="stack"><${Template} schedule=${schedule} /></div>
    </div>`;
}
