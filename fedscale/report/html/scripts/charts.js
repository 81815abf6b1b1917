// The charts of a sweep's configurations.

const MAX_SERIES = 12, FIRST_CURVES = 6, MAX_SITES = 30, MAX_MARKERS = 50;

const partKeys = ({ isPart, run }) => !isPart ? [] : run.sweep.folds ? ["seed", "data.fold"] : ["seed"];
// Return a function that names a result after its method and the settings that vary.
function naming(sweep, all, without) {
  const peers = groups(all, ({ run }) => run.reference ? run.name : "");
  const varying = (own, keys) => keys.filter((key) => key !== without && distinct(own, ({ run }) => valueOf(run, key)).length > 1);
  // A reference's name also states the conditions under which it ran, if the sweep varies them.
  const conditions = ([{ run }]) => Object.keys(run.drawn_at ?? {}).filter((key) => key !== without && valueOf(run, key));
  const keysOf = new Map([...peers].map(([name, own]) => [name, [...new Set([...conditions(own), ...varying(own, [...sweep.keys, ...partKeys(own.find((result) => result.isPart) ?? {})])])]]));
  return ({ run }) => {
    const keys = keysOf.get(run.reference ? run.name : "");
    const isTrial = trialOf(run) && sweep.scattered;
    return [run.name, ...(isTrial ? [trialOf(run)] : []), ...pairs(run, isTrial ? keys.filter((key) => !sweep.keys.includes(key)) : keys)].join(" ");
  };
}
const groupOf = ({ run }, label) => !state.group ? label : state.group === "method" || run.reference ? run.name : `${state.group}=${text(valueOf(run, state.group))}`;
function spreadNote(sweep, all) {
  const folds = sweep.folds && all.some((result) => result.std) ? ", each averaged over the folds" : "";
  return all.some((result) => result.seeds > 1) ? `; mean ± standard deviation over seeds${folds}` : folds && "; mean over the folds";
}
// Return the figures' note on the runs that did not complete, for the rows that the filters keep.
function lostNote(sweep) {
  const { heading, limit, entries } = sweep.lost, keptRuns = new Set(kept(sweep));
  const texts = entries.filter(({ runs }) => runs.some((run) => keptRuns.has(run))).map((entry) => entry.text);
  if (texts.length > limit) texts.splice(limit, Infinity, `${texts.length - limit} more`);
  return texts.length ? `${heading}: ${texts.join("; ")}` : "";
}
const bestOf = (items, count, resultOf = (item) => item) => new Set(items.filter((item) => !resultOf(item).run.reference).sort((a, b) => resultOf(a).rank - resultOf(b).rank).slice(0, count));
const symbolOf = ({ lost }) => lost ? "circle-open" : "circle";

function hover(result, ...values) {
  const { run } = result, name = trialOf(run) ? `${run.name}, ${trialOf(run)}` : run.name;
  const split = Object.keys(run.sweep.titles_by_split).length > 1 ? [`${run.split} data`] : [];
  return [name, ...split, ...pairs(run, [...run.sweep.keys, ...partKeys(result)]), ...(result.lost ? [`not completed: ${result.lost}`] : []), ...values].map((line) => literal(line)).join("<br>");
}

