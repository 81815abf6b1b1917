// The sweeps' data, and the part of it that the filters keep.

const DATA = JSON.parse(document.getElementById("data").textContent);
const EXPLOSION = 1000;  // A training loss has exploded once it has grown by this factor.
for (const sweep of DATA.sweeps) {
  const { runs, rows, lost } = sweep;
  for (const run of runs) run.sweep = sweep;
  for (const row of [...rows, ...lost.entries]) row.runs = row.runs.map((position) => runs[position]);
  for (const row of rows) if (row.runs.some((run) => run.has_won)) row.rank = -1;  // Its curve is always shown.
  // The runs have the order of the table, and those without a score come last.
  sweep.runs = [...new Set([...rows.flatMap((row) => row.runs), ...runs])];
}

const isPercent = (name) => DATA.shares.includes(name);
const scaled = (value, name) => value == null ? null : isPercent(name) ? 100 * value : value;
const shown = (value, name) => value == null ? "–" : isPercent(name) ? tenths(+(100 * value).toPrecision(12)) : text(value);
const withUnit = (title, name) => title + (isPercent(name) ? " (%)" : "");
// A score's title names its split, so only its own sweep or run can supply it.
const titleOf = (sweep, name) => withUnit(sweep.titles[name] ?? name, name);
const runTitleOf = (run, name) => withUnit(run.sweep.titles_by_split[run.split][name] ?? name, name);
const finalWord = (sweep) => (sweep.stops_early ? "Best-round" : "Final");

const FACTS = { method: (run) => run.name, seed: (run) => run.seed, status: (run) => run.status };
const valueOf = (run, key) => Object.hasOwn(FACTS, key) ? FACTS[key](run) : run.own[key] ?? run.sweep.common[key] ?? null;
// The runs of a tuned sweep's trials have a role, which tells a trial from its further seeds in a race.
const trialOf = (run) => run.role ?? (run.trial == null ? null : `trial ${run.trial}`);
const pairs = (run, keys) => keys.filter((key) => valueOf(run, key) != null).map((key) => `${key}=${text(valueOf(run, key))}`);
const hasExploded = ({ losses: { loss } }) => loss[0] > 0 && loss.some((value) => value > EXPLOSION * loss[0]);

// A run that lacks a setting matches every value of it, and a reference those that it is compared with.
function fits(run, key, value) {
  if (valueOf(run, key) == null || String(valueOf(run, key)) === value) return true;
  if (key === "method") return run.as_swept?.name === value;
  return Boolean(run.compared_at) && run.sweep.keys.includes(key) && (run.compared_at[key]?.map(String).includes(value) ?? true);
}
const kept = (sweep) => sweep.runs.filter((run) => [...state.filters].every(([key, value]) => fits(run, key, value)));
const visibleRuns = () => openSweeps().flatMap(kept);

// The results that the filters keep, in the table's order: its rows with their means, or
// the single runs of a row that the filters divide.
function results(sweep) {
  const keptRuns = new Set(kept(sweep));
  return sweep.rows.flatMap((row) => {
    const runs = row.runs.filter((run) => keptRuns.has(run));
    if (row.mean && runs.length === row.runs.length) return [{ ...row, run: runs[0] }];
    return runs.map((run) => ({ runs: [run], run, mean: run, seeds: 1, rank: row.rank, lost: row.lost, isPart: row.runs.length > 1 }));
  });
}
