// Returns to the earlier scroll position after Back or Forward. The browser can't, because a page loads its rows later.

/** @type {Map<number, number>} By the id in the state of each entry of the history. */
const positions = new Map();

/** @type {number} */
let entry;

/** @type {number | undefined} The position to return to, once the page is long enough. */
let wanted;

function onNavigation() {
  if (history.state === null) history.replaceState(Math.random(), "");
  if (history.state === entry) return;
  positions.set(entry, scrollY);
  entry = history.state;
  wanted = positions.get(entry);
  requestAnimationFrame(restore);
}

function restore() {
  if (wanted !== undefined) scrollTo(0, wanted);
}

function stopRestoring() {
  wanted = undefined;
}

/** Must be called before pages are drawn, so that it sees the position of the page that is left. */
export function keepScrollPositions() {
  history.scrollRestoration = "manual";
  onNavigation();
  addEventListener("hashchange", onNavigation);
  new ResizeObserver(restore).observe(document.body);
  for (const input of ["wheel", "pointerdown", "keydown"]) addEventListener(input, stopRestoring);
}