const GAP = { x: null, y: null, hover: "" };  // It interrupts a line.
// Return the traces of lines, each of which has a label, its best result, and points {x, y, std, hover, symbol}.
// The best `limit` lines and the references are shown, and all others share one hidden trace.
function lineTraces(lines, limit, { mode, band }) {
  lines = lines.filter(({ points }) => points.length);
  const best = bestOf(lines, lines.length > MAX_SERIES ? limit : MAX_SERIES, (line) => line.result);
  const isShown = (line) => best.has(line) || line.result.run.reference, named = new Set();
  const coordinates = (points) => ({ x: points.map((p) => p.x), y: points.map((p) => p.y), hovertext: points.map((p) => p.hover) });
  const hasStored = lines.some(({ result }) => result.run.own.stored);
  const traces = lines.filter(isShown).flatMap(({ label, result, points, isFlat }) => {
    const group = groupOf(result, label), color = hue(group), { reference, own } = result.run;
    const style = { color, width: hasStored && !own.stored ? 4 : 2, dash: reference || isFlat ? "dash" : "solid" };
    const isPoint = points[0].x === points[1]?.x;  // A level has no length on an axis with one value.
    const trace = { ...coordinates(points), name: literal(group), legendgroup: group, showlegend: !named.has(group), mode: isFlat && !isPoint ? "lines" : mode, line: style, marker: { color, symbol: points.map((p) => p.symbol ?? "circle"), size: points.map((p) => p.symbol === "circle-open" && !band ? 11 : 7), opacity: 1, line: { width: 0 } }, zorder: own.stored ? 0 : 1 };
    named.add(group);
    if (isFlat || points.every((p) => p.std == null)) return [trace];
    if (!band) return [{ ...trace, error_y: { array: points.map((p) => p.std), color, thickness: 1 } }];
    const edge = [...points.map((p) => ({ x: p.x, y: p.y + p.std })), ...points.map((p) => ({ x: p.x, y: p.y - p.std })).reverse()];
    return [{ ...coordinates(edge), legendgroup: group, mode: "none", fill: "toself", fillcolor: color + (own.stored ? "0d" : "2e"), hoverinfo: "skip" }, trace];
  });
  const others = lines.filter((line) => !isShown(line));
  if (!others.length) return traces;
  const joined = coordinates(others.flatMap(({ points }) => [...points, GAP]));
  return [{ ...joined, name: `${others.length} others (click to show)`, showlegend: true, legendrank: 2000, visible: "legendonly", mode, line: { color: "#8a909980", width: 1 }, marker: { size: 3 } }, ...traces];
}

function overKey(sweep, all) {
  const key = state.x, name = state.measure, scored = all.filter(({ mean }) => mean.final[name] != null);
  for (const result of scored.filter(({ run }) => key && run.as_swept)) {  // references that are also points of the grid
    const { run } = result, own = { ...run.own, case: run.as_swept.case || null };
    scored.push({ ...result, run: { ...run, name: run.as_swept.name, reference: false, drawn_at: null, own } });
  }
  const point = (result, x) => {
    const mean = result.mean.final[name], std = result.std?.final[name];
    return { x, y: scaled(mean, name), std: scaled(std, name), hover: hover(result, meanText(mean, std, name)), symbol: symbolOf(result) };
  };
  const title = `${finalWord(sweep)} ${titleOf(sweep, name)}`, yaxis = valueAxis(titleOf(sweep, name), name, scored.flatMap(({ runs }) => runs));
  // A result has points at these values of the key. Without any, it is a level across the axis.
  const placesOf = ({ run }) => run.reference ? run.drawn_at?.[key] : run.own[key] == null ? undefined : [run.own[key]];
  const hasKey = (result) => Boolean(placesOf(result));
  if (!scored.some((result) => hasKey(result) && !result.run.reference)) {
    const labels = scored.map(naming(sweep, scored)), { yaxis: rows, height } = namedRows(labels);
    const traces = scored.map((result, i) => {
      const { y, std, hover, symbol } = point(result), color = hue(groupOf(result, labels[i]));
      return { x: [y], y: [i], hovertext: [hover], mode: "markers", marker: { color, size: 8, symbol }, error_x: { array: [std], color, thickness: 1 } };
    });
    return chart(title + spreadNote(sweep, scored), traces, { xaxis: yaxis, yaxis: rows, height }, lostNote(sweep));
  }
  const values = [...new Set(scored.flatMap((result) => placesOf(result) ?? []))], isNumeric = values.every((value) => typeof value === "number");
  const order = sweep.order[key] ?? [], declared = (value) => order.includes(value) ? order.indexOf(value) : order.length;
  values.sort((a, b) => isNumeric ? a - b : declared(a) - declared(b) || text(a).localeCompare(text(b), "en", { numeric: true }));
  // A logarithmic axis has no 0, so a wide range that includes it is evenly spaced.
  const isSkewed = isNumeric && values[(values.length - 1) >> 1] < values.at(-1) / 4;
  const isWide = isSkewed && values[0] >= 0 && values.at(-1) >= 30 * values.find((value) => value > 0);
  const hasScale = isNumeric && !(isWide && values[0] === 0), xOf = (value) => hasScale ? value : values.indexOf(value);
  const { scattered } = sweep, named = naming(sweep, scored, key);  // A search's trials differ in every setting.
  const lineOf = (result) => scattered && hasKey(result) && !result.run.reference ? groupOf(result, result.run.name) : named(result);
  const lines = [...groups(scored, (result) => `${hasKey(result)} ${lineOf(result)}`).values()].map((own) => {
    const isFlat = !hasKey(own[0]);
    const points = isFlat ? own.flatMap((result) => [point(result, xOf(values[0])), point(result, xOf(values.at(-1))), GAP]) : own.flatMap((result) => placesOf(result).map((value) => point(result, xOf(value)))).sort((a, b) => a.x - b.x);
    const lacking = isFlat && key.startsWith("data.") ? `, without ${key}` : "";
    return { label: lineOf(own[0]) + lacking, result: own.reduce((best, result) => result.rank < best.rank ? result : best), points, isFlat };
  });
  const xaxis = axis(key, hasScale ? { type: isWide ? "log" : "linear", ...(isWide && (values.length > 8 ? { dtick: 1 } : { tickvals: values, ticktext: values.map(text) })) } : namedTicks(values.map(text), LINE_LETTERS / 2));
  if (hasScale && values.length === 1) xaxis.tickvals = values;
  const traces = lineTraces(lines, MAX_SERIES, { mode: isNumeric && !scattered ? "lines+markers" : "markers" });
  return chart(`${title} against ${key}${spreadNote(sweep, scored)}`, traces, { xaxis, yaxis }, lostNote(sweep));
}

