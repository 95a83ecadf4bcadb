// Keys, grants, quotas and refused requests, as far as the caller may see them.

import { path, request } from "../api/client.js";
import { NONE, count, exactSize, parseSize, size, time } from "../format.js";
import { html } from "../preact.js";
import { ROLES, can, canAny, identity } from "../state/caller.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Header, Loading, Tabs, code, withCode } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { Listing, numeric, select } from "../ui/table.js";

/** @typedef {import("../ui/dialog.js").Form} Form */
/** @typedef {import("../ui/table.js").Column<Json>[]} Columns */

/** @type {Record<string, string>} */
const MODES = {
  ACCESS_MODE_OPEN:
    "The cluster is open: anybody who reaches it can do everything. `quorate access mode` changes that.",
  ACCESS_MODE_OBSERVED:
    "The cluster is observed: it serves every request, and lists those that a closed cluster would refuse.",
};

/** The limits of a quota, by their field. */
const LIMITS = Object.entries({
  in_bytes_per_second: "Bytes in per second",
  out_bytes_per_second: "Bytes out per second",
  requests_per_second: "Requests per second",
  connections: "Connections",
  storage_bytes: "Stored bytes",
  topics: "Topics",
  partitions: "Partitions",
  subscriptions: "Subscriptions",
  schemas: "Schemas",
});

/** @returns {Form} */
const createKey = () => ({
  title: "Create a key",
  text: "A new key may do nothing until it is granted a role. An existing name gets a second secret, for rotation.",
  fields: [{ name: "name", label: "Name", required: true }],
  submit: "Create",
  async run({ name }) {
    const { secret } = await request("access/keys", { body: { name: name.trim() } });
    return html`<p>Copy the secret now. It can't be shown again.</p><pre class="data secret">${secret}</pre>`;
  },
});

/**
 * @param {Json} key
 * @returns {Form}
 */
const revokeKey = ({ name, fingerprint }) => ({
  title: `Revoke a secret of ${name}`,
  text: `Requests with the secret ${fingerprint} fail from now on. It can't be undone.`,
  confirm: name,
  submit: "Revoke",
  danger: true,
  async run() {
    await request(path`access/keys/${name}`, { method: "DELETE", query: { fingerprint } });
  },
});

/**
 * @param {Json} access
 * @returns {Form}
 */
const grantRole = (access) => ({
  title: "Grant a role",
  fields: [
    {
      name: "caller",
      label: "Caller",
      required: true,
      hint: "Such as `key:billing`.",
      suggestions: access.keys.map((/** @type {Json} */ it) => `key:${it.name}`),
    },
    { name: "role", label: "Role", half: true, options: ROLES.map((it) => [it, it]) },
    { name: "pattern", label: "On", required: true, half: true, hint: "A name, `payments.*` or `*`." },
  ],
  submit: "Grant",
  async run(grant) {
    await request("access/grants", { body: grant });
  },
});

/**
 * @param {Json} grant
 * @returns {Form}
 */
const revokeRole = ({ caller, role, pattern }) => ({
  title: "Revoke a role",
  text: `${caller} loses the role ${role} on ${pattern}. Its subscriptions, routes and schedules stop if they need it.`,
  submit: "Revoke",
  danger: true,
  async run() {
    await request("access/grants", { method: "DELETE", query: { caller, role, pattern } });
  },
});

/**
 * @param {Json} quota
 * @returns {Form}
 */
const setQuota = (quota) => ({
  title: quota.scope ? `Quota of ${quota.scope}` : "Set a quota",
  text: "An empty field leaves a limit unchanged, and 0 removes it. Sizes look like `10 MiB`.",
  fields: [
    {
      name: "scope",
      label: "Scope",
      value: quota.scope,
      required: true,
      when: () => !quota.scope,
      hint: "A caller such as `key:billing`, or names such as `payments.*`.",
    },
    ...LIMITS.map(([name, label]) => {
      const limit = quota[name] || undefined;
      return name.includes("bytes")
        ? { name, label, half: true, value: exactSize(limit) }
        : { name, label, half: true, value: limit, type: "number" };
    }),
  ],
  submit: "Save",
  async run(values) {
    const limits = LIMITS.map(([name, label]) => [name, parseSize(label, values[name])]);
    await request("access/quotas", { body: { scope: values.scope.trim(), ...Object.fromEntries(limits) } });
  },
});

/**
 * @param {Columns} columns
 * @param {Json[]} rows
 * @param {string} noun
 * @param {(row: Json) => string} rowKey
 */
const listing = (columns, rows, noun, rowKey) => html`
  <${Card}><${Listing} selection=${select(columns, rows)} rowKey=${rowKey} noun=${noun}
    empty="There are no ${noun}s." /><//>`;

