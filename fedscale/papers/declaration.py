"""The classes with which a paper declares its tables, figures and claims.

`fedscale reproduce` runs these declarations. A `Paper` has `Item`s, its tables and figures. Each
cell of an item stands for the runs with one combination of settings, and a `Claim` compares cells.
A `Scale` is a reduced version of the experiments.

The functions at the end build rows, columns and pairs of cells:

    named("method", {"afl": "AFL"})       ->  {"AFL": {"method": "afl"}}
    levels("rounds", [5], "T = {}")       ->  {"T = 5": {"rounds": 5}}
    cross({"A": a}, {"B": b, "C": c})     ->  {("A", "B"): a | b, ("A", "C"): a | c}
    versus("Ours", ["AFL"], ("A", "B"))   ->  [(("Ours", "A", "B"), ("AFL", "A", "B"))]
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Literal

type Value = bool | int | float | str
type Settings = Mapping[str, Value]
"""Run settings by dotted key, and what a cell shows: its "method", "measure" and "threshold"."""
type Heading = tuple[str, ...]
"""A column's labels, from the top level down."""
type Position = tuple[str, ...]
"""A cell: the label of its row, followed by the heading of its column."""
type Pair = tuple[Position, Position]

SEEDS = (0, 1, 2)
NEVER = math.inf
"""The published number of cycles of a method that does not reach the threshold."""
POSITIVE = (0.0, math.inf)
"""The range of a claim that one cell is better than another. Other ranges include their ends."""
NOT_POSITIVE = (-math.inf, 0.0)
FROZEN_ROW = "Frozen prompts"
"""The row that we add to a headline table on prompt tuning, which a trained row must beat."""
FROZEN_PROMPTS: Settings = {"local.prompt_lr": 1e-20}
"""Steps of this size vanish in rounding. A rate of 0 would select the rate of the head."""
BFLOAT16_CHOICE = (
    "With precision=auto, prompt tuning computes in bfloat16 on GPUs and CPUs that support it. The "
    "paper states no precision; precision=float32 avoids that rounding."
)


@dataclass(frozen=True)
class Claim:
    """A statement about pairs of cells: by default, that the first of each is better.

    A pair's lead is the advantage of its first cell. The claim's lead is the smallest of these.
    """

    id: str
    text: str
    pairs: Sequence[Pair] = ()
    lead: float | None = None
    """The published lead, with the paper's digits, unless it follows from published cells."""
    named_rivals: Sequence[str] = ()
    """The rows over which the paper states `lead`, if it names them."""
    lead_applies_to_all: bool = False
    """Whether the paper gives `lead` as the size of every difference, and not only the smallest."""
    between: tuple[float, float] | None = POSITIVE
    """The range of each lead. It is None if the paper has only a word such as "nearly"."""
    exceeds: Sequence[Pair] = ()
    """Pairs whose smallest lead is subtracted, for a claim that a lead grows."""
    cells: Sequence[Position] = ()
    """In place of `pairs`, the cells whose own values must lie in the range."""
    measure: str = ""
    """The compared quantity, if it is not the one that the cells show."""
    needs_paper_scale: bool = False
    """Whether the claim is about the paper's model, so that a smaller one says nothing."""
    is_ours: bool = False
    """Whether the comparison is not in the paper, like that with a control or a user's method."""

    @property
    def positions(self) -> list[Position]:
        """The cells that the claim is about."""
        paired = [position for pair in (*self.pairs, *self.exceeds) for position in pair]
        return [*dict.fromkeys([*paired, *self.cells])]


@dataclass(frozen=True)
class Item:
    """A table or a figure. A cell has the settings of the item, of its row and of its column.

    In a figure, each row is a line or a colour. With "curves", each column is a panel. With "lines"
    and "bars", a heading's last label lies on the x axis, and the others name the panel. A
    "scatter" plots the second column against the first.
    """

    name: str
    caption: str
    rows: Mapping[str, Settings]
    columns: Mapping[Heading, Settings] = field(default_factory=lambda: {(): {}})
    settings: Settings = field(default_factory=dict)
    kind: Literal["table", "curves", "lines", "bars", "scatter"] = "table"
    x_label: str = ""
    published: Mapping[Position, float] = field(default_factory=dict)
    """The values that the paper's text gives."""
    claims: Sequence[Claim] = ()
    choice: str = ""
    """What we chose where the paper's text is silent."""
    rows_with_another_model: Sequence[str] = ()
    """The rows whose model is not the paper's at any scale, which their verdicts mention."""

    @property
    def title(self) -> str:
        """The printed name, such as "Table 2"."""
        return re.sub(r"(\d+)", r" \1", self.name).capitalize()

    @property
    def positions(self) -> list[Position]:
        """All cells, column by column."""
        return [(row, *heading) for heading in self.columns for row in self.rows]

    def varied(self, position: Position) -> dict[str, Value]:
        """Return the settings of a cell's row and column."""
        return {**self.columns[position[1:]], **self.rows[position[0]]}


