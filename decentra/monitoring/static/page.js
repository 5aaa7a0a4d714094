// Polls the host for the run's state while the page is visible, and shows it.

import { updateCurves } from "./curves.js";
import {
  capitalise, create, element, fetchJson, formatCount, formatKnown, headerCell, isolated,
  setChildren, setText,
} from "./dom.js";
import { showJoining } from "./join.js";
import { refreshEveryone, showLeaderboard } from "./leaderboard.js";
import { showDetails, updateInvite } from "./organiser.js";

const POLL_MS = 3000;
const POLLS_PER_FULL_UPDATE = 4; // Curves and the full leaderboard are large.
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

let mayBeOrganiser = true;
let isOver = false;

function formatLoss(loss) {
  return loss.toFixed(3);
}

function tile(title, value, note = "") {
  const parts = [create("dt", "", title), create("dd", "value", value), create("dd", "", note)];
  return create("div", "", ...parts);
}

function showTiles(run) {
  const initial = formatKnown(run.initial_held_out_loss, (loss) => `initially ${formatLoss(loss)}`);
  const online = run.join.is_over ? "" : `${formatCount(run.num_online)} online now`;
  const tiles = [
    tile("Held-out loss", formatKnown(run.held_out_loss, formatLoss) || "\u2013", initial),
    tile("Trained on", COMPACT.format(run.num_tokens), run.count_unit),
    tile("Contributors", formatCount(run.num_contributors), online),
    tile("Rounds", formatCount(run.num_rounds), "completed"),
  ];
  if (run.forgetting !== null) {
    const sign = run.forgetting >= 0 ? "+" : "";
    tiles.push(tile("Forgetting", sign + formatLoss(run.forgetting), "relative to the base model"));
  }
  setChildren("summary", tiles);
}

function showFacts(id, facts) {
  setChildren(id, facts.flatMap(([title, text]) => [create("dt", "", title), create("dd", "", text)]));
}

function resultRow([name, ...figures]) {
  const cells = figures.map((text) => create("td", "number", text));
  return create("tr", "", headerCell(isolated(name), "row"), ...cells);
}

function showResult(result) {
  element("result-section").hidden = !result;
  if (!result) return;
  const [titles, ...rows] = result.table;
  const header = titles.map((title, index) => headerCell(title, "col", index ? "number" : ""));
  setChildren("result", [create("tr", "", ...header), ...rows.map(resultRow)]);
  setText("choice", result.choice);
  setText("result-legend", result.legend);
  setText("result-warning", result.warning);
}

function showPhase(phase, note) {
  setText("phase", capitalise(phase));
  element("phase").className = phase;
  setText("note", note);
}

function showRun(run) {
  isOver = run.phase === "finished";
  document.title = `${run.name}: decentra`;
  document.querySelector("main").hidden = false;
  setText("name", run.name);
  setText("description", run.description);
  showPhase(run.phase, run.note);
  element("progress").hidden = run.progress === null;
  element("bar").value = run.progress ?? 0;
  setText("time-left", run.time_left);
  showTiles(run);
  showFacts("about", run.about);
  showFacts("needs", run.needs);
  showJoining(run.join);
  showLeaderboard(run);
}

async function update(isFull) {
  const [run, details] = await Promise.all([
    fetchJson("run"),
    mayBeOrganiser ? fetchJson("details") : null,
  ]);
  mayBeOrganiser = details !== null;
  showRun(run);
  showResult(details?.result ?? run.result);
  if (details) {
    showDetails(details);
  }
  if (isFull) {
    await Promise.all([updateCurves(run), refreshEveryone(), details && updateInvite()]);
  }
}

async function poll() {
  for (let count = 0; ; count += 1) {
    try {
      await update(count % POLLS_PER_FULL_UPDATE === 0);
    } catch (error) {
      console.error(error);
      if (!isOver) {
        showPhase("offline", "The host is not responding. Rounds resume when it is back.");
      }
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    await new Promise(requestAnimationFrame); // a hidden tab gets no frames
  }
}

poll();
