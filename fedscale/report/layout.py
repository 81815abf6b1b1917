"""Format summary tables for the terminal and for LaTeX.

A summary `table` comes from `sweep_table` and has one row per configuration: its `name`, its swept
settings, its number of completed `runs`, and each metric's mean and `*_std`. A score is a task's
primary metric, such as accuracy. Options add columns with prefixes such as `tuned.` and `target.`,
and `table.attrs` holds the facts that concern the whole table.

`render` chooses and formats the columns, writes the caption, and returns a Rich table. `latex`
converts such a Rich table to LaTeX.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from rich.table import Table
from rich.text import Text

from fedscale.records.schemas import STATUSES
from fedscale.records.tuning import unimproved_note
from fedscale.report import _footnotes, _latex, _objective, legends, scores
from fedscale.report.escaping import latex_text
from fedscale.report.tables import columns, format_cell, format_value
from fedscale.tasks import measures
from fedscale.tasks.measures import Measure

WIDE = 110
"""Minimum terminal width for showing the cost columns."""
NARROW = 80
"""Minimum terminal width for showing the consensus error."""

_MAX_NAMED = 8
"""Maximum number of rows that a caption names."""

_CONSENSUS = "consensus error"
_AGGREGATION = "aggregation s/round"
_SENT = "sent/client-round"
_SECONDARY = (_CONSENSUS, _AGGREGATION, _SENT)
"""The headings of the columns that a narrow table omits."""

SEQUENTIAL_NOTE = " (corrected for adaptive stopping)"
_CLIENT_COLUMNS = {
    "worst_tenth": ("worst tenth", "the mean of the 10 % lowest-scoring clients"),
    "beat_local_only": ("beat local_only", "the clients that score strictly higher than alone"),
    "unseen": ("unseen clients", "clients that never trained"),
    "averaged": ("global test", "the shared or averaged model on the global test set"),
}
"""The heading and explanation of each `clients.*` column that `data.local_test` adds."""


class _Column(NamedTuple):
    """A column of a formatted table, with one cell per row."""

    heading: str
    cells: Sequence[str | Text]


def render(table: pd.DataFrame, title: str = "", width: int = 140) -> Table:
    """Format a sweep's summary as a Rich table for a terminal, with the best mean score in bold.

    Metrics that no run recorded are omitted. Narrow tables omit secondary columns as well.
    """
    names = [format_value(name) for name in table["name"]]
    # A footnote says how a row's training effort differs from the baseline's. Its mark, a letter,
    # follows the row's name.
    marks, footnotes = _footnotes.write(_footnotes.from_columns(table), names)
    method = _Column("method", list(map(_footnotes.marked, names, marks)))
    shown = [method, *_value_columns(table, width)]
    caption = "\n".join([_caption(table), *footnotes])
    rich_table = new_table(title, caption, [column.heading for column in shown])
    if status_column := _not_completed(table):
        shown.append(status_column)
        rich_table.add_column(status_column.heading)
    # `reference` marks the baselines that the sweep declares. Their rows come last, and a
    # horizontal rule separates them from the swept ones.
    last_swept = int((~table["reference"]).sum()) - 1
    for index in range(len(table)):
        cells = [column.cells[index] for column in shown]
        add_row(rich_table, *cells, end_section=index == last_swept)
    return rich_table


def _task_scores(table: pd.DataFrame) -> list[Measure]:
    """Return the score of each task in the table.

    A `Measure` has the `name` of the score's column, its title and its format.
    """
    # `measures.score` takes a run's settings, and returns the `Measure` of its primary metric.
    return [measures.score({"task.measures": name}) for name in table.attrs["scores"]]


def _value_columns(table: pd.DataFrame, width: int) -> list[_Column]:
    """Return the columns that follow the method's name, from left to right."""
    task_scores = _task_scores(table)
    rows = table.to_dict("records")
    # A sweep may rank its rows by an objective, such as the loss, instead of by the score. The
    # objective's `column` names that metric, and its `measure` formats it like a score.
    objective = table.attrs.get("ranked_by")
    objective_column = objective.column if objective else ""
    tuned = _tuning_columns(table)
    to_target = _target_columns(table)
    has_spare_room = not (tuned or to_target)  # These take the place of the secondary columns.
    fits_consensus = has_spare_room and width >= NARROW
    fits_costs = has_spare_room and width >= WIDE

    shown = [
        _Column(legends.name(key), [format_cell(row[key]) for row in rows])  # the swept settings
        for key in _setting_keys(table)
    ]
    shown += tuned
    shown.append(_Column("runs", [str(row["runs"]) for row in rows]))
    shown += _score_columns(table, task_scores, prefix="test " if tuned else "")
    shown += _comparison_columns(table, task_scores)
    shown += to_target
    # "noted" names the additional metrics that the runs recorded besides their scores.
    extra = [name for name in table.attrs["noted"] if name != objective_column]
    shown += _extra_columns(table, extra, count=3 if fits_costs else 1)
    shown += _client_columns(table, task_scores)
    if _shows_local_scores(table):
        shown += _local_score_columns(table, task_scores, objective_column)
    if fits_consensus and table["consensus_error"].notna().any():
        errors = [_mean_std(row["consensus_error"], row["consensus_error_std"]) for row in rows]
        shown.append(_Column(_CONSENSUS, errors))
    if fits_costs:
        shown.append(_Column(_AGGREGATION, [_number(row["merge_seconds"]) for row in rows]))
        shown.append(_Column(_SENT, [_bytes(row["bytes_sent"]) for row in rows]))
    return shown


