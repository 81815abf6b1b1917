"""Tables, figures and the HTML report, built from stored results only."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fedscale.report.options import ReportOptions

_REPORTS = {
    "report": "build",
    "cycles_report": "sweep_figures.cycles",
    "lead_report": "sweep_figures.leads",
    "progress_report": "progress",
}
"""The functions that write a report, each with the submodule that defines it."""
_FIGURES = {
    "bytes_curve": "sweep_figures.tradeoffs",
    "epsilon_curve": "figures.curves",
    "head_error_curve": "sweep_figures.costs",
    "one_shot_curve": "sweep_figures.costs",
    "perplexity_by_bytes": "sweep_figures.perplexity",
    "rule_table": "sweep_figures.tradeoffs",
    "score_and_bytes": "sweep_figures.tradeoffs",
}
"""The functions that can draw the standard report's main figure, each with its submodule."""
_CURVES = ("", "epsilon_curve", "one_shot_curve")
"""The figures that have the key on their x axis. The others give each of its values a line."""


def declare(
    key: str | Sequence[str], *, function: str = "report", figure: str = "", **arguments: Any
) -> Callable[[str, str], list[str]]:
    """Return a built-in report for `Sweep(report=…)`. Matplotlib is imported only when it runs.

    If the runs do not vary in the first key, the report follows the setting that they do vary in.

    Args:
        key: The swept setting or settings, of which the first is the x axis.
        function: The name of the function that writes the report, such as "progress_report".
        figure: The name of the standard report's main figure, such as "bytes_curve".
        **arguments: Further arguments of `function`, such as the `order` of the key's values.

    Raises:
        ConfigError: No built-in report or figure has the name.
    """
    _check_name("function", function, _REPORTS)
    if figure:
        _check_name("figure", figure, _FIGURES)

    keys = [key] if isinstance(key, str) else [*key]

    def write(results: str, sweep: str, options: ReportOptions | None = None) -> list[str]:
        from fedscale.report import scales
        from fedscale.report.options import DEFAULTS
        from fedscale.store.io import files
        from fedscale.store.searches import tuning

        options = options or DEFAULTS
        folder = files.join(results, sweep)
        if any(search.chosen.keys() & keys for search in tuning.read(folder)):
            # A tuned setting is no axis: its column would show the untuned value.
            return _import("report")(results, sweep, options=options)
        paths = []
        for shown in scales.each(folder, options):
            paths += write_scale(results, sweep, shown)
        return paths

    def write_scale(results: str, sweep: str, options: ReportOptions) -> list[str]:
        from fedscale.report import axis_that_ran

        figure_argument = {"figure": _import(figure)} if figure else {}
        is_curve = function == "report" and figure in _CURVES
        new_keys = axis_that_ran.replacement(results, sweep, keys, options, or_method=is_curve)
        write_report = partial(_import(function), results, sweep, options=options)
        if not new_keys or figure == "rule_table":  # Its rows already name any other setting.
            return write_report(key, **figure_argument, **arguments)
        if function in ("report", "lead_report"):  # The lead's figure needs a numeric axis.
            return _import("report")(results, sweep, new_keys, **figure_argument, options=options)
        return write_report(new_keys[0], **arguments)

    return write


def _check_name(argument: str, name: str, choices: Collection[str]) -> None:
    from fedscale.config import ConfigError

    if name not in choices:
        raise ConfigError(
            f"declare({argument}={name!r}): this name is unknown; omit the argument, or choose "
            f"from {', '.join(choices)}"
        )


def _import(name: str) -> Callable[..., Any]:
    module = import_module(f"{__name__}.{(_REPORTS | _FIGURES)[name]}")
    return getattr(module, name)
