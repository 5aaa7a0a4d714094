// Shows a run's state, which the host sends as server-sent events. Names are untrusted,
// so they are always inserted as text, never as HTML.

import { drawChart, formatNumber } from "./chart.js";

const CURVES_INTERVAL_MS = 10000;
const BYTE_UNITS = [["GB", 1e9], ["MB", 1e6], ["kB", 1e3]];

const COLORS = [
  "#4e79a7", "#f28e2b", "#59a14f", "#e15759", "#b07aa1",
  "#76b7b2", "#edc948", "#ff9da7", "#9c755f", "#bab0ac",
];
// These charts come first. Every other chart is titled with the name of its metric.
const LOSS_CAPTIONS = new Map([
  ["held_out_loss", ["Held-out loss", "The shared model's loss on each peer's held-out data."]],
  ["forgetting", ["Forgetting", "The loss on a general text, minus that of the base model."]],
  ["loss", ["Training loss", "Measured on each peer's own data, so not comparable across peers."]],
]);

// Each column of the peers' table: its title, its class, and the text of a peer's cell.
const PEER_COLUMNS = [
  ["name", "", (peer) => peer.name],
  ["state", "", (peer) => (isOver ? "" : describeState(peer))],
  ["route", "", (peer) => peer.route ?? ""],
  ["rows", "number", (peer) => formatKnown(peer.num_rows, formatCount)],
  ["coverage", "number", (peer) => formatKnown(peer.coverage, formatPercent)],
  ["steps", "number", (peer) => (isTrainer(peer) ? formatCount(peer.num_steps) : "")],
  ["speed", "number", formatSpeed],
  ["sent", "number", formatUpload],
  ["received", "number", (peer) => formatBytes(peer.received_bytes)],
];

let isOver = false;
let lossUnit = "";
let countUnit = "";

function element(id) {
  return document.getElementById(id);
}

function setText(id, text) {
  // Screen readers announce text whenever it is set, even if it has not changed.
  if (element(id).textContent !== text) {
    element(id).textContent = text;
  }
}

function dataCell(text, className = "") {
  const cell = document.createElement("td");
  cell.textContent = text;
  cell.className = className;
  return cell;
}

function headerCell(text, scope, className = "") {
  const cell = document.createElement("th");
  cell.textContent = text;
  cell.scope = scope;
  cell.className = className;
  return cell;
}

function tableRow(cells, className = "") {
  const row = document.createElement("tr");
  row.className = className;
  row.append(...cells);
  return row;
}

function formatBytes(bytes) {
  for (const [unit, unitBytes] of BYTE_UNITS) {
    if (bytes >= unitBytes) {
      return `${(bytes / unitBytes).toPrecision(3)} ${unit}`;
    }
  }
  return `${bytes} B`;
}

function formatCount(count) {
  return Math.round(count).toLocaleString("en");
}

function formatLoss(loss) {
  return loss.toFixed(3);
}

function formatPercent(fraction) {
  return `${Math.round(100 * fraction)}%`;
}

function formatKnown(value, format) {
  return value === null ? "" : format(value);
}

function formatUpload(peer) {
  const limit = peer.max_up ? ` (at most ${formatBytes(peer.max_up)}/s)` : "";
  return formatBytes(peer.sent_bytes) + limit;
}

function isTrainer(peer) {
  return peer.role === "trainer";
}

function isTraining(peer) {
  return isTrainer(peer) && peer.is_live;
}

function tile(title, value, note = "") {
  const box = document.createElement("div");
  const [term, figure, detail] = ["dt", "dd", "dd"].map((tag) => document.createElement(tag));
  term.textContent = title;
  figure.textContent = value;
  figure.className = "value";
  detail.textContent = note;
  box.append(term, figure, detail);
  return box;
}

function showSummary(run) {
  const tiles = [];
  if (run.held_out_loss !== null) {
    const note = formatKnown(run.initial_held_out_loss, (loss) => `initially ${formatLoss(loss)}`);
    tiles.push(tile("Held-out loss", formatLoss(run.held_out_loss), note));
  }
  if (run.forgetting !== null) {
    const sign = run.forgetting >= 0 ? "+" : "";
    tiles.push(tile("Forgetting", sign + formatLoss(run.forgetting), "relative to the base model"));
  }
  tiles.push(
    tile("Rounds", formatCount(run.num_rounds)),
    tile("Trainers", formatCount(run.peers.filter(isTraining).length), "connected now"),
    tile("Trained on", formatCount(run.num_tokens), countUnit),
  );
  element("summary").replaceChildren(...tiles);
}

function peerRow(peer, columns) {
  const cells = columns.map(([, className, textOf]) => dataCell(textOf(peer), className));
  const row = tableRow(cells);
  row.classList.toggle("away", Boolean(peer.absence));
  return row;
}

function formatSpeed(peer) {
  return isTraining(peer) ? `${formatCount(peer.tokens_per_s)} ${countUnit}/s` : "";
}

function describeState(peer) {
  const absence = peer.absence === "away" ? "offline" : peer.absence;
  return peer.is_live ? peer.state || "connecting" : absence;
}

