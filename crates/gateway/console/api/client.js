// Requests to the HTTP API of the node that served the page.

/** A request fails after this time, so that a node that hangs can't stop the refresh. */
const TIMEOUT_MS = 30_000;

/** Browsers open six connections to a host. Bulk requests leave two for the user's actions. */
const CONCURRENCY = 4;

const CREDENTIAL = "quorate.credential";

/** The key or token. It is kept until the tab closes. */
export const credential = () => sessionStorage.getItem(CREDENTIAL) ?? "";

/**
 * Forgets all that the tab has stored for the previous caller, and reloads.
 * @param {string} secret empty to sign out
 */
export function switchCredential(secret) {
  sessionStorage.clear();
  if (secret) sessionStorage.setItem(CREDENTIAL, secret);
  location.reload();
}

/** A failed request. */
export class RequestError extends Error {
  /** @param {Json} error with `message`, and the `reason` and `metadata` of docs/reference/errors.md */
  constructor({ message, reason = "", metadata = {} }) {
    super(message);
    /** @type {string} */
    this.reason = reason;
    /** @type {Record<string, string>} */
    this.metadata = metadata;
  }
}

/**
 * @param {unknown} error
 * @param {string} reason
 */
export const hasReason = (error, reason) => error instanceof RequestError && error.reason === reason;

/**
 * A template tag that encodes the names in a path.
 * @param {TemplateStringsArray} parts
 * @param {...(string | number)} names
 */
export const path = (parts, ...names) => String.raw(parts, ...names.map(encodeURIComponent));

/**
 * Sends a GET request, or a POST request if there is a body.
 * @param {string} target relative to /v1/
 * @param {{method?: string, query?: Json, body?: Json, secret?: string, timeoutMs?: number}} [options]
 * @returns {Promise<Json>}
 */
export async function request(target, options = {}) {
  const { query, body, method = body ? "POST" : "GET", secret = credential(), timeoutMs = TIMEOUT_MS } = options;
  const headers = new Headers();
  if (secret) headers.set("authorization", `Bearer ${secret}`);
  if (body) headers.set("content-type", "application/json");
  const url = `/v1/${target}${query ? `?${new URLSearchParams(query)}` : ""}`;
  const abort = new AbortController();
  const timer = setTimeout(() => abort.abort(), timeoutMs);
  let response;
  let text;
  try {
    response = await fetch(url, { method, headers, body: body && JSON.stringify(body), signal: abort.signal });
    text = await response.text();
  } catch {
    const outcome = method === "GET" ? "" : " The request may have been carried out.";
    throw new RequestError({ message: `${location.host} doesn't answer.${outcome}` });
  } finally {
    clearTimeout(timer);
  }
  // A proxy may respond with an error page.
  const json = response.headers.get("content-type")?.includes("json") ? JSON.parse(text) : undefined;
  if (json && response.ok) return json;
  throw new RequestError(
    json?.error?.message ? json.error : { message: `${location.host} responded with status ${response.status}.` },
  );
}

/**
 * Downloads the large payload that a message refers to.
 * @param {string} id of the message
 * @param {AbortSignal} signal
 */
export async function fetchBlob(id, signal) {
  const headers = new Headers(credential() ? { authorization: `Bearer ${credential()}` } : {});
  const response = await fetch(path`/v1/messages/${id}/blob`, { headers, signal });
  if (response.ok) return response.blob();
  const json = await response.json().catch(() => undefined);
  throw new RequestError(json?.error ?? { message: `${location.host} responded with status ${response.status}.` });
}

/**
 * Fetches all pages of a list.
 * @param {"topics" | "subscriptions" | "schemas"} kind
 * @param {"" | ":summaries"} [verb]
 * @returns {Promise<Json[]>}
 */
export async function listAll(kind, verb = "") {
  const found = [];
  let token = "";
  do {
    const page = await request(kind + verb, { query: { page_size: 1000, page_token: token } });
    found.push(...page[kind]);
    token = page.next_page_token;
  } while (token);
  return found;
}

/**
 * Runs `work` for each item, a few at a time. After a failure, it starts no more, and waits for those that run.
 * @template T
 * @param {T[]} items
 * @param {(item: T) => Promise<unknown>} work
 */
export async function forEachLimited(items, work) {
  const queue = items.values();
  /** @type {unknown[]} */
  const errors = [];
  const worker = async () => {
    for (const item of queue) if (errors.length === 0) await work(item).catch((error) => errors.push(error));
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, worker));
  if (errors.length > 0) throw errors[0];
}

/**
 * Updates the fields that differ between two versions. Fails if the resource has changed since `etag`.
 * @param {string} target
 * @param {string} etag
 * @param {Json} before
 * @param {Json} after
 * @param {Record<string, boolean>} [query] further parameters of the request
 */
export async function update(target, etag, before, after, query = {}) {
  const changed = Object.keys(after).filter((field) => JSON.stringify(before[field]) !== JSON.stringify(after[field]));
  if (changed.length === 0) return;
  const mask = changed.map((field) => field.replace(/_(.)/g, (_, letter) => letter.toUpperCase())).join(",");
  const body = { etag, ...Object.fromEntries(changed.map((field) => [field, after[field]])) };
  await request(target, { method: "PATCH", query: { ...query, update_mask: mask }, body });
}

/** @param {number} ms */
export const delay = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** @type {Record<string, string>} Advice by error reason. */
export const advice = await fetch("/advice.json")
  .then((response) => response.json())
  .catch(() => ({}));

// The broker's advice is for the command line.
advice.UNAUTHENTICATED =
  "Sign in with the whole key or token. One that worked before was revoked or has expired: ask an administrator.";
