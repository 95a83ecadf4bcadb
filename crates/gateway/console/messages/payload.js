// Shows a message's data as JSON, by its schema, or as text, Protobuf fields or hex.

import { fetchBlob } from "../api/client.js";
import { size } from "../format.js";
import { html, useMemo, useState } from "../preact.js";
import { Action } from "../ui/dialog.js";
import { badge, code } from "../ui/parts.js";
import { bytesOf, hex, hexDump, protobufFields } from "./binary.js";
import { decodedOf, useDecoding } from "./decoding.js";
import { envelopeOf } from "./envelope.js";
import { isJson, layOut, readable } from "./json.js";

/** Larger data is cut off on the screen, and complete in the download. */
const SHOWN_BYTES_MAX = 256 * 1024;
const PREVIEW_LENGTH = 200;

/** This many characters of data hold any envelope's header and signature, and a preview. */
const START_LENGTH = 1024;

/** A browser holds a download in memory or in its cache. Larger ones are left to the command line. */
const BLOB_BYTES_MAX = 1024 ** 3;

/**
 * The size of the large payload that a message refers to, if it does.
 * @param {Json} message
 */
const blobSize = ({ attributes }) =>
  attributes["quorate.blob.id"] ? Number(attributes["quorate.blob.size"]) : undefined;

/**
 * Whether a message is a Kafka record with a null value.
 * @param {Json} message
 */
const isTombstone = ({ attributes, data, data_base64 }) =>
  attributes["quorate.null"] === "true" && !data && !data_base64;

/**
 * The start of a text. A table has too many to parse, so the first character decides whether it is JSON.
 * @param {string} text
 */
function startOf(text) {
  const start = text.slice(0, START_LENGTH);
  return [...(/^\s*[{["]/.test(start) ? readable(start) : start)].slice(0, PREVIEW_LENGTH).join("");
}

/**
 * The start of a message's data, for a table.
 * @param {Json} message
 */
export function preview(message) {
  if (isTombstone(message)) return badge("tombstone");
  const { data, data_base64 } = message;
  const start = bytesOf({ data: data?.slice(0, START_LENGTH), data_base64: data_base64?.slice(0, START_LENGTH) });
  const envelope = envelopeOf(start);
  if (envelope) {
    const body = envelope.body && startOf(new TextDecoder().decode(envelope.body));
    return [badge(envelope.isSealed ? "sealed" : "signed", "info"), " ", body ? code(body) : envelope.description];
  }
  const text = startOf(decodedOf(message)?.json || (data ?? hex(start.subarray(0, 48))));
  const blob = blobSize(message);
  return [blob !== undefined && [badge(`blob of ${size(blob)}`, "info"), " "], html`<code>${text}</code>`];
}

/** @param {{text: string}} props valid JSON */
export function JsonText({ text }) {
  const parts = useMemo(
    () => layOut(text).map((it) => (it.kind ? html`<span class=${it.kind}>${it.text}</span>` : it.text)),
    [text],
  );
  return html`<pre class="data" tabindex="0">${parts}</pre>`;
}

/**
 * The formats that fit the data, the best first.
 * @param {string | undefined} data
 * @param {Uint8Array} bytes
 * @param {import("./decoding.js").Decoded} [decoded]
 */
function formatsOf(data, bytes, decoded) {
  const isSmall = bytes.length <= SHOWN_BYTES_MAX;
  const shown = bytes.subarray(0, SHOWN_BYTES_MAX);
  /** @type {Map<string, () => View>} */
  const formats = new Map();
  if (decoded?.json) {
    formats.set(decoded.schema_type === "AVRO" ? "Avro" : "Protobuf", () => html`<${JsonText} text=${decoded.json} />`);
  }
  if (data !== undefined && isSmall && isJson(data)) formats.set("JSON", () => html`<${JsonText} text=${data} />`);
  const isBinary = data === undefined || /[^\P{Cc}\t\n\r]/u.test(data);
  const fields = isBinary && isSmall && protobufFields(bytes);
  if (fields) formats.set("Fields", () => html`<pre class="data" tabindex="0">${fields}</pre>`);
  if (data !== undefined)
    formats.set(
      "Text",
      () => html`<pre class="data" tabindex="0">${isSmall ? data : new TextDecoder().decode(shown)}</pre>`,
    );
  return formats.set("Hex", () => html`<pre class="data unwrapped" tabindex="0">${hexDump(shown)}</pre>`);
}

/**
 * @param {string} name
 * @param {Uint8Array | Blob} content
 */
function download(name, content) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  URL.revokeObjectURL(link.href);
}

/** @param {{message: Json}} props */
function BlobNotice({ message }) {
  const [id, bytes] = [message.message_id, blobSize(message)];
  if (bytes === undefined) return null;
  /** @type {import("../ui/dialog.js").Form} */
  const form = {
    title: "Download the blob",
    text: `It has ${size(bytes)}. \`quorate blob get ${id}\` also checks its SHA-256.`,
    submit: "Download",
    isStoppable: true,
    run: async (_values, { signal }) => download(`${id}.blob`, await fetchBlob(id, signal)),
  };
  return html`
    <div class="toolbar">
      <span class="grow">The payload is a blob of ${size(bytes)}.</span>
      ${bytes <= BLOB_BYTES_MAX ? html`<${Action} form=${() => form}>Download blob<//>`
        : code(`quorate blob get ${id}`)}
    </div>`;
}

/**
 * @param {Uint8Array} bytes
 * @returns {string | undefined} undefined unless they are UTF-8
 */
function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch {
    return undefined;
  }
}

/** @param {{message: Json}} props */
export function Payload({ message }) {
  const bytes = useMemo(() => bytesOf(message), [message.message_id]);
  const envelope = useMemo(() => envelopeOf(bytes), [bytes]);
  useDecoding(envelope ? [] : [message]);
  const decoded = decodedOf(message);
  const formats = useMemo(() => {
    if (envelope?.body) return formatsOf(textOf(envelope.body), envelope.body);
    return formatsOf(envelope ? undefined : message.data, bytes, decoded);
  }, [bytes, decoded]);
  const [chosen, setFormat] = useState("");
  const format = chosen || [...formats.keys()][0];
  const content = useMemo(() => formats.get(format)?.(), [formats, format]);
  if (isTombstone(message)) return html`<p class="empty">A tombstone: the value is null.</p>`;
  if (bytes.length === 0 && blobSize(message) !== undefined) return html`<${BlobNotice} message=${message} />`;
  const note = envelope
    ? [badge(envelope.isSealed ? "sealed" : "signed", "info"), ` The data is ${envelope.description}.`]
    : decoded &&
      (decoded.error
        ? `Not decoded by schema ${decoded.schema}: ${decoded.error}`
        : `Decoded by schema ${decoded.schema}, revision ${decoded.revision_id}.`);
  return html`
    <${BlobNotice} message=${message} />
    <div class="toolbar">
      <div class="segments" role="group" aria-label="Format">
        ${[...formats.keys()].map((name) =>
          html`<button aria-pressed=${name === format} onClick=${() => setFormat(name)}>${name}</button>`)}
      </div>
      <span class="quiet grow">${size(bytes.length)}
        ${bytes.length > SHOWN_BYTES_MAX && `, of which ${size(SHOWN_BYTES_MAX)} are shown`}</span>
      <button onClick=${() => download(`${message.message_id}.bin`, bytes)}>Download</button>
    </div>
    ${note && html`<p class="about-data quiet">${note}</p>`}
    ${content}`;
}
