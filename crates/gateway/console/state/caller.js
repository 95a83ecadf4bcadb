// The signed-in caller and its permissions. The console uses them only to hide what the broker would refuse.

/** @type {{caller: string, mode: string, grants: Json[]}} The response of WhoAmI. */
export const identity = { caller: "", mode: "", grants: [] };

/** @type {Record<string, RegExp>} The permissions of each role, as in docs/operating/security.md. */
const PERMISSIONS = {
  publisher: /^topics\.(get|publish)$/,
  reader: /^topics\.(get|read)$/,
  subscriber: /^subscriptions\.(get|consume)$/,
  member: /^(topics\.(get|publish|read)|subscriptions\.(get|consume)|buses\.join)$/,
  viewer: /^(cluster|topics|subscriptions)\.get$/,
  owner: /^(topics\.|subscriptions\.|buses\.|access\.grant$)/,
  operator: /^(cluster\.(get|operate)|topics\.get|subscriptions\.get)$/,
  auditor: /^(audit\.read|access\.get)$/,
  admin: /./,
};

export const ROLES = Object.keys(PERMISSIONS);

/**
 * @param {string} pattern
 * @param {string} name
 */
const matches = (pattern, name) => (pattern.endsWith("*") ? name.startsWith(pattern.slice(0, -1)) : pattern === name);

/**
 * @param {string} permission
 * @param {(pattern: string) => boolean} covers
 */
function isAllowed(permission, covers) {
  // The audit log needs a grant in every mode.
  if (identity.mode !== "ACCESS_MODE_CLOSED" && permission !== "audit.read") return true;
  return identity.grants.some(({ role, pattern }) => PERMISSIONS[role]?.test(permission) && covers(pattern));
}

/**
 * @param {string} permission
 * @param {string} [name] absent for a cluster-wide permission
 */
export const can = (permission, name) =>
  isAllowed(permission, (pattern) => (name ? matches(pattern, name) : pattern === "*"));

/**
 * Whether the caller has a permission on any name.
 * @param {string} permission
 */
export const canAny = (permission) => isAllowed(permission, () => true);