def _score_columns(
    table: pd.DataFrame, task_scores: Sequence[Measure], prefix: str
) -> list[_Column]:
    """Return the tasks' scores and the objective, with the best mean in bold."""
    objective = table.attrs.get("ranked_by")
    best = _best_means(table)
    shown = []
    shown_scores = [*task_scores, objective.measure] if objective else task_scores
    for score in shown_scores:
        cells: list[str | Text] = []
        for row in table.to_dict("records"):
            text = _score(row, score.name, score)
            cells.append(Text(text, "bold") if row[score.name] == best.get(score.name) else text)
        shown.append(_Column(prefix + scores.title(score), cells))
    return shown


def _local_score_columns(
    table: pd.DataFrame, task_scores: Sequence[Measure], objective_column: str
) -> list[_Column]:
    """Return the scores on the clients' own data (`*_own`), except one shown as the objective."""
    rows = table.to_dict("records")
    shown = []
    for score in task_scores:
        if objective_column != f"{score.name}_own_mean":
            cells = [_score(row, f"{score.name}_own", score) for row in rows]
            shown.append(_Column(f"local {scores.title(score)}", cells))
    return shown


def _comparison_columns(table: pd.DataFrame, task_scores: Sequence[Measure]) -> list[_Column]:
    """Return the differences from the baseline and the verdicts of `--until`, if there are any."""
    objective = table.attrs.get("ranked_by")
    shown = []
    if table["difference"].notna().any():
        cells = []
        for row in table.to_dict("records"):
            compared = objective.measure if objective else _recorded_score(row, task_scores)
            cells.append(_difference(row["difference"], row["difference_ci"], compared))
        shown.append(_Column("difference", cells))
    if "verdict" in table.columns:  # `--until` adds seeds until each comparison has a verdict.
        shown.append(_Column("verdict", table["verdict"].tolist()))
    return shown


def _recorded_score(row: Mapping[Any, Any], task_scores: Sequence[Measure]) -> Measure:
    """Return the score that a row recorded, or the first of `task_scores` if it recorded none."""
    return next((score for score in task_scores if pd.notna(row[score.name])), task_scores[0])


