// The lists of single runs.

const MAX_ROWS = 200;
const statusOf = (run) => run.status === "completed" && hasExploded(run) ? "completed, but its loss exploded" : run.status;
const secondsText = (seconds) => seconds == null ? "–" : seconds < 10 ? String(+seconds.toPrecision(2)) : seconds.toFixed(0);

// Return the columns as {key, heading, value, cell}. The key of the metric outlasts a change of metric.
function runColumns(runs) {
  const column = (key, value, cell = (run) => text(value(run)), heading = key) => ({ key, heading, value, cell });
  const name = state.measure;
  const headingOf = (run) => `${finalWord(run.sweep).toLowerCase()} ${runTitleOf(run, name)}`;
  // Scores on different splits never share a column.
  const scores = distinct(runs, headingOf).map((heading, i) => {
    const value = (run) => headingOf(run) === heading ? run.final[name] : null;
    return column(i ? `metric${i + 1}` : "metric", value, (run) => shown(value(run), name), heading);
  });
  const keys = [...new Set(openSweeps().flatMap(({ keys, folds }) => folds ? [...keys, "data.fold"] : keys))];
  return [
    state.beside && column("sweep", (run) => run.sweep.name),
    column("method", FACTS.method),
    ...scores,  // They come early, so that a phone shows them.
    runs.some(trialOf) && column("trial", (run) => run.trial, (run) => run.role ?? text(run.trial)),
    ...keys.map((key) => column(key, (run) => valueOf(run, key))),
    column("seed", FACTS.seed),
    column("status", statusOf),
    column("seconds", (run) => run.seconds, (run) => secondsText(run.seconds)),
    column("run", (run) => run.id),
  ].filter(Boolean);
}

// Runs without a value come last in both directions.
function sortedRuns(runs, columns) {
  const isDescending = state.sort.startsWith("-");
  const column = columns.find(({ key }) => key === state.sort.slice(isDescending ? 1 : 0));
  if (!column) return runs;
  return [...runs].sort((a, b) => {
    const [first, second] = [column.value(a), column.value(b)];
    const order = first < second ? -1 : first > second ? 1 : 0;
    return (first == null) - (second == null) || (isDescending ? -order : order);
  });
}

function sortingHeading({ key, heading }) {
  const direction = state.sort === key ? "ascending" : state.sort === `-${key}` ? "descending" : null;
  const sort = () => update({ sort: direction === "ascending" ? `-${key}` : key });
  return html("th", { "aria-sort": direction }, button(heading, `sort ${key}`, sort));
}

function tick(run, list = "") {
  const onchange = (event) => {
    const others = state.chosen.filter((each) => each !== run);
    event.target.focus({ preventScroll: true });
    update({ chosen: event.target.checked ? [...others, run] : others });
    document.getElementById("chosen").scrollTop = 0;
    document.activeElement.scrollIntoView({ block: "nearest" });  // The curves must not cover the row.
  };
  return html("input", { type: "checkbox", "aria-label": `compare ${run.id}`, "data-focus": list + addressOf(run), checked: state.chosen.includes(run), onchange });
}

function runList() {
  const runs = visibleRuns();
  const columns = runColumns(runs);
  const listed = sortedRuns(runs, columns).slice(0, state.showsAll ? Infinity : MAX_ROWS);
  const head = [html("th", { "aria-label": "chosen" }), ...columns.map(sortingHeading)];
  const rows = listed.map((run) => [html("td", {}, tick(run)), ...columns.map(({ cell }) => html("td", {}, cell(run)))]);
  const numHidden = runs.length - listed.length;
  const more = numHidden ? [button(`show ${numHidden} more`, "more", () => update({ showsAll: true }))] : [];
  return [tableOf(head, rows), ...more];
}

function failed() {
  const runs = visibleRuns().filter((run) => run.status !== "completed");
  if (!runs.length) return [];
  const nameOf = (run) => [run.name, trialOf(run), ...pairs(run, run.sweep.keys), `seed ${run.seed}`].filter(Boolean).join(", ");
  const head = [html("th", { "aria-label": "chosen" }), ...["status", "run", "reason"].map((heading) => html("th", { scope: "col" }, heading))];
  const rows = runs.slice(0, MAX_ROWS).map((run) => [html("td", {}, tick(run, "failed ")), html("td", {}, run.status), html("td", { class: "long" }, nameOf(run), html("div", { class: "soft" }, run.id)), html("td", { class: "long" }, run.reason || "")]);
  const more = runs.length > rows.length ? [html("p", { class: "soft" }, `The list of runs has ${runs.length - rows.length} more.`)] : [];
  return [html("h2", {}, "Not completed"), html("div", { class: "wide" }, tableOf(head, rows)), ...more];
}
