// A diagram of how messages move through topics, subscriptions, consumer groups, routes and dead-letter topics.

import { count, rate } from "../format.js";
import { html } from "../preact.js";
import { address, href } from "../router.js";
import { cluster, deadLettersIn, isDeadLetterTopic, workingSubscriptions } from "../state/cluster.js";
import { describe } from "../state/figures.js";
import { useDiagnosis } from "../state/findings.js";
import { Card, Header } from "../ui/parts.js";
import { SearchBox } from "../ui/table.js";
import { connected, layOutGraph } from "./flow-layout.js";
import { GroupsWarning } from "./groups.js";

const BOXES_MAX = 80;
const NAME_LENGTH_MAX = 20;
/** A longer second line is condensed to fit its box. */
const DETAIL_LENGTH_MAX = 26;
const BOX = { width: 184, height: 52 };
const CELL = { width: 288, height: 68 };
const MARGIN = 16;

/** A wide diagram shrinks to this share of its size, and then scrolls. */
const SCALE_MIN = 0.7;

/** @typedef {{resource: {name: string}, kind: string, detail: string, link: string, level?: string}} Box */
/** @typedef {{from: string, to: string, perSecond?: number, isDead?: boolean}} Edge */
/** @typedef {{x: number, y: number}} Point */

/** @param {string} name */
const shortened = (name) =>
  name.length > NAME_LENGTH_MAX ? `${name.slice(0, 8)}…${name.slice(9 - NAME_LENGTH_MAX)}` : name;

/** @param {import("../state/findings.js").Finding[]} findings the most serious first */
function graph(findings) {
  const levels = new Map([...findings].reverse().map((it) => [it.link, it.level]));
  /** @type {Map<string, Box>} */
  const boxes = new Map();
  /** @type {Edge[]} */
  const edges = [];
  for (const topic of cluster.topics.values()) {
    const { name } = topic;
    const box =
      isDeadLetterTopic(topic)
        ? { kind: "dead", detail: `dead letters · ${describe(deadLettersIn(topic))}`, link: href("dead-letters", name) }
        : { kind: "topic", detail: `topic · ${describe(topic.rate, rate)}`, link: href("topics", name) };
    boxes.set(`topic ${name}`, { resource: topic, ...box });
  }
  for (const it of workingSubscriptions()) {
    const { name, topic, route, dead_letter_policy: dead } = it.settings;
    const [id, kind] = [`subscription ${name}`, route ? "route" : "subscription"];
    const { numbers, settings } = it;
    const label = settings.paused ? "paused · " : route ? "route · " : settings.push ? "push · " : "";
    const [detail, link] = [`${label}backlog ${describe(it.backlog)}`, href("subscriptions", name)];
    boxes.set(id, { resource: it, kind, detail, link, level: levels.get(link) });
    edges.push({ from: `topic ${topic}`, to: id, perSecond: it.figure("acknowledged_per_second").value });
    const routed = new Map(Object.entries(numbers?.routed_per_second ?? {}));
    const idle = numbers?.unavailable_partitions === 0 ? 0 : undefined;
    for (const to of route?.to ?? [])
      edges.push({ from: id, to: `topic ${to.topic}`, perSecond: routed.get(to.topic) ?? idle });
    const perSecond = it.figure("dead_lettered_per_second").value;
    if (dead) edges.push({ from: id, to: `topic ${dead.topic}`, perSecond, isDead: true });
  }
  for (const it of cluster.groups.values()) {
    const [id, link, detail] = [`group ${it.name}`, href("groups", it.name), `group · lag ${describe(it.backlog)}`];
    boxes.set(id, { resource: it, kind: "group", detail, link, level: levels.get(link) });
    for (const topic of it.status.topics) edges.push({ from: `topic ${topic}`, to: id });
  }
  // The caller may not be allowed to see both ends.
  return { boxes, edges: edges.filter((it) => boxes.has(it.from) && boxes.has(it.to)) };
}

