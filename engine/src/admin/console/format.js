// Formats numbers, times and record contents. Every function returns plain text.

const UNKNOWN = "–";
/** Maximum indentation of formatted JSON, which keeps the size of deeply nested input linear. */
const DEPTH_MAX = 20;

export const count = (value) => (value == null ? UNKNOWN : Math.round(value).toLocaleString("en"));
export const counted = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
const short = (value) => String(Number(value.toPrecision(3)));

function scaled(value, step, units) {
  if (value == null) return UNKNOWN;
  let unit = 0;
  for (; value >= step && unit < units.length - 1; unit++) value /= step;
  return (value >= 100 ? Math.round(value) : short(value)) + units[unit];
}

export const size = (bytes) => scaled(bytes, 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB"]);
export const compact = (value) => scaled(value, 1000, ["", "k", "M", "G"]);
export const latency = (seconds) => scaled(seconds == null ? null : seconds * 1e6, 1000, [" µs", " ms", " s"]);

export function duration(ms) {
  if (ms == null) return UNKNOWN;
  /** @type {[number, string][]} */
  const units = [
    [86400000, "d"],
    [3600000, "h"],
    [60000, "min"],
    [1000, "s"],
  ];
  const [length, unit] = units.find(([length]) => ms >= length) ?? [1, "ms"];
  return `${Number((ms / length).toFixed(1)).toLocaleString("en")} ${unit}`;
}

/** Returns a local time such as `2025-01-31 23:59:59.123`. A producer may have chosen any number. */
export function time(ms) {
  const offsetMs = new Date(Number(ms)).getTimezoneOffset() * 60000;
  const local = new Date(Number(ms) - offsetMs);
  if (Number(ms) < 0) return UNKNOWN;
  return local.getUTCFullYear() <= 9999 ? local.toISOString().slice(0, -1).replace("T", " ") : `${ms} ms`;
}

/** Writes ascending runs as ranges: `0–3, 7`. */
export function ranges(numbers) {
  const runs = [];
  for (const number of [...numbers].sort((a, b) => a - b)) {
    if (runs.at(-1)?.[1] === number - 1) runs.at(-1)[1] = number;
    else runs.push([number, number]);
  }
  return runs.map(([first, last]) => (first === last ? first : `${first}–${last}`)).join(", ");
}

/** Escapes the characters that reorder the text around them. */
export function visible(text) {
  return text.replace(/[\u202a-\u202e\u2066-\u2069]/g, (letter) => "\\u" + letter.charCodeAt(0).toString(16));
}

export const spacedHex = (hex) => hex.replace(/..(?!$)/g, "$& ");

export function hexDump(hex) {
  const printable = (pair) => (pair >= "20" && pair < "7f" ? String.fromCharCode(parseInt(pair, 16)) : ".");
  const address = (index) => (index * 16).toString(16).padStart(6, "0");
  const line = (row, index) => `${address(index)}  ${spacedHex(row).padEnd(47)}  ${row.replace(/../g, printable)}`;
  return (hex.match(/.{1,32}/g) ?? []).map(line).join("\n");
}

/**
 * Indents a JSON object or array, and returns it as pairs of kind and text, or null if it is anything else.
 * The tokens are copied from the input, because parsing would round big numbers and drop duplicate keys.
 */
export function jsonTokens(text) {
  try {
    if (!/^\s*[[{]/.test(text)) return null;
    JSON.parse(text);
  } catch {
    return null;
  }
  const tokens = text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g);
  let depth = 0;
  const newline = (step) => "\n" + "  ".repeat(Math.min((depth += step), DEPTH_MAX));
  return tokens.map((token, index) => {
    if (token === "{" || token === "[") return [null, token + newline(1)];
    if (token === "}" || token === "]") return [null, newline(-1) + token];
    if (token === ",") return [null, token + newline(0)];
    if (token === ":") return [null, ": "];
    if (token[0] === '"') return [tokens[index + 1] === ":" ? "key" : "string", token];
    return ["literal", token];
  });
}
