// Shows the part of the page that only the organiser's URL provides.

import {
  capitalise, create, element, fetchJson, formatCount, formatKnown, formatNumber, headerCell,
  isolated, setChildren, setText,
} from "./dom.js";

const BYTE_UNITS = [["GB", 1e9], ["MB", 1e6], ["kB", 1e3]];

function formatBytes(bytes) {
  for (const [unit, unitBytes] of BYTE_UNITS) {
    if (bytes >= unitBytes) {
      return `${(bytes / unitBytes).toPrecision(3)} ${unit}`;
    }
  }
  return `${bytes} B`;
}

function formatPercent(fraction) {
  return `${Math.round(100 * fraction)}%`;
}

function formatUpload(peer) {
  const limit = peer.max_up ? ` (at most ${formatBytes(peer.max_up)}/s)` : "";
  return formatBytes(peer.sent_bytes) + limit;
}

function isTrainer(peer) {
  return peer.role === "trainer";
}

function describeState(peer) {
  const absence = peer.absence === "away" ? "offline" : peer.absence;
  return peer.is_live ? peer.state || "connecting" : absence;
}

// Each column of a table has its title, its class, and the text of a peer's cell.
function peerColumns(details, isOnline) {
  const formatSpeed = (peer) => `${formatCount(peer.tokens_per_s)} ${details.count_unit}/s`;
  // Coverage is undefined before the first round.
  const coverageOf = (peer) => (details.num_rounds ? peer.coverage : null);
  // After a restart, the host may have no counters of a peer that has left.
  const counter = (textOf) => (peer) => (peer.is_live || peer.received_bytes ? textOf(peer) : "");
  const ofTrainer = (textOf) => (peer) => (isTrainer(peer) ? textOf(peer) : "");
  const formatAccepted = (peer) => formatCount(peer.num_merged_tokens);
  return [
    ["standing", "", (peer) => peer.standing],
    ["state", "", (peer) => (details.is_over || !isOnline ? "" : describeState(peer))],
    ["route", "", (peer) => (isOnline && peer.route) || ""],
    ["rows", "number", (peer) => formatKnown(peer.num_rows, formatCount)],
    ["coverage", "number", (peer) => formatKnown(coverageOf(peer), formatPercent)],
    [`merged ${details.count_unit}`, "number", ofTrainer(formatAccepted)],
    ["steps", "number", ofTrainer(counter((peer) => formatCount(peer.num_steps)))],
    ["speed", "number", ofTrainer((peer) => (isOnline && peer.is_live ? formatSpeed(peer) : ""))],
    ["sent", "number", counter(formatUpload)],
    ["received", "number", counter((peer) => formatBytes(peer.received_bytes))],
  ];
}

function metricColumn(name) {
  const isKnown = (peer) => Object.hasOwn(peer.metrics, name);
  const textOf = (peer) => (isKnown(peer) ? formatNumber(peer.metrics[name]) : "");
  return [name.replaceAll("_", " "), "number", textOf];
}

function peerRow(peer, cells) {
  return create("tr", peer.absence ? "away" : "", headerCell(isolated(peer.name), "row"), ...cells);
}

// Omits empty columns and rows, and returns whether any are left.
function showTable(id, peers, allColumns) {
  const columns = allColumns.filter(([, , textOf]) => peers.some(textOf));
  const titles = columns.map(([title, className]) => headerCell(title, "col", className));
  const rows = peers
    .filter((peer) => columns.some(([, , textOf]) => textOf(peer)))
    .map((peer) => peerRow(peer, columns.map(([, name, textOf]) => create("td", name, textOf(peer)))));
  setChildren(id, [create("tr", "", headerCell("peer", "col"), ...titles), ...rows]);
  return rows.length > 0;
}

function showExperts(details) {
  // A peer that has left keeps its experts only if it owns them.
  const isListed = (peer) => peer.is_live || details.has_fixed_shares;
  const trainers = details.peers.filter((peer) => peer.experts.length > 0 && isListed(peer));
  const experts = [...Array(details.num_experts).keys()];
  const titles = experts.map((expert) => headerCell(expert, "col"));
  const rows = trainers.map((peer) => {
    const trained = new Set(peer.experts);
    const mark = (expert) => (trained.has(expert) ? ["own", "\u2713"] : [""]);
    return peerRow(peer, experts.map((expert) => create("td", ...mark(expert))));
  });
  setChildren("experts", [create("tr", "", create("td", ""), ...titles), ...rows]);
  element("experts-section").hidden = details.num_experts < 2 || trainers.length === 0;
}

export function showDetails(details, isOnline) {
  element("organiser").hidden = false;
  setText("warning", isOnline ? details.warning : "");
  setText("headline", isOnline ? details.headline : "");
  setText("waits", isOnline ? capitalise(details.reason) : "");
  setText("settings", [details.mode, details.stages, details.traffic].filter(Boolean).join("\n"));
  setText("guests", isOnline ? details.guests : "");
  setText("shares", details.shares);
  showTable("peers", details.peers, peerColumns(details, isOnline));
  const hasMetrics = showTable("metrics", details.peers, details.metrics.map(metricColumn));
  element("metrics-section").hidden = !hasMetrics;
  showExperts(details);
}

export async function updateInvite() {
  const { invite, picture } = await fetchJson("invite");
  element("invite-section").hidden = !invite;
  setText("invite", invite);
  if (picture) {
    element("picture").src = picture;
  }
}
