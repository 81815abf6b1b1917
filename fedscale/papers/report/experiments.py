"""Find the runs that reproduce each cell of a paper's tables and figures.

`fedscale reproduce` reruns a paper's experiments. A `Paper` declares the settings of every cell of
its items, that is, its tables and figures. `Experiments` adapts these settings to a scale and to
the user's overrides, which gives a `Cell` with a configuration and one run ID per seed.

The scale is "paper", or one of the paper's reduced scales: "cpu" and "offline".
"""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache

from fedscale.config import ConfigError, RunConfig, preset
from fedscale.config.run import run_id_of
from fedscale.core.containers.mappings import without
from fedscale.core.keys import LAYOUT_KEYS
from fedscale.papers import tuned
from fedscale.papers.declaration import (
    FROZEN_PROMPTS,
    FROZEN_ROW,
    SEEDS,
    Claim,
    Item,
    Paper,
    Position,
    Settings,
    Value,
)
from fedscale.papers.paper_rows import added_rows
from fedscale.papers.report.selection import (
    Selection,
    choose_columns,
    choose_rows,
    with_columns,
    with_rows,
)

_NOT_SETTINGS = ("method", "measure", "threshold")
"""These keys of a cell's declaration say what it shows, and are not settings of its runs."""


@dataclass(frozen=True)
class Cell:
    """The configuration behind one number or curve, and how close it is to the paper's."""

    config: RunConfig
    settings: Settings
    """What the configuration changes in its method's preset."""
    run_ids: Mapping[int, str]
    """The ID of each seed's run."""
    measure: str
    """What the cell shows, such as "accuracy_mean" or "cycles"."""
    threshold: float
    """The target accuracy if the measure is "cycles", and 0 for other measures.

    That measure counts the cycles of rounds that a run needs to reach the target.
    """
    has_paper_settings: bool
    """Whether the scale is "paper", and no override changes the declared configuration."""
    has_paper_dataset: bool
    """Whether the dataset is the paper's or, at a reduced scale, its substitute."""
    has_paper_model: bool
    """Whether the model is the paper's. Some rows declare another one even at the paper's scale."""

    @property
    def quantity(self) -> str:
        """The name under which the cell's value is stored for each run."""
        return f"{self.measure} to {self.threshold:g}" if self.threshold else self.measure

    @property
    def unreached(self) -> int:
        """The cycles that are counted for a run that never reaches the threshold."""
        return self.config.rounds + 1


