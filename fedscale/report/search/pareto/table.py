"""Print and save the table of a sweep's Pareto front, together with its figure."""

from __future__ import annotations

from functools import partial

from fedscale.report import build, tables
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import ReportOptions
from fedscale.report.saving import save_text_table
from fedscale.report.search.pareto.figure import pareto_figure
from fedscale.report.search.pareto.front import RUN_IDS, TradeOff, trade_off
from fedscale.report.summary.numbers import mean_std_text
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.values import scores
from fedscale.report.values.view import SweepView
from fedscale.store.io import files


def report(results: str, sweep: str, options: ReportOptions) -> list[str]:
    """Report the front of the two objectives in `options`, and return the files' paths."""
    view = SweepView.load(files.join(results, sweep), options)
    runs = view.runs
    if not (runs["status"] == "completed").any():
        return []
    compared = trade_off(view.rounds, runs, view.options, view.swept_keys)
    name = f"{sweep}_pareto"
    table = _table(compared, view.evidence, sweep)
    if compared.averages_folds:
        by_fold = trade_off(view.rounds, runs, view.options, view.swept_keys, by_fold=True)
        paths = save_text_table(results, name, _table(by_fold, view.evidence, sweep), options)
        paths += build.show(results, f"{name}_fold_means", table, runs, options)
    else:
        paths = build.show(results, name, table, runs, options)
    draw = partial(pareto_figure, compared, runs, options.page)
    return paths + build.draw_figure(results, name, draw, options)


def _table(compared: TradeOff, evidence: Evidence, sweep: str) -> TextTable:
    rows = []
    for number, row in enumerate(compared.front.to_dict("records"), start=1):
        caveats = evidence.caveats(row[RUN_IDS].split())
        if row["runs"] < compared.rows["runs"].max():
            caveats.append("This configuration has fewer seeds than others; resume the sweep.")
        name = tables.method_title(row["name"])
        cells = [Cell(str(number)), Cell(name, caveats=caveats)]
        cells += [Cell(tables.setting_cell(key, row[key])) for key in compared.keys]
        cells.append(Cell(str(row["runs"])))
        for objective in compared.objectives:
            factor, _ = compared.display(objective)
            mean = factor * row[objective.column]
            std = factor * row[f"{objective.column}_std"]
            cells.append(Cell(mean_std_text(mean, std, 2 if objective.percent else None)))
        rows.append(cells)

    caption = (
        f"No other configuration has a better mean in one objective without a worse one in the "
        f"other ({scores.split_name(evidence.runs)} data; ± standard deviation over seeds)."
    )
    if compared.averages_folds:
        caption += " Each seed counts with its mean over the folds."
    if compared.num_omitted:
        caption += (
            f" Omitted because a run is incomplete, has diverged or lacks an objective: "
            f"{compared.num_omitted} more."
        )
    titles = [compared.display(objective)[1] for objective in compared.objectives]
    return TextTable(
        stubs=["point", "method", *compared.keys],
        headings=[(title,) for title in ("seeds" if compared.averages_folds else "runs", *titles)],
        rows=rows,
        title=f"{sweep}: Pareto front, {len(rows)} of {len(compared.rows)} configurations",
        caption=caption,
        data=compared.to_frame(),
    ).literal()