function metricColumn(name) {
  const isKnown = (peer) => Object.hasOwn(peer.metrics, name);
  return [name, "number", (peer) => (isKnown(peer) ? formatNumber(peer.metrics[name]) : "")];
}

function showPeers(peers, metrics) {
  const allColumns = [...PEER_COLUMNS, ...metrics.map(metricColumn)];
  const columns = allColumns.filter(([, , textOf]) => peers.some(textOf));
  const header = tableRow(columns.map(([title, className]) => headerCell(title, "col", className)));
  element("peers").replaceChildren(header, ...peers.map((peer) => peerRow(peer, columns)));
}

function resultRow([name, ...figures]) {
  return tableRow([headerCell(name, "row"), ...figures.map((text) => dataCell(text, "number"))]);
}

function showResult(result) {
  element("result-section").hidden = !result;
  if (!result) return;
  const [titles, ...rows] = result.table;
  const header = titles.map((title, index) => headerCell(title, "col", index ? "number" : ""));
  element("result").replaceChildren(tableRow(header), ...rows.map(resultRow));
  setText("choice", result.choice);
  setText("result-legend", result.legend);
  setText("result-warning", result.warning);
}

function expertsRow(trainer, experts) {
  const trained = new Set(trainer.experts);
  const marks = experts.map((expert) => {
    return trained.has(expert) ? dataCell("\u2713", "own") : dataCell("");
  });
  return tableRow([headerCell(trainer.name, "row"), ...marks], trainer.absence ? "away" : "");
}

function showExperts(peers, numExperts) {
  const trainers = peers.filter((peer) => isTrainer(peer) && peer.experts.length > 0);
  const experts = [...Array(numExperts).keys()];
  const header = tableRow([dataCell(""), ...experts.map((expert) => headerCell(expert, "col"))]);
  const rows = trainers.map((trainer) => expertsRow(trainer, experts));
  element("experts").replaceChildren(header, ...rows);
  element("experts-section").hidden = numExperts < 2 || trainers.length === 0;
}

function showRun(run) {
  isOver = run.is_over;
  countUnit = run.count_unit;
  document.title = `${run.name}: decentra`;
  element("join").hidden = isOver;
  setText("name", run.name);
  setText("headline", run.headline);
  element("progress").hidden = run.progress === null;
  element("bar").value = run.progress ?? 0;
  setText("time-left", run.time_left);
  setText("waits", run.reason.charAt(0).toUpperCase() + run.reason.slice(1));
  setText("mode", run.mode);
  setText("stages", run.stages);
  setText("traffic", run.traffic);
  setText("shares", run.shares);
  setText("warning", run.warning);
  element("warning").hidden = !run.warning;
  lossUnit = run.loss_unit;
  for (const unit of document.querySelectorAll(".unit")) {
    unit.textContent = lossUnit;
  }
  showSummary(run);
  // Coverage is undefined before the first round.
  const peers = run.peers.map((peer) => (run.num_rounds ? peer : { ...peer, coverage: null }));
  showResult(run.result);
  showPeers(peers, run.metrics);
  showExperts(run.peers, run.num_experts);
}

function showHostAway() {
  if (!isOver) {
    setText("headline", "The host is not responding. Rounds resume when it is back.");
  }
}

function create(tag, className, ...children) {
  const node = document.createElement(tag);
  node.className = className;
  node.append(...children);
  return node;
}

function chartFigure(name, pointsByLabel, colors) {
  const [title, hint] = LOSS_CAPTIONS.get(name) ?? [name, ""];
  const unit = LOSS_CAPTIONS.has(name) ? create("span", "unit", lossUnit) : "";
  const caption = create("figcaption", "", create("h3", "", `${title} `, unit), hint);
  const curves = Object.entries(pointsByLabel).map(([label, points]) => {
    return { label, points, color: colors.get(label) };
  });
  return create("figure", "", caption, drawChart(title, curves));
}

function legendItem([label, color]) {
  const item = create("span", "", label);
  item.style.borderColor = color;
  return item;
}

async function showCurves() {
  const response = await fetch("curves");
  const charts = new Map(Object.entries(await response.json()));
  // A peer has the same colour in all charts.
  const labels = [...new Set([...charts.values()].flatMap(Object.keys))].sort();
  const colors = new Map(labels.map((label, index) => [label, COLORS[index % COLORS.length]]));
  const order = new Set([...LOSS_CAPTIONS.keys(), ...charts.keys()]);
  const names = [...order].filter((name) => charts.has(name));
  const figures = names.map((name) => chartFigure(name, charts.get(name), colors));
  element("no-curves").hidden = names.length > 0;
  element("legend").replaceChildren(...[...colors].map(legendItem));
  element("charts").replaceChildren(...figures);
}

async function showInvite() {
  const response = await fetch("invite");
  const { invite, picture } = await response.json();
  element("invite-section").hidden = !invite;
  setText("invite", invite);
  if (picture) {
    element("picture").src = picture;
  }
}

const events = new EventSource("events");
events.onmessage = (event) => showRun(JSON.parse(event.data));
events.onerror = showHostAway;

window.addEventListener("load", () => {
  showCurves();
  setInterval(showCurves, CURVES_INTERVAL_MS);
  showInvite();
});