/** @param {{edge: Edge, from: Point, to: Point, isOnlyInput: boolean}} props */
function Arrow({ edge: { perSecond, isDead }, from, to, isOnlyInput }) {
  const [x1, y1, x2, y2] = [from.x + BOX.width, from.y + BOX.height / 2, to.x - 2, to.y + BOX.height / 2];
  // The label needs a straight part that no other arrow shares.
  const [start, end] = isOnlyInput ? [x1, x2 - 56] : [x1 + 56, x2];
  const bend = Math.max(Math.abs(end - start) / 2, 24);
  const line = `M${x1} ${y1}H${start}C${start + bend} ${y1} ${end - bend} ${y2} ${end} ${y2}H${x2}`;
  return html`
    <g class="edge ${isDead ? "dead" : ""} ${perSecond ? "active" : ""}">
      <path d=${line} /><path class="tip" d="M${x2} ${y2}l-7-4v8z" />
      ${perSecond !== undefined &&
        html`<text x=${isOnlyInput ? x2 - 32 : x1 + 30} y=${(isOnlyInput ? y2 : y1) - 7}>${rate(perSecond)}</text>`}
    </g>`;
}

/** @param {{box: Box, at: Point}} props */
function BoxLink({
  box: {
    resource: { name },
    kind,
    detail,
    link,
    level = "",
  },
  at,
}) {
  return html`
    <a href=${link} class="box ${kind} ${level}" transform="translate(${at.x} ${at.y})">
      <title>${name}</title>
      <rect width=${BOX.width} height=${BOX.height} rx=${kind === "topic" || kind === "dead" ? 6 : 18} />
      <text x="14" y="22" class="title">${shortened(name)}</text>
      <text x="14" y="40" textLength=${detail.length > DETAIL_LENGTH_MAX ? BOX.width - 24 : undefined}
        lengthAdjust="spacingAndGlyphs">${detail}</text>
    </a>`;
}

export function FlowPage() {
  const all = graph(useDiagnosis().findings);
  const needle = (address().query.get("q") ?? "").trim().toLowerCase();
  const linked = new Set(all.edges.flatMap((it) => [it.from, it.to]));
  const seeds = [...all.boxes].filter(([, box]) => box.resource.name.toLowerCase().includes(needle)).map(([id]) => id);
  seeds.sort((one, other) => Number(linked.has(other)) - Number(linked.has(one)));
  const { ids, total } = connected(seeds, all.edges, BOXES_MAX);
  const edges = all.edges.filter((it) => ids.includes(it.from) && ids.includes(it.to));
  const cells = layOutGraph(ids, edges);
  const boxOf = (/** @type {string} */ id) => /** @type {Box} */ (all.boxes.get(id));
  const at = (/** @type {string} */ id) => ({
    x: MARGIN + (cells.get(id)?.column ?? 0) * CELL.width,
    y: MARGIN + (cells.get(id)?.row ?? 0) * CELL.height,
  });
  const [width, height] = [
    Math.max(...ids.map((id) => at(id).x)) + BOX.width + MARGIN,
    Math.max(...ids.map((id) => at(id).y)) + BOX.height + MARGIN,
  ];
  const arrow = (/** @type {Edge} */ it) => html`
    <${Arrow} edge=${it} from=${at(it.from)} to=${at(it.to)}
      isOnlyInput=${edges.every((other) => other === it || other.to !== it.to)} />`;
  return html`
    <${Header} title="Flow" about="Topics, subscriptions, groups, routes and dead letters, with messages per second" />
    <${GroupsWarning} />
    <${Card}>
      <div class="toolbar">
        <${SearchBox} label="Show what is connected to…" />
        ${total > ids.length && html`<span class="quiet">
          ${ids.length} of ${count(total)} are shown. Search for a name to see others.</span>`}
      </div>
      ${
        ids.length === 0
          ? html`<p class="empty">${needle ? "No name matches the search." : "There are no topics yet."}</p>`
          : html`
        <div class="scroll" tabindex="0">
          <svg class="flow" width=${width} height=${height} viewBox="0 0 ${width} ${height}"
            style=${{ minWidth: `${width * SCALE_MIN}px` }} role="group" aria-label="Flow of messages">
            <g>${edges.map(arrow)}</g>
            ${[...cells.keys()].map((id) => html`<${BoxLink} key=${id} box=${boxOf(id)} at=${at(id)} />`)}
          </svg>
        </div>`
      }
    <//>`;
}
