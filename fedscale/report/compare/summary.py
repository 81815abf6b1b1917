"""Compute the values of a table's cells, and write the table and its caption.

This is the table of `fedscale.compare`. An `Arrangement` (the grid) has already sorted the runs
into rows and columns by their settings, and gives the printed names of those settings.

The user asks for one or more quantities, such as the accuracy. `Summary` computes each quantity for
every cell of the grid, which gives a `Sample` with one number per seed. The printed table repeats
the grid's columns once per quantity. `Summary.table` is that printed table, and `frame` and
`flat_frame` have its numbers.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby
from statistics import multimode
from typing import Any, NamedTuple

import pandas as pd

from fedscale.config import ConfigError
from fedscale.report.compare import folds, means, pairing, run_warnings
from fedscale.report.compare import rivals as rival_rows
from fedscale.report.compare.arrangement import Arrangement, Place, Position
from fedscale.report.compare.caption import (
    about_samples,
    about_settings,
    about_stored_results,
    describe_experiment,
    evaluation_note,
    problems,
    with_stored_remarks,
)
from fedscale.report.compare.effort_notes import effort_notes
from fedscale.report.compare.run import CLIENT, SPLIT, Run
from fedscale.report.compare.samples import UNFINISHED, Samples, cell_samples
from fedscale.report.compare.sweeps import inheritance_note
from fedscale.report.compare.titles import STORED, Aggregate, capitalize
from fedscale.report.compare.values import Quantity
from fedscale.report.notes import decisions
from fedscale.report.notes import footnotes as footnote_marks
from fedscale.report.summary import note_columns
from fedscale.report.table import markup
from fedscale.report.table.cells import RISING, Style, format_column, states_seed_count, uniform
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.table.samples import Sample, paired_differences, with_differences
from fedscale.report.values import finals, intervals, scores
from fedscale.report.values.rank import LOST
from fedscale.store.searches.tuning import Selection

_ARROWS = {"max": " ↑", "min": " ↓", None: ""}
_NEEDS_SEEDS = "A difference needs at least 3 common seeds."


class _Column(NamedTuple):
    """A column of the printed table, which shows one quantity for one column of the grid.

    Attributes:
        quantity: what the column shows, such as the accuracy.
        position: the grid's column, such as (0.1,) for α = 0.1.
    """

    quantity: Quantity
    position: Position


@dataclass(frozen=True)
class Summary:
    """The values of some quantities in each cell of an arrangement; see `fedscale.compare`."""

    # `grid.cells` maps each (row, column) to the runs of one configuration, and `grid.sweeps` holds
    # the loaded results. `grid.row_keys` and `grid.column_keys` name the settings in a `Position`,
    # which identifies a row or column by its values, as in ("fedprox", 0.1).
    grid: Arrangement
    quantities: Sequence[Quantity]  # The first is compared with the baseline.
    last: int = 1  # A run's final value is the mean of this many last evaluations.
    target: float | Sequence[float] | None = None
    versus: str = ""  # the baseline, from which paired differences are given
    mean: str = ""  # the key over which further rows or columns average

    @cached_property
    def table(self) -> TextTable:
        """The table from which every format is rendered."""
        grid = self.grid
        row_marks, column_marks, footnotes = self._effort_marks()
        headings = []
        cells_by_column = []
        for quantity, columns in groupby(self._columns, lambda column: column.quantity):
            means = [sample.mean for sample in self._samples[quantity].values()]
            divisor, title = self.heading(quantity, means)
            cells = self._value_cells(quantity, divisor)
            for _, position in columns:
                terms = map(grid.titles.term, grid.column_keys, position)  # such as "α = 0.1"
                levels = [title + _ARROWS[quantity.best], *terms, *self._split_heading(position)]
                headings.append(_marked(levels, column_marks.get(position, "")))
                cells_by_column.append(
                    [cells.get((row, position), Cell("–")) for row in self._rows]
                )

        rows = []
        for row, *value_cells in zip(self._rows, *cells_by_column, strict=True):
            names = _marked(map(grid.titles.of_value, grid.row_keys, row), row_marks.get(row, ""))
            rows.append([*map(Cell, names), *value_cells])
        all_cells = [cell for row in rows for cell in row]
        marks = [*self._about_marks()]
        caption = [*self.about_runs(), *self._about_cells(all_cells), *marks]
        caveats = self._interval_caveats()
        wording = {
            **grid.paper_wording,
            **footnote_marks.paper_wording(footnotes),
            **intervals.paper_wording(caveats),
        }
        decided = decisions.one_line(self._decided())
        return TextTable(
            stubs=[grid.titles.of_key(key, heading=True) for key in grid.row_keys],
            headings=headings,
            rows=rows,
            caption=" ".join(caption),
            notes=footnotes,
            caveats=caveats,
            paper_wording=wording,
            problems=[*decided, *marks, *problems(grid), *self._for_author],
            legend=" ".join(self._legend()),
            data=self.flat_frame(),
        )

    def _split_heading(self, column: Position) -> list[str]:
        """Return a further level of a column's heading, if the columns differ in their splits."""
        runs = [run for (_, other), own in self._runs.items() if other == column for run in own]
        return [*filter(None, [self.grid.split_title(runs)])]

    @cached_property
    def _for_author(self) -> list[str]:
        """The sentences that a terminal prints below the table, and that no paper has."""
        grid = self.grid
        sentences = [*grid.sweeps.notes, *inheritance_note(grid.runs, for_paper=False)]
        if self._baseline and self._comparable_runs and not self._pairs:
            unshared = pairing.obstacle(grid, self._comparable_runs, self._baseline)
            sentences.append(
                f"No difference is given, because no other cell shares the baseline's {unshared}."
            )
        if any(sample.missing for sample in self._with_values):
            sentences.append("A cell with a diverged or failed run is never bold.")
        return [*sentences, *run_warnings.sentences(grid.without_clients())]

    def author_notes(self) -> list[str]:
        """Return what the table's author must know besides the text of the paper."""
        wording = self.table.paper_wording
        whole = self.grid.without_clients()
        notes = [
            f"{capitalize(whole.subject(titles))}: {text}"
            for text, titles in whole.titles_by_note(whole.caveats).items()
            if text in wording
        ]
        notes += [text for text in self.table.notes if text in wording]
        if self._pairs and not self._has_differences:
            notes.append(_NEEDS_SEEDS)
        return [*notes, *self._for_author]

    @cached_property
    def _runs(self) -> dict[Place, list[Run]]:
        """The runs behind each cell, including the means."""
        runs = dict(self.grid.cells)
        for place, parts in means.parts(self.grid, self.mean).items():
            runs[place] = [run for part in parts for run in self.grid.cells[part]]
        return runs

    @cached_property
    def _rows(self) -> list[Position]:
        return [*dict.fromkeys(row for row, _ in self._runs)]

    @cached_property
    def _samples(self) -> dict[Quantity, Samples]:
        """Each quantity's cells, including the means."""
        found = {}
        for quantity in self.quantities:
            samples = self.samples(quantity)
            found[quantity] = samples | means.samples(self.grid, self.mean, samples)
        return found

    @cached_property
    def _columns(self) -> list[_Column]:
        """The table's columns. One in which no run recorded the quantity is left out."""
        columns = []
        keeps_empty = CLIENT in self.grid.column_keys  # A site with an undefined score is shown.
        positions = dict.fromkeys([*self.grid.columns, *(column for _, column in self._runs)])
        for quantity, samples in self._samples.items():
            recorded = {
                column for (_, column), cell in samples.items() if cell.by_seed or cell.missing
            }
            for position in positions:
                if position in recorded or (recorded and keeps_empty):
                    columns.append(_Column(quantity, position))
        if not columns:
            names = ", ".join(quantity.name for quantity in self.quantities)
            raise ConfigError(f"value {names}: these runs did not record it; choose another value")
        return columns

    def samples(self, quantity: Quantity) -> Samples:
        """Return each cell's values of a quantity, by seed."""
        return cell_samples(self.grid, quantity, self.last)

    def heading(self, quantity: Quantity, amounts: Sequence[float]) -> tuple[float, str]:
        """Return the divisor for a quantity's `amounts`, and a title that names their unit."""
        divisor, symbol = quantity.unit(amounts)
        # `label` returns the user's own label for the quantity, or else the given title.
        return divisor, self.grid.titles.label(quantity.name, capitalize(quantity.title)) + symbol

    def _value_cells(self, quantity: Quantity, divisor: float) -> dict[Place, Cell]:
        samples = self._compared if quantity is self.quantities[0] else self._samples[quantity]
        style = uniform(_style(quantity, divisor), samples.values())
        cells: dict[Place, Cell] = {}
        for group in rival_rows.groups(self.grid, samples, rival_rows.ranked_keys(self.grid)):
            cells |= format_column({place: samples[place] for place in group}, style, self.seeds)
        return cells

    @cached_property
    def seeds(self) -> int:
        """The most common number of completed seeds in a cell; a tie goes to the larger one."""
        counts = [folds.count_seeds(self.grid, runs) for runs in self.grid.cells.values()]
        most_common = multimode(count for count in counts if count > 0)
        return max(most_common, default=1)

    def about_other_seeds(self) -> Iterator[str]:
        """Yield a sentence on the rows that do not have the usual number of seeds."""
        grid = self.grid.without_clients()

        def other_count(runs: Sequence[Run]) -> list[str]:
            count = folds.count_seeds(grid, runs)
            text = "1 seed" if count == 1 else f"{count} seeds"
            return [] if count in (0, self.seeds) else [text]

        for text, titles in grid.titles_by_note(other_count).items():
            yield f"{'; '.join(titles)}: {text}."

    @cached_property
    def _baseline(self) -> rival_rows.Baseline:
        return rival_rows.find_baseline(self.grid, self.versus) if self.versus else {}

    @cached_property
    def _comparable_runs(self) -> dict[Place, list[Run]]:
        """The runs behind each cell that shows the first quantity."""
        first = self.quantities[0]
        shown = {position for quantity, position in self._columns if quantity is first}
        places = [(row, column) for row, column in self._samples[first] if column in shown]
        return {place: self._runs[place] for place in places}

    @cached_property
    def _pairs(self) -> dict[Place, Place]:
        """The baseline of each cell of the first quantity that has one."""
        if not self._baseline:
            return {}
        return pairing.baseline_cells(self.grid, self._comparable_runs, self._baseline)

    @property
    def _unmatched_keys(self) -> list[str]:
        """The keys besides the baseline's own in which some cell differs from its baseline."""
        settings_at = self.grid.settings_at
        return [
            key
            for key in self.grid.keys
            if key not in self._baseline
            and any(settings_at(a)[key] != settings_at(b)[key] for a, b in self._pairs.items())
        ]

    @property
    def _num_comparisons(self) -> int:
        """The number of comparisons for which the confidence intervals are corrected."""
        # `--until` may have made more comparisons than the table shows. All of those count, because
        # they decided when the sweep stopped.
        distinct = {
            (pairing.measured(self._runs[place]), baseline)
            for place, baseline in self._pairs.items()
        }
        return max(len(distinct), self.grid.sweeps.adaptive_comparisons)

    @cached_property
    def _compared(self) -> Samples:
        """The cells of the first quantity, with their differences from the baseline."""
        return with_differences(
            self._samples[self.quantities[0]],
            self._pairs,
            self._num_comparisons,
            is_adaptive=self.grid.sweeps.is_adaptive,
            factor=self.quantities[0].factor,
        )

    def _interval_caveats(self) -> list[str]:
        if not any(cell.difference.half_width > 0 for cell in self._compared.values()):
            return []
        margins = [
            prefix + text
            for prefix, margin in self._margins.items()
            for text in intervals.margin_caveats(margin, self.quantities[0].percent)
        ]
        return [*intervals.tuning_caveats(self._uncovered_searches), *margins]

    @property
    def _has_differences(self) -> bool:
        return any(math.isfinite(cell.difference.mean) for cell in self._compared.values())

    @property
    def _has_intervals(self) -> bool:
        return any(cell.difference.half_width >= 0 for cell in self._compared.values())

    @property
    def _has_folds(self) -> bool:
        return any(cell.folds for cell in self._compared.values())

    @property
    def _uncovered_searches(self) -> list[Selection]:
        return intervals.uncovered(self.grid.evidence.selections.values(), self._has_folds)

    @property
    def _coverage(self) -> tuple[str, str]:
        over_folds = [bool(cell.folds) for cell in self._compared.values() if cell.by_seed]
        return intervals.coverage(over_folds, scores.split_name(self.grid.sweeps.rounds))

    @cached_property
    def _margins(self) -> dict[str, float]:
        """The benchmarks' margins, by a sentence's prefix that names one of several benchmarks."""
        sweeps = self.grid.sweeps
        has_several = len({run.settings["benchmark"] for run in sweeps.runs}) > 1
        margins = sweeps.margins(self.quantities[0].column).items()
        return {markup.plain(f"{name}: ") if has_several else "": value for name, value in margins}

    def _decided(self) -> list[str]:
        """Name the cells whose difference is decided, and the option that may decide the others."""
        grid = self.grid
        quantity = self.quantities[0]
        margins = grid.sweeps.margins(quantity.column) if self._pairs else {}
        point = 1.0 if quantity.percent else 0.0
        found = []
        for place, cell in self._compared.items():
            if cell.baseline is None or not paired_differences(cell, cell.baseline)[0]:
                continue
            name = grid.title_at(place, grid.keys)
            margin = quantity.factor * margins.get(self._runs[place][0].settings["benchmark"], 0)
            found.append(decisions.Difference(name, cell, self._num_comparisons, margin, point))
        can_add_seeds = not (grid.sweeps.is_adaptive or grid.has_stored_runs)
        return [
            *decisions.decided(found, self._baseline_title, ("Higher", "Lower")),
            *decisions.undecided(found, can_add_seeds=can_add_seeds, with_until=False),
        ]

    @property
    def _baseline_title(self) -> str:
        return self.grid.titles.of_position([*self._baseline], [*self._baseline.values()])

    def _legend(self) -> Iterator[str]:
        """Yield the sentences that a terminal prints in place of the caption."""
        grid = self.grid
        yield evaluation_note(grid, self.last, self.seeds, final=True)
        if grid.has_stored_runs:
            yield f"{STORED} Stored result."
        if self._has_intervals:
            covered, _ = self._coverage
            yield (
                f"In parentheses: paired difference from {self._baseline_title} ± 95 % interval "
                f"{covered}."
            )
            yield from intervals.tuning_legend(self._uncovered_searches)
            for prefix, margin in self._margins.items():
                amount = self.quantities[0].factor * margin
                yield f"{prefix}A difference must clear the margin of {amount:.2g}."
        elif self._has_differences:
            yield f"In parentheses: paired difference from {self._baseline_title}."
        elif self._pairs:
            yield _NEEDS_SEEDS

    @cached_property
    def _row_notes(self) -> dict[Position, footnote_marks.Note]:
        return effort_notes(
            self.grid, self._compared, self._baseline, self._pairs, of_columns=False
        )

    @cached_property
    def _column_notes(self) -> dict[Position, footnote_marks.Note]:
        return effort_notes(self.grid, self._compared, self._baseline, self._pairs, of_columns=True)

    def _effort_marks(self) -> tuple[dict[Position, str], dict[Position, str], list[str]]:
        """Return the marks of the rows, those of the columns, and their footnotes."""
        grid = self.grid
        rows = self._row_notes
        columns = self._column_notes
        titles = [grid.titles.of_position(grid.row_keys, row) for row in rows]
        titles += [grid.titles.of_position(grid.column_keys, column) for column in columns]
        marks, footnotes = footnote_marks.write([*rows.values(), *columns.values()], titles)
        row_marks = dict(zip(rows, marks[: len(rows)], strict=True))
        column_marks = dict(zip(columns, marks[len(rows) :], strict=True))
        return row_marks, column_marks, footnotes

    def about_runs(self, final: bool = True) -> Iterator[str]:
        """Yield a caption's sentences on the experiment.

        `final` says whether the table or figure shows the runs' final values, as opposed to curves.
        """
        if experiment := describe_experiment(self.grid):
            yield f"{experiment}."
        yield evaluation_note(self.grid, self.last, self.seeds, final)
        yield from about_samples(self.grid, self.quantities)
        yield from about_settings(self.grid)
        yield from about_stored_results(self.grid)

    def _about_cells(self, cells: Sequence[Cell]) -> Iterator[str]:
        """Yield a caption's sentences on the marks in the cells."""
        if any(cell.bold for cell in cells):
            yield _about_bold(self.grid)
        if self.mean:
            yield (
                f"The mean weights each {self.grid.titles.of_key(self.mean)} equally, and uses "
                "the seeds that they share."
            )
        targets = [f"{target:g}" for target in finals.target_suffixes(self.target)]
        if targets:
            yield f"The target is a score of {' or '.join(targets)}."
        difference = f"the paired difference from {self._baseline_title}"
        if self._has_intervals:
            reasons = [f"{self._num_comparisons} comparisons"] if self._num_comparisons > 1 else []
            if self.grid.sweeps.is_adaptive:
                reasons.append("adaptive stopping")
            corrected = f", corrected for {' and '.join(reasons)}" if reasons else ""
            yield f"In parentheses: {difference}, with its 95 % confidence interval{corrected}."
            _, covered = self._coverage
            yield covered
        elif self._has_differences:
            yield f"In parentheses: {difference}."

    @cached_property
    def _with_values(self) -> list[Sample]:
        samples = (sample for cells in self._samples.values() for sample in cells.values())
        return [sample for sample in samples if sample.by_seed]

    def _about_marks(self) -> Iterator[str]:
        """Yield the sentences on a shared baseline, and on the seeds and rounds of some cells."""
        if keys := self._unmatched_keys:
            titles = " and ".join(map(self.grid.titles.of_key, keys))
            yield f"The baseline ran with one {titles}, and is compared with the others too."
        counted = [sample for sample in self._with_values if states_seed_count(sample, self.seeds)]
        if counted:
            causes = [status for status in LOST if any(cell.missing == status for cell in counted)]
            omitted = f", without the runs that {' or '.join(causes)}" if causes else ""
            yield f"n is the number of seeds in a cell{omitted}."
        if any(sample.note == UNFINISHED for sample in self._with_values):
            yield f"Values marked as {UNFINISHED} include runs that have not completed training."
        if any(sample.is_rising for sample in self._with_values):
            yield f"{RISING} Still rising at the last round."

    def frame(self, statistic: str) -> pd.DataFrame:
        """Return each cell's "mean", "std" or number of "seeds"; see `Comparison.to_frame`."""
        grid = self.grid
        if statistic not in ("mean", "std", "seeds"):
            raise ConfigError(f"statistic={statistic!r}: unknown; choose mean, std or seeds")

        def number(row: Position, column: _Column) -> float:
            sample = self._samples[column.quantity].get((row, column.position), Sample({}))
            return len(sample.by_seed) if statistic == "seeds" else getattr(sample, statistic)

        def index(keys: Sequence[str], positions: Sequence[Position]) -> pd.Index:
            labels = [tuple(map(self._frame_label, keys, position)) for position in positions]
            levels = pd.MultiIndex.from_tuples(labels, names=[*keys])
            return levels if len(keys) > 1 else levels.get_level_values(0)

        numbers_by_row = [[number(row, column) for column in self._columns] for row in self._rows]
        # The first level of the column index, named "value", holds the quantity's name.
        column_positions = [(column.quantity.name, *column.position) for column in self._columns]
        return pd.DataFrame(
            numbers_by_row,
            index=index(grid.row_keys, self._rows),
            columns=index(["value", *grid.column_keys], column_positions),
        )

    def _frame_label(self, key: str, entry: object) -> object:
        """Return the label of an entry in the index level `key`, such as "FedAvg" for "fedavg".

        Numbers and the quantities' names, which form the level "value", stay as they are.
        """
        if key == "value" or not isinstance(entry, str | Aggregate):
            return entry
        return markup.to_text(self.grid.titles.in_frame(key, entry))

    def flat_frame(self) -> pd.DataFrame:
        """Return the table for a CSV file: each column's mean, standard deviation and seeds.

        Further columns say how a row's effort differs from the baseline's, if any does, and give
        the paired differences.
        """
        frames = {"": self.frame("mean"), "_std": self.frame("std"), "_seeds": self.frame("seeds")}
        columns: dict[str, Any] = {}
        for index, column in enumerate(self._columns):
            condition = self._condition(column.position)
            # The resulting names look like "accuracy_std data.alpha=0.1".
            for suffix, frame in frames.items():
                columns[column.quantity.name + suffix + condition] = frame.iloc[:, index]
            columns |= self._marks_in_csv(column)
        row_notes = [self._row_notes.get(row, footnote_marks.Note()) for row in self._rows]
        notes = _effort_columns(row_notes)
        for position, note in self._column_notes.items():
            for name, texts in _effort_columns([note] * len(self._rows)).items():
                notes[name + self._condition(position)] = texts
        table = pd.DataFrame(columns).reset_index().assign(**notes)
        return with_stored_remarks(table, self.grid).assign(**self._difference_columns())

    def _marks_in_csv(self, column: _Column) -> dict[str, Any]:
        """Return the CSV columns with a column's split and its unfinished cells, where needed."""
        quantity, position = column
        samples = self._samples[quantity]
        notes = [samples.get((row, position), Sample({})).note for row in self._rows]
        marks: dict[str, Any] = {}
        if UNFINISHED in notes:
            marks[UNFINISHED] = [note == UNFINISHED for note in notes]
        for title in self._split_heading(position):
            marks[SPLIT] = title.removesuffix(" set")
        condition = self._condition(position)
        return {f"{quantity.name}_{name}{condition}": values for name, values in marks.items()}

    def _difference_columns(self) -> dict[str, list[float]]:
        """Return the paired differences and the half-widths of their intervals, by CSV column."""
        name = f"{self.quantities[0].name}_difference"
        columns = {}
        for quantity, position in self._columns:
            places = [(row, position) for row in self._rows]
            if quantity is not self.quantities[0] or self._pairs.keys().isdisjoint(places):
                continue
            intervals = [self._compared.get(place, Sample({})).difference for place in places]
            condition = self._condition(position)
            columns[name + condition] = [interval.mean for interval in intervals]
            columns[f"{name}_ci{condition}"] = [interval.half_width for interval in intervals]
        return columns

    def _condition(self, column: Position) -> str:
        settings = zip(self.grid.column_keys, column, strict=True)
        return "".join(f" {key}={setting}" for key, setting in settings)


