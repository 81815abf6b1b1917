// Draw Plotly charts in the style of the page.

const COLOURS = ["#3b8fd0", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#7a6fd0", "#8a9099", "#b0a000", "#c2457a", "#a5713a", "#7fb03a"];
const seen = new Map();  // series name → colour index, shared by all charts
function place(name) { if (!seen.has(name)) seen.set(name, seen.size); return seen.get(name); }
const hue = (name) => COLOURS[place(name) % COLOURS.length];
function resetColours() {
  const { methods } = state.sweep;
  seen.clear();
  if (methods.length > 1) methods.forEach(place);  // as in the sweep's figures
}
const LINE_LETTERS = 48;
// On a touch screen, a swipe scrolls the page until the user picks a tool in the chart's toolbar.
const DRAG_MODE = matchMedia("(pointer: coarse)").matches ? false : "zoom";

// Plotly interprets HTML, and does not wrap lines.
const escaped = (words) => words.replace(/[&<>]/g, (sign) => ({ "&": "&amp;", "<": "&lt;", ">": "&gt;" })[sign]);
const literal = (words, width = LINE_LETTERS) => (words.match(new RegExp(`.{1,${width}}(?= |$)|.{1,${width}}`, "gsu")) ?? []).map((line) => escaped(line.trim())).join("<br>");
const numLines = (label) => label.split("<br>").length;
const meanText = (mean, std, name) => shown(mean, name) + (std == null ? "" : ` ± ${shown(std, name)}`);
const axis = (title, options) => ({ title: { text: literal(title), standoff: 8 }, automargin: true, zeroline: false, gridcolor: "rgba(138,144,153,.3)", ...options });
// On a linear axis, an exploding loss would look flat until its last round.
function valueAxis(title, name, runs) {
  const automatic = name === "loss" && runs.some(hasExploded) ? "log" : "linear";
  const type = state.scale === "auto" ? automatic : state.scale;
  return axis(title, { type, exponentformat: "e", minorloglabels: "complete" });
}
const namedTicks = (names, width) => ({ tickvals: names.map((_, i) => i), ticktext: names.map((name) => literal(name, width)), range: [-.5, names.length - .5] });
// A vertical axis with one row for each name, and the chart's height that fits them.
function namedRows(names) {
  const ticks = namedTicks(names, LINE_LETTERS / 1.5);
  return { yaxis: axis("", { ...ticks, range: ticks.range.reverse() }), height: 90 + names.length * (12 + 15 * Math.max(...ticks.ticktext.map(numLines))) };
}

// Return a figure, whose Plotly chart is drawn by `drawPending` once it is part of the page.
const pending = [];
function chart(caption, traces, { height = 340, ...layout }, note = "") {
  if (!traces.length) return null;
  const entries = traces.filter((trace) => trace.showlegend), area = html("div");
  pending.push(() => area.drawn = Plotly.newPlot(area, traces.map((trace) => ({ hoverinfo: "text", showlegend: false, ...trace })), {
    height: height + entries.reduce((sum, { name }) => sum + 6 + 14 * numLines(name), 0),
    margin: { l: 10, r: 15, t: 30, b: 10 }, font: { color: getComputedStyle(document.body).color },
    paper_bgcolor: "rgba(0,0,0,0)", plot_bgcolor: "rgba(0,0,0,0)", hovermode: "closest", dragmode: DRAG_MODE, hoverlabel: { align: "left" },
    showlegend: entries.length > 0, legend: { orientation: "v", x: 0, y: 0, yref: "container", yanchor: "bottom", tracegroupgap: 0, maxheight: 1000 }, ...layout,
  }, { responsive: true, displaylogo: false, modeBarButtons: [["toImage", "zoom2d", "pan2d", "resetScale2d"]] }).then(addLegendKeys));  // The default toolbar can upload the chart.
  const warnings = [note, logNote(traces, layout)].filter(Boolean).map((words) => html("p", { class: "warning" }, ` ${words}`));
  return html("figure", {}, area, html("figcaption", {}, caption, ...warnings));
}
// Plotly's legend answers only to the mouse.
function addLegendKeys(area) {
  const makeFocusable = () => area.querySelectorAll(".legend .traces").forEach((entry) => {
    entry.setAttribute("tabindex", "0");
    entry.setAttribute("role", "button");
  });
  makeFocusable();
  area.on("plotly_afterplot", makeFocusable);
  area.addEventListener("keydown", (event) => {
    const toggle = event.target.closest(".traces")?.querySelector(".legendtoggle");
    if (!toggle || !["Enter", " "].includes(event.key)) return;
    event.preventDefault();
    for (const type of ["mousedown", "mouseup"]) toggle.dispatchEvent(new MouseEvent(type));
  });
  return area;
}
// Plotly drops the values that a logarithmic axis cannot show. The edges of a band are no values.
function logNote(traces, layout) {
  const logAxes = ["x", "y"].filter((name) => layout[`${name}axis`]?.type === "log");
  const values = traces.filter((trace) => trace.hovertext && trace.hoverinfo !== "skip").flatMap((trace) => logAxes.flatMap((name) => trace[name]));
  const count = values.filter((value) => value != null && value <= 0).length;
  return count ? `not drawn on the logarithmic axis: ${count} ${count > 1 ? "values" : "value"} of 0 or less` : "";
}
function drawPending() { for (const draw of pending.splice(0)) draw(); }
function refill(id, children) {
  const section = document.getElementById(id);
  section.querySelectorAll(".js-plotly-plot").forEach((area) => area.drawn.then(Plotly.purge));
  section.replaceChildren(...children);
}
