// Draws line charts of metrics per round as SVG, at their size on the screen.

import { formatNumber } from "./dom.js";

const MARGIN = { right: 16, top: 10, bottom: 38 };
const CHAR_WIDTH = 7; // of a label, approximately
const LABEL_HEIGHT = 15;
const X_TICK_GAP = 80; // the minimum distance in pixels
const Y_TICK_GAP = 36;
const MAX_MARKERS = 40; // per curve
const MARK_KINDS = ["stage", "rollback"]; // each has a row of labels

function shape(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) {
    node.setAttribute(name, value);
  }
  node.append(...children);
  return node;
}

// Returns evenly spaced ticks, and a function that maps a value to a pixel. The axis spans all
// values, and ends at a tick if `isPadded`.
function makeAxis(values, [firstPixel, lastPixel], { tickGap, minStep, isPadded }) {
  const lowest = Math.min(...values);
  const highest = Math.max(...values);
  const numTicks = Math.max(2, Math.abs(lastPixel - firstPixel) / tickGap);
  // Labels have four digits, so closer ticks would look the same.
  const rough = Math.max((highest - lowest) / numTicks, Math.abs(highest) / 1000, minStep);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough);
  const first = Math.floor(lowest / step);
  const numSteps = Math.max(1, (isPadded ? Math.ceil(highest / step) : highest / step) - first);
  return {
    ticks: Array.from({ length: Math.floor(numSteps) + 1 }, (_, index) => (first + index) * step),
    pixelOf: (value) => firstPixel + ((value / step - first) / numSteps) * (lastPixel - firstPixel),
    firstPixel,
    lastPixel,
  };
}

function drawGrid(xAxis, yAxis) {
  const grid = shape("g", { class: "grid" });
  const [x1, x2] = [xAxis.firstPixel, xAxis.lastPixel];
  for (const tick of yAxis.ticks) {
    const y = yAxis.pixelOf(tick);
    grid.append(shape("line", { x1, x2, y1: y, y2: y }));
    grid.append(shape("text", { x: x1 - 6, y, class: "value" }, formatNumber(tick)));
  }
  const bottom = yAxis.firstPixel;
  for (const tick of xAxis.ticks) {
    grid.append(shape("text", { x: xAxis.pixelOf(tick), y: bottom + 13 }, formatNumber(tick)));
  }
  grid.append(shape("text", { x: (x1 + x2) / 2, y: bottom + 29 }, "round"));
  return grid;
}

// Draws a line where a stage begins, and a band over the rounds that a rollback has discarded.
function drawMarks(marks, xAxis, yAxis) {
  const freeFrom = new Map(); // by kind, the pixel at which the last label ends
  return marks.map(({ kind, label, rounds }) => {
    const [left, right] = rounds.map(xAxis.pixelOf);
    const [bottom, top] = [yAxis.firstPixel, yAxis.lastPixel];
    const verb = kind === "stage" ? "after" : "to";
    const mark = shape(
      "g",
      { class: `mark ${kind}` },
      shape("title", {}, `${label} ${verb} round ${rounds[0]}`),
      shape("rect", { x: left, y: top, width: right - left, height: bottom - top }),
      shape("line", { x1: right, x2: right, y1: top, y2: bottom }),
    );
    const width = label.length * CHAR_WIDTH;
    const x = Math.min(left + 4, xAxis.lastPixel - width);
    if (x >= (freeFrom.get(kind) ?? 0)) {
      const y = top + LABEL_HEIGHT * (MARK_KINDS.indexOf(kind) + 0.7);
      mark.append(shape("text", { x, y }, label));
      freeFrom.set(kind, x + width);
    }
    return mark;
  });
}

function drawCurve({ label, points, color }, xAxis, yAxis) {
  const pixels = points.map(([round, value]) => [xAxis.pixelOf(round), yAxis.pixelOf(value)]);
  const curve = shape("g", { class: "curve", fill: color });
  curve.append(shape("polyline", { points: pixels.join(" "), stroke: color }));
  const stride = Math.ceil(points.length / MAX_MARKERS);
  for (let index = points.length - 1; index >= 0; index -= stride) {
    const [round, value] = points[index];
    const [cx, cy] = pixels[index];
    const tooltip = shape("title", {}, `${label}, round ${round}: ${formatNumber(value)}`);
    curve.append(shape("circle", { cx, cy, r: 3.5 }, tooltip));
  }
  return curve;
}

// Each curve has a label, a colour, and at least one point of [round, value].
export function drawChart(title, curves, marks, width, height) {
  const points = curves.flatMap((curve) => curve.points);
  const rounds = [0, ...points.map(([round]) => round), ...marks.flatMap((mark) => mark.rounds)];
  const values = points.map(([, value]) => value);
  const yOptions = { tickGap: Y_TICK_GAP, minStep: 1e-12, isPadded: true };
  const yAxis = makeAxis(values, [height - MARGIN.bottom, MARGIN.top], yOptions);
  const left = 10 + CHAR_WIDTH * Math.max(...yAxis.ticks.map((tick) => formatNumber(tick).length));
  const xOptions = { tickGap: X_TICK_GAP, minStep: 1, isPadded: false };
  const xAxis = makeAxis(rounds, [left, width - MARGIN.right], xOptions);
  return shape(
    "svg",
    { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": title },
    drawGrid(xAxis, yAxis),
    ...drawMarks(marks, xAxis, yAxis),
    ...curves.map((curve) => drawCurve(curve, xAxis, yAxis)),
  );
}
