// Draws values over time as a line chart.

import { el } from "./dom.js";
import { time } from "./format.js";

const [WIDTH, HEIGHT, LEFT, TOP, BOTTOM] = [370, 150, 58, 8, 128];
const SPAN_MIN_MS = 60000;

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
  element.append(...children);
  return element;
}

/** Returns the smallest round number that is at least `peak`, in a unit that is a power of `base`. */
function axisTop(peak, base) {
  const unit = base ** Math.floor(Math.log(peak) / Math.log(base));
  return unit * [1, 2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600, base].find((step) => step * unit >= peak * 0.999);
}

/** Creates a chart of `series`, which maps each label to a field of the points. The axis reaches at least `least`. */
export function chart({ points, interval_ms }, { title, series, format, least, base = 1000 }) {
  const fields = Object.values(series);
  const end = points.at(-1)?.at_ms ?? Date.now();
  const start = Math.min(points[0]?.at_ms ?? end, end - SPAN_MIN_MS);
  const top = axisTop(Math.max(least, ...points.flatMap((point) => fields.map((field) => point[field]))), base);
  const x = (ms) => (LEFT + ((WIDTH - LEFT - 2) * (ms - start)) / (end - start)).toFixed(1);
  const y = (value) => (BOTTOM - ((BOTTOM - TOP) * value) / top).toFixed(1);
  const grid = [0, top / 2, top].flatMap((value) => [
    svg("line", { x1: LEFT, x2: WIDTH, y1: y(value), y2: y(value) }),
    svg("text", { x: LEFT - 6, y: y(value), dy: 4, "text-anchor": "end" }, value ? format(value) : "0"),
  ]);
  const times = [
    [start, "start"],
    [(start + end) / 2, "middle"],
    [end, "end"],
  ].map(([ms, anchor]) => svg("text", { x: x(ms), y: HEIGHT - 5, "text-anchor": anchor }, time(ms).slice(11, 19)));
  const curves = fields.flatMap((field, index) => {
    // An interval without requests has no latency, and interrupts the line.
    const runs = [];
    for (const point of points.filter((point) => point[field] != null)) {
      if (runs.at(-1)?.at(-1).at_ms === point.at_ms - interval_ms) runs.at(-1).push(point);
      else runs.push([point]);
    }
    const line = (run) => "M" + run.map((point) => `${x(point.at_ms)} ${y(point[field])}`).join("L") + "h0";
    const area = (run) => `${line(run)}V${BOTTOM}H${x(run[0].at_ms)}Z`;
    return [
      svg("path", { class: `area c${index}`, d: runs.map(area).join("") }),
      svg("path", { class: `curve c${index}`, d: runs.map(line).join("") }),
    ];
  });
  const legend = Object.entries(series).map(([label, field], index) =>
    el("span", el(`i.c${index}`), `${label} `, el("b", format(points.at(-1)?.[field]))),
  );
  return el(
    "div.card.chart",
    el("h2", title),
    el("div.legend", legend),
    svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": title }, ...grid, ...times, ...curves),
  );
}
