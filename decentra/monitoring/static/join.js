// Shows how to join the run, or how to get its model once it is over.

import { create, element, setChildren, setText } from "./dom.js";

const INVITE = /(decentra\d+_[\w-]{12})([\w-]+)/;
const COPIED_MS = 2000;

const OWN_DATA_HINT =
  "The organiser controls the program that reads your data, and other peers can recover parts " +
  "of it. Join only with data that you would show to them.";
const DATASET_HINT =
  "You need no data of your own, and can leave and come back at any time. The name that you " +
  "choose is public.";
const GUEST_HINT = "Your tokens count after a few rounds; the command tells you when.";

let shownCommand = "";

function listSteps(join) {
  const steps = [
    `Install decentra ${join.version} or later, as its README describes. It runs on Linux, WSL2 ` +
      "and Macs with Apple silicon.",
  ];
  if (!join.has_invite) {
    steps.push("Ask the organiser for an invite, and use it in place of INVITE.");
  }
  if (join.is_over) {
    return [...steps, "Download the model:"];
  }
  if (join.is_custom) {
    return [...steps, "Ask the organiser for the training script, or wrap your own loop in:"];
  }
  return [...steps, "Choose a name, and run:"];
}

function describeJoining(join) {
  if (join.is_over) {
    return "";
  }
  if (join.uses_own_data) {
    return OWN_DATA_HINT;
  }
  return join.judges_guests ? `${DATASET_HINT} ${GUEST_HINT}` : DATASET_HINT;
}

// An invite has hundreds of characters. Its middle is clipped, but is still selected and copied.
function showCommand(command) {
  if (command !== shownCommand) {
    shownCommand = command;
    const [before, start, rest, after] = command.split(INVITE);
    const invite = start ? [start, create("span", "clipped", rest), after] : [];
    element("command").replaceChildren(before, ...invite);
  }
}

export function showJoining(join) {
  setText("join-title", join.is_over ? "Get the model" : "Join");
  element("to-join").hidden = join.is_over || join.is_closed;
  element("closed").hidden = join.is_over || !join.is_closed;
  element("needs-section").hidden = join.is_over;
  setChildren("steps", listSteps(join).map((step) => create("li", "", step)));
  showCommand(join.command);
  setText("join-hint", describeJoining(join));
}

// `navigator.clipboard` needs HTTPS, which the host does not serve.
document.addEventListener("copy", (event) => {
  if (document.activeElement === element("copy")) {
    event.clipboardData.setData("text/plain", shownCommand);
    event.preventDefault();
  }
});

element("copy").addEventListener("click", () => {
  element("copy").focus();
  getSelection().selectAllChildren(element("command"));
  setText("copy", document.execCommand("copy") ? "Copied" : "Copy");
  setTimeout(() => setText("copy", "Copy"), COPIED_MS);
});
