// Shows the most important curve at full width, and the others on request.

import { drawChart } from "./chart.js";
import { capitalise, create, element, fetchJson, isolated, setChildren } from "./dom.js";

const COLORS = [
  "#3b78c4", "#e8821e", "#4c9a45", "#d9534f", "#a86fa0",
  "#4aa5a0", "#c9a227", "#e583a0", "#9c755f", "#8f8a86",
];
// These charts come first. Every other chart is titled with the name of its metric.
const LOSS_CAPTIONS = new Map([
  ["held_out_loss", ["Held-out loss", "On data that is never trained on. Lower is better."]],
  ["loss", ["Training loss", "On each peer's latest batches."]],
  ["forgetting", ["Forgetting", "The loss on a general text, minus that of the base model."]],
]);
const METRIC_TITLES = new Map([["grad_norm", "Gradient norm"]]);
const MIN_TWO_COLUMN_WIDTH = 560;
const MIN_WIDTH = 100; // A narrower chart has no room beside its axis.
const COLUMN_GAP = 16;

let charts = new Map(); // by metric, the points of each label
let run = null;

function legendItem({ label, color }) {
  const item = create("span", "", isolated(label));
  item.style.borderColor = color;
  return item;
}

function chartFigure(name, colorOf, width, height) {
  const metricTitle = METRIC_TITLES.get(name) ?? capitalise(name.replaceAll("_", " "));
  const [title, hint] = LOSS_CAPTIONS.get(name) ?? [metricTitle, ""];
  const unit = LOSS_CAPTIONS.has(name) ? create("span", "unit", run.loss_unit) : "";
  const caption = create("figcaption", "", create("h2", "", `${title} `, unit), hint);
  const curves = Object.entries(charts.get(name)).map(([label, points], _, all) => {
    return { label, points, color: all.length > 1 ? colorOf(label) : COLORS[0] };
  });
  const legend = create("p", "legend", ...(curves.length > 1 ? curves.map(legendItem) : []));
  return create("figure", "", caption, drawChart(title, curves, run.marks, width, height), legend);
}

function draw() {
  // A peer has the same colour in all charts.
  const labels = [...new Set([...charts.values()].flatMap(Object.keys))].sort();
  const colorOf = (label) => COLORS[labels.indexOf(label) % COLORS.length];
  const order = new Set([...LOSS_CAPTIONS.keys(), ...charts.keys()]);
  const [first, ...others] = [...order].filter((name) => Object.keys(charts.get(name) ?? {}).length);
  element("no-curves").hidden = first !== undefined;
  element("more-curves").hidden = others.length === 0;

  const width = element("main-chart").clientWidth;
  if (width < MIN_WIDTH) {
    return;
  }
  const isWide = width >= MIN_TWO_COLUMN_WIDTH;
  const main = first === undefined ? [] : [chartFigure(first, colorOf, width, isWide ? 250 : 210)];
  setChildren("main-chart", main);
  element("charts").classList.toggle("wide", isWide);
  const smallWidth = isWide ? (width - COLUMN_GAP) / 2 : width;
  const shown = element("more-curves").open ? others : [];
  setChildren("charts", shown.map((name) => chartFigure(name, colorOf, smallWidth, 190)));
}

export async function updateCurves(summary) {
  charts = new Map(Object.entries(await fetchJson("curves")));
  run = summary;
  draw();
}

element("more-curves").addEventListener("toggle", draw);
window.addEventListener("resize", draw);
