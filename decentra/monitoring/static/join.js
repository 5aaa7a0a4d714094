// Shows how to install decentra and join the run, or how to get its model once it is over.

import { enableCopying, quote, showCommand } from "./command.js";
import { create, element, setChildren, setText } from "./dom.js";

const DATA_PLACEHOLDER = "YOUR_DATA";
const UNPRINTABLE = /(?! )[\p{C}\p{Z}]/u;

const OWN_DATA_HINT =
  "The organiser controls the program that reads your data, and other peers can recover parts " +
  "of it. Join only with data that you would show to them.";
const DATASET_HINT = "You need no data of your own, and can leave and come back at any time.";
const GUEST_HINT = "Your tokens count after a few rounds; the command tells you when.";

let join = null;
let isOnline = true;
let hasTriedCopying = false;

function organiser() {
  return join.organiser ? `the organiser (${join.organiser})` : "the organiser";
}

// ---------------------------------------------------------------- Installing

function showInstallation() {
  const { install } = join;
  const tools = `Python ${install.python}${install.needs_git ? " and Git" : ""}`;
  const needs = `It needs ${tools}, on Linux, WSL2 or a Mac with Apple silicon.`;
  const step = install.command
    ? "Install decentra."
    : `Ask ${organiser()} for decentra ${install.version} or later; this page has no source for it.`;
  setText("install-text", `${step} ${needs}`);
  showCommand("install-command", install.command);
  const hint = [
    `The organiser chose this source, at ${install.host}. Its code runs on your machine, so ` +
      `install it only if you trust them. If you lack Python ${install.python}, replace the ` +
      "first command with ",
    create("code", "", install.uv_command),
    ". In a new terminal, repeat ",
    create("code", "", install.activation),
  ];
  setChildren("install-hint", install.command ? [create("span", "", ...hint)] : []);
}

// ---------------------------------------------------------------- The visitor's entries

function typedName() {
  return element("own-name").value.trim().normalize("NFC");
}

function typedData() {
  return element("own-data").value.trim();
}

function words(text) {
  return text.toLowerCase().match(/[\p{L}\p{N}]+/gu)?.join(" ");
}

// `decentra join` applies the same rules.
function findNameProblem(name) {
  const rules = join.name_rules;
  const reserved = [...name].find((char) => rules.reserved.includes(char));
  if (!name || words(name) === words(rules.placeholder)) {
    return "Type the name that you want on the leaderboard.";
  }
  if (reserved) {
    return `A name cannot contain ${reserved}`;
  }
  if (UNPRINTABLE.test(name)) {
    return "A name cannot contain invisible characters, such as the joiner in some emoji.";
  }
  if (/^[.-]/.test(name)) {
    return "A name cannot begin with a dot or a hyphen.";
  }
  const numBytes = new TextEncoder().encode(name).length;
  const isLong = [...name].length > rules.max_chars || numBytes > rules.max_bytes;
  return isLong ? "This name is too long." : "";
}

function findDataProblem(path) {
  const isMissing = !path || path === DATA_PLACEHOLDER || /\p{Cc}/u.test(path);
  return isMissing ? "Type the path of the file or folder with your data." : "";
}

// A personal invite has its own name.
function asksForName() {
  return Boolean(join.invite) && !join.is_over;
}

function asksForData() {
  return join.uses_own_data && !join.is_custom && !join.is_over;
}

// Returns the first field that is not filled in correctly, with the reason.
function findProblem() {
  const problems = [
    ["own-name", asksForName() && findNameProblem(typedName())],
    ["own-data", asksForData() && findDataProblem(typedData())],
  ];
  return problems.find(([, problem]) => problem) ?? [];
}

// ---------------------------------------------------------------- Joining

function formatCommand() {
  const invite = join.invite || "INVITE";
  if (join.is_over) {
    return `decentra pull ${invite} my-model`;
  }
  const name = findNameProblem(typedName()) ? join.name_rules.placeholder : typedName();
  if (join.is_custom) {
    const argument = asksForName() ? `, name=${JSON.stringify(name)}` : "";
    return `with decentra.Swarm("${invite}", model, optimizer${argument}):`;
  }
  const data = findDataProblem(typedData()) ? DATA_PLACEHOLDER : typedData();
  const options = [
    asksForName() ? ` --name ${quote(name)}` : "",
    asksForData() ? ` --data ${quote(data)}` : "",
  ];
  return `decentra join ${invite}${options.join("")}`;
}

function describeCommand() {
  const ask = join.invite ? "" : `Ask ${organiser()} for an invite, and use it in place of INVITE. `;
  if (join.is_over) {
    return `${ask}Download the model${isOnline ? "" : " once the host is back"}:`;
  }
  if (join.is_custom) {
    return `${ask}Use the organiser's training script, or wrap your own loop in this block:`;
  }
  return `${ask}Join the run:`;
}

function describeTerms() {
  if (join.is_over) {
    return "";
  }
  if (join.uses_own_data) {
    return OWN_DATA_HINT;
  }
  return join.judges_guests ? `${DATASET_HINT} ${GUEST_HINT}` : DATASET_HINT;
}

function showCommandStep() {
  const [field, problem] = findProblem();
  setText("command-text", describeCommand());
  element("name-field").hidden = !asksForName();
  element("data-field").hidden = !asksForData();
  setText("problem", field && (hasTriedCopying || element(field).value) ? problem : "");
  showCommand("command", formatCommand());
}

function showHubModel() {
  const model = join.hub_model;
  element("hub-model").hidden = !model;
  if (model) {
    setText("hub-text", model.is_final ? "The final model is at" : "The newest checkpoint is at");
    setText("hub-link", model.url);
    element("hub-link").href = model.url;
  }
}

export function showJoining(joining, isHostOnline) {
  join = joining;
  isOnline = isHostOnline;
  const isClosed = join.is_closed && !join.is_over;
  const isPublished = join.is_over && Boolean(join.hub_model?.is_final);
  setText("join-title", join.is_over ? "Get the model" : "Join");
  element("to-join").hidden = join.is_over || join.is_closed;
  element("closed").hidden = !isClosed;
  element("steps").hidden = isClosed || isPublished;
  element("needs-section").hidden = join.is_over || isClosed;
  showHubModel();
  showInstallation();
  showCommandStep();
  setText("join-hint", isClosed ? "" : describeTerms());
}

enableCopying("install-command");
enableCopying("command", () => {
  const [field] = findProblem();
  hasTriedCopying = true;
  showCommandStep();
  element(field)?.focus();
  return !field;
});
for (const field of ["own-name", "own-data"]) {
  element(field).addEventListener("input", showCommandStep);
}
