// Shows a `Forecast` of the API. An absent one is unknown.

import { duration, secondsOf } from "../format.js";
import { html } from "../preact.js";

/** @param {Json | undefined} forecast */
function timeOf(forecast) {
  if (!forecast) return html`<span class="quiet">unknown</span>`;
  const seconds = secondsOf(forecast.time);
  if (seconds === undefined) return "not expected";
  return html`<span class=${forecast.warning ? "urgent" : ""}>${seconds ? duration(Math.ceil(seconds)) : "now"}</span>`;
}

/** @param {Json | undefined} forecast */
function windowOf(forecast) {
  const seconds = secondsOf(forecast?.window);
  return seconds ? `from the last ${duration(seconds)}` : "";
}

/**
 * @param {string} label
 * @param {Json | undefined} forecast
 * @returns {[string, View, View]}
 */
export const forecastTile = (label, forecast) => [
  label,
  timeOf(forecast),
  forecast ? windowOf(forecast) : "too few samples, or no answer",
];

/**
 * The broker counts a backlog of a few seconds as caught up, because it expects its consumers to take it.
 * @param {Json | undefined} forecast
 * @param {boolean} isUnattended whether messages are due, and nobody consumes them
 */
export const catchUpTile = (forecast, isUnattended) =>
  forecastTile("Caught up in", isUnattended && secondsOf(forecast?.time) === 0 ? {} : forecast);

/**
 * @template T
 * @param {string} title
 * @param {(row: T) => Json | undefined} forecastOf
 * @returns {import("./table.js").Column<T>}
 */
export const forecastColumn = (title, forecastOf) => ({
  title,
  value: (row) => secondsOf(forecastOf(row)?.time),
  cell: (row) => html`${timeOf(forecastOf(row))}<small class="quiet">${windowOf(forecastOf(row))}</small>`,
  style: "number",
});
