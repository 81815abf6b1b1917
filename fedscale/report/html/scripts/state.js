// What the user has chosen to see. The address keeps it, so a reload or a link shows the same view.

const X_AXES = { round: "round", bytes: "bytes sent", seconds: "compute seconds", ...(DATA.sweeps.some((each) => each.times) && { sim_seconds: "simulated seconds" }) };
const SCALES = { auto: "automatic", linear: "linear", log: "logarithmic" };
const OPTIONS = { metric: "measure", x: "x", curves: "over", scale: "scale", group: "group", sort: "sort" };  // name in the address → field of `state`
const FILTER = "only.";
const state = {};

const openSweeps = () => [state.sweep, state.beside].filter(Boolean);
const sweepNamed = (name) => DATA.sweeps.find((sweep) => sweep.name === name) ?? null;
// Two sweeps can hold the same run.
const addressOf = (run) => `${run.sweep.name}/${run.id}`;
const openMetrics = () => [...new Set(openSweeps().flatMap((sweep) => sweep.measures))];
const openKeys = () => [...new Set(openSweeps().flatMap((sweep) => sweep.keys))];

// A sweep starts with the metric that ranks its table.
const initialOptions = ({ measures, keys, axis }) => ({ measure: measures[0], x: keys.includes(axis) ? axis : "", over: "round", scale: "auto", group: "", sort: "" });

function choose(sweep, beside) {
  if (sweep !== state.sweep) Object.assign(state, initialOptions(sweep), { filters: new Map(), showsAll: false });
  Object.assign(state, { sweep, beside });
  state.chosen = (state.chosen ?? []).filter((run) => openSweeps().includes(run.sweep));
  dropInvalidOptions();
}

// An address can be mistyped, or belong to an earlier report of the same folder.
function dropInvalidOptions() {
  const initial = initialOptions(state.sweep);
  const allowed = { measure: openMetrics(), x: ["", ...openKeys()], over: Object.keys(X_AXES), scale: Object.keys(SCALES), group: ["", ...groupKeys()] };
  for (const [field, values] of Object.entries(allowed)) {
    if (!values.includes(state[field])) state[field] = initial[field];
  }
  for (const [key, value] of state.filters) {
    const values = filterValues(key);
    if (values.length < 2 || !values.map(String).includes(value)) state.filters.delete(key);
  }
}

function readAddress() {
  const address = new URLSearchParams(location.hash.slice(1));
  const sweep = sweepNamed(address.get("sweep")) ?? DATA.sweeps[0];
  const beside = sweepNamed(address.get("compare"));
  choose(sweep, beside === sweep ? null : beside);
  state.filters.clear();
  const initial = initialOptions(sweep);
  for (const [name, field] of Object.entries(OPTIONS)) state[field] = address.get(name) ?? initial[field];
  for (const [name, value] of address) {
    if (name.startsWith(FILTER)) state.filters.set(name.slice(FILTER.length), value);
  }
  const runs = new Map(openSweeps().flatMap((each) => each.runs).map((run) => [addressOf(run), run]));
  state.chosen = [...new Set(address.getAll("run"))].map((name) => runs.get(name)).filter(Boolean);
  state.showsAll = address.has("all");
  dropInvalidOptions();
}

// A change by the user becomes a step of the history, so that Back undoes it.
function writeAddress(isNewStep) {
  const address = new URLSearchParams({ sweep: state.sweep.name });
  if (state.beside) address.set("compare", state.beside.name);
  const initial = initialOptions(state.sweep);
  for (const [name, field] of Object.entries(OPTIONS)) {
    if (state[field] !== initial[field]) address.set(name, state[field]);
  }
  for (const [key, value] of state.filters) address.set(FILTER + key, value);
  for (const run of state.chosen) address.append("run", addressOf(run));
  if (state.showsAll) address.set("all", "");
  if (location.hash !== `#${address}`) history[isNewStep ? "pushState" : "replaceState"](null, "", `#${address}`);
}
