// Shows bytes as a hex dump, or as Protobuf fields without a schema.

/** Nested messages below this depth are shown as bytes. */
const DEPTH_MAX = 16;

/** @param {Json} message */
export function bytesOf(message) {
  if (message.data_base64 === undefined) return new TextEncoder().encode(message.data ?? "");
  return Uint8Array.from(atob(message.data_base64), (character) => character.charCodeAt(0));
}

/**
 * A message's data for a text area. That turns carriage returns into line feeds, and hides control characters, so such
 * data is edited as Base64.
 * @param {Json} message
 * @returns {{text: string, isBase64: boolean}}
 */
export function editable(message) {
  const { data } = message;
  if (data !== undefined && !/[^\P{Cc}\t\n]/u.test(data)) return { text: data, isBase64: false };
  return { text: btoa(Array.from(bytesOf(message), (it) => String.fromCharCode(it)).join("")), isBase64: true };
}

/** @param {Uint8Array} bytes */
export const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** @param {Uint8Array} bytes */
export function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = bytes.subarray(at, at + 16);
    const text = String.fromCharCode(...row.map((byte) => (byte >= 32 && byte < 127 ? byte : 46)));
    lines.push(`${at.toString(16).padStart(8, "0")}  ${hex(row).padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}

/**
 * Decodes the Protobuf wire format, as `protoc --decode_raw` does.
 * @param {Uint8Array} bytes
 * @returns {string | undefined} undefined if the bytes aren't a Protobuf message
 */
export function protobufFields(bytes, depth = 0) {
  let at = 0;
  const take = (/** @type {number} */ length) => {
    if (length > bytes.length - at) throw new RangeError("truncated field");
    at += length;
    return bytes.subarray(at - length, at);
  };
  const varint = () => {
    let value = 0n;
    for (let shift = 0n; shift < 70n; shift += 7n) {
      const [byte] = take(1);
      value |= BigInt(byte & 127) << shift;
      if (byte < 128) return value;
    }
    throw new RangeError("varint too long");
  };
  const fixed = (/** @type {number} */ length) => `0x${hex(take(length).slice().reverse()).replaceAll(" ", "")}`;
  /** @type {Record<number, () => string>} By wire type. */
  const readers = {
    0: () => String(varint()),
    1: () => fixed(8),
    2: () => lengthDelimited(take(Number(varint())), depth),
    5: () => fixed(4),
  };
  const lines = [];
  try {
    while (at < bytes.length) {
      const tag = varint();
      const read = readers[Number(tag & 7n)];
      if (!read || tag < 8n || tag >= 2n ** 32n) return undefined;
      lines.push(`${"  ".repeat(depth)}${tag >> 3n}: ${read()}`);
    }
  } catch {
    return undefined;
  }
  return lines.join("\n");
}

/**
 * Guesses whether a field is text, a nested message or bytes.
 * @param {Uint8Array} bytes
 * @param {number} depth
 */
function lengthDelimited(bytes, depth) {
  const text = new TextDecoder().decode(bytes);
  if (!/[\p{Cc}\ufffd]/u.test(text)) return JSON.stringify(text);
  const nested = depth < DEPTH_MAX ? protobufFields(bytes, depth + 1) : undefined;
  if (nested) return `{\n${nested}\n${"  ".repeat(depth)}}`;
  return text.includes("\ufffd") ? hex(bytes) : JSON.stringify(text);
}
