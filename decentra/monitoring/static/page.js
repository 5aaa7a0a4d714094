// Shows a run's state, which the host sends as server-sent events. Names come from other people,
// so they are only ever inserted as text.
"use strict";

const LOSSES_INTERVAL_MS = 10000;
const BYTE_UNITS = [["GB", 1e9], ["MB", 1e6], ["kB", 1e3]];
const TRANSPARENT = "rgba(0,0,0,0)";

let isOver = false;

function element(id) {
  return document.getElementById(id);
}

function setText(id, text) {
  // Screen readers would read out a text that is set again, even if it is the same.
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

function headerCell(text, scope) {
  const cell = document.createElement("th");
  cell.textContent = text;
  cell.scope = scope;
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

function peerRow(peer) {
  const isTrainer = peer.role === "trainer";
  const state = peer.state || "connecting";
  const uploadLimit = peer.max_up ? ` (at most ${formatBytes(peer.max_up)}/s)` : "";
  const cells = [
    dataCell(peer.name),
    dataCell(peer.is_live ? state : "away"),
    dataCell(isTrainer ? formatCount(peer.num_steps) : "", "number"),
    dataCell(isTrainer ? formatCount(peer.tokens_per_s) : "", "number"),
    dataCell(peer.loss === null ? "" : peer.loss.toFixed(3), "number"),
    dataCell(formatBytes(peer.sent_bytes) + uploadLimit, "number"),
    dataCell(formatBytes(peer.received_bytes), "number"),
  ];
  return tableRow(cells, peer.is_live ? "" : "away");
}

function expertsRow(trainer, experts) {
  const trained = new Set(trainer.experts);
  const marks = experts.map((expert) => {
    return trained.has(expert) ? dataCell("\u2713", "own") : dataCell("");
  });
  return tableRow([headerCell(trainer.name, "row"), ...marks]);
}

function showExperts(peers, numExperts) {
  const trainers = peers.filter((peer) => peer.role === "trainer" && peer.is_live);
  const experts = [...Array(numExperts).keys()];
  const header = tableRow([dataCell(""), ...experts.map((expert) => headerCell(expert, "col"))]);
  const rows = trainers.map((trainer) => expertsRow(trainer, experts));
  element("experts").replaceChildren(header, ...rows);
  element("experts-section").hidden = numExperts < 2 || trainers.length === 0;
}

function showRun(run) {
  isOver = run.is_over;
  document.title = `${run.name}: decentra`;
  element("join").hidden = isOver;
  setText("name", run.name);
  setText("headline", run.headline);
  setText("waits", run.reason.charAt(0).toUpperCase() + run.reason.slice(1));
  setText("shares", run.shares);
  element("peers").replaceChildren(...run.peers.map(peerRow));
  showExperts(run.peers, run.num_experts);
}

function showHostAway() {
  if (!isOver) {
    setText(
      "headline",
      "The host does not answer. Peers keep training, and rounds resume when it is back.",
    );
  }
}

// Plotly interprets HTML tags in the names of traces.
function escapeHtml(text) {
  return text.replaceAll("&", "&amp;").replaceAll("<", "&lt;");
}

function lossTrace(label, curve, isShared, color) {
  return {
    name: escapeHtml(label),
    type: "scatter",
    mode: isShared ? "lines+markers" : "lines",
    x: curve.map(([timeS]) => new Date(1000 * timeS)),
    y: curve.map(([, loss]) => loss),
    line: isShared ? { width: 4, color } : { width: 1.5 },
  };
}

// Plotly modifies the objects that it gets, so each axis needs its own.
function axisLayout() {
  return { gridcolor: "rgba(128,128,128,0.25)", zeroline: false };
}

async function showLosses() {
  const response = await fetch("losses");
  const { curves, shared } = await response.json();
  const color = getComputedStyle(document.body).color;
  const traces = Object.entries(curves).map(([label, curve]) => {
    return lossTrace(label, curve, label === shared, color);
  });
  const layout = {
    paper_bgcolor: TRANSPARENT,
    plot_bgcolor: TRANSPARENT,
    font: { color },
    margin: { l: 45, r: 10, t: 10, b: 40 },
    xaxis: axisLayout(),
    yaxis: axisLayout(),
    showlegend: traces.length > 1,
    legend: { orientation: "h" },
    hovermode: "x unified",
  };
  Plotly.react("loss", traces, layout, { displayModeBar: false, responsive: true });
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
  showLosses();
  setInterval(showLosses, LOSSES_INTERVAL_MS);
  showInvite();
});
