"""The printed names of the settings, rows and columns of a `fedscale.compare` table.

A key is the name of a setting, or one of "method", "benchmark", "sweep", "case" (a named scenario
of a sweep) and "client". The names are written in `markup`, which each output format converts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum
from functools import cached_property
from typing import Any

from fedscale.report.compare import component_titles
from fedscale.report.compare.run import CLIENT, SPLIT
from fedscale.report.compare.sweeps import Sweeps
from fedscale.report.table import markup
from fedscale.report.tables import HASH


class Aggregate(Enum):
    """What a row or column has in place of a key's value if it summarizes all of them."""

    MEAN = "mean"

    def __str__(self) -> str:
        return self.value


STORED = "†"
"""The mark after a method whose results come with a benchmark, so the user did not train it."""
MEAN = Aggregate.MEAN
SELECTOR_SUFFIXES = (".name", ".partition")
"""The endings of the keys that choose a component, such as `merge.name`."""
_TITLES = {
    "data.name": "dataset",
    "data.partition": "partition",
    "backbone.name": "model",
    "graph.name": "topology",
    "merge.name": "aggregation rule",
    "regime.name": "protocol",
    "local.name": "local update",
    "server.name": "server optimizer",
    "local.lr": "learning rate",
    "server.lr": "server learning rate",
    "local.prompt_lr": "prompt learning rate",
    "local.lr_schedule": "learning rate schedule",
    "merge.lr": "distillation learning rate",
    "server.momentum": "server momentum",
    "server.tau": "server τ",
    "eval_every": "evaluation interval",
    "local.epochs": "local epochs",
    "local.steps": "local steps",
    "data.test_client": "held-out client",
    "case": "setting",
}
_GREEK = {"alpha": "α", "beta": "β", "gamma": "γ", "delta": "δ", "epsilon": "ε", "eta": "η"}
_GREEK |= {"lam": "λ", "mu": "μ", "rho": "ρ", "sigma": "σ", "tau": "τ"}


