// Builds elements and formats numbers. Names are untrusted, so they are always inserted as text,
// never as HTML.

export function element(id) {
  return document.getElementById(id);
}

export function create(tag, className, ...children) {
  const node = document.createElement(tag);
  node.className = className;
  node.append(...children);
  return node;
}

// Setting the same text again would clear a selection, and make screen readers repeat it.
export function setText(id, text) {
  if (element(id).textContent !== text) {
    element(id).textContent = text;
  }
}

export function setChildren(id, children) {
  const current = element(id).childNodes;
  const isSame = (child, index) => child.isEqualNode(current[index]);
  if (children.length !== current.length || !children.every(isSame)) {
    element(id).replaceChildren(...children);
  }
}

export function headerCell(text, scope, className = "") {
  const cell = create("th", className, text);
  cell.scope = scope;
  return cell;
}

// Keeps a right-to-left name from reordering the text around it.
export function isolated(name) {
  return create("bdi", "", name);
}

export async function fetchJson(path, timeoutMs = 30000) {
  const response = await fetch(path, { signal: AbortSignal.timeout(timeoutMs) });
  if (!response.ok) {
    throw new Error(`${path}: status ${response.status}`);
  }
  return response.json();
}

export function formatCount(count) {
  return Math.round(count).toLocaleString("en");
}

export function formatNumber(value) {
  const rounded = Number(value.toPrecision(4));
  const isLong = rounded !== 0 && (Math.abs(rounded) < 1e-3 || Math.abs(rounded) >= 1e6);
  return isLong ? rounded.toExponential() : String(rounded);
}

export function formatKnown(value, format) {
  return value === null ? "" : format(value);
}

export function capitalise(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}
