"""Mark the rows whose effort differs from the baseline's, and write the footnotes of any table.

Effort is what a row's runs spent, such as gradient computations, bytes and tuning trials. The
baseline is the row with which the others are compared. `compare` gives each row a `Note`, and
`write` turns the notes into marks and footnotes such as "Compared with FedAvg: ᵃ 2.0 times the
bytes."

A sweep's summary table, which has one row per configuration, carries its notes in columns:
`add_columns` stores them and `from_columns` reads them back.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

import pandas as pd

from fedscale.records import _baselines
from fedscale.report import _effort, differences, legends, tables
from fedscale.report._effort import Effort

Row = TypeVar("Row")
"""Any key that identifies a row of a table, such as a method name."""

_LETTERS = "ᵃᵇᶜᵈᵉᶠᵍʰⁱʲᵏˡᵐⁿᵒᵖʳˢᵗᵘᵛʷˣʸᶻ"
"""The footnote marks. Few fonts have a superscript q."""
_MAX_NAMED = 12
"""The most rows that a footnote lists by name."""


class Note(NamedTuple):
    """How one row differs from its baseline."""

    text: str = ""
    """Such as "2.0 times the gradient computations; ignores weight decay"; "" for an equal row."""
    baseline: str = ""
    """The printed name of the baseline, or "" if `text` makes no comparison with it.

    For example, the text "ignores weight decay" describes the row alone, and has no baseline.
    """
    is_measured: bool = True
    """Whether the effort of the row's runs was measured."""


def compare(
    rows: Mapping[Row, Sequence[Effort]],
    baseline: Row | None,
    title: Callable[[Row], str],
    shown: Collection[str],
) -> dict[Row, Note]:
    """Return a note for each of the comparable `rows` that has a completed run.

    Args:
        rows: The effort of each row's completed runs.
        baseline: The row that the user named as the baseline, or None.
        title: Returns a row's printed name.
        shown: The settings whose values the table states itself, so that notes omit them.
    """
    rows = {row: runs for row, runs in rows.items() if runs}
    if not rows:
        return {}
    if baseline is None or baseline not in rows:
        baseline = _effort.default_baseline(rows)  # FedAvg or D-PSGD, if the table has one
    baseline_title = title(baseline)
    notes = {}
    for row, runs in rows.items():
        # Each part is a phrase such as "2.0 times the bytes". An equal row has none.
        parts = [*_effort.differences(runs, rows[baseline], shown)]
        compared_with = baseline_title if parts else ""
        # A row that ignores a shared setting, such as weight decay, is marked in any case.
        parts += _effort.departures(runs)
        notes[row] = Note("; ".join(parts), compared_with, _effort.is_measured(runs))
    return notes


def across_columns(notes: Mapping[str, Note]) -> Note:
    """Combine the notes of one row, given by column title, naming the columns if they disagree."""
    # Columns agree if their notes have the same text and baseline, regardless of `is_measured`.
    titles_by_note: dict[Note, list[str]] = {}
    for title, note in notes.items():
        titles_by_note.setdefault(Note(note.text, note.baseline), []).append(title)
    is_measured = all(note.is_measured for note in notes.values())
    if len(titles_by_note) < 2:  # All columns agree.
        common = next(iter(titles_by_note), Note())
        return common._replace(is_measured=is_measured)
    # Each text is followed by its columns, as in "2.0 times the bytes (MNIST, CIFAR-10)".
    texts = [
        f"{note.text} ({', '.join(titles)})" for note, titles in titles_by_note.items() if note.text
    ]
    baselines = dict.fromkeys(note.baseline for note in titles_by_note if note.baseline)
    return Note("; ".join(texts), " or ".join(baselines), is_measured)


