// Shows a command with a button that copies it, and quotes a visitor's text for the shell.

import { create, element } from "./dom.js";

const INVITE = /(decentra\d+_[\w-]{12})([\w-]+)/;
const COPIED_MS = 2000;

export function quote(text) {
  return /^[\w@%+:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", `'"'"'`)}'`;
}

// An invite has hundreds of characters. Its middle is clipped, but is still selected and copied.
export function showCommand(id, command) {
  element(id).closest(".command").hidden = !command;
  if (command !== element(id).textContent) {
    const match = INVITE.exec(command);
    const parts = match
      ? [
        command.slice(0, match.index) + match[1],
        create("span", "clipped", match[2]),
        command.slice(match.index + match[0].length),
      ]
      : [command];
    element(id).replaceChildren(...parts);
  }
}

// `navigator.clipboard` needs HTTPS, which the host does not serve.
function copy(code) {
  const setData = (event) => {
    event.clipboardData.setData("text/plain", code.textContent);
    event.preventDefault();
  };
  getSelection().selectAllChildren(code);
  document.addEventListener("copy", setData);
  const isCopied = document.execCommand("copy");
  document.removeEventListener("copy", setData);
  return isCopied;
}

// `mayCopy` returns false if the command is incomplete, after it has told the visitor why.
export function enableCopying(id, mayCopy = () => true) {
  const button = element(id).closest(".command").querySelector("button");
  button.addEventListener("click", () => {
    if (mayCopy() && copy(element(id))) {
      button.textContent = "Copied";
      setTimeout(() => (button.textContent = "Copy"), COPIED_MS);
    }
  });
}
