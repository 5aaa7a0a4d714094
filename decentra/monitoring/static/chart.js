// Draws line charts of metrics per round as SVG.

const WIDTH = 480;
const HEIGHT = 220;
const MARGIN = { left: 72, right: 16, top: 10, bottom: 36 };
const NUM_TICKS = 5; // approximate number per axis
const MAX_MARKERS = 40; // per curve

export function formatNumber(value) {
  const rounded = Number(value.toPrecision(4));
  const isLong = rounded !== 0 && (Math.abs(rounded) < 1e-3 || Math.abs(rounded) >= 1e6);
  return isLong ? rounded.toExponential() : String(rounded);
}

function shape(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) {
    node.setAttribute(name, value);
  }
  node.append(...children);
  return node;
}

// Returns evenly spaced ticks that span all values, and a function that maps a value to a pixel.
function makeAxis(values, firstPixel, lastPixel, minStep) {
  const lowest = Math.min(...values);
  const highest = Math.max(...values);
  // Labels have four digits, so closer ticks would look the same.
  const rough = Math.max((highest - lowest) / NUM_TICKS, Math.abs(highest) / 1000, minStep);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough);
  const first = Math.floor(lowest / step);
  const numSteps = Math.max(1, Math.ceil(highest / step) - first);
  return {
    ticks: Array.from({ length: numSteps + 1 }, (_, index) => (first + index) * step),
    pixelOf: (value) => firstPixel + ((value / step - first) / numSteps) * (lastPixel - firstPixel),
  };
}

function drawGrid(xAxis, yAxis) {
  const grid = shape("g", { class: "grid" });
  for (const tick of yAxis.ticks) {
    const y = yAxis.pixelOf(tick);
    grid.append(shape("line", { x1: MARGIN.left, x2: WIDTH - MARGIN.right, y1: y, y2: y }));
    grid.append(shape("text", { x: MARGIN.left - 6, y, class: "value" }, formatNumber(tick)));
  }
  for (const tick of xAxis.ticks) {
    grid.append(shape("text", { x: xAxis.pixelOf(tick), y: HEIGHT - 22 }, formatNumber(tick)));
  }
  grid.append(shape("text", { x: (WIDTH + MARGIN.left) / 2, y: HEIGHT - 6 }, "round"));
  return grid;
}

function drawCurve({ label, points, color }, xAxis, yAxis) {
  const pixels = points.map(([round, value]) => [xAxis.pixelOf(round), yAxis.pixelOf(value)]);
  const curve = shape("g", { fill: color });
  curve.append(shape("polyline", { points: pixels.join(" "), stroke: color }));
  const stride = Math.ceil(points.length / MAX_MARKERS);
  for (let index = points.length - 1; index >= 0; index -= stride) {
    const [round, value] = points[index];
    const [cx, cy] = pixels[index];
    const tooltip = shape("title", {}, `${label}, round ${round}: ${formatNumber(value)}`);
    curve.append(shape("circle", { cx, cy, r: 2.5 }, tooltip));
  }
  return curve;
}

// Each curve has a label, a colour, and at least one point of [round, value].
export function drawChart(title, curves) {
  const points = curves.flatMap((curve) => curve.points);
  const rounds = points.map(([round]) => round);
  const values = points.map(([, value]) => value);
  const xAxis = makeAxis([0, ...rounds], MARGIN.left, WIDTH - MARGIN.right, 1);
  const yAxis = makeAxis(values, HEIGHT - MARGIN.bottom, MARGIN.top, 1e-12);
  return shape(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": title },
    drawGrid(xAxis, yAxis),
    ...curves.map((curve) => drawCurve(curve, xAxis, yAxis)),
  );
}