/**
 * @param {string} label
 * @param {(row: Json) => boolean} isAllowed
 * @param {(row: Json) => Form} form
 * @returns {Columns[0]}
 */
const actionColumn = (label, isAllowed, form) => ({
  title: "",
  style: "number",
  cell: (it) => isAllowed(it) && html`<${Action} style="small" form=${() => form(it)}>${label}<//>`,
});

/** @param {{access: Json}} props */
function Grants({ access }) {
  /** @type {Columns} */
  const columns = [
    { title: "Caller", value: (it) => it.caller, style: "name" },
    { title: "Role", value: (it) => it.role },
    { title: "On", value: (it) => it.pattern, cell: (it) => code(it.pattern) },
    actionColumn("Revoke", (it) => can("access.grant", it.pattern), revokeRole),
  ];
  const rowKey = (/** @type {Json} */ it) => `${it.caller} ${it.role} ${it.pattern}`;
  const grants = new Map([...identity.grants, ...access.grants].map((it) => [rowKey(it), it]));
  return listing(columns, [...grants.values()], "grant", rowKey);
}

/** @param {{access: Json}} props */
function Keys({ access }) {
  /** @type {Columns} */
  const columns = [
    { title: "Name", value: (it) => it.name, style: "name" },
    { title: "Fingerprint", value: (it) => it.fingerprint, cell: (it) => code(it.fingerprint) },
    { title: "Created", value: (it) => time(it.created_ms) },
    actionColumn("Revoke", (it) => can("access.grant", it.name), revokeKey),
  ];
  return listing(columns, access.keys, "key", (it) => it.fingerprint);
}

/** @param {{access: Json}} props */
function Quotas({ access }) {
  const rows = access.quotas.flatMap((/** @type {Json} */ quota, /** @type {number} */ index) =>
    LIMITS.filter(([field]) => quota[field]).map(([field, label]) => {
      return {
        quota,
        label,
        limit: quota[field],
        used: access.quota_use[index]?.[field] ?? 0,
        format: field.includes("bytes") ? size : count,
      };
    }),
  );
  /** @type {Columns} */
  const columns = [
    { title: "Scope", value: (it) => it.quota.scope, style: "name" },
    { title: "Resource", value: (it) => it.label },
    {
      title: "Usage",
      value: (it) => it.used / it.limit,
      cell: (it) => html`<progress value=${it.used} max=${it.limit} /> ${it.format(it.used)} of ${it.format(it.limit)}`,
    },
    actionColumn(
      "Edit",
      () => can("access.change"),
      (it) => setQuota(it.quota),
    ),
  ];
  return listing(columns, rows, "limit", (it) => `${it.quota.scope} ${it.label}`);
}

function Refusals() {
  const { data, error } = usePolled(() => request("access/refusals"));
  /** @type {Columns} */
  const columns = [
    { title: "Caller", value: (it) => it.caller || "no key", style: "name" },
    { title: "Missing permission", value: (it) => it.permission || "any key" },
    { title: "On", value: (it) => it.name || NONE, style: "clipped" },
    { title: "From", value: (it) => it.address },
    { title: "Last", value: (it) => time(it.last_ms) },
    numeric("Requests", (it) => it.count),
  ];
  return html`<${ErrorBox} error=${error} />
    ${data && listing(columns, data.refusals, "refusal", (it) => `${it.caller} ${it.permission} ${it.name}`)}`;
}

/** @param {{tab?: string}} props */
export function AccessPage({ tab = "" }) {
  const { data: access, error } = usePolled(() => request("access"));
  const views = { grants: Grants, keys: Keys, quotas: Quotas, refusals: Refusals };
  const tabs = Object.keys(views).slice(0, can("access.get") ? 4 : canAny("access.grant") ? 2 : 1);
  const current = /** @type {keyof typeof views} */ (tabs.includes(tab) ? tab : "grants");
  const mode = MODES[identity.mode];
  return html`
    <${Header} title="Access" about=${identity.caller ? `Signed in as ${identity.caller}` : "Not signed in"}>
      ${current === "grants" && access && canAny("access.grant") &&
        html`<${Action} style="primary" form=${() => grantRole(access)}>Grant a role<//>`}
      ${current === "keys" && canAny("access.grant") &&
        html`<${Action} style="primary" form=${createKey}>Create key<//>`}
      ${current === "quotas" && can("access.change") &&
        html`<${Action} style="primary" form=${() => setQuota({})}>Set a quota<//>`}
    <//>
    ${mode && html`<p class="notice warn">${withCode(mode)}</p>`}
    <${ErrorBox} error=${error} />
    <${Tabs} tabs=${tabs} current=${current} path=${["access"]} />
    ${access ? html`<${views[current]} access=${access} />` : !error && html`<${Loading} />`}`;
}
