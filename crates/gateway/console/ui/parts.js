// Small components that pages are built from.

import { RequestError, advice } from "../api/client.js";
import { NONE, count } from "../format.js";
import { html, useEffect } from "../preact.js";
import { href } from "../router.js";

/**
 * A link to a page. Its text is the last part of the path.
 * @param {...(string | number)} path
 */
export const link = (...path) => html`<a href=${href(...path)}>${path.at(-1)}</a>`;

/** @param {View[]} items */
export const joined = (items) =>
  items.length === 0 ? NONE : items.flatMap((item, index) => (index ? [", ", item] : [item]));

/**
 * @param {string} text
 * @param {"good" | "warn" | "bad" | "info" | ""} [level]
 */
export const badge = (text, level = "") => html`<span class="badge ${level}">${text}</span>`;

/** @param {View} text */
export const code = (text) => (text ? html`<code>${text}</code>` : NONE);

/**
 * Shows the parts between backticks as code.
 * @param {string} text
 */
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** @param {{title: string, parent?: [string, string], about?: View, children?: View}} props `children` are actions */
export function Header({ title, parent, about, children }) {
  useEffect(() => {
    document.title = `${title} · Quorate`;
  }, [title]);
  return html`
    <header class="page">
      <div class="grow">
        ${parent && html`<a class="parent" href=${parent[1]}>${parent[0]}</a>`}
        <h1>${title}</h1>
        ${about && html`<div class="quiet">${about}</div>`}
      </div>
      <div class="actions">${children}</div>
    </header>`;
}

/** @param {{title?: string, actions?: View, children: View}} props */
export function Card({ title, actions, children }) {
  return html`
    <section class="card">
      ${title && html`<header><h2 class="grow">${title}</h2><div class="actions">${actions}</div></header>`}
      ${children}
    </section>`;
}

/** @param {{tiles: [label: string, value: View, note?: View][]}} props */
export function Tiles({ tiles }) {
  return html`
    <dl class="tiles">
      ${tiles.map(([label, value, note]) =>
        html`<div><dt>${label}</dt><dd>${value}</dd>${note && html`<dd class="quiet">${note}</dd>`}</div>`)}
    </dl>`;
}

/**
 * Names with values. Rows that are false are left out.
 * @param {{rows: ([string, View] | false)[]}} props
 */
export function Facts({ rows }) {
  return html`
    <table class="facts">
      <tbody>${rows.map((row) => row && html`<tr><th scope="row">${row[0]}</th><td>${row[1]}</td></tr>`)}</tbody>
    </table>`;
}

/** @param {{tabs: string[], current: string, path: string[]}} props */
export function Tabs({ tabs, current, path }) {
  return html`
    <nav class="tabs" aria-label="Sections">
      ${tabs.map((tab) =>
        html`<a href=${href(...path, tab)} aria-current=${tab === current ? "page" : undefined}>${tab}</a>`)}
    </nav>`;
}

/** @param {{error: unknown, children?: View}} props */
export function ErrorBox({ error, children }) {
  if (!error) return null;
  const reason = error instanceof RequestError ? error.reason : "";
  return html`
    <div class="notice bad" role="alert">
      <strong>${error instanceof Error ? error.message : String(error)}</strong>
      ${reason && html`<div>${withCode(advice[reason] ?? "")} More: <code>quorate explain ${reason}</code></div>`}
      ${children}
    </div>`;
}

/** @typedef {import("../state/findings.js").Finding} Finding */

/** @param {Finding} finding */
const findingText = ({ text, link: target }) =>
  target && target !== location.hash ? html`<a href=${target}>${withCode(text)}</a>` : withCode(text);

/** @param {{finding: Finding, actionsOf?: (finding: Finding) => View}} props */
export function Notice({ finding, actionsOf }) {
  const { level, remedy, similar = [], omitted = 0 } = finding;
  return html`
    <div class="notice finding ${level}">
      <strong>${findingText(finding)}</strong>
      <span class="quiet">${withCode(remedy)}</span>
      ${actionsOf?.(finding)}
      ${similar.length > 0 && html`
        <details>
          <summary>${count(similar.length + omitted)} more of this kind</summary>
          <ul>${similar.map((it) => html`<li>${findingText(it)} ${actionsOf?.(it)}</li>`)}</ul>
        </details>`}
    </div>`;
}

export const Loading = () => html`<p class="empty">Loading…</p>`;
