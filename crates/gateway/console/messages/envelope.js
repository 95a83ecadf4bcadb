// Reads the header of an envelope, as docs/reference/envelope.md defines it. The console has no keys, so it can
// neither decrypt a message nor verify its signature.

const MAGIC = "QSE\x01";
const FLAGS = { sealed: 1, compressed: 2, signed: 4 };
const SIGNATURE_BYTES = 64;

/**
 * @typedef {object} Envelope
 * @property {boolean} isSealed
 * @property {string} description
 * @property {Uint8Array} [body] the data, unless it is encrypted or compressed
 */

/**
 * @param {Uint8Array} bytes
 * @returns {Envelope | undefined} undefined if the bytes aren't an envelope
 */
export function envelopeOf(bytes) {
  const text = (/** @type {number} */ from, /** @type {number} */ to) =>
    String.fromCharCode(...bytes.subarray(from, to));
  const flags = bytes[MAGIC.length];
  const [isSealed, isSigned] = [Boolean(flags & FLAGS.sealed), Boolean(flags & FLAGS.signed)];
  if (text(0, MAGIC.length) !== MAGIC || flags > 7 || !(isSealed || isSigned)) return undefined;
  let at = MAGIC.length + 1;
  const field = () => {
    const from = at + 1;
    at = from + bytes[at];
    return text(from, at);
  };
  const [key, signer] = [field(), field(), field()];
  if (!(at <= bytes.length)) return undefined;
  const parts = [isSealed && `encrypted with key ${key}`, isSigned && `signed by ${signer}, not verified`];
  const body = flags === FLAGS.signed ? bytes.subarray(at, -SIGNATURE_BYTES) : undefined;
  return { isSealed, description: parts.filter(Boolean).join("; "), body };
}