@dataclass
class Experiments:
    """A paper's experiments at one scale.

    The user's `overrides` apply to every cell, except where its row or column sets the same key.
    """

    paper: Paper
    scale: str = "paper"
    seeds: Sequence[int] = ()
    """By default, these are the scale's seeds."""
    overrides: Settings = field(default_factory=dict)
    selection: Selection = field(default_factory=Selection)

    def __post_init__(self) -> None:
        self.reduction = self.paper.scales.get(self.scale)
        self._default_seeds = tuple(self.reduction.seeds if self.reduction else SEEDS)
        self.seeds = tuple(self.seeds or self._default_seeds)
        self.added_rows = added_rows(self.paper, self.selection.methods)
        self._tuned = tuned.settings_by_row(self.paper, self.scale)
        self._cells: dict[tuple[str, Position], Cell] = {}
        self._plan = self.reduction.plan if self.reduction else {}
        self._whole_items = {item.name: item for item in self.paper.items}
        # An override that suits the paper's rows, such as `merge.name=ot`, may not suit ours.
        if self.reduction and self.overrides.keys() <= {*LAYOUT_KEYS}:
            table = self.paper.items[0]
            self._whole_items[table.name] = with_rows(self.paper, table, self.reduction.extra_rows)

        planned = [name for name in self._whole_items if name in self._plan or not self._plan]
        default = planned[:1] if self.selection.changes else planned
        chosen = self.selection.items or default
        for name in chosen:
            self._whole_items[name] = with_rows(
                self.paper, self._whole_items[name], self.added_rows
            )
        reported = chosen if self.selection.changes else [*planned, *chosen]
        self.reported_items = [
            self._narrow(item) for name, item in self._whole_items.items() if name in reported
        ]
        self.chosen_items = [item for item in self.reported_items if item.name in chosen]

    def _narrow(self, item: Item) -> Item:
        """Return an item with the rows and columns that the user or the scale's plan chooses."""
        if self.selection.rows:
            item = choose_rows(item, [*self.selection.rows, *self.added_rows])
        if self.selection.columns:
            return choose_columns(item, self.selection.columns)
        return with_columns(item, self._plan.get(item.name, item.columns))

    @property
    def name(self) -> str:
        """The name of the sweep that holds the runs."""
        return f"{self.paper.name}-{self.scale}"

    @property
    def command(self) -> str:
        """The command that runs these experiments."""
        words = ["fedscale", "reproduce", self.paper.name, *self._selection_words()]
        words += ["--scale", self.scale]
        if self.seeds != self._default_seeds:
            words += ["--seeds", ",".join(map(str, self.seeds))]
        return shlex.join([*words, *(f"{key}={value}" for key, value in self.overrides.items())])

    @property
    def report_name(self) -> str:
        """The report's folder, which differs for other settings, methods, rows or columns."""
        words = self._selection_words()
        for key, value in sorted(self.overrides.items()):
            if key not in LAYOUT_KEYS:
                words.append(f"{key}={value}")
        if not words:
            return "report"
        text = " ".join(words)
        readable = re.sub(r"[^A-Za-z0-9_.]+", "-", text)[:60].strip("-")
        return f"report-{readable}-{hashlib.sha256(text.encode()).hexdigest()[:6]}"

    @property
    def host_row(self) -> str:
        """The label of the row whose protocol and settings an added method gets."""
        rows = self.paper.items[0].rows
        return next(row for row in rows if rows[row] == {"method": self.paper.host})

    def _selection_words(self) -> list[str]:
        if not self.selection.changes:
            return []
        return [*(item.name for item in self.chosen_items), *self.selection.changes]

    def cell(self, item: Item, position: Position) -> Cell:
        """Return a cell; raise ConfigError if the overrides are invalid for it.

        `position` is the label of the cell's row, followed by the labels of its column.
        """
        if (item.name, position) not in self._cells:
            self._cells[item.name, position] = self._resolve(self._whole_items[item.name], position)
        return self._cells[item.name, position]

    def paper_settings(self, item: Item, position: Position) -> Settings:
        """Return a cell's settings at the paper's scale, including its row's own values."""
        of_row = self._row_settings(item, position[0], self.paper.row_settings)
        return {**self.paper.cell_settings(item, position), **of_row}

    def claim_cells(self, item: Item, claim: Claim) -> dict[Position, Cell]:
        """Return the cells that a claim is about, with the measure that it compares."""
        cells = {position: self.cell(item, position) for position in claim.positions}
        if not claim.measure:
            return cells
        return {position: replace(cell, measure=claim.measure) for position, cell in cells.items()}

    def control_cells(self, item: Item, claim: Claim) -> list[dict[str, Cell]]:
        """Return the cells with trained and with frozen prompts, in each column that a claim uses.

        Claims on other items than the headline table rely on the main claim's column. The paper's
        own setting needs no control, because a failure there is a finding about the paper.
        """
        cells = self.claim_cells(item, claim).values()
        if not self.paper.prompt_rows or all(cell.has_paper_settings for cell in cells):
            return []
        table = self.paper.items[0]
        if item.name != table.name:
            claim = self.paper.headline_claim
        headings = dict.fromkeys(position[1:] for position in claim.positions)
        rows = [*self.paper.prompt_rows, FROZEN_ROW]
        try:
            return [{row: self.cell(table, (row, *column)) for row in rows} for column in headings]
        except ConfigError:  # The overrides suit only another item, so no control can have run.
            return [{}]

    def reported_cells(self) -> list[Cell]:
        """Return every cell that the report shows or judges."""
        cells = []
        for item in self.reported_items:
            cells += [self.cell(item, position) for position in item.positions]
            for claim in item.claims:
                cells += self.claim_cells(item, claim).values()
                for column in self.control_cells(item, claim):
                    cells += column.values()
        return cells

    def runs(self, items: Iterable[Item]) -> dict[str, tuple[RunConfig, int]]:
        """Return the configuration and seed of the items' runs by ID, in the order of training."""
        runs: dict[str, tuple[RunConfig, int]] = {}
        for item in items:
            cells = [self.cell(item, position) for position in item.positions]
            # All cells run with the first seed before any runs with the second.
            for seed in self.seeds:
                for cell in cells:
                    runs.setdefault(cell.run_ids[seed], (cell.config, seed))
        return runs

    def check_overrides(self, items: Sequence[Item]) -> None:
        """Raise ConfigError for an override that would change none of the items' runs."""
        for key, value in self.overrides.items():
            if key in (*_NOT_SETTINGS, "seed", "workers"):
                raise ConfigError(
                    f"{key}={value}: this cannot be overridden; methods are added by name, and "
                    "seeds and workers are set with --seeds and --workers"
                )
            # Collect the cells to which the override applies. `item.varied` returns the settings
            # that a cell's row and column set, which are never overridden.
            configs = [
                self.cell(item, position).config
                for item in items
                for position in item.positions
                if key not in item.varied(position)
            ]
            if not configs:
                raise ConfigError(
                    f"{key}={value}: {items[0].name} varies this setting; remove the argument"
                )
            is_used = any(key in config.flat() for config in configs)
            if not is_used:
                # No cell's method has this setting, so `_cached_preset` has silently ignored it.
                # `replace` is called only for its ConfigError, which explains why it is not used.
                configs[-1].replace({key: value})

    def _resolve(self, item: Item, position: Position) -> Cell:
        """Build a cell from the paper's settings at this scale and the user's overrides."""
        settings, valid_datasets = self._at_scale(self.paper.cell_settings(item, position))
        row = position[0]
        settings = {**settings, **self._row_settings(item, row, self._tuned)}
        varied = item.varied(position)
        overrides = without(self.overrides, *varied)
        # A cell with 0 rounds only clusters the clients, and an override must not make it train.
        if settings.get("rounds") == 0:
            overrides.pop("rounds", None)
        config = self._config({**settings, **overrides})
        content = config.content()  # the settings that the run ID hashes

        # The overrides leave the experiment as declared if they only choose resources, such as
        # `cpus_per_worker` (the `LAYOUT_KEYS`), or if the configuration is the same without them.
        changes_only_layout = all(key in LAYOUT_KEYS for key in overrides)
        declared = config if changes_only_layout else self._config(settings)
        is_as_declared = changes_only_layout or content == declared.content()
        is_own_data = bool(config.data.sha256)  # Only data that the user supplies has a hash.
        is_paper_scale = self.scale == "paper"
        declares_paper_model = is_paper_scale and row not in item.rows_with_another_model
        return Cell(
            config=config,
            settings=_run_settings({**settings, **overrides}),
            run_ids={seed: run_id_of({**content, "seed": seed}) for seed in self.seeds},
            measure=str(settings["measure"]),
            threshold=float(settings.get("threshold", 0)),
            has_paper_settings=is_paper_scale and is_as_declared,
            has_paper_dataset=config.data.name in valid_datasets and not is_own_data,
            has_paper_model=declares_paper_model and config.backbone == declared.backbone,
        )

    def _row_settings(self, item: Item, row: str, by_row: Mapping[str, Settings]) -> Settings:
        """Return the settings of a row that take precedence over the scale's."""
        if row in self.added_rows:
            return {**by_row.get(self.host_row, {}), **self.added_rows[row]}
        if row == FROZEN_ROW:
            return {**by_row.get(row, {}), **FROZEN_PROMPTS}
        # A row that names no method varies a setting of the paper's own.
        return by_row.get(row if "method" in item.rows[row] else self.paper.title, {})

    def _at_scale(self, settings: Settings) -> tuple[Settings, set[str]]:
        """Return a cell's settings at this scale, and the datasets that count as the paper's."""
        dataset = str(settings["data.name"])
        if self.reduction is None:
            return settings, {dataset}

        substitutes = self.reduction.substitutes
        if dataset in substitutes:
            substitute = substitutes[dataset]
            valid_datasets = {dataset, substitute}
        else:
            # The cell borrows another dataset's substitute, which does not count as the paper's.
            substitute = next(iter(substitutes.values()))
            valid_datasets = {dataset}
        return self.reduction.shrink({**settings, "data.name": substitute}), valid_datasets

    def _config(self, settings: Settings) -> RunConfig:
        """Return the default configuration of a cell's method, changed by the cell's settings."""
        changes = sorted(_run_settings(settings).items())
        method = str(settings["method"])
        base_scale = "offline" if self.scale == "offline" else "paper"
        if "algorithm.name" in settings:  # Its file may have been edited, so it is not cached.
            return preset(method, base_scale, dict(changes), spare=[])
        return _cached_preset(method, base_scale, tuple(changes))


def _run_settings(settings: Settings) -> Settings:
    return without(settings, *_NOT_SETTINGS)


@lru_cache(maxsize=2048)
def _cached_preset(method: str, scale: str, changes: tuple[tuple[str, Value], ...]) -> RunConfig:
    # Given a `spare` list, `preset` appends the settings that the method does not have to that
    # list instead of raising an error. They are thus ignored, as they are in a sweep.
    return preset(method, scale, dict(changes), spare=[])
