// Addresses of pages. The URL fragment holds the path and the query, such as `#/topics?q=orders`.

/** @param {...(string | number)} path */
export const href = (...path) => `#/${path.map(encodeURIComponent).join("/")}`;

/** @param {...(string | number)} path */
export function navigate(...path) {
  location.hash = href(...path);
}

/** The current address. */
export function address() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  return { path: path.split("/").map(decode), query: new URLSearchParams(query) };
}

/** @param {string} segment */
function decode(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/**
 * The current address with changed query parameters. Empty values are removed.
 * @param {Record<string, string>} changes
 */
export function hrefWith(changes) {
  const { path, query } = address();
  for (const [name, value] of Object.entries(changes)) {
    if (value) query.set(name, value);
    else query.delete(name);
  }
  return href(...path) + (String(query) ? `?${query}` : "");
}

/**
 * Changes query parameters without adding to the history.
 * @param {Record<string, string>} changes
 */
export function setQuery(changes) {
  history.replaceState(history.state, "", hrefWith(changes));
  dispatchEvent(new Event("hashchange"));
}
