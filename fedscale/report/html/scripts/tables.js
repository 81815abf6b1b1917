// A sweep's tables, with the rows that the filters keep.

const cellClass = ({ text }) => /\S{20}/.test(text) ? "long" : /^\S{1,12}$/.test(text) ? "word" : text.includes("±") && "mean";
const tableCell = (cell) => html("td", { class: cellClass(cell) }, cell.bold ? html("strong", {}, cell.text) : cell.text);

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
    html("div", { class: "wide" }, tableOf(head, rows.map((row) => row.map(tableCell)))),
    ...findings.map((line) => html("p", {}, line)),
    html("p", { class: "soft note" }, table.caption));
}

function tablesOf(sweep) {
  const { effects, effect_charts, worst_case, times } = sweep;
  const said = new Set();
  const section = (table, about = "") => table && tableSection(sweep, table, about, said);
  // A long table starts with its best rows, but a filter searches all of them.
  const comparison = state.filters.size ? sweep.whole_comparison ?? sweep.comparison : sweep.comparison;
  return [
    section(comparison, sweep.about),
    section(effects),
    effects && effectCharts(effect_charts, keptGroupsOf(sweep, effects.run_groups)),
    section(worst_case),
    section(times),
  ].filter(Boolean);
}
