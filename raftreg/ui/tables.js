// Tables with sortable columns. Long ones render only the rows near the viewport.

import { html, keyed } from "./render.js";

// Rows rendered above and below the viewport.
const OVERSCAN = 8;
const collator = new Intl.Collator("en", { numeric: true });

export const compare = (a, b) => (typeof a === "number" ? a - b : collator.compare(a, b));

/**
 * Keep rows sorted by one of `columns`, which are {id, label, class, by(row)}. Columns without `by` are not sortable.
 * While the user points at the table with that `id`, existing rows keep their places, so that a click hits the intended row.
 */
export function sortedRows({ id, columns, keyOf, initial, onSort }) {
  const isSortable = (wanted) => columns.some((column) => column.by && column.id === wanted?.replace(/^-/, ""));
  // A column ID, with a leading "-" for descending order.
  let order = initial.find(isSortable);
  let rows = [];
  let sorted = [];
  let isFrozen = false;

  function sort(items) {
    const sign = order[0] === "-" ? -1 : 1;
    const { by } = columns.find((column) => column.id === order.replace(/^-/, ""));
    return [...items].sort((a, b) => sign * compare(by(a), by(b)) || compare(keyOf(a), keyOf(b)));
  }

  function choose(column) {
    order = order === column.id ? `-${column.id}` : column.id;
    rows = sorted = sort(sorted);
    isFrozen = false;
    onSort(order);
  }

  const heading = (column) => html`
    <th scope="col" class=${column.class} aria-sort=${order === column.id ? "ascending" : order === `-${column.id}` ? "descending" : null}>
      ${column.by ? html`<button type="button" class="sort" .onclick=${() => choose(column)}>${column.label}</button>` : column.label}
    </th>`;

  return {
    set(items) {
      const places = new Map(rows.map((row, index) => [keyOf(row), index]));
      const place = (row) => places.get(keyOf(row)) ?? places.size;
      sorted = sort(items);
      rows = isInUse(id) ? [...sorted].sort((a, b) => place(a) - place(b)) : sorted;
      isFrozen = rows.some((row, index) => row !== sorted[index]);
    },
    get() {
      if (isFrozen && !isInUse(id)) {
        rows = sorted;
        isFrozen = false;
      }
      return rows;
    },
    isFrozen: () => isFrozen,
    header: () => html`<thead><tr>${columns.map(heading)}</tr></thead>`,
  };
}

/** Whether the pointer, the focus or a text selection is in the element. */
function isInUse(id) {
  const body = document.getElementById(id);
  if (!body) return false;
  const selection = window.getSelection();
  const hasSelection = selection && !selection.isCollapsed && body.contains(selection.anchorNode);
  return body.matches(":hover") || body.contains(document.activeElement) || hasSelection;
}

export const tableHeader = (labels) => html`<thead><tr>${labels.map((label) => html`<th scope="col">${label}</th>`)}</tr></thead>`;

/** A table that scrolls sideways on narrow screens. */
export const table = (label, header, rows) => html`
  <div class="scroll" tabindex="0" role="group" aria-label=${label}><table>${header}<tbody>${rows}</tbody></table></div>`;

/** A table whose last column has buttons. On narrow screens, each row becomes a list of labelled cells. */
export function stackingTable(label, columns, rows) {
  const labels = columns.map((column, index) => `--column-${index + 1}:${JSON.stringify(column)}`).join(";");
  return html`<div class="stacking" style=${labels}>${table(label, tableHeader(columns), rows)}</div>`;
}

/** A table of any length with rows of equal height. `draw(item)` returns a <tr>. */
export function virtualTable(id, header, items, keyOf, draw) {
  const style = getComputedStyle(document.documentElement);
  const height = parseFloat(style.getPropertyValue("--row")) * parseFloat(style.fontSize);
  const scrolled = -(document.getElementById(id)?.getBoundingClientRect().top ?? 0);
  const first = Math.min(Math.max(0, Math.floor(scrolled / height) - OVERSCAN), items.length);
  const last = Math.max(first, Math.min(items.length, Math.ceil((scrolled + window.innerHeight) / height) + OVERSCAN));
  const rows = items.slice(first, last).map((item) => keyed(keyOf(item), draw(item)));
  const spacers = `--above:${first * height}px;--below:${(items.length - last) * height}px`;
  return html`<table class="virtual">${header}<tbody id=${id} style=${spacers}>${rows}</tbody></table>`;
}
