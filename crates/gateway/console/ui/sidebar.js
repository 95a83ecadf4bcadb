// The navigation, the search for a name or a message id, the caller and the theme.

import { credential, switchCredential } from "../api/client.js";
import { getSchedule } from "../api/schedules.js";
import { html, useEffect, useRef, useState } from "../preact.js";
import { address, href, navigate } from "../router.js";
import { can, canAny, identity } from "../state/caller.js";
import { cluster } from "../state/cluster.js";

const THEME = "quorate.theme";
const SUGGESTIONS_MAX = 12;
const MESSAGE_ID = /^[0-9a-hjkmnp-tv-z]{8,}$/i;
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

/** Applies the chosen theme, or else the system's. */
function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(THEME) ?? (prefersDark.matches ? "dark" : "light");
  dispatchEvent(new Event("themechange"));
}
applyTheme();
prefersDark.addEventListener("change", applyTheme);

/** @returns {[path: string, label: string, icon: string, isShown: boolean][]} Icons are SVG paths in a square of 16. */
const sections = () => [
  ["", "Overview", "M1 8h3l2-5 4 10 2-5h3", true],
  ["topics", "Topics", "M2 3.5h12M2 8h12M2 12.5h8", canAny("topics.get")],
  ["subscriptions", "Subscriptions", "M8 2v7M5 6l3 3 3-3M2 10v4h12v-4", canAny("subscriptions.get")],
  ["groups", "Consumer groups", "M2 3h5v4H2zM9 3h5v4H9zM4.5 7v3h7V7M8 10v4", canAny("subscriptions.get")],
  ["schedules", "Schedules", "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM8 5v3l2 2", canAny("subscriptions.get")],
  ["schemas", "Schemas", "M6 2H4v5L2 8l2 1v5h2M10 2h2v5l2 1-2 1v5h-2", canAny("topics.get")],
  ["flow", "Flow", "M1 8h4c3 0 2-5 5-5h5M5 8c3 0 2 5 5 5h5", canAny("subscriptions.get")],
  ["dead-letters", "Dead letters", "M2 3h12v10H2zM6 6l4 4M10 6l-4 4", canAny("topics.read")],
  ["sagas", "Sagas", "M1 13h5V8h4V3h5", canAny("topics.read")],
  ["transactions", "Transactions", "M2 5h12l-3-3M14 11H2l3 3", can("cluster.get") || canAny("topics.update")],
  ["nodes", "Nodes", "M2 2h12v5H2zM2 9h12v5H2zM5 4.5h1M5 11.5h1", can("cluster.get")],
  ["access", "Access", "M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2", true],
  ["audit", "Audit log", "M3 2h10v12H3zM6 6h4M6 9h4", can("audit.read")],
];

/**
 * Opens a name that the console hasn't loaded: a schedule or a message. Any other text is searched in a list.
 * @param {string} name
 * @param {string} [similar] the page that has names which contain it
 */
async function openUnlisted(name, similar) {
  if (await getSchedule(name).catch(() => undefined)) navigate("schedules", name);
  else if (!similar && MESSAGE_ID.test(name)) navigate("messages", name);
  else location.hash = `${href(similar ?? "topics")}?${new URLSearchParams({ q: name })}`;
}

/** Opens a topic, a subscription, a consumer group, a schema, a schedule or a message. The key `/` focuses it. */
function GoTo() {
  const input = useRef(/** @type {HTMLInputElement | null} */ (null));
  const [text, setText] = useState("");
  useEffect(() => {
    const onKey = (/** @type {KeyboardEvent} */ event) => {
      if (event.key !== "/" || /** @type {Element} */ (event.target).closest("input, textarea, select, dialog")) return;
      event.preventDefault();
      input.current?.focus();
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);
  const name = text.trim();
  const matching = (/** @type {Map<string, unknown>} */ all) =>
    name ? [...all.keys()].filter((it) => it.includes(name)) : [];
  const { topics, subscriptions, groups, schemas } = cluster;
  const byPage = Object.entries({ topics, subscriptions, groups, schemas });
  const found = byPage.map(([page, it]) => ({ page, names: matching(it) }));
  const onSubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    if (!name) return;
    const exact = found.find((it) => it.names.includes(name));
    if (exact) navigate(exact.page, name);
    else openUnlisted(name, found.find((it) => it.names.length > 0)?.page);
    setText("");
  };
  const onInput = (/** @type {{currentTarget: HTMLInputElement}} */ event) => setText(event.currentTarget.value);
  return html`
    <form role="search" onSubmit=${onSubmit}>
      <input ref=${input} name="goto" list="names" autocomplete="off" value=${text} onInput=${onInput}
        placeholder="Name or message id" aria-label="Go to a topic, subscription, group, schema, schedule or message"
        aria-keyshortcuts="/" />
      <datalist id="names">${found.flatMap((it) => it.names).slice(0, SUGGESTIONS_MAX).map((it) =>
        html`<option value=${it} />`)}</datalist>
    </form>`;
}

export function Sidebar() {
  const [isOpen, setOpen] = useState(false);
  const [section] = address().path;
  useEffect(() => setOpen(false), [location.hash]);
  const other = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  const switchTheme = () => {
    localStorage.setItem(THEME, other);
    applyTheme();
  };
  const links = sections().map(
    ([path, label, icon, isShown]) =>
      isShown &&
      html`
    <a href=${href(path)} aria-current=${path === section ? "page" : undefined}>
      <svg viewBox="0 0 16 16" aria-hidden="true"><path d=${icon} /></svg>${label}
    </a>`,
  );
  return html`
    <aside class=${isOpen ? "open" : ""}>
      <div class="brand">
        <img src="/console/icon.svg" alt="" width="30" height="30" />
        <div class="grow"><b>Quorate</b><small class="quiet">
          ${cluster.map && `${cluster.map.cluster} · node ${cluster.map.node_id}`}</small></div>
        <button class="menu" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>Menu</button>
      </div>
      <div class="panel">
        <${GoTo} />
        <nav aria-label="Pages">${links}</nav>
        <footer>
          ${identity.caller && html`<span class="quiet">${identity.caller}</span>`}
          ${credential() ? html`<button onClick=${() => switchCredential("")}>Sign out</button>`
            : html`<a class="button" href=${href("sign-in")}>Sign in</a>`}
          <button onClick=${switchTheme}>Use ${other} theme</button>
        </footer>
      </div>
    </aside>`;
}
