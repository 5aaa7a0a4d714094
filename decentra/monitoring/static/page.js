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
const SUMMARY_TIMEOUT_MS = 10000; // A host that hangs is offline too.
const POLLS_PER_FULL_UPDATE = 4; // Curves and the full leaderboard are large.
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

let mayBeOrganiser = true;
let lastRun = null;
let lastDetails = null;

function formatLoss(loss) {
  return loss.toFixed(3);
}

function tile(title, value, note = "") {
  const parts = [create("dt", "", title), create("dd", "value", value), create("dd", "", note)];
  return create("div", "", ...parts);
}

function showTiles(run) {
  const initial = formatKnown(run.initial_held_out_loss, (loss) => `initially ${formatLoss(loss)}`);
  const online = run.shows_presence ? `${formatCount(run.num_online)} online now` : "";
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

// Who is online and how long the run will take are only known while the host responds.
function showRun(summary, isOnline) {
  const run = { ...summary, shows_presence: isOnline && !summary.join.is_over };
  document.title = `${run.name}: decentra`;
  document.querySelector("main").hidden = false;
  setText("name", run.name);
  setText("description", run.description);
  showPhase(run.phase, run.note);
  element("progress").hidden = run.progress === null;
  element("bar").value = run.progress ?? 0;
  setText("time-left", isOnline ? run.time_left : "");
  showTiles(run);
  showFacts("about", run.about);
  showFacts("needs", run.needs);
  showJoining(run.join, isOnline);
  showLeaderboard(run);
}

function showOffline() {
  if (lastRun) {
    showRun(lastRun, false);
  }
  if (lastDetails) {
    showDetails(lastDetails, false);
  }
  if (lastRun?.phase === "finished") {
    showPhase("finished", "The host is not responding. These are the last figures that it sent.");
  } else {
    showPhase(
      "offline",
      "The host is not responding. These are the last figures that it sent, and rounds resume " +
        "when it is back.",
    );
  }
}

async function update(isFull) {
  const [run, details] = await Promise.all([
    fetchJson("run", SUMMARY_TIMEOUT_MS),
    mayBeOrganiser ? fetchJson("details") : null,
  ]);
  mayBeOrganiser = details !== null;
  [lastRun, lastDetails] = [run, details];
  showRun(run, true);
  showResult(details?.result ?? run.result);
  if (details) {
    showDetails(details, true);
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
      showOffline();
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    await new Promise(requestAnimationFrame); // a hidden tab gets no frames
  }
}

poll();
