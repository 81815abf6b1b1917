"""Translate the clustering settings of the SSD-FL method between older releases and this one.

SSD-FL forms clusters of clients by repeatedly splitting a cluster. Older releases chose the
algorithm with two settings, `rule` and `accept`, which the single setting `clustering` has
replaced. Two further settings, `split` and `order`, exist in both forms.

`to_old_settings` and `to_current_settings` convert between the two forms. Stored
configurations and tables may have the old form, and run IDs always have it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from fedscale.core.containers.mappings import without

_REMOVED_SETTINGS = ("rule", "accept")
_KEPT_SETTINGS = ("split", "order")
OLD_SETTINGS = (*_REMOVED_SETTINGS, *_KEPT_SETTINGS)
CURRENT_SETTINGS = ("clustering", *_KEPT_SETTINGS)

# All of these settings belong to the communication protocol, which is called the regime. The key of
# a setting is its name with this prefix.
REMOVED_KEYS = ("regime.rule", "regime.accept")

# Each entry maps an old (rule, accept) to the current (clustering, split, order). For example, the
# third one says that rule=sound accept=score is now clustering=paper split=cut order=cure.
#
# "by_rule" is the default of `accept`, `split` and `order`, and means that no explicit choice is
# made. All other values name variants of the algorithm, and this module treats them as mere labels.
EQUIVALENTS = {
    ("sound", "by_rule"): ("planted", "by_rule", "by_rule"),
    ("sound", "first"): ("planted", "by_rule", "by_rule"),
    ("sound", "score"): ("paper", "cut", "cure"),
    ("sound", "cycle"): ("cycle", "by_rule", "by_rule"),
    ("literal", "by_rule"): ("paper", "by_rule", "by_rule"),
    ("literal", "score"): ("paper", "by_rule", "by_rule"),
    ("literal", "first"): ("planted", "maxmin", "literal"),
    ("literal", "cycle"): ("cycle", "maxmin", "literal"),
}
DEFAULT_CLUSTERING = dict(zip(CURRENT_SETTINGS, EQUIVALENTS["sound", "by_rule"], strict=True))
"""The defaults of the current settings, by name."""


def to_old_settings(now: Mapping[str, Any]) -> dict[str, Any]:
    """Convert SSD-FL's clustering settings to the old form, which used `rule` and `accept`."""
    rule, accept = _best_fitting_pair(now)
    implied = _implied_settings(EQUIVALENTS[rule, accept])
    old = {"rule": rule, "accept": accept}
    for name in _KEPT_SETTINGS:
        # A value that already follows from `rule` and `accept` is not repeated.
        old[name] = "by_rule" if name in implied else now[name]
    return old


def _best_fitting_pair(current: Mapping[str, Any]) -> tuple[str, str]:
    """Return the old (rule, accept) that expresses most of the `current` settings.

    An entry of `EQUIVALENTS` fits if `current` has every choice that the entry makes. For example,
    clustering=paper split=cut order=cure fits two kinds of entry:

        ("paper", "cut", "cure")            makes three choices
        ("paper", "by_rule", "by_rule")     makes one choice

    The entry with the most choices wins, and of equal entries the first one in the table.
    """
    most_choices_first = sorted(EQUIVALENTS, key=lambda pair: EQUIVALENTS[pair].count("by_rule"))
    for pair in most_choices_first:
        implied = _implied_settings(EQUIVALENTS[pair])
        if all(current.get(name) == value for name, value in implied.items()):
            return pair
    raise AssertionError(
        f"the SSD-FL clustering settings {current} are missing from the table that maps them to "
        "the settings of older releases; this is a bug in fedscale, so please report it"
    )


def _implied_settings(equivalent: tuple[str, ...]) -> dict[str, str]:
    """Return the choices that a value of `EQUIVALENTS` makes, by the current setting's name.

    For example, ("cycle", "by_rule", "by_rule") gives {"clustering": "cycle"}.
    """
    named = zip(CURRENT_SETTINGS, equivalent, strict=True)
    return {name: value for name, value in named if value != "by_rule"}


