// The menus that choose the sweeps, the filters and the charts' options.

const unchanged = (names) => names.map((name) => [name, name]);
const openRuns = () => openSweeps().flatMap((sweep) => sweep.runs);
const activeFilters = () => [...state.filters].map(([key, value]) => `${key}=${value}`).join(", ");
// These settings vary without being swept, as tuned ones do.
const otherKeys = () => [...new Set(openRuns().flatMap((run) => Object.keys(run.own)))].filter((key) => !openKeys().includes(key)).sort();
const groupKeys = () => ["method", ...openKeys(), ...otherKeys()].filter((key) => distinct(openRuns(), (run) => valueOf(run, key)).length <= MAX_ROWS);
let areMoreFiltersOpen = false;

function control(label, value, options, change) {
  const choices = options.map(([key, name]) => html("option", { value: key, selected: key === value }, name));
  return html("label", {}, label, html("select", { "data-focus": label, onchange: (event) => change(event.target.value) }, ...choices));
}
const optionControl = (label, field, options) => control(label, state[field], options, (value) => update({ [field]: value }));
const scaleControl = (label) => optionControl(label, "scale", Object.entries(SCALES));

function sweepControls() {
  const names = DATA.sweeps.map((sweep) => sweep.name);
  const open = (sweep, beside) => {
    choose(sweep, beside);
    draw();
  };
  const first = control("sweep", state.sweep.name, unchanged(names), (name) => open(sweepNamed(name), null));
  if (names.length === 1) return [first];
  const others = unchanged(names.filter((name) => name !== state.sweep.name));
  return [first, control("compare with", state.beside?.name ?? "", [["", "none"], ...others], (name) => open(state.sweep, sweepNamed(name)))];
}

function filterValues(key) {
  const values = distinct(openRuns(), (run) => valueOf(run, key)).filter((value) => value != null && value !== "");
  return values.sort((a, b) => a - b || text(a).localeCompare(text(b), "en", { numeric: true }));
}
function filterControl(key) {
  const values = filterValues(key);
  if (values.length < 2) return null;
  const label = distinct(values, text).length === values.length ? text : String;
  const options = [["", "all"], ...values.map((value) => [String(value), label(value)])];
  return control(`filter ${key}`, state.filters.get(key) ?? "", options, (value) => {
    if (value === "") state.filters.delete(key);
    else state.filters.set(key, value);
    draw();
  });
}
function filterControls() {
  const main = [...Object.keys(FACTS), ...openKeys()].map(filterControl).filter(Boolean);
  const more = otherKeys().map(filterControl).filter(Boolean);
  if (!more.length) return main;
  const open = areMoreFiltersOpen || otherKeys().some((key) => state.filters.has(key));
  const ontoggle = (event) => { areMoreFiltersOpen = event.target.open; };
  return [...main, html("details", { open, ontoggle }, html("summary", {}, "more filters"), html("div", {}, ...more))];
}

function chartControls() {
  const titlesOf = (name) => distinct(openSweeps().filter((sweep) => sweep.measures.includes(name)), (sweep) => titleOf(sweep, name));
  return [
    optionControl("metric", "measure", openMetrics().map((name) => [name, titlesOf(name).join(" / ")])),
    optionControl("x axis", "x", [["", "methods"], ...unchanged(openKeys())]),
    scaleControl("y axis"),
    // The training loss is always drawn by round.
    state.measure === "loss" ? null : optionControl("learning curves by", "over", Object.entries(X_AXES)),
    optionControl("group by", "group", [["", "all varying settings"], ...unchanged(groupKeys())]),
  ].filter(Boolean);
}