def _not_completed(table: pd.DataFrame) -> _Column | None:
    """Return the column that counts runs which did not complete, or None if all completed."""
    statuses = [name for name in STATUSES if name in table.columns and table[name].any()]
    if not statuses:
        return None
    cells = [
        ", ".join(f"{row[status]} {status}" for status in statuses if row[status])
        for row in table.to_dict("records")
    ]
    return _Column("not completed", cells)


def _setting_keys(table: pd.DataFrame) -> list[str]:
    """Return the names of the swept settings' columns, which are those with no other meaning."""
    others = {"name", "method", "reference", "stored", "verdict"}
    others |= set(columns(_task_scores(table)))  # the standard metrics, costs and run counts
    others |= set(table.attrs["noted"])  # the additional metrics
    option_prefixes = ("tuned.", "target.", "clients.", "objective.", "subset.", "effort.")

    def is_setting(name: str) -> bool:
        has_other_meaning = name in others or name.removesuffix("_std") in others
        return not (has_other_meaning or name.startswith(option_prefixes))

    return [name for name in table.columns if is_setting(name)]


def _best_means(table: pd.DataFrame) -> dict[str, float]:
    """Return the best value of the objective, or else of each task's score, by column."""
    # The mean of a row that has lost runs is too favourable, so other rows take precedence.
    eligible = table[table["diverged"] + table["failed"] == 0]
    if not eligible["runs"].any():
        eligible = table
    if objective := table.attrs.get("ranked_by"):
        # `ranking` returns the objective's column (`VALUE`) times its `sign`, which is -1 if lower
        # is better. Multiplying the maximum by the sign again restores the original value.
        best_ranking = _objective.ranking(eligible).max()
        return {_objective.VALUE: objective.sign * best_ranking}
    return {name: eligible[name].max() for name in table.attrs["scores"]}


def _tuning_columns(table: pd.DataFrame) -> list[_Column]:
    """Return the hyperparameters that `--tune` chose, and their scores on the validation set."""
    if "tuned" not in table.attrs:
        return []
    # "tuned" lists the tuned settings, and "objective" is the metric by which they were chosen.
    chosen = [_chosen_values(row, table.attrs["tuned"]) for row in table.to_dict("records")]
    validation = [
        "–" if pd.isna(value) else scores.format_named(table.attrs["objective"], value)
        for value in table["tuned.validation"]
    ]
    return [_Column("chosen values", chosen), _Column("validation", validation)]


def _chosen_values(row: Mapping[Any, Any], keys: Sequence[str]) -> str:
    """Return a text such as "local.lr=0.1 (edge), server.lr=1", or a dash for an untuned row.

    "(edge)" marks a value near the end of the searched range.
    """
    parts = []
    for key in keys:
        if value := format_value(row[f"tuned.{key}"]):
            edge = " (edge)" if key in row["tuned.at_edge"].split() else ""
            parts.append(f"{legends.name(key)}={value}{edge}")
    return ", ".join(parts) or "–"


def _extra_columns(table: pd.DataFrame, names: list[str], count: int) -> list[_Column]:
    """Return the columns for the additional metrics `names`.

    A backdoor attack's success rate is always shown. Of the others, only the last `count` are,
    because the metrics that the user requested through the `metric` component come last.
    """
    rows = table.to_dict("records")
    rate = measures.KNOWN[measures.ATTACK_SUCCESS_RATE]
    shown = []
    if rate.name in names:
        shown.append(_Column(scores.title(rate), [_score(row, rate.name, rate) for row in rows]))
    others = [name for name in names if name != rate.name]
    for name in others[-count:]:
        shown.append(_Column(name, [_mean_std(row[name], row[f"{name}_std"]) for row in rows]))
    return shown


