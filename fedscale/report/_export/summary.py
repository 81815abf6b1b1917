"""Compute the values of a table's cells, and write the table and its caption.

This is the table of `fedscale.compare`. An `Arrangement` (the grid) has already sorted the runs
into rows and columns by their settings, and gives the printed names of those settings.

The user asks for one or more quantities, such as the accuracy. `Summary` computes each quantity for
every cell of the grid, which gives a `Sample` with one number per seed. The printed table repeats
the grid's columns once per quantity. `Summary.table` is that printed table, and `frame` and
`flat_frame` have its numbers.

The option that chooses a quantity is called `value`, so an object of the class `Value` describes a
quantity, and not a number.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import pandas as pd

from fedscale.config import ConfigError
from fedscale.config._matching import matches
from fedscale.report._export import _caption
from fedscale.report._export._effort_notes import effort_notes
from fedscale.report._export._samples import Samples, cell_samples
from fedscale.report._export._titles import STORED, capitalize
from fedscale.report._export.arrangement import Arrangement, Position
from fedscale.report._export.values import Value
from fedscale.report._notes import _footnotes
from fedscale.report._summary import _note_columns
from fedscale.report._table import markup
from fedscale.report._table.cells import RISING, Sample, Style, format_column
from fedscale.report._table.typesetting import Cell, TextTable

_ARROWS = {"max": " ↑", "min": " ↓", None: ""}


class _Column(NamedTuple):
    """A column of the printed table, which shows one quantity for one column of the grid.

    Attributes:
        quantity: what the column shows, such as the accuracy.
        position: the grid's column, such as (0.1,) for α = 0.1.
        by_row: the column's cells.
    """

    quantity: Value
    position: Position
    by_row: dict[Position, Sample]


@dataclass(frozen=True)
class Summary:
    """The quantities `values` for each cell of an arrangement; see `fedscale.compare`."""

    # `grid.cells` maps each (row, column) to the runs of one configuration, and `grid.sweeps` holds
    # the loaded results. `grid.row_keys` and `grid.column_keys` name the settings in a `Position`,
    # which identifies a row or column by its values, as in ("fedprox", 0.1).
    grid: Arrangement
    values: Sequence[Value]  # the quantities, of which the first is compared with the baseline
    last: int = 1  # A run's final value is the mean of this many last evaluations.
    target: float | None = None  # the score for the quantities "rounds and bytes to target"
    versus: str = ""  # the baseline row, from which paired differences are given

    @cached_property
    def table(self) -> TextTable:
        """The table as it is printed."""
        grid = self.grid
        headings = []
        cells_by_column = []
        for column in self._columns:
            divisor, title = self._shared_heading(column.quantity)
            terms = map(grid.titles.term, grid.column_keys, column.position)  # such as "α = 0.1"
            headings.append((title + _ARROWS[column.quantity.best], *terms))
            cells_by_column.append(self._value_cells(column, divisor))

        # Each row gets the mark of its footnote, which is "" if it has none.
        marks, footnotes = _footnotes.write(self._notes, [*map(grid.row_title, grid.rows)])
        rows = []
        for row, mark in zip(grid.rows, marks, strict=True):
            name_cells = self._name_cells(row, mark)
            value_cells = [cells.get(row, Cell("–")) for cells in cells_by_column]
            rows.append([*name_cells, *value_cells])

        name_headings = [grid.titles.of_key(key, heading=True) for key in grid.row_keys]
        caption = [*self.about_runs(), *self._about_cells([cell for row in rows for cell in row])]
        return TextTable(name_headings, headings, rows, " ".join(caption), footnotes)

    @cached_property
    def _columns(self) -> list[_Column]:
        """The table's columns. One in which no run recorded the quantity is left out."""
        columns = []
        for quantity in self.values:
            samples = self.samples(quantity)
            for position in self.grid.columns:
                by_row = {
                    row: sample
                    for (row, grid_column), sample in samples.items()
                    if grid_column == position
                }
                if any(sample.by_seed or sample.missing for sample in by_row.values()):
                    columns.append(_Column(quantity, position, by_row))
        if not columns:
            names = ", ".join(quantity.name for quantity in self.values)
            raise ConfigError(f"value {names}: these runs did not record it; choose another value")
        return columns

    def samples(self, value: Value) -> Samples:
        """Return each cell's values of a quantity, by seed."""
        return cell_samples(self.grid, value, self._run_records, self.last, self.target)

    @cached_property
    def _run_records(self) -> pd.DataFrame:
        """The stored records of the runs in the grid, one per run."""
        return pd.DataFrame([run.row for run in self.grid.runs])

    def _shared_heading(self, quantity: Value) -> tuple[float, str]:
        """Return the divisor and the title that all columns of a quantity share."""
        means = [
            sample.mean
            for column in self._columns
            if column.quantity is quantity
            for sample in column.by_row.values()
        ]
        return self.heading(quantity, means)

    def heading(self, value: Value, amounts: Sequence[float]) -> tuple[float, str]:
        """Return the divisor for a quantity's `amounts`, and a title that names their unit."""
        divisor, symbol = value.unit(amounts)
        # `label` returns the user's own label for the quantity, or else the given title.
        return divisor, self.grid.titles.label(value.name, capitalize(value.title)) + symbol

    def _value_cells(self, column: _Column, divisor: float) -> dict[Position, Cell]:
        """Return a column's cells by row. Only the first quantity is compared with the baseline."""
        is_first_quantity = column.quantity is self.values[0]
        return format_column(
            column.by_row,
            _style(column.quantity, divisor),
            self.seeds,
            baseline=self._baseline if is_first_quantity else None,
            comparisons=self._num_comparisons,
            is_adaptive=self.grid.sweeps.is_adaptive,
        )

    @cached_property
    def seeds(self) -> int:
        """The most common number of completed seeds in a cell; a tie goes to the larger one."""
        frequency = Counter(
            sum(run.is_completed for run in runs) for runs in self.grid.cells.values()
        )
        counts = [count for count in frequency if count > 0]
        return max(counts, key=lambda count: (frequency[count], count))

    @cached_property
    def _baseline(self) -> Position | None:
        """The row that `versus` names by its values, separated by commas."""
        if not self.versus:
            return None
        # A benchmark comes with stored results, whose method names end in the mark `STORED`. The
        # first pass compares names as they are, so it prefers a method that the user trained. The
        # second pass ignores the mark.
        for ignored_suffix in ("", STORED):
            for row in self.grid.rows:
                if _is_named(row, self.versus, ignored_suffix):
                    return row
        choices = [
            ",".join(str(setting) for setting in row if setting is not None)
            for row in self.grid.rows[:20]
        ]
        raise ConfigError(
            f"versus {self.versus}: the table has no such row; choose from "
            f"{' or '.join(choice.replace(STORED, '') for choice in choices)}"
        )

    @cached_property
    def _num_comparisons(self) -> int:
        """The number of comparisons for which the confidence intervals are corrected.

        For example, 4 rows and 2 columns give 6 comparisons, because in each column 3 rows are
        compared with the baseline. Only the columns of the first quantity have such comparisons.
        """
        compared_columns = [
            column
            for column in self._columns
            if column.quantity is self.values[0] and self._baseline in column.by_row
        ]
        num_shown = sum(len(column.by_row) - 1 for column in compared_columns)
        # `--until` may have made more comparisons than the table shows. All of those count, because
        # they decided when the sweep stopped.
        return max(num_shown, self.grid.sweeps.adaptive_comparisons)

    @cached_property
    def _notes(self) -> list[_footnotes.Note]:
        """Each row's footnote on how its effort differs from that of the baseline."""
        return effort_notes(self.grid, self._run_records, self._baseline)

    def _name_cells(self, row: Position, mark: str) -> list[Cell]:
        """Return the cells that name a row, one per setting; a footnote's `mark` ends the last."""
        *names, last_name = map(self.grid.titles.of_value, self.grid.row_keys, row)
        return [*map(Cell, names), Cell(_footnotes.marked(last_name, mark))]

    def about_runs(self, final: bool = True) -> Iterator[str]:
        """Yield a caption's sentences on the experiment.

        `final` says whether the table or figure shows the runs' final values, as opposed to curves.
        """
        if experiment := _caption.describe_experiment(self.grid):
            yield f"{experiment}."
        yield from _caption.about_evaluation(
            self.grid,
            self.values,
            self._run_records,
            last=self.last,
            num_seeds=self.seeds,
            final=final,
        )
        yield from _caption.about_settings(self.grid)
        yield from _caption.about_stored_results(self.grid)

    def _about_cells(self, cells: Sequence[Cell]) -> Iterator[str]:
        """Yield a caption's sentences on the marks in the cells."""
        suffixes = "".join(cell.suffix for cell in cells)
        if any(cell.bold for cell in cells):
            yield "The best value of each column is in bold."
        if self.target is not None:
            yield f"The target is a score of {self.target:g}."
        if self._baseline is not None:
            reasons = [f"{self._num_comparisons} comparisons"] if self._num_comparisons > 1 else []
            if self.grid.sweeps.is_adaptive:
                reasons.append("adaptive stopping")
            corrected = f", corrected for {' and '.join(reasons)}" if reasons else ""
            yield (
                f"In parentheses, given at least 3 common seeds: the paired difference from "
                f"{self.grid.row_title(self._baseline)}, with its 95 % confidence "
                f"interval{corrected}."
            )
        # A cell states its own number of seeds if that is unusual, or if some of its runs have no
        # value. In the second case, `format_column` also never makes the cell bold.
        if "(n=" in suffixes:
            yield "n: the seeds with a value. A cell is not ranked if a finished seed has none."
        if RISING in suffixes:
            yield f"{RISING} Still rising at the last round."

    def frame(self, statistic: str) -> pd.DataFrame:
        """Return each cell's "mean", "std" or number of "seeds"; see `Comparison.to_frame`."""
        grid = self.grid
        if statistic not in ("mean", "std", "seeds"):
            raise ConfigError(f"statistic={statistic!r}: unknown; choose mean, std or seeds")

        def number(sample: Sample) -> float:
            return len(sample.by_seed) if statistic == "seeds" else getattr(sample, statistic)

        def index(keys: Sequence[str], positions: Sequence[Position]) -> pd.Index:
            labels = [tuple(map(self._frame_label, keys, position)) for position in positions]
            levels = pd.MultiIndex.from_tuples(labels, names=[*keys])
            return levels if len(keys) > 1 else levels.get_level_values(0)

        numbers_by_row = [
            [number(column.by_row.get(row, Sample({}))) for column in self._columns]
            for row in grid.rows
        ]
        # The first level of the column index, named "value", holds the quantity's name.
        column_positions = [(column.quantity.name, *column.position) for column in self._columns]
        return pd.DataFrame(
            numbers_by_row,
            index=index(grid.row_keys, grid.rows),
            columns=index(["value", *grid.column_keys], column_positions),
        )

    def _frame_label(self, key: str, entry: object) -> object:
        """Return the label of an entry in the index level `key`, such as "FedAvg" for "fedavg".

        Numbers and the quantities' names, which form the level "value", stay as they are.
        """
        if key == "value" or not isinstance(entry, str):
            return entry
        return markup.to_text(self.grid.titles.of_value(key, entry))

    def flat_frame(self) -> pd.DataFrame:
        """Return the table for a CSV file: each column's mean, standard deviation and seeds.

        The last columns say how a row's effort differs from the baseline's, if any does.
        """
        frames = {"": self.frame("mean"), "_std": self.frame("std"), "_seeds": self.frame("seeds")}
        columns = {}
        for index, column in enumerate(self._columns):
            settings = zip(self.grid.column_keys, column.position, strict=True)
            condition = "".join(f" {key}={setting}" for key, setting in settings)
            # The resulting names look like "accuracy_std data.alpha=0.1".
            for suffix, frame in frames.items():
                columns[column.quantity.name + suffix + condition] = frame.iloc[:, index]
        notes = [
            note._replace(text=markup.to_text(note.text), baseline=markup.to_text(note.baseline))
            for note in self._notes
        ]
        table = pd.DataFrame(columns).reset_index().assign(**_note_columns.as_columns(notes))
        return _caption.with_stored_remarks(table, self.grid)


def _style(quantity: Value, divisor: float) -> Style:
    """Return how a quantity's cells are written."""
    decimals = None
    if quantity.percent:
        decimals = 1
    elif quantity.is_score:
        decimals = 3
    return Style(
        best=quantity.best,
        decimals=decimals,
        unit=divisor,
        # Costs are often equal across seeds and methods. They therefore omit "± 0", and the best
        # value is not bold if most rows have it.
        zero_spread=not quantity.is_cost,
        bold_ties=not quantity.is_cost,
        factor=quantity.factor,
    )


def _is_named(row: Position, name: str, ignored_suffix: str) -> bool:
    """Return whether `name`, such as "fedprox,0.1", lists a row's settings."""
    words = name.split(",")
    settings = [
        setting.removesuffix(ignored_suffix) if isinstance(setting, str) else setting
        for setting in row
        if setting is not None
    ]
    # `matches` compares a setting's value with a word that the user typed.
    is_equal = len(settings) == len(words) and all(map(matches, settings, words))
    return is_equal or settings == [name]  # A label may contain commas.