// The training loss has a value in every round, whereas the other metrics need an evaluation.
function curveOf({ rounds, metrics, losses }, name) {
  if (name === "loss") return losses.round.map((round, i) => ({ round, x: round, value: losses.loss[i] }));
  return rounds.round.map((round, i) => ({ round, x: rounds[state.over]?.[i], value: metrics[name]?.[i] }));
}
function roundAxis(name, curves) {
  const over = name === "loss" ? "round" : state.over;
  const isShort = over === "round" && curves.every((points) => points.every(({ x }) => x <= 12));
  return axis(X_AXES[over], isShort ? { dtick: 1 } : {});
}
function overRounds(sweep, all) {
  const name = state.measure, named = naming(sweep, all);
  const lines = all.map((result) => {
    const deviations = name === "loss" ? result.std?.losses?.loss : result.std?.metrics[name];
    const points = curveOf({ losses: { round: [] }, ...result.mean }, name).map(({ round, x, value }, i) => {
      const std = deviations?.[i];
      return { x, y: scaled(value, name), std: scaled(std, name), hover: hover(result, `round ${round}: ${meanText(value, std, name)}`), symbol: symbolOf(result) };
    });
    return { label: named(result), result, points: points.filter(({ x, y }) => x != null && y != null) };
  });
  const xaxis = roundAxis(name, lines.map(({ points }) => points));
  const yaxis = valueAxis(titleOf(sweep, name), name, all.flatMap(({ runs }) => runs));
  const mode = name === "loss" && lines.some(({ points }) => points.length > MAX_MARKERS) ? "lines" : "lines+markers";
  return chart(`Learning curves${spreadNote(sweep, all)}`, lineTraces(lines, FIRST_CURVES, { mode, band: true }), { xaxis, yaxis }, lostNote(sweep));
}