def _target_columns(table: pd.DataFrame) -> list[_Column]:
    """Return the rounds and bytes needed to reach the target score, if there is one."""
    if "target.rounds" not in table:
        return []
    cells = []
    counts = table[["target.rounds", "target.reached", "runs"]]
    for rounds, reached, runs in counts.itertuples(index=False):
        # If only some seeds reached the target, the cell says how many, as in "12 (2 of 3)".
        seeds = f" ({reached} of {runs})" if reached < runs else ""
        cells.append(format_cell(rounds) + seeds)
    sent = [_bytes(count) for count in table["target.bytes"]]
    return [_Column("rounds to target", cells), _Column("sent to target", sent)]


def _client_keys(table: pd.DataFrame) -> list[str]:
    """Return the keys of `_CLIENT_COLUMNS` for which some row of the table has a value."""
    values = table.reindex(columns=[f"clients.{key}" for key in _CLIENT_COLUMNS])
    return [key for key in _CLIENT_COLUMNS if values[f"clients.{key}"].notna().any()]


def _client_columns(table: pd.DataFrame, task_scores: Sequence[Measure]) -> list[_Column]:
    """Return the columns that `data.local_test` adds."""

    def cell(row: Mapping[Any, Any], key: str) -> str:
        value = row[f"clients.{key}"]
        if pd.isna(value):
            return "–"
        if key == "beat_local_only":  # a fraction of the clients
            return f"{100 * value:.0f} %"
        return scores.format_score(_recorded_score(row, task_scores), value)

    rows = table.to_dict("records")
    shown = []
    for key in _client_keys(table):
        heading, _ = _CLIENT_COLUMNS[key]
        shown.append(_Column(heading, [cell(row, key) for row in rows]))
    return shown


def _shows_local_scores(table: pd.DataFrame) -> bool:
    """Return whether the scores on the clients' own data get columns besides the main score."""
    if not table.attrs.get("shows_local", True):  # No row has such a score.
        return False
    # With `data.local_test`, the main score already comes from each client's own test samples.
    is_per_client = table.attrs.get("split", "test").startswith("per-client")
    main_score_is_local = is_per_client and bool(_client_keys(table))
    return not main_score_is_local


def _option_notes(table: pd.DataFrame) -> list[str]:
    """Return sentences for the summary table's caption that explain tuning and the target score."""
    notes = []
    if objective := table.attrs.get("ranked_by"):
        notes.append(
            f"Ranking and differences use {objective.column}; "
            f"{'higher' if objective.sign > 0 else 'lower'} is better."
        )
    if "stored" in table:  # Some rows came with a benchmark, and "caveats" has sentences on them.
        notes.append(
            "Stored: the benchmark's results for the same seeds, not trained in this sweep."
        )
        notes += table.attrs.get("caveats", [])
    if "tuned" in table.attrs:
        notes.append(
            f"Chosen values: the best of up to {table['tuned.trials'].max()} trials by "
            f"{table.attrs['objective']} on held-out training data, with separate seeds; (edge) "
            "marks a value near the end of its range."
        )
        # "unimproved" names the rows that tuning did not improve.
        notes += unimproved_note(map(format_value, table.attrs.get("unimproved", ())))
    if (target := table.attrs.get("target")) is not None:
        first_score = measures.score({"task.measures": table.attrs["scores"][0]})
        title = scores.title(first_score)
        notes.append(
            f"To target: up to the first evaluation with {title} of at least {target:g}, averaged "
            "over the seeds that reach it; bytes are summed over clients."
        )
    return notes


def new_table(title: str, caption: str, headings: Sequence[str]) -> Table:
    """Return an empty Rich table whose headings are shown as plain text, not parsed as markup.

    Numeric columns are right-aligned.
    """
    table = Table(
        title=Text(title, "table.title") if title else None,
        caption=Text(caption, "table.caption"),
        title_justify="left",
        caption_justify="left",
    )
    for heading in headings:
        is_name = heading in ("method", "claim")
        table.add_column(Text(heading), justify="left" if is_name else "right", no_wrap=is_name)
        if not is_name:  # Wrap long headings and values instead of cutting them off.
            table.columns[-1].overflow = "fold"
    return table


