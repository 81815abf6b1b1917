"""Tables, figures and the HTML report, built from stored results only."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from typing import Any

_PAPERS = ("costs", "cycles", "leads", "networks", "perplexity", "tradeoffs")
_MODULES = ("build", "figures.curves", "progress", *(f"sweep_figures.{name}" for name in _PAPERS))
"""The submodules in which `declare` looks up report and figure functions by name."""
_CURVES = ("", "epsilon_curve", "one_shot_curve")
"""The figures that have the key on their x axis. The others give each of its values a line."""


def declare(
    key: str | Sequence[str], *, function: str = "report", figure: str = "", **options: Any
) -> Callable[[str, str], list[str]]:
    """Return a built-in report for `Sweep(report=…)`. Matplotlib is imported only when it runs.

    If the runs do not vary in the first key, the report follows the setting that they do vary in.

    Args:
        key: The swept setting or settings, of which the first is the x axis.
        function: The name of the function that writes the report, such as "progress_report".
        figure: The name of the standard report's main figure, such as "bytes_curve".
        **options: Further arguments of `function`, such as the `order` of the key's values.
    """

    def write(results: str, sweep: str) -> list[str]:
        from fedscale.report import scales
        from fedscale.store.io import files
        from fedscale.store.searches import tuning

        keys = [key] if isinstance(key, str) else [*key]
        folder = files.join(results, sweep)
        if any(search.chosen.keys() & keys for search in tuning.read(folder)):
            # A tuned setting is no axis: its column would show the untuned value.
            return list(_find("report")(results, sweep))
        return scales.each(folder, partial(write_scale, results, sweep, keys))

    def write_scale(results: str, sweep: str, keys: Sequence[str]) -> list[str]:
        from fedscale.report import axis_that_ran

        figure_option = {"figure": _find(figure)} if figure else {}
        is_curve = function == "report" and figure in _CURVES
        new_keys = axis_that_ran.replacement(results, sweep, keys, or_method=is_curve)
        if not new_keys or figure == "rule_table":  # Its rows already name any other setting.
            return list(_find(function)(results, sweep, key, **figure_option, **options))
        if function in ("report", "lead_report"):  # The lead's figure needs a numeric axis.
            return list(_find("report")(results, sweep, new_keys, **figure_option))
        return list(_find(function)(results, sweep, new_keys[0], **options))

    return write


def _find(name: str) -> Callable[..., Any]:
    """Import and return the built-in report or figure function of this name."""
    for module in _MODULES:
        if found := vars(import_module(f"{__name__}.{module}")).get(name):
            return found
    raise ValueError(f"{name}: no built-in report or figure has this name; see the shipped sweeps")
