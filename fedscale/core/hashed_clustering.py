"""The form in which run IDs hash the clustering settings of SSD-FL.

A run ID spells the setting `clustering` as the two settings `rule` and `accept`, and gives `split`
and `order` only where they do not follow from these. This form must never change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

FURTHER_SETTINGS = ("split", "order")
SETTINGS = ("clustering", *FURTHER_SETTINGS)

# Each entry maps a hashed (rule, accept) to the settings (clustering, split, order). "by_rule" is
# the default of `accept`, `split` and `order`, and means that no explicit choice is made.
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


def as_hashed(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the values of `SETTINGS` to those of `rule`, `accept`, `split` and `order`."""
    rule, accept = _best_fitting_pair(settings)
    implied = _implied_settings(EQUIVALENTS[rule, accept])
    hashed = {"rule": rule, "accept": accept}
    for name in FURTHER_SETTINGS:
        hashed[name] = "by_rule" if name in implied else settings[name]
    return hashed


def _best_fitting_pair(settings: Mapping[str, Any]) -> tuple[str, str]:
    """Return the (rule, accept) that expresses most of the `settings`.

    An entry of `EQUIVALENTS` fits if `settings` has every choice that the entry makes. For example,
    clustering=paper split=cut order=cure fits two kinds of entry:

        ("paper", "cut", "cure")            makes three choices
        ("paper", "by_rule", "by_rule")     makes one choice

    The entry with the most choices wins, and of equal entries the first one in the table.
    """
    most_choices_first = sorted(EQUIVALENTS, key=lambda pair: EQUIVALENTS[pair].count("by_rule"))
    for pair in most_choices_first:
        implied = _implied_settings(EQUIVALENTS[pair])
        if all(settings.get(name) == value for name, value in implied.items()):
            return pair
    raise AssertionError(
        f"the SSD-FL clustering settings {settings} are missing from the table that spells them in "
        "run IDs; this is a bug in fedscale, so please report it"
    )


def _implied_settings(equivalent: tuple[str, ...]) -> dict[str, str]:
    """Return the choices that a value of `EQUIVALENTS` makes, by the setting's name.

    For example, ("cycle", "by_rule", "by_rule") gives {"clustering": "cycle"}.
    """
    named = zip(SETTINGS, equivalent, strict=True)
    return {name: value for name, value in named if value != "by_rule"}
