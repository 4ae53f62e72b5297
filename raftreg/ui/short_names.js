// Fits long names into a list, so that they stay distinguishable at any width and in any font.
//
// A long name takes two lines: its namespace or package, then the rest. Each line is split wherever the name begins to
// differ from another one in the list. The browser shortens each chunk at its end, so those places stay visible.

import { name } from "./components.js";
import { html } from "./render.js";
import { shownName } from "./text.js";

const LENGTH_MAX = 24;
// Characters before a difference that stay visible with it, if its word begins there.
const CONTEXT = 4;
const CHUNKS_MAX = 3; // per line
// The end of a Nacos group, a folder or a Java package.
const QUALIFIER = /^.*(?:--|\/|\.(?=[A-Z]))(?=.)/s;

const sortedLists = new WeakMap();

/** The position of the first name that is not less than `text`. */
function lowerBound(sorted, text) {
  let [low, high] = [0, sorted.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (sorted[middle] < text) low = middle + 1;
    else high = middle;
  }
  return low;
}

function commonLength(text, other = "") {
  let length = 0;
  while (length < text.length && text[length] === other[length]) length++;
  return length;
}

/** Return the positions at which a name first differs from the others, in ascending order. */
function differences(text, sorted) {
  const positions = [];
  let [before, after] = [lowerBound(sorted, text) - 1, lowerBound(sorted, `${text}\0`)];
  for (let limit = text.length + 1; ; ) {
    const position = Math.max(commonLength(text, sorted[before]), commonLength(text, sorted[after]));
    if (!position || position >= limit) return positions;
    positions.unshift(Math.min(position, text.length - 1));
    limit = position;
    const prefix = text.slice(0, position);
    [before, after] = [lowerBound(sorted, prefix) - 1, lowerBound(sorted, `${prefix}\uffff`)];
  }
}

/** Where the chunk with a difference begins: at its word if that is near, and never inside a surrogate pair. */
function chunkStart(text, position) {
  const word = /[\p{L}\p{N}]*$/u.exec(text.slice(Math.max(0, position - CONTEXT - 1), position))[0].length;
  const start = position - Math.min(word, CONTEXT);
  return /[\udc00-\udfff]/.test(text[start]) ? start - 1 : start;
}

function line(text, from, to, starts) {
  const inside = [...new Set(starts)].filter((start) => start > from && start < to);
  const bounds = [from, ...inside.slice(1 - CHUNKS_MAX), to];
  const chunk = (start, index) => {
    const content = text.slice(start, bounds[index + 1]);
    // A short chunk is no wider than its beginning and an ellipsis.
    return html`<span class=${content.length > 2 * CONTEXT + 2 ? "elastic" : null}>${shownName(content)}</span>`;
  };
  return html`<span>${bounds.slice(0, -1).map(chunk)}</span>`;
}

/** A link that shows one of `names`. Pass the same array for all rows, because it is sorted only once. */
export function rowLink(href, text, names, symbol) {
  if (text.length <= LENGTH_MAX) return html`<a class="row" href=${href}>${symbol}${name(text)}</a>`;
  if (!sortedLists.has(names)) sortedLists.set(names, names.filter((one) => one.length > LENGTH_MAX).sort());
  const starts = differences(text, sortedLists.get(names)).map((position) => chunkStart(text, position));
  const split = QUALIFIER.exec(text)?.[0].length ?? 0;
  return html`
    <a class="row" href=${href} title=${text} aria-label=${text}>${symbol}<bdi class="name short">${split > 0 && line(text, 0, split, starts)}${line(text, split, text.length, starts)}</bdi></a>`;
}