def write(notes: Sequence[Note], titles: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return each row's mark, which is "" for an equal row, and the paragraphs of footnotes.

    Rows with the same note share a mark. `titles` are the rows' names.
    """
    marks, paragraphs = _mark_differences(notes)
    unmeasured = [title for note, title in zip(notes, titles, strict=True) if not note.is_measured]
    if unmeasured and len(notes) > 1:  # A single row is not compared with anything.
        subject = "these runs" if len(unmeasured) == len(notes) else _list_names(unmeasured)
        paragraphs.append(f"Training effort was not measured for {subject}.")
    return [marks.get((note.baseline, note.text), "") for note in notes], paragraphs


def _mark_differences(notes: Sequence[Note]) -> tuple[dict[tuple[str, str], str], list[str]]:
    """Return the mark of each distinct (baseline, text), and one paragraph per baseline."""
    texts_by_baseline: dict[str, list[str]] = {}
    for note in notes:
        if note.text:
            texts_by_baseline.setdefault(note.baseline, []).append(note.text)
    marks: dict[tuple[str, str], str] = {}
    paragraphs = []
    for baseline, texts in texts_by_baseline.items():
        sentences = [f"Compared with {baseline}:"] if baseline else []
        for text in dict.fromkeys(texts):
            mark = _letters(len(marks))  # the next unused mark
            marks[baseline, text] = mark
            sentences.append(f"{mark} {text}.")
        paragraphs.append(" ".join(sentences))
    return marks, paragraphs


def _list_names(titles: Sequence[str]) -> str:
    """Join the distinct titles with commas, and shorten a long list with an ellipsis."""
    names = [*dict.fromkeys(titles)]
    listed = ", ".join(names[:_MAX_NAMED])
    return f"{listed}, …" if len(names) > _MAX_NAMED else listed


def marked(name: str, mark: str) -> str:
    """Return a row's name, followed by its mark if it has one."""
    return f"{name} {mark}" if mark else name


def _letters(index: int) -> str:
    """Return the superscripts a to z, then aa, ab and so on."""
    prefix, last = divmod(index, len(_LETTERS))
    return (_letters(prefix - 1) if prefix else "") + _LETTERS[last]


# These columns of a summary table or CSV file hold the three fields of each row's `Note`.
NOTE = "effort.note"
BASELINE = "effort.baseline"
MEASURED = "effort.measured"


def as_columns(notes: Sequence[Note]) -> dict[str, list[Any]]:
    """Return the columns that state the rows' notes in a summary table or CSV file.

    A column is left out if it tells nothing about individual rows: `NOTE` and `BASELINE` if no row
    has a text, and `MEASURED` if all rows have the same value.
    """
    columns: dict[str, list[Any]] = {}
    if any(note.text for note in notes):
        columns[NOTE] = [note.text for note in notes]
        columns[BASELINE] = [note.baseline for note in notes]
    only_some_are_measured = len({note.is_measured for note in notes}) > 1
    if only_some_are_measured:
        columns[MEASURED] = [note.is_measured for note in notes]
    return columns


def from_columns(table: pd.DataFrame) -> list[Note]:
    """Return the note of each row of a summary table to which `add_columns` was applied."""
    # A table without the column `MEASURED` has the common value of its rows in `attrs`, the
    # metadata of a DataFrame.
    all_are_measured = table.attrs.get(MEASURED, True)
    # `filter` selects those of the columns that exist. It includes "name", which always exists,
    # because a table without any columns would give no records instead of one for each row.
    records = table.filter(["name", NOTE, BASELINE, MEASURED]).to_dict("records")
    return [
        Note(row.get(NOTE, ""), row.get(BASELINE, ""), row.get(MEASURED, all_are_measured))
        for row in records
    ]


def add_columns(
    table: pd.DataFrame,
    rounds: pd.DataFrame,
    runs: pd.DataFrame,
    keys: Sequence[str],
    trials: Mapping[str, int],
) -> None:
    """Add the rows' notes to a summary table of the results.

    Each row's effort is compared within the same group of rows as its score.

    Args:
        table: The result of `sweep_table`, or a table whose columns include some of its keys.
        rounds, runs: The sweep's result tables, with one row per round and per run.
        keys: The names of the settings that distinguish configurations.
        trials: The number of tuning trials behind each tuned run, by run ID.
    """
    if table.empty:
        return
    # `compared_runs` returns a table with one row per run, and the names of all settings that vary
    # among the runs. `setting_keys` removes "method" from these names.
    by_run, varying = tables.compared_runs(rounds, keys, runs)
    settings = tables.setting_keys(varying)
    efforts = _effort.measure(rounds, runs, trials)  # by run ID, for the completed runs
    notes = _summary_notes(table, by_run, settings, efforts)
    for name, values in as_columns(notes).items():
        table[name] = values
    table.attrs[MEASURED] = all(note.is_measured for note in notes)  # `from_columns` reads this.


Position = tuple[Any, ...]
"""The values that locate a row in a summary table, such as (False, "fedavg", 0.1).

In this example, they come from the identifying columns "reference", "name" and "local.lr". "name"
is the method's name, and "reference" is True if the sweep has declared the row as a baseline.
"""


def _summary_notes(
    table: pd.DataFrame,
    by_run: pd.DataFrame,
    settings: Sequence[str],
    efforts: Mapping[str, Effort],
) -> list[Note]:
    """Return the note of each row of a summary table, in the table's order.

    `by_run` has one row per run, and `settings` names the settings that vary among these runs.
    """
    # Both tables have the identifying columns, so these tell to which row a run belongs.
    id_columns = [name for name in ("reference", "name", *settings) if name in table]
    notes: dict[Position, Note] = {}
    # `comparisons` splits the runs into groups whose scores are comparable. With each group, it
    # returns the runs against which the table compares the scores of that group.
    for group, score_baseline in differences.comparisons(by_run, settings):
        rows = _efforts_by_row(group, id_columns, efforts)
        baseline = _declared_baseline(score_baseline, id_columns)
        notes |= compare(rows, baseline, title=partial(_title, id_columns, rows), shown=settings)
    return [notes.get(row, Note()) for row in _positions(table, id_columns)]


def _positions(table: pd.DataFrame, id_columns: Sequence[str]) -> list[Position]:
    """Return each row's values in the identifying columns, with None for missing ones."""
    values = table[[*id_columns]].astype(object)
    return [*values.where(values.notna(), None).itertuples(index=False, name=None)]


def _efforts_by_row(
    group: pd.DataFrame, id_columns: Sequence[str], efforts: Mapping[str, Effort]
) -> dict[Position, list[Effort]]:
    """Collect the efforts of a group's runs by row; a row without completed runs gets []."""
    rows: dict[Position, list[Effort]] = {}
    for row, run_id in zip(_positions(group, id_columns), group["run_id"], strict=True):
        row_efforts = rows.setdefault(row, [])
        if run_id in efforts:
            row_efforts.append(efforts[run_id])
    return rows


def _declared_baseline(score_baseline: pd.DataFrame, id_columns: Sequence[str]) -> Position | None:
    """Return the row of the runs `score_baseline` if the sweep has declared them as its baseline.

    If the sweep declares no baseline, scores are compared with the best row. That row does not suit
    a comparison of effort, because a method that wins by training longer must carry the mark
    itself. The result is then None, and `compare` chooses the baseline.
    """
    declared = _positions(score_baseline[score_baseline["reference"]], id_columns)
    return declared[0] if declared else None


def _title(id_columns: Sequence[str], all_rows: Iterable[Position], row: Position) -> str:
    """Return a row's method, followed by the settings in which that method's rows differ.

    For example, the title is "fedavg, local.lr=0.1" if `all_rows` has FedAvg with several learning
    rates, and "fedavg" if it has only one row for that method.
    """
    name_column = id_columns.index("name")
    method = row[name_column]
    same_method = [other for other in all_rows if other[name_column] == method]
    parts = [tables.format_value(method)]
    for column, key in enumerate(id_columns):
        value = row[column]
        if key != "reference" and any(other[column] != value for other in same_method):
            # `legends.name` applies the label that the user has chosen for the key, if any.
            parts.append(f"{legends.name(key)}={tables.format_value(value) or 'none'}")
    return ", ".join(parts)


def of_baselines(
    stored: _baselines.Baselines, title: Callable[[str], str]
) -> tuple[dict[str, str], list[str]]:
    """Return the marked name of each row of a benchmark's leaderboard, and the footnotes.

    `stored` is the leaderboard: the results that come with the benchmark. Although its class is
    called `Baselines`, only one of its rows is the baseline with which the others are compared.
    """
    rows = _stored_efforts(stored)
    # `stored.methods` omits the controls, such as centralized training, which are never chosen.
    candidates = {name: rows[name] for name in stored.methods if rows[name]}
    baseline = _effort.default_baseline(candidates) if candidates else None
    notes = compare(rows, baseline, title, shown=())
    titles = [title(name) for name in rows]
    marks, footnotes = write([notes.get(name, Note()) for name in rows], titles)
    marked_titles = map(marked, titles, marks)
    return dict(zip(rows, marked_titles, strict=True)), footnotes


def _stored_efforts(stored: _baselines.Baselines) -> dict[str, list[Effort]]:
    """Return the effort of the completed runs of each row of a benchmark's leaderboard."""
    rounds = _baselines.as_table(stored, "rounds")
    runs = _baselines.as_table(stored, "runs")
    # A selection is a method's tuning result. Its list "best" has the best validation score after
    # each trial, so the length of that list is the number of trials.
    trials_by_method = {
        name: len(selection["best"]) for name, selection in stored.selections.items()
    }
    trials_by_run = {run["run_id"]: trials_by_method.get(run["method"], 0) for run in stored.runs}
    # The keys of `stored.scores` are the names of all rows.
    rows: dict[str, list[Effort]] = {name: [] for name in stored.scores}
    for effort in _effort.measure(rounds, runs, trials_by_run).values():
        rows[effort.method].append(effort)
    return rows