def _effort_columns(notes: Sequence[footnote_marks.Note]) -> dict[str, list[Any]]:
    without_markup = [
        note._replace(text=markup.to_text(note.text), baseline=markup.to_text(note.baseline))
        for note in notes
    ]
    return note_columns.as_columns(without_markup)


def _marked(names: Iterable[str], mark: str) -> tuple[str, ...]:
    """Return the names of a row or column, with a footnote's `mark` after the last."""
    *leading, last = names
    return *leading, footnote_marks.marked(last, mark)


def _about_bold(grid: Arrangement) -> str:
    ranked = rival_rows.ranked_keys(grid)
    line, keys = (
        ("column", grid.row_keys) if ranked[0] in grid.row_keys else ("row", grid.column_keys)
    )
    groups = [line, *(grid.titles.of_key(key) for key in keys if key not in ranked)]
    return f"The best value of each {' and '.join(groups)} is in bold."


def _style(quantity: Quantity, divisor: float) -> Style:
    """Return how a quantity's cells are written."""
    decimals = scores.decimals(quantity.percent, quantity.is_score)
    return Style(
        best=quantity.best,
        decimals=decimals,
        unit=divisor,
        zero_spread=decimals is not None,  # A constant count or cost omits "± 0".
        bold_ties=not quantity.is_cost,
    )
