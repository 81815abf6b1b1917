// A sweep's tables, with the rows that the filters keep.

const MAX_TRIAL_ROWS = 40;
const cellClass = ({ text }) => /\S{20}/.test(text) ? "long" : /^\S{1,12}$/.test(text) ? "word" : text.includes("±") && "mean";
const tableCell = (cell) => html("td", { class: cellClass(cell) }, cell.bold ? html("strong", {}, cell.text) : cell.text);

const followsMetric = (sweep) => state.measure === sweep.measures[0];
const idsKept = (sweep) => new Set(kept(sweep).map((run) => run.id));

// Return the rows with a run that the filters keep, and a sentence that says what was filtered.
function filteredRows(sweep, { rows, row_groups, run_groups }) {
  if (!state.filters.size) return [rows, ""];
  if (!run_groups) return [rows, "The filters do not apply to this table."];
  const keptIds = idsKept(sweep);
  const keptGroups = keptGroupsOf(sweep, run_groups);
  const keptRows = rows.filter((_, i) => keptGroups.has(row_groups[i]));
  const isDivided = [...keptGroups].some((group) => !run_groups[group].every((id) => keptIds.has(id)));
  const sentences = [
    `${keptRows.length} of ${rows.length} rows match ${activeFilters()}.`,
    isDivided && "Their values still include the runs that the filters exclude.",
    "Comparisons and notes refer to the whole sweep.",
  ];
  return [keptRows, sentences.filter(Boolean).join(" ")];
}
function keptGroupsOf(sweep, runGroups) {
  const keptIds = idsKept(sweep);
  return new Set([...runGroups.keys()].filter((group) => runGroups[group].some((id) => keptIds.has(id))));
}

// `said` holds the findings that an earlier table of the sweep has stated.
function tableSection(sweep, table, about, said) {
  const [rows, filterNote] = filteredRows(sweep, table);
  const head = table.headers.map((header) => html("th", { scope: "col" }, ...breakable(header)));
  const findings = table.findings.filter((line) => !said.has(line) && said.add(line));
  return html("section", {},
    html("h2", {}, `${sweep.name}: ${table.title}`),
    html("p", {}, about),
    filterNote ? html("p", { class: "filtered" }, filterNote) : null,
    followsMetric(sweep) ? null : html("p", { class: "unfollowed" }, "This table does not follow the chosen metric."),
    html("div", { class: "wide" }, tableOf(head, rows.map((row) => row.map(tableCell)))),
    ...findings.map((line) => html("p", {}, line)),
    html("p", { class: "soft note" }, table.caption));
}

// Mark the rows with a completed run whose loss has exploded, which their scores may not show.
function withExplosions(sweep, table) {
  const exploded = new Set(sweep.runs.filter((run) => run.status === "completed" && hasExploded(run)).map((run) => run.id));
  const counts = table.row_groups.map((group) => table.run_groups[group].filter((id) => exploded.has(id)).length);
  if (!counts.some(Boolean)) return table;
  const mark = (count) => ({ text: count ? `${count} ${count > 1 ? "runs" : "run"}` : "" });
  return { ...table, headers: [...table.headers, "loss exploded"], rows: table.rows.map((row, i) => [...row, mark(counts[i])]) };
}

// A tuned sweep and its validation runs link to each other.
function tuningLink(sweep) {
  const other = DATA.sweeps.find((each) => each.tuned === sweep.tuned && each.trials && !each.comparison !== !sweep.comparison);
  const words = sweep.comparison ? "Show the curves and commands of these trials" : "Show the winners on the test set";
  return other && html("a", { href: `#${new URLSearchParams({ sweep: other.name })}` }, words);
}

// With many searches, a tuned sweep lists only their winners. The page of its validation runs has all trials.
function shownTrials(sweep) {
  const { trials } = sweep;
  if (!sweep.comparison || trials.rows.length <= MAX_TRIAL_ROWS) return trials;
  const hasWon = (_, i) => trials.rows[i][0].bold;
  return { ...trials, title: "The winners of tuning", caption: "The link above also says why the other trials lost.", rows: trials.rows.filter(hasWon), row_groups: trials.row_groups.filter(hasWon) };
}

function tablesOf(sweep) {
  const { effects, effect_charts, worst_case, times } = sweep;
  const said = new Set();
  const section = (table, about = "") => table && tableSection(sweep, table, about, said);
  // A long table starts with its best rows, but a filter searches all of them.
  const comparison = state.filters.size ? sweep.whole_comparison ?? sweep.comparison : sweep.comparison;
  const ignored = [!followsMetric(sweep) && "They do not follow the chosen metric.", state.filters.size && "The filters hide whole methods here, but change no effect."].filter(Boolean);
  return [
    section(comparison && withExplosions(sweep, comparison), sweep.about),
    section(effects),
    effects && ignored.length && html("p", { class: "unfollowed" }, `The next charts show the effects on ${effect_charts.score}. ${ignored.join(" ")}`),
    effects && effectCharts(effect_charts, keptGroupsOf(sweep, effects.run_groups)),
    section(worst_case),
    section(times),
    sweep.trials && section(shownTrials(sweep), tuningLink(sweep) ?? ""),
  ].filter(Boolean);
}
