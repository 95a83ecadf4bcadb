// A search that is kept in the address.

import { html, useLayoutEffect, useRef } from "../preact.js";
import { hrefWith } from "../router.js";

/**
 * Each search is an entry of the browser's history. Fields are named after their query parameters.
 * @param {{values: string[], onRepeat: () => void, children: View}} props `values` are those of the fields in the
 *   address. `onRepeat` is called for a search that is the current one
 */
export function SearchForm({ values, onRepeat, children }) {
  const form = useRef(/** @type {HTMLFormElement | null} */ (null));
  // The fields follow the address, even if the user has typed in them.
  useLayoutEffect(() => form.current?.reset(), values);
  const onSubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const fields = [...new FormData(/** @type {HTMLFormElement} */ (event.currentTarget))];
    const target = hrefWith(Object.fromEntries(fields.map(([name, value]) => [name, String(value)])));
    if (target === hrefWith({})) onRepeat();
    else location.hash = target;
  };
  return html`<form ref=${form} class="toolbar search" onSubmit=${onSubmit}>${children}</form>`;
}
