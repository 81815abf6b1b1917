// Build elements, and format values.

function html(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes || {})) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.filter((child) => child != null));
  return element;
}
const text = (value) => value == null ? "–" : typeof value === "number" && !Number.isInteger(value) ? String(+value.toPrecision(4)) : String(value);
// Python's tables round an exact tie, such as 67.25, to the even digit.
const tenths = (number) => (Math.abs(4 * number) % 2 === 1 ? Math.round(5 * number) / 5 : number).toFixed(1);
function groups(items, key) {
  const found = new Map();
  for (const item of items) { const name = key(item); if (!found.has(name)) found.set(name, []); found.get(name).push(item); }
  return found;
}
const distinct = (items, valueOf) => [...new Set(items.map(valueOf))];
// Headings may wrap within a dotted key, so that a table with many settings fits the page.
const breakable = (heading) => heading.split(/(?<=[._/])/).flatMap((part) => [part, html("wbr")]);
const button = (label, key, onclick) => html("button", { type: "button", "data-focus": key, onclick }, ...breakable(label));

function tableOf(head, rows) {
  const body = rows.map((cells) => html("tr", {}, ...cells));
  return html("table", {}, html("thead", {}, html("tr", {}, ...head)), html("tbody", {}, ...body));
}
