"""Compute the values of a table's cells, and write the table and its caption.

This is the table of `fedscale.compare`. An `Arrangement` (the grid) has already sorted the runs
into rows and columns by their settings, and gives the printed names of those settings.

The user asks for one or more quantities, such as the accuracy. `Summary` computes each quantity for
every cell of the grid, which gives a `Sample` with one number per seed. The printed table repeats
the grid's columns once per quantity.

The option that chooses a quantity is called `value`, so an object of the class `Value` describes a
quantity, and not a number.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import pandas as pd

from fedscale.config import ConfigError
from fedscale.config._matching import matches
from fedscale.records import _caveats
from fedscale.report import _effort, _experiment, _finals, _footnotes, _rising, _subsets, scores
from fedscale.report._export import _clients, markup, values
from fedscale.report._export.arrangement import (
    STORED,
    STORED_NOTE,
    Arrangement,
    Position,
    capitalize,
)
from fedscale.report._export.cells import RISING, Sample, Style, format_column
from fedscale.report._export.sweeps import Run, inheritance_note
from fedscale.report._export.typesetting import Cell, TextTable
from fedscale.report._export.values import Value

Samples = dict[tuple[Position, Position], Sample]
"""One quantity's values by (row, column). A `Sample` holds the values of one cell, by seed.

A `Position` identifies a row or column of the grid by its settings' values, as in ("fedprox", 0.1).
"""
_ARROWS = {"max": " ↑", "min": " ↓", None: ""}
_SETUP = {
    "data.name": "{}",
    "data.clients": "{} clients",
    "data.alpha": "α = {}",
    "data.test_client": "{} held out",
}
"""How a caption states each of these settings if all runs share it."""


class _Column(NamedTuple):
    """A column of the printed table, which shows one quantity for one column of the grid.

    Attributes:
        value: the quantity, such as the accuracy.
        position: the grid's column, such as (0.1,) for α = 0.1.
        by_row: the column's cells.
    """

    value: Value
    position: Position
    by_row: dict[Position, Sample]


def _run_id(run: Run) -> Any:
    """Return a run's ID. `run.row` is its record in the stored results, not a row of the grid."""
    return run.row["run_id"]


def _why_missing(quantity: Value, runs: Sequence[Run], num_values: int) -> str:
    """Return why only `num_values` of a cell's runs have a value, or "" if nothing is amiss.

    A cell with a reason is never ranked as the best, because its mean would be too favourable.
    """
    for run in runs:
        status = run.row["status"]
        if status in ("diverged", "failed"):
            return status
    num_completed = sum(run.is_completed for run in runs)
    if num_values == num_completed:  # Every completed run has a value.
        return ""
    if num_values > 0:  # Only some have one. The cause is unknown, so the reason is a dash.
        return "–"
    # No run has a value. For a quantity such as the rounds to a target score, this means that no
    # run has reached the target. Any other quantity is simply not recorded by this method.
    needs_target = quantity.column in values.TO_TARGET
    return "not reached" if needs_target else ""


def _is_named(row: Position, name: str, mark: str) -> bool:
    """Return whether `name`, such as "fedprox,0.1", lists a row's settings, ignoring `mark`."""
    words = name.split(",")
    settings = [
        setting.removesuffix(mark) if isinstance(setting, str) else setting
        for setting in row
        if setting is not None
    ]
    # `matches` compares a setting's value with a word that the user typed.
    is_equal = len(settings) == len(words) and all(map(matches, settings, words))
    return is_equal or settings == [name]  # A label may contain commas.


def _style(quantity: Value, unit: float) -> Style:
    """Return how a quantity's cells are written."""
    decimals = None
    if quantity.percent:
        decimals = 1
    elif quantity.is_score:
        decimals = 3
    return Style(
        best=quantity.best,
        decimals=decimals,
        unit=unit,
        # Costs are often equal across seeds and methods. They therefore omit "± 0", and the best
        # value is not bold if most rows have it.
        zero_spread=not quantity.is_cost,
        bold_ties=not quantity.is_cost,
        factor=quantity.factor,
    )


