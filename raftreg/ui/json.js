// JSON without rounding: an integer that a Number cannot hold, such as the flags of a key, is a BigInt.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d+(?:\.\d+)?(?:[eE][-+]?\d+)?/g;
// A BigInt passes through the browser's JSON functions as a string with this prefix, which no input can predict.
const MARK = `bigint-${crypto.getRandomValues(new Uint32Array(4)).join("-")}:`;
const MARKED = new RegExp(`"${MARK}(-?\\d+)"`, "g");

const isLargeInteger = (token) => /^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token));

export function parseJson(text) {
  // This also validates the text, so that an error names its original position.
  const value = JSON.parse(text);
  if (!/(?:^|[\s:,[-])\d{16}/.test(text)) return value;
  const marked = text.replace(TOKEN, (token) => (isLargeInteger(token) ? `"${MARK}${token}"` : token));
  return JSON.parse(marked, (_, item) => (typeof item === "string" && item.startsWith(MARK) ? BigInt(item.slice(MARK.length)) : item));
}

export const toJson = (value, indent) =>
  JSON.stringify(value, (_, item) => (typeof item === "bigint" ? MARK + item : item), indent)?.replace(MARKED, "$1");
