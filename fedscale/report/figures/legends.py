"""Display names and colours for methods, components and settings.

User overrides are stored in the sweep's `_legend.json`. A custom component is shown by its class or
function name alone if that is unambiguous.

`use_legend` puts a sweep's `Legend` into a context variable, from which `name` and `color` read.
The legend also lists the sweep's methods, which gives each the same published spelling, position
and colour in all tables and figures.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

import pandas as pd

from fedscale.config import ConfigError
from fedscale.core.containers.context import set_temporarily
from fedscale.report.compare import citations
from fedscale.report.values import order, replaced
from fedscale.store import current
from fedscale.store.history import revisions
from fedscale.store.io import files
from fedscale.store.searches import baselines as baselines_file

NAME = "_legend.json"
"""The file in a sweep's results folder that stores the user's labels and colours."""
MATH_MARKER = "math:"
"""The prefix of a label whose `$…$` spans are typeset in the tables and figures for a paper."""


class Legend(NamedTuple):
    """The display names and colours of one sweep."""

    labels: Mapping[str, str] = {}
    """Method, value, key or full legend entry → display name."""
    colors: Mapping[str, str] = {}
    """Method, value or legend entry → matplotlib colour, such as "#d55e00" or "tab:red"."""
    parts: Mapping[str, str] = {}
    """Short names of custom components, such as `clipped.py:Clipped` → `Clipped`."""
    methods: Sequence[str] = ()
    """The methods and references, in the order of their legend entries."""
    color_order: Sequence[str] = ()
    """The same names, with the references and stored baselines last."""
    replaced: Mapping[str, str] = {}
    """The default labels of the methods whose update rule was replaced."""


AS_RECORDED = Legend()
"""The empty legend, with which every name is shown as the results store it."""
current_legend = ContextVar("legend", default=AS_RECORDED)


def name(text: str) -> str:
    """Return the name to show in tables and figures for a method, component or setting value."""
    legend = current_legend.get()
    short = legend.parts.get(text, text)
    # The user may have labelled the full name, such as `clipped.py:Clipped`, or the short one.
    label = legend.labels.get(text, legend.labels.get(short))
    return short if label is None else label.removeprefix(MATH_MARKER)


def method_of(entry: str) -> str:
    """Return the method that starts a text such as "fedavg (stored), local.lr=0.1", or ""."""
    for method in current_legend.get().methods:
        shown = name(method)
        if entry == shown or entry.startswith((f"{shown}, ", f"{shown} (")):
            return method
    return ""


def printed(entry: str) -> str:
    """Spell the method that starts a row's or line's name as its paper does, such as "FedAvg".

    This is the last step before printing, so CSV files and the user's options keep the stored name.
    """
    method = method_of(entry)
    has_label = name(method) not in (method, f"{method} (stored)")
    return entry if has_label else citations.method_title(method) + entry.removeprefix(method)


def with_replaced_marked(table: pd.DataFrame) -> pd.DataFrame:
    """Return a table for a CSV file, which keeps stored names unless a rule was replaced."""
    labels = current_legend.get().replaced
    columns = table.filter(["name", "method"]) if labels else ()
    return table.assign(**{str(key): table[key].astype(object).replace(labels) for key in columns})


def position(entry: str) -> int:
    """Return the sort key of a legend entry. Entries that name no method come first."""
    method = method_of(entry)
    return current_legend.get().methods.index(method) if method else -1


def color(names: Iterable[str], usual: Any) -> Any:
    """Return the colour that the user chose for a plot line, or the default colour `usual`.

    `names` lists the names to look up in order, such as the line's label and its method.
    """
    colors = current_legend.get().colors
    spellings = (text for name in names for text in (name, printed(name)))
    return next((colors[text] for text in spellings if text in colors), usual)


@contextmanager
def use_legend(place: files.Place, runs: pd.DataFrame) -> Iterator[None]:
    """Use a sweep's saved display names and colours for tables and figures made in the block.

    `place` is the sweep's results folder and `runs` is its table of runs.
    """
    shown = runs
    if current.COLUMN not in runs and replaced.has_any(runs):  # Tables may leave out some runs.
        shown = current.StoredSweep(place).in_tables
    legend = combined([place], runs, shown)
    # Results that come with a benchmark are marked, because this sweep did not train them.
    baselines = baselines_file.read(place, with_runs=False)
    methods = baselines.scores if baselines else ()  # The keys of `scores` are the methods' names.
    marked = {method: f"{legend.labels.get(method, method)} (stored)" for method in methods}
    with set_temporarily(current_legend, legend._replace(labels={**legend.labels, **marked})):
        yield


def combined(places: Iterable[files.Place], runs: pd.DataFrame, shown: pd.DataFrame) -> Legend:
    """Return the display names and colours of the sweeps in `places`; later sweeps win.

    `shown` has the settings of those runs that the view shows.
    """
    replaced_labels = replaced.labels(shown)
    labels = dict(replaced_labels)
    colors: dict[str, str] = {}
    known = [*citations.METHODS]
    stored: set[str] = set()
    for place in places:
        known += order.read(place).get("method", ())
        if baselines := baselines_file.read(place, with_runs=False):
            stored.update(baselines.scores)
        saved = _read(place)
        labels |= saved["labels"]
        colors |= saved["colors"]
    names = runs.reindex(columns=["method", "label"]).astype(object)
    is_reference = names["label"].notna() & names["label"].ne("")
    references = {*names.loc[is_reference, "label"]}
    present = {*names.loc[~is_reference, "method"].dropna(), *references, *stored}
    methods = [method for method in dict.fromkeys([*known, *sorted(present)]) if method in present]
    color_order = sorted(methods, key=lambda method: (method in stored, method in references))
    return Legend(
        labels, colors, short_component_names(runs), methods, color_order, replaced_labels
    )


def check(colors: Mapping[str, str]) -> None:
    """Raise ConfigError for an invalid colour. An empty string, which resets a colour, is valid."""
    from matplotlib.colors import is_color_like  # Tables need no Matplotlib.

    for line_name, value in colors.items():
        if value and not is_color_like(value):
            raise ConfigError(
                f"color {line_name}={value}: this is an unknown colour; use a matplotlib colour "
                "such as '#d55e00' or 'tab:red'"
            )


def update_legend(place: files.Place, labels: Mapping[str, str], colors: Mapping[str, str]) -> None:
    """Store display names and colours for a sweep. An empty string removes an entry.

    Raises:
        ConfigError: A colour is invalid.
        StoreError: The file cannot be written.
    """
    check(colors)
    saved = _read(place)
    saved["labels"] |= labels
    saved["colors"] |= colors
    non_empty = {}
    for section, entries in saved.items():
        non_empty[section] = {key: text for key, text in entries.items() if text}
    revisions.write(place, NAME, json.dumps(non_empty, ensure_ascii=False, indent=1).encode())


def _read(place: files.Place) -> dict[str, dict[str, str]]:
    """Return the saved "labels" and "colors", which are empty if the file does not exist."""
    content = revisions.read(place, NAME)
    try:
        saved = json.loads(content or "{}")
        return {section: {**saved.get(section, {})} for section in ("labels", "colors")}
    except (ValueError, TypeError, AttributeError) as error:
        raise files.StoreError(
            f"{files.display_path(place)}/{NAME}: the file is damaged ({error}); delete it to "
            "reset the labels and colours saved for this sweep's figures"
        ) from None


def short_component_names(runs: pd.DataFrame) -> dict[str, str]:
    """Map custom component names such as `file.py:Name` to `Name`, where that is unambiguous."""
    # Collect the text values of all settings (the dotted columns), except for hashes.
    values = {
        str(value)
        for column in map(str, runs.select_dtypes(exclude="number").columns)
        if "." in column and not column.endswith((".code", ".sha256"))
        for value in runs[column].dropna().unique()
    }
    references = {value for value in values if re.search(r"\.\w+:\w+$", value)}
    short_names = {reference: reference.rpartition(":")[2] for reference in references}
    # A short name must differ from the other short names and from all ordinary values.
    all_names = [*short_names.values(), *(values - references)]
    return {full: short for full, short in short_names.items() if all_names.count(short) == 1}
