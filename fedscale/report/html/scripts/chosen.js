// The panel that compares the ticked runs: their curves, settings and commands.

const DASHES = ["solid", "dash", "dot", "dashdot"];
const exact = (value) => value == null ? "–" : value === "" ? '""' : String(value);
const differs = (runs, key) => distinct(runs, (run) => valueOf(run, key)).length > 1;

// Name each run by its method and by what tells it from the others.
function runLabels(runs) {
  const swept = [...new Set(runs.flatMap(({ sweep }) => sweep.scattered ? [] : sweep.keys))];
  const keys = swept.filter((key) => runs.length === 1 || differs(runs, key));
  const hasSweeps = distinct(runs, (run) => run.sweep).length > 1;
  return new Map(runs.map((run) => {
    const parts = [run.name, trialOf(run), ...pairs(run, run.sweep.folds ? [...keys, "data.fold"] : keys), `seed ${run.seed}`];
    return [run, (hasSweeps ? `${run.sweep.name}: ` : "") + parts.filter(Boolean).join(", ")];
  }));
}

function runChart(runs, labels, name, caption) {
  const curves = runs.map((run) => curveOf(run, name).filter(({ x, value }) => x != null && value != null));
  const traces = runs.map((run, i) => {
    const points = curves[i];
    const position = state.chosen.indexOf(run);
    const color = COLOURS[position % COLOURS.length];
    const dash = DASHES[Math.floor(position / COLOURS.length) % DASHES.length];
    const label = literal(labels.get(run) + (run.status === "completed" ? "" : ` (${run.status})`));
    return {
      x: points.map(({ x }) => x),
      y: points.map(({ value }) => scaled(value, name)),
      hovertext: points.map(({ round, value }) => `${label}<br>round ${round}: ${shown(value, name)}`),
      name: label, showlegend: true, mode: "lines+markers", line: { color, dash }, marker: { color, size: points.length > MAX_MARKERS ? 3 : 6 },
    };
  });
  const title = name === "loss" ? "training loss" : runTitleOf(runs[0], name);
  return chart(caption, traces.filter(({ y }) => y.length), { xaxis: roundAxis(name, curves), yaxis: valueAxis(title, name, runs), height: 280 });
}

// The runs need not have completed. Each split gets its own chart.
function runCharts(runs, labels) {
  const name = state.measure;
  const bySplit = name === "loss" ? [] : [...groups(runs, (run) => runTitleOf(run, name)).values()];
  const scores = bySplit.map((own) => runChart(own, labels, name, "Every evaluation of the ticked runs"));
  const figures = [...scores, runChart(runs, labels, "loss", "Training loss in every recorded round")].filter(Boolean);
  return figures.length ? html("div", { class: "charts" }, ...figures) : html("p", {}, "No round has been recorded.");
}

function settingsTable(runs, labels, keys, withDefaults) {
  const defaultOf = (key) => distinct(runs.filter((run) => valueOf(run, key) != null), (run) => exact(key in run.changed ? run.changed[key] : valueOf(run, key))).join(", ");
  const head = ["setting", ...labels.values(), ...(withDefaults ? ["default"] : [])].map((heading) => html("th", { scope: "col" }, heading));
  const rows = keys.map((key) => {
    const values = runs.map((run) => {
      const value = exact(valueOf(run, key));
      return html("td", { class: cellClass({ text: value }) }, key in run.changed ? html("strong", {}, value) : value);
    });
    const isChanged = runs.some((run) => key in run.changed);
    const initial = withDefaults ? [html("td", { class: "soft" }, isChanged ? defaultOf(key) : "")] : [];
    return [html("td", {}, key), ...values, ...initial];
  });
  return html("div", { class: "wide settings", tabindex: 0 }, tableOf(head, rows));
}

// The changed settings come first, beginning with those in which the runs differ.
function settings(runs, labels) {
  const named = runs.flatMap((run) => [...Object.keys(run.sweep.common), ...Object.keys(run.own)]);
  const keys = ["seed", ...[...new Set(named)].sort()];
  const changed = keys.filter((key) => runs.some((run) => key in run.changed));
  const varying = keys.filter((key) => differs(runs, key));
  const leading = [...new Set([...changed.filter((key) => varying.includes(key)), ...changed, ...varying])];
  const others = keys.filter((key) => !leading.includes(key));
  return [
    html("p", { class: "soft" }, leading.length ? "Bold values differ from the method's defaults." : "All settings have their defaults."),
    leading.length ? settingsTable(runs, labels, leading, true) : null,
    html("details", {}, html("summary", {}, `${others.length} other settings`), settingsTable(runs, labels, others, false)),
  ];
}

function command(run, label) {
  if (!run.command) return [html("p", {}, `${label} (${run.id}) has no command, because its data or code was passed in Python or not recorded. Repeat the program that trained it.`)];
  const text = html("pre", { tabindex: 0 }, run.command);
  const copy = async ({ currentTarget: pressed }) => {
    getSelection().selectAllChildren(text);
    try {
      await navigator.clipboard.writeText(run.command);
      pressed.textContent = "copied";
    } catch {  // A page from another machine's HTTP server has no clipboard.
      pressed.textContent = "selected; press Ctrl-C";
    }
  };
  return [html("p", {}, `To repeat ${label}, in the folder from which it was started: `, button("copy", `copy ${addressOf(run)}`, copy)), text];
}

function chosenPanel() {
  const runs = state.chosen;
  if (!runs.length) return [];
  const labels = runLabels(runs);
  const close = button(`close (untick ${runs.length} ${runs.length > 1 ? "runs" : "run"})`, "close", () => update({ chosen: [] }));
  const troubled = runs.filter((run) => statusOf(run) !== "completed");
  return [
    html("fieldset", {}, scaleControl("scale"), close),
    ...troubled.map((run) => html("p", { class: "warning" }, [labels.get(run), statusOf(run), run.reason].filter(Boolean).join(": "))),
    runCharts(runs, labels),
    ...settings(runs, labels),
    ...runs.flatMap((run) => command(run, labels.get(run))),
  ].filter(Boolean);
}
