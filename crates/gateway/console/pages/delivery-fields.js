// The fields of a subscription's form for push and for the circuit breaker.

import { exactDuration } from "../format.js";
import { optionalNumber } from "./topic-forms.js";

/** @typedef {import("../ui/dialog.js").Field} Field */

/** @type {[string, string][]} */
export const PUSH_FORMATS = [
  ["PUSH_FORMAT_WRAPPED", "JSON, as Pub/Sub posts it"],
  ["PUSH_FORMAT_RAW", "The data alone"],
  ["PUSH_FORMAT_RAW_WITH_HEADERS", "The data, with attributes as headers"],
  ["PUSH_FORMAT_CLOUD_EVENT", "A CloudEvent"],
];

/**
 * @param {Json | undefined} push
 * @returns {Field[]}
 */
export function pushFields(push) {
  const when = (/** @type {Record<string, string>} */ values) => values.url.trim() !== "";
  const hint = push?.secret_fingerprint ? "Empty: unchanged." : "Signs the requests. Empty: no signature.";
  return [
    { name: "url", label: "Push URL", value: push?.url, hint: "Empty: consumers subscribe or pull." },
    {
      name: "format",
      label: "Push format",
      value: push?.format ?? PUSH_FORMATS[0][0],
      options: PUSH_FORMATS,
      half: true,
      when,
    },
    {
      name: "concurrency",
      label: "Concurrent requests",
      type: "number",
      value: push?.max_concurrency,
      half: true,
      when,
    },
    { name: "secret", label: "Push secret", type: "password", hint, when },
  ];
}

/** @param {Record<string, string>} values */
export function pushOf({ url, format, concurrency, secret }) {
  if (!url.trim()) return undefined;
  return { url: url.trim(), format, max_concurrency: optionalNumber(concurrency), secret: secret || undefined };
}

/**
 * @param {Json | undefined} breaker
 * @returns {Field[]}
 */
export function breakerFields(breaker) {
  const shared = { half: true, when: (/** @type {Record<string, string>} */ values) => values.breaker !== "" };
  const number = { ...shared, type: "number" };
  return [
    {
      name: "breaker",
      label: "Circuit breaker",
      value: breaker ? "on" : "",
      options: [
        ["", "None"],
        ["on", "Stop deliveries while most of them fail"],
      ],
    },
    { name: "percent", label: "Failures in percent", value: breaker?.failure_percent, hint: "Default: 50.", ...number },
    { name: "window", label: "Of the last messages", value: breaker?.window, hint: "Default: 20.", ...number },
    { name: "failures", label: "Fewest failures", value: breaker?.min_failures, hint: "Default: 5.", ...number },
    {
      name: "probe",
      label: "Probe every",
      value: exactDuration(breaker?.probe_interval),
      hint: "Default: `30s`.",
      ...shared,
    },
  ];
}

/** @param {Record<string, string>} values */
export function breakerOf({ breaker, percent, window, failures, probe }) {
  if (!breaker) return undefined;
  return {
    failure_percent: optionalNumber(percent),
    window: optionalNumber(window),
    min_failures: optionalNumber(failures),
    probe_interval: probe.trim() || undefined,
  };
}