def _overridden(runs: Sequence[Run], shown: Sequence[str]) -> list[str]:
    """Return the untuned settings, other than `shown`, in which runs deviate from a benchmark."""
    # A run on a benchmark has the setting "overridden", a text with the keys in which it departs
    # from the benchmark, such as "local.lr rounds". `selection.chosen` has the tuned keys.
    changed = {
        key
        for run in runs
        for key in run.settings.get("overridden", "").split()
        if not (run.selection and key in run.selection.chosen)
    }
    return sorted(changed - {*shown})


def _is_set_alike(runs: Sequence[Run], key: str) -> bool:
    """Return whether all runs give the setting `key` the same value, other than 0 or ""."""
    return bool(runs[0].settings.get(key)) and len({run.settings.get(key) for run in runs}) == 1


def _common_benchmark(runs: Sequence[Run]) -> str:
    """Return the name of the benchmark to which all runs belong, or "" if there is none."""
    # Only a run on a benchmark has the setting "overridden", which is "" if it has changed nothing.
    # The key "benchmark" cannot tell, because other runs store their preset size under it.
    are_all_on_benchmarks = all("overridden" in run.settings for run in runs)
    if not are_all_on_benchmarks:
        return ""
    names = {run.settings["benchmark"] for run in runs}
    return names.pop() if len(names) == 1 else ""