def add_row(table: Table, *cells: str | Text, end_section: bool = False) -> None:
    """Append a row whose strings are shown literally, not parsed as Rich markup or emoji codes."""
    literal = (Text(value) if isinstance(value, str) else value for value in cells)
    table.add_row(*literal, end_section=end_section)


def _caption(table: pd.DataFrame) -> str:
    """Return the caption, for which `table.attrs` has several ready-made phrases and sentences."""
    split = table.attrs.get("split", "test")
    # The caption says "the same test set" unless a data setting was swept.
    same = "" if any(str(name).startswith("data.") for name in table.columns) else "same "
    # If "last" exceeds 1, "round" is a phrase such as "mean of the last 3 evaluations". A short run
    # may have fewer evaluations than that.
    evaluation = table.attrs.get("round", "final evaluation")
    if table.attrs.get("last", 1) > 1:
        evaluation = evaluation.replace("evaluations", "evaluations (at most)")
    sentences = [f"Mean ± standard deviation over seeds; {evaluation} on the {same}{split} set."]
    if experiment := ", ".join(table.attrs.get("experiment", ())):
        sentences.append(f"Experiment: {experiment}.")
    if subset := table.attrs.get("subset"):  # This says that only a part of the dataset was used.
        sentences.append(subset)
    sentences += _option_notes(table)
    sentences += _difference_notes(table)
    if rising := table.attrs.get("rising"):
        names = "; ".join(rising[:_MAX_NAMED])
        if len(rising) > _MAX_NAMED:
            names += f"; … ({len(rising)} rows)"
        sentences.append(f"Still rising at the last round, so more rounds would help: {names}.")
    if len(table.attrs["scores"]) > 1:
        sentences.append("Scores of different tasks are not compared.")
    if per_client := [_CLIENT_COLUMNS[key] for key in _client_keys(table)]:
        sentences.append("Per-client scores are weighted by the number of held-out samples.")
        sentences += [f"{heading.capitalize()}: {text}." for heading, text in per_client]
    if _shows_local_scores(table):
        sentences.append(
            f"Local: weighted by each client's label distribution, or on its own {split} samples."
        )
    # "sample" is a sentence if only some of the clients were evaluated, and otherwise "".
    sentences.append(table.attrs.get("sample", ""))
    return " ".join(sentences).strip()


def _difference_notes(table: pd.DataFrame) -> list[str]:
    """Return the caption's sentences on the paired differences and their intervals."""
    is_sequential = "verdict" in table.columns  # The sweep used `--until`.
    notes = []
    if table["difference"].notna().any():
        count = table.attrs.get("comparisons", 1)
        stopping = SEQUENTIAL_NOTE if is_sequential else ""
        corrected = (
            f", Bonferroni-corrected for {count:,} possible comparisons" if count > 1 else ""
        )
        notes.append(
            f"Difference: relative to {table.attrs['compared']}, paired by seed, with its 95 % "
            f"confidence interval{stopping} given at least 3 seeds{corrected}; "
            "* marks intervals that exclude 0."
        )
    if is_sequential and table["verdict"].eq("undecided").any():
        notes.append("Undecided: stopped without a result; more seeds may find a difference.")
    if unpaired := ", ".join(table.attrs["unpaired"]):
        notes.append(f"No difference is given for {unpaired}: no seed matches the baseline's.")
    return notes


