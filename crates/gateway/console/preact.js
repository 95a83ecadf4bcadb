// Exports the vendored Preact and htm. With absolute paths, the type checker takes globals.d.ts for the minified files.

import * as hooks from "/console/vendor/preact/hooks.mjs";
import * as preact from "/console/vendor/preact/preact.mjs";
import { withoutReordering } from "./format.js";

export const { render } = preact;
export const { useEffect, useErrorBoundary, useLayoutEffect, useMemo, useRef, useState } = hooks;

/**
 * Clients choose data, keys, errors and the names of groups. None of them may reverse the text on a page.
 * @param {View} view
 * @returns {View}
 */
function inOrder(view) {
  if (typeof view === "string") return withoutReordering(view);
  return Array.isArray(view) ? view.map(inOrder) : view;
}

export const html = htm.bind((type, props, ...children) => preact.h(type, props, ...children.map(inOrder)));