@dataclass(frozen=True)
class Summary:
    """The quantities `values` for each cell of an arrangement; see `fedscale.compare`."""

    # `grid.cells` maps each (row, column) to the runs of one configuration, and `grid.sweeps` holds
    # the loaded results. `grid.row_keys` and `grid.column_keys` name the settings in a `Position`.
    grid: Arrangement
    values: Sequence[Value]  # the quantities, of which the first is compared with the baseline
    last: int = 1  # A run's final value is the mean of this many last evaluations.
    target: float | None = None  # the score for the quantities "rounds and bytes to target"
    versus: str = ""  # the baseline row, from which paired differences are given

    def samples(self, value: Value) -> Samples:
        """Return each cell's values of a quantity, by seed."""
        samples: Samples = {}
        # In a table of per-client scores, a run appears once per client, and `run.client` names
        # that client. In any other table, `run.client` is None.
        for client in dict.fromkeys(run.client for run in self.grid.sweeps.runs):
            samples |= self._client_samples(value, client)
        return {position: samples[position] for position in self.grid.cells}

    def _client_samples(self, quantity: Value, client: str | None) -> Samples:
        """Return the values of one client's cells, or with None, those of whole runs."""
        # `rounds` has one record per run and round, and `quantity.column` names the field to show.
        # If a client is given, that field holds the client's own results.
        rounds = self.grid.sweeps.rounds_of(client, quantity.column)
        # The next three dicts are indexed by run ID. `finals` has the number that each run
        # contributes to its cell, such as its final accuracy in percent. It is computed by the
        # imported module `values`, which is not the field `self.values`.
        finals = values.final_values(quantity, rounds, self._runs, self.last, self.target).to_dict()
        # The learning curves show whether a score was still rising at the end.
        curves: dict[str, _rising.Curve] = {}
        if quantity.is_score:
            curves = _rising.curves(rounds, rounds[quantity.column].astype(float))
        worst = self._worst_clients(quantity)
        samples = {}
        for position, runs in self.grid.cells.items():
            if runs[0].client != client:  # All runs of a cell belong to the same client.
                continue
            run_ids = {run.row["seed"]: _run_id(run) for run in runs if run.is_completed}
            by_seed = {
                seed: finals[run_id]
                for seed, run_id in run_ids.items()
                if math.isfinite(finals.get(run_id, math.nan))
            }
            seed_curves = [curves[run_id] for run_id in run_ids.values() if run_id in curves]
            samples[position] = Sample(
                by_seed,
                missing=_why_missing(quantity, runs, num_values=len(by_seed)),
                rising=_rising.is_rising(seed_curves),
                worst=[worst[run_id] for run_id in run_ids.values() if run_id in worst],
            )
        return samples

    def _worst_clients(self, quantity: Value) -> dict[Hashable, float]:
        """Return each run's lowest client score by run ID, or {} if these are not needed.

        `format_column` needs them for the confidence intervals of a sweep that used `--until`. A
        few seeds may give equal differences by chance, so it assumes a standard deviation of at
        least one test sample's worth of accuracy, which is 1/N for N test samples.

        N is not stored, and is inferred from the scores: 0.815 = 163/200 and 0.812 = 203/250 give
        their common denominator, N = 1000. That needs the scores of single clients instead of their
        mean, and the lowest score is one that the results record.
        """
        if not self._is_adaptive:
            return {}
        rounds = self.grid.sweeps.rounds
        for metric in scores.primary_metrics(rounds):
            # For the accuracy, these two names are "accuracy_mean" and "accuracy_min".
            mean_name = metric.mean
            min_name = f"{metric.name}_min"
            if quantity.column == mean_name and min_name in rounds:
                final_by_run = _finals.final_values(rounds, [min_name], self.last)
                return final_by_run[min_name].to_dict()
        return {}

    @property
    def _is_adaptive(self) -> bool:
        """Whether the sweep used `--until`, which adds seeds until its comparisons are decided."""
        return self.grid.sweeps.adaptive_comparisons > 0

    @cached_property
    def _runs(self) -> pd.DataFrame:
        """The stored records of the runs in the grid, one per run."""
        return pd.DataFrame([run.row for run in self.grid.runs])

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
        for mark in ("", STORED):
            for row in self.grid.rows:
                if _is_named(row, self.versus, mark):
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
    def _comparisons(self) -> int:
        """The number of comparisons for which the confidence intervals are corrected.

        For example, 4 rows and 2 columns give 6 comparisons, because in each column 3 rows are
        compared with the baseline. Only the columns of the first quantity have such comparisons.
        """
        compared_columns = [
            column
            for column in self._columns
            if column.value is self.values[0] and self._baseline in column.by_row
        ]
        num_shown = sum(len(column.by_row) - 1 for column in compared_columns)
        # `--until` may have made more comparisons than the table shows. All of those count, because
        # they decided when the sweep stopped.
        return max(num_shown, self.grid.sweeps.adaptive_comparisons)

    @cached_property
    def _notes(self) -> list[_footnotes.Note]:
        """Each row's footnote on how its effort differs from that of the baseline.

        An example is "2.0 times the gradient computations". A row with equal effort has an empty
        note. A row has only one footnote, which combines the notes of its cells.
        """
        efforts = self._measure_efforts()
        cell_notes = self._cell_notes(efforts)
        # If the notes of a row's cells differ, `across_columns` adds the column titles to their
        # texts, as in "2.0 times the bytes (MNIST)".
        return [_footnotes.across_columns(cell_notes[row]) for row in self.grid.rows]

    def _measure_efforts(self) -> dict[str, _effort.Effort]:
        """Return the gradient computations, traffic and tuning trials of each run, by run ID."""
        grid = self.grid
        # A tuned run has a `selection`, whose list `best` has one entry per tuning trial.
        trials = {_run_id(run): len(run.selection.best) for run in grid.runs if run.selection}
        return _effort.measure(grid.sweeps.rounds, self._runs, trials)

    def _cell_notes(
        self, efforts: dict[str, _effort.Effort]
    ) -> dict[Position, dict[str, _footnotes.Note]]:
        """Return the note of each cell of the grid, as {row: {column title: note}}."""
        grid = self.grid
        notes: dict[Position, dict[str, _footnotes.Note]] = {row: {} for row in grid.rows}
        for grid_column in grid.columns:
            for row, note in self._notes_in_column(grid_column, efforts).items():
                column_title = grid.title(grid.column_keys, grid_column)
                notes[row][column_title] = note
        return notes

    def _notes_in_column(
        self, grid_column: Position, efforts: dict[str, _effort.Effort]
    ) -> dict[Position, _footnotes.Note]:
        """Compare the rows of one column with the baseline, given the `efforts` by run ID."""
        grid = self.grid
        efforts_by_row = {
            row: [efforts[_run_id(run)] for run in runs if run.is_completed]
            for (row, position), runs in grid.cells.items()
            if position == grid_column
        }
        # The notes do not mention settings whose values the table already shows. If the user has
        # named no baseline, `compare` chooses one, such as FedAvg.
        shown_keys = [*grid.row_keys, *grid.column_keys]
        return _footnotes.compare(efforts_by_row, self._baseline, self._row_title, shown_keys)

    def _row_title(self, row: Position) -> str:
        """Return a row's full name, such as "FedProx, μ = 0.1"."""
        return self.grid.title(self.grid.row_keys, row)

    def heading(self, value: Value, amounts: Sequence[float]) -> tuple[float, str]:
        """Return the unit in which to show a quantity's `amounts`, and its title with that unit."""
        unit, symbol = value.unit(amounts)
        # `label` returns the user's own label for the quantity, or else the given title.
        return unit, self.grid.label(value.name, capitalize(value.title)) + symbol

    def _shared_heading(self, quantity: Value) -> tuple[float, str]:
        """Return the unit and the title that all columns of a quantity share."""
        means = [
            sample.mean
            for column in self._columns
            if column.value is quantity
            for sample in column.by_row.values()
        ]
        return self.heading(quantity, means)

    @cached_property
    def table(self) -> TextTable:
        """The table as it is printed."""
        grid = self.grid
        headings = []
        cells_by_column = []
        for column in self._columns:
            unit, title = self._shared_heading(column.value)
            terms = map(grid.term, grid.column_keys, column.position)  # such as "α = 0.1"
            headings.append((title + _ARROWS[column.value.best], *terms))
            cells_by_column.append(self._value_cells(column, unit))

        # Each row gets the mark of its footnote, which is "" if it has none.
        marks, footnotes = _footnotes.write(self._notes, [*map(self._row_title, grid.rows)])
        rows = []
        for row, mark in zip(grid.rows, marks, strict=True):
            name_cells = self._name_cells(row, mark)
            value_cells = [cells.get(row, Cell("–")) for cells in cells_by_column]
            rows.append([*name_cells, *value_cells])

        # `key_title` gives a setting's printed name, such as "Learning rate" for `local.lr`.
        name_headings = [grid.key_title(key, heading=True) for key in grid.row_keys]
        caption = [*self.about_runs(), *self._about_cells([cell for row in rows for cell in row])]
        return TextTable(name_headings, headings, rows, " ".join(caption), footnotes)

    def _value_cells(self, column: _Column, unit: float) -> dict[Position, Cell]:
        """Return a column's cells by row. Only the first quantity is compared with the baseline."""
        is_first_quantity = column.value is self.values[0]
        return format_column(
            column.by_row,
            _style(column.value, unit),
            self.seeds,
            baseline=self._baseline if is_first_quantity else None,
            comparisons=self._comparisons,
            is_adaptive=self._is_adaptive,
        )

    def _name_cells(self, row: Position, mark: str) -> list[Cell]:
        """Return the cells that name a row, one per setting; a footnote's `mark` ends the last."""
        # `value_title` gives the printed form of a setting's value, such as "FedAvg" for "fedavg".
        *names, last_name = map(self.grid.value_title, self.grid.row_keys, row)
        return [*map(Cell, names), Cell(_footnotes.marked(last_name, mark))]

    def about_runs(self, final: bool = True) -> Iterator[str]:
        """Yield a caption's sentences on the experiment.

        `final` says whether the table or figure shows the runs' final values, as opposed to curves.
        """
        if experiment := self._describe_experiment():
            yield f"{experiment}."
        yield from self._about_evaluation(final)
        yield from self._about_settings()
        yield from self._about_stored_results()

    def _about_evaluation(self, final: bool) -> Iterator[str]:
        """Yield the sentences that say when, and on which samples, the runs were evaluated."""
        grid = self.grid
        runs = grid.runs
        # This is a phrase such as "Final evaluation" or "Mean of the last 3 evaluations".
        evaluation = _finals.reported_round(grid.sweeps.rounds, self.last).capitalize()
        seeds = (
            f"mean ± standard deviation over {self.seeds} seeds" if self.seeds > 1 else "one seed"
        )
        split = scores.split_name(grid.sweeps.rounds)
        yield f"{evaluation if final else 'Evaluated'} on the {split} set; {seeds}."
        if split == "test" and any(run.settings.get("data.test_client") for run in runs):
            yield "A held-out client does not train, and its samples are the test set."
        if grid.sweeps.by_client:  # The table shows per-client scores, which need explaining.
            yield from _clients.caption(grid.sweeps, self.values)
        # These sentences say that the runs use only a subset of a dataset, or evaluate only a
        # sample of the clients. Each is "" if it does not apply.
        subset_note = _subsets.caption(self._runs)
        client_sample_note = scores.client_sample_note(grid.sweeps.rounds)
        for note in (subset_note, client_sample_note):
            if note:
                yield markup.plain(note)  # `plain` returns one line of literal text.

    def _about_settings(self) -> Iterator[str]:
        """Yield the sentences on settings that were tuned, were changed, or differ between runs."""
        grid = self.grid
        runs = grid.runs
        tuned = [run.selection is not None for run in runs]
        if any(tuned):
            subject = "Hyperparameters" if all(tuned) else "Some rows' hyperparameters"
            yield f"{subject} were tuned on validation data."
            yield from inheritance_note(runs)  # It names the source of values tuned elsewhere.
        if changed := _overridden(runs, [*grid.row_keys, *grid.column_keys]):
            yield markup.plain(f"Changed from the benchmark: {', '.join(changed)}.")
        # These are settings of the experiment, such as `rounds`, that differ without being shown.
        if unequal := grid.unequal_conditions():
            more = " and other settings" if len(unequal) > 4 else ""
            yield markup.plain(f"The compared runs differ in {', '.join(unequal[:4])}{more}.")

    def _about_stored_results(self) -> Iterator[str]:
        """Yield the sentences on results that came with a benchmark, if the table has any."""
        runs = self.grid.runs
        if not any(run.is_stored for run in runs):
            return
        yield STORED_NOTE  # This explains the mark after the names of those methods.
        yield from self.grid.sweeps.stored_notes()  # These remarks were saved with the results.
        # Some benchmarks also need a caveat on how their stored results were tuned.
        yield from _caveats.sentences(run.settings["benchmark"] for run in runs)

    def _describe_experiment(self) -> str:
        """Return the benchmark, data, model, graph or sampling, and budget that the runs share."""
        grid = self.grid
        runs = grid.runs
        setup = [
            pattern.format(grid.value_title(key, runs[0].settings[key]))
            for key, pattern in _SETUP.items()
            if _is_set_alike(runs, key)
        ]
        if "method" not in (*grid.row_keys, *grid.column_keys):
            methods = dict.fromkeys(run.settings["method"] for run in runs)
            setup.insert(0, " or ".join(grid.value_title("method", name) for name in methods))
        settings = pd.DataFrame([run.settings for run in runs])
        # These phrases describe the model, the graph or sampling, and the budget. The lambda
        # formats a name in them without knowing its setting, so it passes "" as the key.
        setup += _experiment.phrases(settings, lambda name: grid.value_title("", name))
        text = ", ".join(setup)
        if benchmark := _common_benchmark(runs):
            return f"Benchmark {markup.plain(benchmark)}: {text}"
        return text

    def _about_cells(self, cells: Sequence[Cell]) -> Iterator[str]:
        """Yield a caption's sentences on the marks in the cells."""
        suffixes = "".join(cell.suffix for cell in cells)
        if any(cell.bold for cell in cells):
            yield "The best value of each column is in bold."
        if self.target is not None:
            yield f"The target is a score of {self.target:g}."
        if self._baseline is not None:
            reasons = [f"{self._comparisons} comparisons"] if self._comparisons > 1 else []
            if self._is_adaptive:
                reasons.append("adaptive stopping")
            corrected = f", corrected for {' and '.join(reasons)}" if reasons else ""
            yield (
                f"In parentheses, given at least 3 common seeds: the paired difference from "
                f"{self._row_title(self._baseline)}, with its 95 % confidence "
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

        data = [
            [number(column.by_row.get(row, Sample({}))) for column in self._columns]
            for row in grid.rows
        ]
        # The first level of the column index, named "value", holds the quantity's name.
        columns = [(column.value.name, *column.position) for column in self._columns]
        return pd.DataFrame(
            data,
            index=index(grid.row_keys, grid.rows),
            columns=index(["value", *grid.column_keys], columns),
        )

    def _frame_label(self, key: str, entry: object) -> object:
        """Return the label of an entry in the index level `key`, such as "FedAvg" for "fedavg".

        Numbers and the quantities' names, which form the level "value", stay as they are.
        """
        if key == "value" or not isinstance(entry, str):
            return entry
        return markup.to_text(self.grid.value_title(key, entry))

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
                columns[column.value.name + suffix + condition] = frame.iloc[:, index]
        notes = [
            note._replace(text=markup.to_text(note.text), baseline=markup.to_text(note.baseline))
            for note in self._notes
        ]
        return pd.DataFrame(columns).reset_index().assign(**_footnotes.as_columns(notes))
