// Draw the page, and draw it again after each change.

const PRINT_WIDTH = 620;

function update(changes) {
  Object.assign(state, changes);
  draw();
}

function showSearches() {
  for (const search of document.querySelectorAll("[data-search]")) search.hidden = !openSweeps().some(({ name }) => name === search.dataset.search);
  for (const search of document.querySelectorAll("[data-tuned]")) search.hidden = !openSweeps().some(({ tuned }) => tuned === search.dataset.tuned);
  // A tuned sweep can have hundreds of searches, so each one is drawn only when it is opened.
  for (const plots of document.querySelectorAll("[data-tuned]:not([hidden]) details[open] > template")) plots.replaceWith(document.importNode(plots.content, true));
  for (const plot of document.querySelectorAll(":is([data-search], [data-tuned]):not([hidden]) .js-plotly-plot:not([data-ready])")) {
    plot.dataset.ready = "";
    // A plot that was hidden must recompute its width.
    Plotly.relayout(plot, { dragmode: DRAG_MODE, autosize: true }).then(addLegendKeys);
  }
}

function draw(isNewStep = true) {
  const focused = document.activeElement?.dataset.focus;
  resetColours();
  refill("sweeps", sweepControls());
  refill("filters", filterControls());
  refill("active", state.filters.size ? [`This page is filtered by ${activeFilters()}.`] : []);
  refill("comparison", openSweeps().flatMap(tablesOf));
  refill("controls", chartControls());
  resetColours();
  refill("charts", openSweeps().map(chartsOf));
  refill("failed", failed());
  refill("runs", runList());
  refill("chosen", chosenPanel());
  drawPending();
  showSearches();
  writeAddress(isNewStep);
  if (focused) document.querySelector(`[data-focus="${CSS.escape(focused)}"]`)?.focus({ preventScroll: true });
}

function drawAddress() {
  readAddress();
  draw(false);
}

document.getElementById("made").textContent = DATA.made;
for (const search of document.querySelectorAll("[data-tuned] details")) search.addEventListener("toggle", showSearches);
// A chart keeps its width in pixels on paper, where that of a wide window would be cut off.
const shownPlots = () => [...document.querySelectorAll(".js-plotly-plot")].filter((plot) => plot.offsetParent);
addEventListener("beforeprint", () => shownPlots().forEach((plot) => Plotly.relayout(plot, { width: PRINT_WIDTH })));
addEventListener("afterprint", () => shownPlots().forEach((plot) => Plotly.relayout(plot, { width: null })));
// The charts take the colour of their labels from the page. Printing has its own rule for them.
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
  const color = getComputedStyle(document.body).color;
  for (const plot of document.querySelectorAll(":is(#comparison, #charts, #chosen) .js-plotly-plot")) Plotly.relayout(plot, { "font.color": color });
});
addEventListener("hashchange", drawAddress);
drawAddress();
