// The list of schedules. There may be 10,000, so only the page on the screen is fetched.

import { request } from "../api/client.js";
import { NONE, counted, exactDuration, time } from "../format.js";
import { html, useRef } from "../preact.js";
import { address, href, navigate, setQuery } from "../router.js";
import { can, canAny } from "../state/caller.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Header, badge, code, link } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Table, numeric } from "../ui/table.js";
import { createSchedule } from "./schedule-forms.js";

const ROWS_PER_PAGE = 50;

/** @param {Json} schedule */
export function statusBadge({ paused, status, next_times }) {
  if (paused) return badge("paused", "warn");
  if (!status) return badge("unknown", "warn");
  if (status.problem) return badge("failing", "bad");
  // A mirror runs no schedule before its promotion.
  return next_times.length > 0 ? badge("active", "good") : badge("inactive");
}

/** @param {Json} schedule */
export const timingOf = ({ cron, time_zone, interval }) =>
  interval ? `every ${exactDuration(interval)}` : [code(cron), ` in ${time_zone}`];

/**
 * The planned time of the last occurrence, as a link to its message.
 * @param {Json} schedule
 */
export function lastOf({ topic, status }) {
  const { last_planned_time: planned, last_message_id: id } = status ?? {};
  if (!planned) return NONE;
  return id && can("topics.read", topic) ? html`<a href=${href("messages", id)}>${time(planned)}</a>` : time(planned);
}

/** @param {Json} schedule */
const timingCell = (schedule) => [
  timingOf(schedule),
  schedule.start_time && ` from ${time(schedule.start_time)}`,
  schedule.warnings?.length > 0 && html`<span title=${schedule.warnings.join("\n")}>${badge("warning", "warn")}</span>`,
];

/** @type {import("../ui/table.js").Column<Json>} Shown only if a schedule on the page has a problem. */
const PROBLEM_COLUMN = { title: "Problem", value: (it) => it.status?.problem || NONE, style: "folded" };

/** @type {import("../ui/table.js").Column<Json>[]} */
const COLUMNS = [
  { title: "Name", cell: (it) => link("schedules", it.name), style: "name folded" },
  { title: "Status", cell: statusBadge },
  PROBLEM_COLUMN,
  { title: "Next", value: ({ next_times: [next] }) => next && time(next), style: "folded-time" },
  { title: "Timing", cell: timingCell, style: "folded" },
  { title: "Topic", cell: (it) => link("topics", it.topic), style: "folded" },
  { title: "Last", cell: lastOf, style: "folded-time" },
  numeric("Published", (it) => it.status?.published_total),
];

/**
 * @param {{topic: string, token: string, earlier: Map<string, string>}} props `earlier` maps the token of each page
 *   that the user has turned to, to that of the page before
 */
function SchedulesOnPage({ topic, token, earlier }) {
  const query = { topic, page_size: ROWS_PER_PAGE, page_token: token };
  const { data, error } = usePolled(() => request("schedules", { query }));
  /** @type {Json[]} */
  const schedules = data?.schedules ?? [];
  const next = data?.next_page_token;
  const turnForward = () => {
    earlier.set(next, token);
    setQuery({ page: next });
  };
  const columns = COLUMNS.filter((column) => column !== PROBLEM_COLUMN || schedules.some((it) => it.status?.problem));
  const none = token ? "There are no further schedules." : "There are no schedules yet.";
  return html`
    <${ErrorBox} error=${error} />
    ${(data || !error) && html`<${Table} columns=${columns} rows=${schedules} empty=${data ? none : "Loading…"} />`}
    ${(token || next) && html`
      <div class="pager">
        <span class="quiet">${data && `${counted(schedules.length, "schedule")} on this page`}</span>
        <button disabled=${!token} onClick=${() => setQuery({ page: earlier.get(token) ?? "" })}>
          ${token && !earlier.has(token) ? "First" : "Previous"}</button>
        <button disabled=${!next} onClick=${turnForward}>Next</button>
      </div>`}`;
}

/** @param {{topic: string}} props empty for all topics */
function ScheduleList({ topic }) {
  const token = address().query.get("page") ?? "";
  const earlier = useRef(new Map()).current;
  return html`<${SchedulesOnPage} key="${topic} ${token}" topic=${topic} token=${token} earlier=${earlier} />`;
}

/** @param {{topic: import("../state/resources.js").Topic}} props */
export function TopicSchedules({ topic: { name } }) {
  const actions =
    canAny(name.endsWith(".tasks") ? "buses.join" : "subscriptions.create") &&
    can("topics.publish", name) &&
    html`<${Action} form=${() => createSchedule(name)}>Create schedule<//>`;
  return html`<${Card} title="Schedules" actions=${actions}><${ScheduleList} topic=${name} /><//>`;
}

export function SchedulesPage() {
  const onSubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const name = String(new FormData(/** @type {HTMLFormElement} */ (event.currentTarget)).get("schedule")).trim();
    if (name) navigate("schedules", name);
  };
  return html`
    <${Header} title="Schedules">${canAny("buses.join") && canAny("topics.publish") &&
      html`<${Action} style="primary" form=${() => createSchedule("")}>Create schedule<//>`}<//>
    <${Card}>
      <form class="toolbar" onSubmit=${onSubmit}>
        <input type="search" name="schedule" aria-label="Exact name of a schedule" placeholder="Exact name"
          spellcheck=${false} />
        <button>Open</button>
      </form>
      <${ScheduleList} topic="" />
    <//>`;
}
