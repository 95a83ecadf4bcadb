// Lays out JSON as text. Parsing it would round 64-bit numbers, reorder keys and drop duplicate keys.

/** Deeper levels aren't indented further, which limits the size of the layout. */
const INDENT_MAX = 32;

/** @param {string} text */
export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * @param {string} text valid JSON
 * @returns {string[]}
 */
const tokensOf = (text) => text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g) ?? [];

/** @param {string | undefined} token */
const opens = (token) => token === "{" || token === "[";

/** @param {string | undefined} token */
const closes = (token) => token === "}" || token === "]";

/**
 * Indents JSON. Only white space between tokens changes.
 * @param {string} text valid JSON
 * @returns {{text: string, kind?: "key" | "string" | "literal"}[]}
 */
export function layOut(text) {
  const tokens = tokensOf(text);
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  return tokens.map((token, index) => {
    if (opens(token)) {
      depth++;
      return { text: closes(tokens[index + 1]) ? token : token + newLine() };
    }
    if (closes(token)) {
      depth--;
      return { text: opens(tokens[index - 1]) ? token : newLine() + token };
    }
    if (token === ",") return { text: `,${newLine()}` };
    if (token === ":") return { text: ": " };
    return { text: token, kind: tokens[index + 1] === ":" ? "key" : token.startsWith('"') ? "string" : "literal" };
  });
}