// Return the best results and the references, with a caption's words on those left out.
function leading(all) {
  const best = bestOf(all, all.length > MAX_SERIES ? FIRST_CURVES : MAX_SERIES), own = all.filter((result) => best.has(result) || result.run.reference);
  return [own, own.length < all.length ? `; ${own.length} of ${all.length} configurations` : ""];
}
function overClients(sweep, all) {
  const name = state.measure, { score, sample } = sweep;
  const valuesOf = (run) => (name === score ? run.clients : run.other_clients[name]) ?? [];
  // The clients of a shared model have one score, so their box would only show the seeds.
  const differing = all.filter(({ runs }) => runs.map(valuesOf).some((values) => values[0] !== values.at(-1)));
  const [own, part] = leading(differing), labels = own.map(naming(sweep, all));
  const traces = own.map((result, i) => ({
    type: "box", orientation: "h", y0: i, x: result.runs.flatMap((run) => valuesOf(run).map((value) => scaled(value, name))),
    boxpoints: false, hoverinfo: "x", xhoverformat: ".4~g", marker: { color: hue(groupOf(result, labels[i])) },
  }));
  const only = differing.length < all.length ? "; only where the clients differ" : "";
  return chart(`${finalWord(sweep)} ${titleOf(sweep, name)} of the clients in all runs: range, quartiles and median${only}${part}. ${sample}`, traces, { xaxis: axis(titleOf(sweep, name)), ...namedRows(labels) }, lostNote(sweep));
}

function overSites(sweep, all) {
  const scores = ({ mean }) => Object.entries(mean.local ?? {}).filter(([, value]) => value != null);
  const [own, part] = leading(all.filter((result) => scores(result).length)), named = naming(sweep, all), { score } = sweep;
  const sites = distinct(own.flatMap(scores), ([site]) => site).sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
  if (sites.length > MAX_SITES) return null;
  const lines = own.map((result, i) => {
    const shift = .6 * ((i + .5) / own.length - .5);  // Equal scores stay visible.
    const points = scores(result).map(([site, value]) => ({ x: scaled(value, score), y: sites.indexOf(site) + shift, hover: hover(result, `${site}: ${shown(value, score)}`) }));
    return { label: named(result), result, points };
  });
  const mean = own.some((result) => result.seeds > 1) ? "; mean over seeds" : "";
  return chart(`${finalWord(sweep)} local ${titleOf(sweep, score)} of each client${mean}${part}${state.measure === score ? "" : "; it does not follow the chosen metric"}`, lineTraces(lines, MAX_SERIES, { mode: "markers" }), { xaxis: axis(`local ${titleOf(sweep, score)}`), ...namedRows(sites) }, lostNote(sweep));
}

function network(sweep) {
  const runs = kept(sweep).filter((run) => run.network);
  const run = runs.find((each) => state.chosen.includes(each)) || runs[0];
  if (!run) return null;
  const { links, clusters } = run.network, order = clusters.flat(), hasClusters = clusters.length > 1;
  const angle = (client) => 2 * Math.PI * order.indexOf(client) / order.length;
  const onCircle = (clients) => ({ x: clients.map((c) => c == null ? null : Math.cos(angle(c))), y: clients.map((c) => c == null ? null : Math.sin(angle(c))) });
  const title = (client, cluster) => `client ${client}${client in run.sites ? ` (${run.sites[client][0]})` : ""}${hasClusters ? `, cluster ${cluster + 1}` : ""}`;
  const traces = [
    { ...onCircle(links.flatMap((link) => [...link, null])), mode: "lines", line: { color: "#8a9099", width: 1 }, hoverinfo: "skip" },
    ...clusters.map((clients, i) => ({ ...onCircle(clients), mode: "markers", marker: { color: COLOURS[i % COLOURS.length], size: 12 }, hovertext: clients.map((client) => literal(title(client, i))) })),
  ];
  return chart(`Topology of ${run.id}: ${order.length} clients${hasClusters ? ` in ${clusters.length} clusters` : ", round 1"}`, traces, { xaxis: { visible: false }, yaxis: { visible: false, scaleanchor: "x" } });
}

function chartsOf(sweep) {
  const all = results(sweep);
  const figures = [...[overKey, overRounds, overClients, overSites].map((make) => make(sweep, all)), network(sweep)].filter(Boolean);
  const heading = state.beside ? html("h2", {}, sweep.name) : null;
  const reason = all.length ? "This sweep has no values of the chosen metric." : "No completed run matches the selection.";
  return html("section", {}, heading, figures.length ? null : html("p", {}, reason), html("div", { class: "charts" }, ...figures));
}
