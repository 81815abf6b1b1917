// The charts of the settings' effects.

function contrastChart(contrasts, title, axisTitle) {
  const own = contrasts.length > 2 * MAX_SERIES ? contrasts.filter(({ significant }, i) => significant || i < MAX_SERIES) : contrasts;
  const hasIntervals = own.some(({ interval }) => interval != null);
  const effects = {
    x: own.map(({ effect }) => effect), y: own.map((_, i) => i), mode: "markers", error_x: { array: own.map(({ interval }) => interval), color: COLOURS[0], thickness: 1 },
    marker: { color: COLOURS[0], size: 8, symbol: own.map(({ significant }) => significant || !hasIntervals ? "circle" : "circle-open") },
    hovertext: own.map(({ label, effect, interval }) => `${literal(label)}<br>${meanText(effect, interval)}`),
  };
  const caption = `${title}${hasIntervals ? " with simultaneous 95 % intervals; filled points exclude 0" : ""}`;
  const layout = { xaxis: axis(axisTitle, { zeroline: true, zerolinecolor: "#8a9099", rangemode: "tozero" }), ...namedRows(own.map(({ label }) => label)) };
  return chart(caption, own.length ? [effects] : [], layout);
}
function meansChart(key, { values, lines }, score, isKept) {
  const traces = lines.filter(isKept).map(({ label, places, scores }) => ({
    x: places, y: scores, name: literal(label), showlegend: lines.length > 1, line: { color: hue(label) },
    hovertext: places.map((position, i) => literal(`${label}, ${key}=${values[position]}: ${text(scores[i])}`)),
  }));
  const caption = `Mean over the other settings at each ${key}${lines.length > 1 ? "; every line averages over the same values" : ""}`;
  return chart(caption, traces, { xaxis: axis(key, namedTicks(values, LINE_LETTERS / 2)), yaxis: axis(score), height: 240 });
}
function effectCharts({ score, contrasts, means }, keptGrids) {
  const isKept = ({ grid }) => keptGrids.has(grid);
  const own = contrasts.filter(isKept);
  const main = contrastChart(own.filter((each) => !each.is_interaction), "Effects of the settings", `effect on ${score}`);
  const interactions = contrastChart(own.filter((each) => each.is_interaction), "Interactions of the settings", `interaction effect on ${score}`);
  const bySetting = Object.entries(means).map(([key, drawn]) => meansChart(key, drawn, score, isKept));
  return html("div", { class: "charts" }, main, interactions, ...bySetting);
}