@dataclass(frozen=True)
class Tuning:
    """A race on validation data, which chooses a row's learning rates before any test."""

    rows: Sequence[str]
    """The rows that get the values. The trials run the first, in the headline claim's column."""
    start: Mapping[str, float]
    """The first trial's value of each tuned setting, which is also the centre of its range."""
    fixed: Sequence[str] = ()
    """The settings that keep the paper's values, although `--tune` would search them."""


@dataclass(frozen=True)
class Scale:
    """A reduced version of a paper's experiments."""

    summary: str
    shrink: Callable[[Settings], Settings]
    """Converts a cell's settings, in which the dataset has already been replaced."""
    substitutes: Mapping[str, str]
    """The dataset that represents each of the paper's.

    The cells of other datasets repeat the first substitute's runs and get no verdict.
    """
    seeds: Sequence[int] = SEEDS
    plan: Mapping[str, Sequence[Heading]] = field(default_factory=dict)
    """The items and columns that run by default; without a plan, all do."""
    extra_rows: Mapping[str, Settings] = field(default_factory=dict)
    """Our further rows of the headline table, each of which is compared with the paper's method."""
    tunings: Sequence[Tuning] = ()
    row_settings: Mapping[str, Settings] = field(default_factory=dict)
    """The own values of rows without a tuning. The summary says how they were chosen."""
    objection: str = ""
    """Why the design is known to fail the positive control."""
    run_seconds: float | None = None
    """The measured mean CPU time of a run, if runs are too small to count their operations."""


@dataclass(frozen=True)
class Paper:
    """All experiments of a paper. The methods' `paper` presets supply the remaining settings."""

    name: str
    title: str
    source: str
    settings: Settings
    """The defaults of all items."""
    choices: Sequence[str]
    """What we chose for all items where the paper is silent or contradicts itself."""
    items: Sequence[Item]
    """The headline table comes first."""
    datasets: Mapping[str, str]
    """The printed name of each `data.name`."""
    headline: str
    """The ID of the main claim, which belongs to the first item."""
    host: str
    """The built-in method whose protocol and settings a user's `Algorithm` gets."""
    scales: Mapping[str, Scale]
    models: Mapping[str, str] = field(default_factory=dict)
    """The printed name of each `backbone.name` that appears in a label."""
    prompt_rows: Sequence[str] = ()
    """The rows of the headline table that are compared with `FROZEN_ROW`."""
    row_settings: Mapping[str, Settings] = field(default_factory=dict)
    """Our values for single rows at the paper's scale. `choices` says how they were chosen."""

    @property
    def headline_claim(self) -> Claim:
        """The paper's main claim."""
        return next(claim for claim in self.items[0].claims if claim.id == self.headline)

    def cell_settings(self, item: Item, position: Position) -> dict[str, Value]:
        """Return all that is declared for a cell at the paper's scale."""
        return {**self.settings, **item.settings, **item.varied(position)}


def named(key: str, labels: Mapping[str, str]) -> dict[str, Settings]:
    """Return the rows or columns in which `key` takes each value that `labels` names."""
    return {label: {key: value} for value, label in labels.items()}


def levels(key: str, values: Iterable[float], label: str = "{:g}") -> dict[str, Settings]:
    """Return the rows or columns in which `key` takes each of the numbers `values`."""
    return {label.format(value): {key: value} for value in values}


def cross(*factors: Mapping[str, Settings]) -> dict[Heading, Settings]:
    """Return one column for each combination of the factors' levels."""
    columns: dict[Heading, Settings] = {(): {}}
    for factor in factors:
        columns = {
            (*heading, label): {**settings, **level}
            for heading, settings in columns.items()
            for label, level in factor.items()
        }
    return columns


def versus(row: str, others: Iterable[str], *headings: Heading) -> list[Pair]:
    """Pair a row with each of the other rows, in each of the given columns or in the only one."""
    return [
        ((row, *heading), (other, *heading))
        for other in others
        if other != row
        for heading in headings or [()]
    ]


def ranked(*positions: Position) -> list[Pair]:
    """Pair each cell with the next, for a claim that they are ordered from best to worst."""
    return [*pairwise(positions)]
