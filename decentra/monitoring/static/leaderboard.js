// Shows the leading contributors. The full list is fetched once a visitor searches or expands it.

import {
  create, element, fetchJson, formatCount, formatKnown, headerCell, isolated, setChildren, setText,
} from "./dom.js";

const ROWS_PER_CLICK = 50;

let run = null;
let everyone = null;
let numExtraRows = 0;

function formatShare(count) {
  const percent = (100 * count) / Math.max(1, run.num_tokens);
  return percent > 0 && percent < 0.1 ? "<0.1%" : `${percent.toFixed(1)}%`;
}

function contributorRow({ rank, name, num_tokens: count, is_online: isOnline }) {
  const badge = isOnline && run.shows_presence ? create("span", "online", "online") : "";
  const bar = create("span", "meter", create("span", ""));
  bar.firstChild.style.width = `${(100 * count) / Math.max(1, run.leaders[0]?.num_tokens ?? 0)}%`;
  return create(
    "tr",
    "",
    create("td", "rank", formatCount(rank)),
    create("td", "contributor", isolated(name), " ", badge, bar),
    create("td", "number", formatKnown(count, formatCount)),
    create("td", "number share", formatKnown(count, formatShare)),
  );
}

// A search ignores case and accents.
function fold(text) {
  return text.normalize("NFKD").replace(/\p{M}/gu, "").toLowerCase();
}

function draw() {
  const query = fold(element("search").value.trim());
  const isExpanded = everyone !== null && (query !== "" || numExtraRows > 0);
  const hasQuery = ({ name }) => fold(name).includes(query);
  const matches = isExpanded ? everyone.filter(hasQuery) : run.leaders;
  const rows = matches.slice(0, run.leaders.length + numExtraRows);
  const header = create(
    "tr",
    "",
    headerCell("#", "col", "rank"),
    headerCell("Contributor", "col"),
    headerCell(`Accepted ${run.count_unit}`, "col", "number"),
    headerCell("Share", "col", "number share"),
  );
  setChildren("leaderboard", rows.length ? [header, ...rows.map(contributorRow)] : []);

  const numHidden = (isExpanded ? matches.length : run.num_contributors) - rows.length;
  element("show-more").hidden = numHidden <= 0;
  setText("show-more", `Show more (${formatCount(numHidden)})`);
  element("search").hidden = run.num_contributors <= run.leaders.length && !query;
  const empty = `A name appears here once its first ${run.count_unit} are accepted.`;
  setText("no-rows", rows.length ? "" : query ? "No contributor has this name." : empty);
  const unlisted = `${formatShare(run.num_unlisted_tokens)} of the ${run.count_unit}`;
  const note = `Another ${unlisted} are from peers that are no longer listed.`;
  setText("unlisted", run.num_unlisted_tokens && !query ? note : "");
}

export async function refreshEveryone() {
  if (element("search").value !== "" || numExtraRows > 0) {
    everyone = await fetchJson("leaderboard");
    draw();
  }
}

export function showLeaderboard(summary) {
  run = summary;
  draw();
}

function onRequest() {
  return everyone === null ? refreshEveryone() : draw();
}

element("search").addEventListener("input", onRequest);
element("show-more").addEventListener("click", () => {
  numExtraRows += ROWS_PER_CLICK;
  onRequest();
});
