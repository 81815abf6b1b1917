"""Find the runs that reproduce each cell of a paper's tables and figures.

`fedscale reproduce` reruns a paper's experiments. A `Paper` declares the settings of every cell of
its items, that is, its tables and figures. `Experiments` adapts these settings to a scale and to
the user's overrides, which gives a `Cell` with a configuration and one run ID per seed.

The scale is "paper", or "offline" for a miniature on bundled substitutes for the datasets.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from fedscale._papers.declaration import Item, Paper, Position, Settings, Value
from fedscale.config import ConfigError, RunConfig, preset
from fedscale.config.run import run_id_of
from fedscale.records.keys import LAYOUT_KEYS

SEEDS = (0, 1, 2)
_NOT_SETTINGS = ("method", "measure", "threshold")
"""These keys of a cell's declaration say what it shows, and are not settings of its runs."""


@dataclass(frozen=True)
class Cell:
    """The configuration behind one number or curve, and how close it is to the paper's."""

    config: RunConfig
    run_ids: Mapping[int, str]
    """The ID of each seed's run."""
    measure: str
    """What the cell shows, such as "accuracy_mean" or "cycles"."""
    threshold: float
    """The target accuracy if the measure is "cycles", and 0 for other measures.

    That measure counts the cycles of rounds that a run needs to reach the target.
    """
    is_full_scale: bool
    """Whether dataset, model and settings are all as declared for the paper's scale."""
    matches_paper: bool
    """Whether, in addition, the declared model is the paper's."""
    matches_dataset: bool
    """Whether the dataset is the paper's or, at the offline scale, its substitute."""

    @property
    def quantity(self) -> str:
        """The name under which the cell's value is stored for each run."""
        return f"{self.measure} to {self.threshold:g}" if self.threshold else self.measure


@dataclass
class Experiments:
    """A paper's experiments at one scale.

    The user's `overrides` apply to every cell, except where its row or column sets the same key.
    """

    paper: Paper
    scale: str = "paper"
    seeds: Sequence[int] = SEEDS
    overrides: Settings = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._cells: dict[tuple[str, Position], Cell] = {}

    @property
    def name(self) -> str:
        """The name of the sweep that holds the runs."""
        return f"{self.paper.name}-{self.scale}"

    @property
    def command(self) -> str:
        """The command that runs these experiments."""
        words = ["fedscale", "reproduce", self.paper.name, "--scale", self.scale]
        if tuple(self.seeds) != SEEDS:
            words += ["--seeds", ",".join(map(str, self.seeds))]
        return shlex.join([*words, *(f"{key}={value}" for key, value in self.overrides.items())])

    def cell(self, item: Item, position: Position) -> Cell:
        """Return a cell; raise ConfigError if the overrides are invalid for it.

        `position` is the label of the cell's row, followed by the labels of its column.
        """
        if (item.name, position) not in self._cells:
            self._cells[item.name, position] = self._resolve(item, position)
        return self._cells[item.name, position]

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
                    f"{key}={value}: this cannot be overridden; the paper fixes the methods, and "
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
        varied = item.varied(position)
        overrides = {key: value for key, value in self.overrides.items() if key not in varied}
        # A cell with 0 rounds only clusters the clients, and an override must not make it train.
        if settings.get("rounds") == 0:
            overrides.pop("rounds", None)
        config = self._config({**settings, **overrides})
        content = config.content()  # the settings that the run ID hashes

        # The overrides leave the experiment as declared if they only choose resources, such as
        # `cpus_per_worker` (the `LAYOUT_KEYS`), or if the configuration is the same without them.
        changes_only_layout = all(key in LAYOUT_KEYS for key in overrides)
        is_as_declared = changes_only_layout or content == self._config(settings).content()
        is_own_data = bool(config.data.sha256)  # Only data that the user supplies has a hash.
        is_full_scale = self.scale == "paper" and is_as_declared
        row = position[0]
        return Cell(
            config=config,
            run_ids={seed: run_id_of({**content, "seed": seed}) for seed in self.seeds},
            measure=str(settings["measure"]),
            threshold=float(settings.get("threshold", 0)),
            is_full_scale=is_full_scale,
            matches_paper=is_full_scale and row not in item.rows_with_another_model,
            matches_dataset=config.data.name in valid_datasets and not is_own_data,
        )

    def _at_scale(self, settings: Settings) -> tuple[Settings, set[str]]:
        """Return a cell's settings at this scale, and the datasets that count as the paper's."""
        dataset = str(settings["data.name"])
        if self.scale != "offline":
            return settings, {dataset}

        substitutes = self.paper.substitutes  # from a paper's dataset to a bundled one
        if dataset in substitutes:
            bundled = substitutes[dataset]
            valid_datasets = {dataset, bundled}
        else:
            # The cell borrows another dataset's substitute, which does not count as the paper's.
            bundled = next(iter(substitutes.values()))
            valid_datasets = {dataset}
        # `miniature` returns settings that are small enough for a CPU.
        return self.paper.miniature({**settings, "data.name": bundled}), valid_datasets

    def _config(self, settings: Settings) -> RunConfig:
        """Return the default configuration of a cell's method, changed by the cell's settings."""
        changes = sorted(
            (key, value) for key, value in settings.items() if key not in _NOT_SETTINGS
        )
        return _cached_preset(str(settings["method"]), self.scale, tuple(changes))


@lru_cache(maxsize=2048)
def _cached_preset(method: str, scale: str, changes: tuple[tuple[str, Value], ...]) -> RunConfig:
    # Given a `spare` list, `preset` appends the settings that the method does not have to that
    # list instead of raising an error. They are thus ignored, as they are in a sweep.
    return preset(method, scale, dict(changes), spare=[])