def to_current_settings(before: Mapping[str, Any]) -> dict[str, Any] | None:
    """Convert SSD-FL's old `rule` and `accept` settings to the current form; None if invalid."""
    equivalent = EQUIVALENTS.get((before["rule"], before["accept"]))
    if equivalent is None:
        return None
    # An explicit `split` or `order` takes precedence over the value in the table.
    given = {name: before[name] for name in _KEPT_SETTINGS if before[name] != "by_rule"}
    return dict(zip(CURRENT_SETTINGS, equivalent, strict=True)) | given


def translate_overrides(own: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert overrides of SSD-FL's removed settings `rule` and `accept` to current settings.

    For example, with the default settings, the override {"rule": "literal"} becomes
    {"clustering": "paper", "split": "by_rule", "order": "by_rule"}. Invalid values are left in
    place so that validation reports them.

    Args:
        own: the protocol's values of `clustering`, `split` and `order` before the overrides.
        settings: the overrides, by the setting's name.
    """
    if settings.keys().isdisjoint(_REMOVED_SETTINGS):
        return {**settings}
    old_overrides = {name: settings[name] for name in OLD_SETTINGS if name in settings}
    # A translation needs both `rule` and `accept`, but the user may override only one of them. The
    # old form of the protocol's own settings supplies whatever is not overridden.
    complete_old_settings = to_old_settings(own) | old_overrides
    translated = to_current_settings(complete_old_settings)
    if translated is None:
        return {**settings}
    others = without(settings, *OLD_SETTINGS)
    return others | translated


def columns(rows: pa.Table) -> pa.Table:
    """Replace SSD-FL's old setting columns in a table of stored runs with `regime.clustering`."""
    if not set(REMOVED_KEYS) <= set(rows.column_names):
        return rows
    for key, values in _translated_columns(rows).items():
        # Arrow tables are immutable, so a column is replaced by dropping it and appending another.
        if key in rows.column_names:
            rows = rows.drop_columns(key)
        if key in REMOVED_KEYS:
            # The translated runs have None for `rule` and `accept`, so these columns normally
            # disappear. They stay if a custom protocol has its own setting of the same name.
            if any(value is not None for value in values):
                rows = rows.append_column(key, pa.array(values))
        else:
            rows = rows.append_column(key, pa.array(values, pa.string()))
    return rows


def _translated_columns(rows: pa.Table) -> dict[str, list[Any]]:
    """Return the columns of all old and current clustering settings, with each run translated.

    For example, a run with rule=sound accept=score gets clustering=paper split=cut order=cure, and
    None for `rule` and `accept`.
    """
    names = ("clustering", *OLD_SETTINGS)
    keys = [f"regime.{name}" for name in names]
    by_key = {key: rows[key].to_pylist() for key in keys if key in rows.column_names}
    by_key.setdefault("regime.clustering", [None] * len(rows))
    for index, protocol in enumerate(map(str, rows["regime.name"].to_pylist())):
        old = {name: by_key[f"regime.{name}"][index] for name in OLD_SETTINGS}
        current = to_current_settings(old)
        if current is None:
            continue  # The run lacks these settings, or they are a custom protocol's own.
        # The first release stored the settings even for runs that formed no clusters. Such a run
        # gets None in all five columns.
        new_values = current if _may_form_clusters(protocol) else {}
        for name in names:
            by_key[f"regime.{name}"][index] = new_values.get(name)
    return by_key


def _may_form_clusters(protocol: str) -> bool:
    """Return whether the protocol with this stored name may use the clustering settings."""
    is_custom = ":" in protocol  # A custom protocol is named FILE.py:Class.
    # TT-HF is a variant of SSD-FL in which a server aggregates the clusters' models.
    return protocol in ("ssdfl", "tthf") or is_custom
