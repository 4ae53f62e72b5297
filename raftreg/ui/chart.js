// Time series charts. The SVG stretches with the page; axis labels are HTML and keep their size.

import { html, svg } from "./render.js";

const WIDTH = 1000;
const HEIGHT = 100;
// The length of the line for a value without neighbours.
const DASH = 4;
const GAP_MS = 5000;

/** Round up to 1, 2 or 5 times a power of ten. */
export function roundedUp(value) {
  if (!(value > 0)) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value * 0.999999);
}

/** Return the SVG path of points [time, value]. A missing value, or more than `gap` between two times, breaks the line. */
export function pathOf(points, { from, to, top, gap = Infinity }) {
  let path = "";
  let previous = null;
  for (const [time, value] of points) {
    if (value === null || value === undefined) {
      previous = null;
      continue;
    }
    const x = (((time - from) / (to - from)) * WIDTH).toFixed(1);
    const y = (HEIGHT - (Math.min(value, top) / top) * HEIGHT).toFixed(1);
    path += previous !== null && time - previous <= gap ? `L${x} ${y}` : `M${x} ${y}h0`;
    previous = time;
  }
  return path.replace(/h0(?=M|$)/g, `h${DASH}`);
}

/** Close each segment of a path down to the x axis. */
const areaOf = (path) => path.replace(/M([\d.]+)[^M]*/g, (segment, x) => `${segment}V${HEIGHT}H${x}Z`);

export function timeAxis(from, to, clock) {
  const [first, middle, last] = [from, (from + to) / 2, to].map(clock);
  const labels = new Set(middle === first || middle === last ? [first, last] : [first, middle, last]);
  return html`<div class="x-axis" aria-hidden="true">${[...labels].map((label) => html`<span>${label}</span>`)}</div>`;
}

/**
 * Draw `series`, a list of {colour, points, isDashed}, with a vertical line at each time in `marks`.
 * `cursor` is the time under the pointer or null, and `onCursor(time)` reports changes. `value` is the readout in the caption.
 */
export function lineChart({ title, value, legend, series, from, to, marks, cursor, onCursor, unit = "", number, clock, topMin = 0.1 }) {
  const top = roundedUp(Math.max(topMin, ...series.flatMap((line) => line.points.map((point) => point[1] ?? 0))));
  const x = (time) => (((time - from) / (to - from)) * WIDTH).toFixed(1);
  const vertical = (kind, time) => svg`<line class=${kind} x1=${x(time)} x2=${x(time)} y1="0" y2="100"></line>`;
  const track = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    onCursor(from + ((event.clientX - box.left) / box.width) * (to - from));
  };
  const draw = ({ colour, points, isDashed }) => {
    const path = pathOf(points, { from, to, top, gap: GAP_MS });
    return svg`<g class=${colour}><path class="area" d=${isDashed ? "" : areaOf(path)}></path><path class=${isDashed ? "line dashed" : "line"} d=${path}></path></g>`;
  };
  return html`
    <section class="card chart">
      <div class="card-header"><h2>${title}</h2><span class="readout">${cursor !== null && html`<span class="muted">${clock(cursor)}</span>`} ${value}</span></div>
      <div class="plot">
        <div class="y-axis" aria-hidden="true">${[top, top / 2, 0].map((tick) => html`<span>${number(tick)}${unit}</span>`)}</div>
        <svg viewBox=${`0 0 ${WIDTH} ${HEIGHT}`} preserveAspectRatio="none" role="img" aria-label=${`${title}: ${value}`} .onpointermove=${track} .onpointerleave=${() => onCursor(null)}>
          <path class="grid" d="M0 0H1000M0 50H1000M0 100H1000"></path>
          ${marks.map((time) => vertical("election", time))} ${series.map(draw)} ${cursor !== null && vertical("cursor", cursor)}
        </svg>
        ${timeAxis(from, to, clock)}
      </div>
      <div class="legend">${legend}</div>
    </section>`;
}
