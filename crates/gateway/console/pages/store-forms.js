// The forms that put and delete the values of a store.

import { hasReason } from "../api/client.js";
import { deleteValue, putValue } from "../api/stores.js";
import { editable } from "../messages/binary.js";
import { announceChange } from "../messages/results.js";
import { html } from "../preact.js";
import { code } from "../ui/parts.js";

/** @typedef {import("../ui/dialog.js").Form} Form */
/** @typedef {import("../ui/dialog.js").Field} Field */

/**
 * @param {Json} message
 * @returns {Field[]}
 */
function valueFields(message) {
  const { text, isBase64 } = editable(message);
  return [
    { name: "value", label: "Value", type: "textarea", rows: 8, value: text },
    {
      name: "encoding",
      label: "Encoding",
      value: isBase64 ? "value_base64" : "value",
      options: [
        ["value", "Text"],
        ["value_base64", "Base64"],
      ],
    },
  ];
}

/**
 * Makes the page load its values again after a change, or after a conflict has shown that they are stale.
 * @param {Promise<unknown>} change
 */
async function reloadingAfter(change) {
  try {
    await change;
  } catch (error) {
    if (hasReason(error, "VERSION_MISMATCH")) announceChange();
    throw error;
  }
  announceChange();
}

/**
 * @param {string} store
 * @returns {Form}
 */
export const putForm = (store) => ({
  title: `Put a value into ${store}`,
  fields: [
    { name: "key", label: "Key", required: true },
    ...valueFields({ data: "" }),
    {
      name: "expected",
      label: "If the key has a value",
      options: [
        ["none", "Keep it, and fail"],
        ["any", "Replace it"],
      ],
    },
  ],
  submit: "Put",
  async run(values) {
    const body = { [values.encoding]: values.value, expected_revision: values.expected };
    await reloadingAfter(putValue(store, values.key, body));
    return html`The key ${code(values.key)} has the new value.`;
  },
});

/**
 * @param {Json} message that set the value
 * @returns {Form}
 */
export const editForm = (message) => ({
  title: `Edit ${message.ordering_key}`,
  text: "Saving fails if the value has changed since the page loaded it.",
  fields: valueFields(message),
  submit: "Save",
  run({ value, encoding }) {
    const body = { [encoding]: value, expected_revision: message.message_id };
    return reloadingAfter(putValue(message.topic, message.ordering_key, body));
  },
});

/**
 * @param {Json} message that set the value
 * @returns {Form}
 */
export const deleteForm = ({ topic, ordering_key: key, message_id: revision }) => ({
  title: `Delete ${key}`,
  text: "This deletes the key's value, unless it has changed since the page loaded it. It can't be undone.",
  submit: "Delete",
  danger: true,
  run: () => reloadingAfter(deleteValue(topic, key, revision)),
});