def latex(table: Table) -> str:
    """Convert a Rich table to LaTeX, keeping bold cells. The output needs the booktabs package.

    Further lines of the caption are footnotes, which stand below the table.
    """
    cells_by_column = [
        [_latex_cell(cell) for cell in (column.header, *column.cells)] for column in table.columns
    ]
    head, *rows = zip(*cells_by_column, strict=True)  # This transposes the columns into rows.
    alignment = "".join("r" if column.justify == "right" else "l" for column in table.columns)
    first_line, *footnotes = _text(table.caption or "").split("\n")
    # LaTeX has no separate title, so its caption is "TITLE. FIRST LINE".
    parts = (_latex_cell(table.title or ""), _latex_cell(first_line))
    caption = ". ".join(filter(None, parts)).removesuffix(".")
    lines = [_latex_row(head), r"    \midrule"]
    for number, (cells, row) in enumerate(zip(rows, table.rows, strict=True), start=1):
        lines.append(_latex_row(cells))
        if row.end_section and number < len(rows):
            lines.append(r"    \midrule")
    body = "\n".join(lines)
    return (
        "% \\usepackage{booktabs}\n"
        f"\\begin{{table}}\n  \\centering\n  \\footnotesize\n  \\caption{{{caption}.}}\n"
        f"  \\begin{{tabular}}{{{alignment}}}\n"
        f"    \\toprule\n{body}\n    \\bottomrule\n  \\end{{tabular}}\n"
        f"{_latex.notes(map(_latex_cell, footnotes))}\\end{{table}}\n"
    )


def _latex_row(cells: tuple[str, ...]) -> str:
    # LaTeX would read a leading "[" or "*" as an argument of the preceding line break or rule.
    guard = "{}" if cells[0].lstrip().startswith(("[", "*")) else ""
    return f"    {guard}{' & '.join(cells)} \\\\"


def _text(cell: object) -> Text:
    return cell if isinstance(cell, Text) else Text.from_markup(str(cell))


def _latex_cell(cell: object) -> str:
    content = _text(cell)
    bold = "bold" in (content.style, *(span.style for span in content.spans))
    return f"\\textbf{{{latex_text(content.plain)}}}" if bold else latex_text(content.plain)


def _number(value: float) -> str:
    """Format a number with three significant digits, using an exponent only for extreme values."""
    if not np.isfinite(value):
        return "–" if np.isnan(value) else str(value)
    if value == 0:
        return "0"
    if not 1e-4 <= abs(value) < 1e6:
        return f"{value:.2e}"
    # For example, 12.34 has the exponent 1, so one decimal gives three significant digits.
    exponent = int(np.floor(np.log10(abs(value))))
    return f"{value:.{max(0, 2 - exponent)}f}"


def _mean_std(mean: float, std: float, decimals: int | None = None) -> str:
    """Format "mean ± std" with equal decimals; by default the mean has three significant digits."""
    if not np.isfinite(mean):
        return _number(mean)
    shown = _number(mean) if decimals is None else f"{mean:.{decimals}f}"
    if not np.isfinite(std):
        return shown
    if "e" in shown:  # The mean is in scientific notation.
        return f"{shown} ± {std:.0e}"
    shown_decimals = len(shown.partition(".")[2])
    return f"{shown} ± {std:.{shown_decimals}f}"


def _decimals(score: Measure) -> int | None:
    """Return how many decimals to show, or None for an objective whose scale is unknown."""
    if score.percent:
        return 1
    return None if score.name == _objective.VALUE else 3


def _score(row: Mapping[Any, Any], name: str, score: Measure) -> str:
    """Format a metric's mean and standard deviation, as percentages where appropriate."""
    mean = score.factor * row[name]
    std = score.factor * row[f"{name}_std"]
    return _mean_std(mean, std, _decimals(score))


def _difference(mean: float, half: float, score: Measure) -> str:
    """Format the mean score difference between a configuration and its baseline.

    A star marks a difference whose confidence interval, `mean` ± `half`, excludes 0.
    """
    star = "*" if abs(mean) > half else ""
    return star + _mean_std(score.factor * mean, score.factor * half, _decimals(score))


def _bytes(count: float) -> str:
    if not np.isfinite(count):
        return "–"
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= size:
            return f"{count / size:.1f} {unit}"
    return f"{count:.0f} B"