class Titles:
    """The printed names in a table whose rows and columns are determined by `keys`.

    Names are built from the parts up. For a row with method="fedprox" and local.mu=0.1:

    - `of_key` names a key, here "μ";
    - `of_value` names a value, here "FedProx" or "0.1";
    - `term` combines the two where that is necessary, here to "μ = 0.1";
    - `of_position` joins the terms of all keys, here to "FedProx, μ = 0.1".

    At each step, `label` lets a display name that the user has chosen replace the default one.
    """

    def __init__(self, loaded: Sweeps, keys: Sequence[str]) -> None:
        self.sweeps = loaded
        self.keys = keys

    def label(self, name: str, default: str) -> str:
        """Return the user's label for a method, key, value or quantity, or else `default`."""
        labels = self.sweeps.legend.labels
        # `markup.label` allows formulas, whereas `markup.plain` makes the text literal.
        return markup.label(labels[name]) if name in labels else markup.plain(default)

    def of_key(self, key: str, heading: bool = False, beside: Iterable[str] = ()) -> str:
        """Return a setting's name in print, such as "α" for data.alpha.

        It differs from the names of the table's keys, and from those of the keys `beside` it.
        """
        title = _short_title(key)
        other_keys = {*self.keys, *beside} - {key}
        # For example, `data.alpha` and `regime.alpha` are both "α".
        if "." in key and title in map(_short_title, other_keys):
            title = f"{key.partition('.')[0]} {title}"
        return self.label(key, capitalize(title) if heading else title)

    def of_value(self, key: str, value: Any) -> str:
        """Return a setting's value in print, such as "FedAvg" or "ResNet-18"."""
        name = self.in_frame(key, value)
        if key == SPLIT and value is not MEAN:
            return f"{name} set"
        return self.of_name(key, name) if name == value else name

    def of_name(self, key: str, name: str) -> str:
        """Return a component's or file's name in print, unless another one would have it too."""
        key = "data.partition" if key == "data.alpha" else key  # Its column may name a partition.
        title = component_titles.title(key, name)
        others = self._names.get(key, set()) - {name}
        return name if title in (component_titles.title(key, other) for other in others) else title

    @cached_property
    def _names(self) -> dict[str, set[str]]:
        """The names of the runs' datasets and components, by key."""
        names: dict[str, set[str]] = {}
        for run in self.sweeps.runs:
            for key, value in run.settings.items():
                if key.endswith(SELECTOR_SUFFIXES):
                    names.setdefault(key, set()).add(str(value))
        return names

    def in_frame(self, key: str, value: Any) -> str:
        """Return a value's label in a DataFrame, where components and files keep their names."""
        if value is None:
            return "–"
        if value is MEAN:
            return "Mean"
        # The values of "client" and "data.test_client" are clients' names, which are printed as
        # they are, even if a dataset or a method has the same name.
        if key.endswith(CLIENT):
            return self.label(str(value), str(value) or "–")
        if isinstance(value, bool):
            return self.label(str(value), "yes" if value else "no")
        if key == "method" and value.endswith(STORED):
            return self._name_title(key, value.removesuffix(STORED)) + STORED
        return self._name_title(key, f"{value:g}" if isinstance(value, float) else str(value))

    def _name_title(self, key: str, full_name: str) -> str:
        """Return the user's label for a value of `key`, or else its published or short name."""
        short_name = self._short_name(full_name)
        # `source` looks up the paper behind a name. Its `title` is the published spelling, such as
        # "FedAvg" for "fedavg", or the name itself if there is none.
        default = self.sweeps.source(key, short_name).title or "–"
        # The user may have attached the label to the full or to the short name.
        if full_name in self.sweeps.legend.labels:
            return self.label(full_name, default)
        return self.label(short_name, default)

    def _short_name(self, full_name: str) -> str:
        """Shorten a custom component's "file.py:Class" to "Class", and a hash to 8 characters."""
        class_names = self.sweeps.legend.parts  # {"file.py:Class": "Class"}
        if full_name in class_names:
            return class_names[full_name]
        if HASH.fullmatch(full_name):
            return full_name[:8]
        return full_name

    def term(self, key: str, value: Any) -> str:
        """Return a value that can stand alone, such as "α = 0.1" or "FedAvg"."""
        title = self.of_value(key, value)
        if value in (None, "none"):
            return f"no {self.of_key(key)}"
        if value is MEAN or _is_self_explanatory(key, value):
            return title
        separator = ": " if isinstance(value, bool) else " = "
        return self.of_key(key) + separator + title

    def of_position(
        self, keys: Sequence[str], position: Sequence[Any], separator: str = ", "
    ) -> str:
        """Return the name of a row or column, such as "FedProx, μ = 0.1"."""
        pairs = [*zip(keys, position, strict=True)]
        # Settings that the runs lack are left out, unless no name would remain.
        present = [(key, value) for key, value in pairs if value is not None]
        shown = present or pairs
        return separator.join(self.term(key, value) for key, value in shown)


def capitalize(text: str) -> str:
    """Capitalize a first letter that is Latin; a Greek symbol would change its meaning."""
    first = text[:1]
    return first.upper() + text[1:] if first.isascii() else text


def _short_title(key: str) -> str:
    """Return a key's entry in `_TITLES`, or else a title that is derived from the key.

    For example, `local.mu` gives "μ", `local.batch_size` gives "batch size", and `attack.name`
    gives "attack".
    """
    component, _, last_part = key.rpartition(".")
    name = component if last_part == "name" else last_part
    return _TITLES.get(key) or _GREEK.get(name, name.replace("_", " "))


def _is_self_explanatory(key: str, value: Any) -> bool:
    """Return whether a value is printed without its key, as "FedAvg" is but "0.1" is not."""
    if key == "data.alpha":  # Its value is a number, or the name of a partition such as IID.
        return isinstance(value, str)
    return key == SPLIT or key.endswith(
        ("method", "benchmark", "sweep", "case", CLIENT, *SELECTOR_SUFFIXES)
    )
