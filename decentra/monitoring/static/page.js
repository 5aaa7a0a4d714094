"use strict";

const element = (id) => document.getElementById(id);
const LOSSES_EVERY_MS = 10000;

function cell(text, className = "") {
  const made = document.createElement("td");
  made.textContent = text;
  made.className = className;
  return made;
}

function size(bytes) {
  for (const [unit, scale] of [["GB", 1e9], ["MB", 1e6], ["kB", 1e3]]) {
    if (bytes >= scale) return `${(bytes / scale).toPrecision(3)} ${unit}`;
  }
  return `${bytes} B`;
}

function showPeers(peers) {
  element("peers").replaceChildren(...peers.map((one) => {
    const row = document.createElement("tr");
    row.className = one.is_live ? "" : "away";
    const isTrainer = one.role === "trainer";
    row.append(
      cell(one.name),
      cell(one.is_live ? one.state || "connecting" : "away"),
      cell(isTrainer ? one.num_steps.toLocaleString("en") : "", "number"),
      cell(isTrainer ? Math.round(one.tokens_per_s).toLocaleString("en") : "", "number"),
      cell(one.loss === null ? "" : one.loss.toFixed(3), "number"),
      cell(size(one.sent_bytes) + (one.max_up ? ` (at most ${size(one.max_up)}/s)` : ""), "number"),
      cell(size(one.received_bytes), "number"),
    );
    return row;
  }));
}

function showExperts(peers, numExperts) {
  const trainers = peers.filter((one) => one.role === "trainer" && one.is_live);
  element("experts-section").hidden = numExperts < 2 || !trainers.length;
  const head = document.createElement("tr");
  head.append(document.createElement("td"));
  for (let expert = 0; expert < numExperts; expert++) {
    const made = document.createElement("th");
    made.scope = "col";
    made.textContent = expert;
    head.append(made);
  }
  element("experts").replaceChildren(head, ...trainers.map((one) => {
    const row = document.createElement("tr");
    const own = new Set(one.experts);
    const name = document.createElement("th");
    name.scope = "row";
    name.textContent = one.name;
    row.append(name);
    for (let expert = 0; expert < numExperts; expert++) {
      row.append(own.has(expert) ? cell("\u2713", "own") : cell(""));
    }
    return row;
  }));
}

function say(id, text) {
  if (element(id).textContent !== text) element(id).textContent = text; // else screen readers would read it out again
}

let isOver = false;

function show(run) {
  document.title = `${run.name}: decentra`;
  element("join").hidden = isOver = run.is_over;
  say("name", run.name);
  say("headline", run.headline);
  say("waits", run.reason.charAt(0).toUpperCase() + run.reason.slice(1));
  say("shares", run.shares);
  showPeers(run.peers);
  showExperts(run.peers, run.num_experts);
}

const plain = (name) => name.replaceAll("&", "&amp;").replaceAll("<", "&lt;"); // Plotly reads tags in names

async function showLosses() {
  const { curves, shared } = await (await fetch("losses")).json();
  const style = getComputedStyle(document.body);
  const traces = Object.entries(curves).map(([name, curve]) => ({
    name: plain(name), type: "scatter", mode: name === shared ? "lines+markers" : "lines", x: curve.map((point) => new Date(1000 * point[0])), y: curve.map((point) => point[1]),
    line: name === shared ? { width: 4, color: style.color } : { width: 1.5 },
  }));
  const axis = () => ({ gridcolor: "rgba(128,128,128,0.25)", zeroline: false }); // Plotly writes into what it gets
  Plotly.react("loss", traces, {
    paper_bgcolor: "rgba(0,0,0,0)", plot_bgcolor: "rgba(0,0,0,0)", font: { color: style.color }, margin: { l: 45, r: 10, t: 10, b: 40 },
    xaxis: axis(), yaxis: axis(), showlegend: traces.length > 1, legend: { orientation: "h" }, hovermode: "x unified",
  }, { displayModeBar: false, responsive: true });
}

async function showInvite() {
  const { invite, picture } = await (await fetch("invite")).json();
  element("invite-section").hidden = !invite;
  say("invite", invite);
  if (picture) element("picture").src = picture;
}

const events = new EventSource("events");
events.onmessage = (event) => show(JSON.parse(event.data));
events.onerror = () => {
  if (!isOver) say("headline", "The host does not answer. Peers train on, and their work is merged when it is back.");
};
window.addEventListener("load", () => {
  showLosses();
  setInterval(showLosses, LOSSES_EVERY_MS);
  showInvite();
});
