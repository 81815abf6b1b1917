"""Resolve the cells of a paper's tables and figures to runs, at one scale.

`fedscale reproduce` reruns a paper's experiments. An `Item` is one of the paper's tables or
figures, and a `Position` names one of its cells: the row's label, followed by the column's labels
(its `Heading`). `item.varied(position)` gives the settings that the cell's row and column set.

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
"""Keys of a cell's declaration that are not passed to the preset as settings."""


@dataclass(frozen=True)
class Cell:
    """The configuration behind one number or curve, and how close it is to the paper's."""

    config: RunConfig
    run_ids: Mapping[int, str]
    """The ID of each seed's run."""
    measure: str
    """What the cell shows, such as "accuracy_mean" or "cycles"."""
    threshold: float
    """The accuracy up to which "cycles" are counted, or 0 for other measures."""
    matches_paper: bool
    """Whether dataset, model and settings are all as declared for the paper's scale."""
    matches_dataset: bool
    """Whether the dataset is the paper's or, at the offline scale, its substitute."""

    @property
    def quantity(self) -> str:
        """The name under which the cell's value is stored for each run."""
        return f"{self.measure} to {self.threshold:g}" if self.threshold else self.measure


@dataclass
class Experiments:
    """A paper at a scale. The user's `overrides` change all but what a row or column sets."""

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
        """Return a cell; raise ConfigError if the overrides are invalid for it."""
        if (item.name, position) not in self._cells:
            self._cells[item.name, position] = self._resolve(item, position)
        return self._cells[item.name, position]

    def runs(self, items: Iterable[Item]) -> dict[str, tuple[RunConfig, int]]:
        """Return the configuration and seed of the items' runs by ID, in the order of training."""
        runs: dict[str, tuple[RunConfig, int]] = {}
        for item in items:
            cells = [self.cell(item, position) for position in item.positions]
            for seed in self.seeds:  # The first seed fills the whole table.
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
            # The override applies to the cells whose row and column do not set this key.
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
            if not any(key in config.flat() for config in configs):
                # Every cell's method has ignored the key. `replace` does not ignore it, but raises
                # the error that explains why it does not apply.
                configs[-1].replace({key: value})

    def _resolve(self, item: Item, position: Position) -> Cell:
        """Build a cell from the paper's settings at this scale and the user's overrides."""
        settings, valid_datasets = self._at_scale(self.paper.cell_settings(item, position))
        varied = item.varied(position)
        overrides = {key: value for key, value in self.overrides.items() if key not in varied}
        if settings.get("rounds") == 0:  # Such a cell only forms clusters.
            overrides.pop("rounds", None)
        config = self._config({**settings, **overrides})
        content = config.content()  # the settings that the run ID hashes
        # Layout keys, such as `workers`, only place the work and leave the experiment unchanged.
        changes_only_layout = overrides.keys() <= {*LAYOUT_KEYS}
        is_as_declared = changes_only_layout or content == self._config(settings).content()
        return Cell(
            config=config,
            run_ids={seed: run_id_of({**content, "seed": seed}) for seed in self.seeds},
            measure=str(settings["measure"]),
            threshold=float(settings.get("threshold", 0)),
            matches_paper=self.scale == "paper" and is_as_declared,
            # Only the user's own data has a hash.
            matches_dataset=config.data.name in valid_datasets and not config.data.sha256,
        )

    def _at_scale(self, settings: Settings) -> tuple[Settings, set[str]]:
        """Return a cell's settings at this scale, and the datasets that count as the paper's."""
        dataset = str(settings["data.name"])
        if self.scale != "offline":
            return settings, {dataset}
        substitutes = self.paper.substitutes
        valid_datasets = {dataset, substitutes.get(dataset, dataset)}
        # A dataset without a substitute borrows the first one, which does not count as the paper's.
        bundled = substitutes.get(dataset) or next(iter(substitutes.values()))
        return self.paper.miniature({**settings, "data.name": bundled}), valid_datasets

    def _config(self, settings: Settings) -> RunConfig:
        changes = sorted(
            (key, value) for key, value in settings.items() if key not in _NOT_SETTINGS
        )
        return _cached_preset(str(settings["method"]), self.scale, tuple(changes))


@lru_cache(maxsize=2048)
def _cached_preset(method: str, scale: str, changes: tuple[tuple[str, Value], ...]) -> RunConfig:
    # As in a sweep, a method ignores the settings that it does not have: `spare` collects them.
    return preset(method, scale, dict(changes), spare=[])
