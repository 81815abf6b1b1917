"""Choose the axis of a script's report if the sweep ran another grid than the declared one."""

from __future__ import annotations

from collections.abc import Sequence

from fedscale.report import scales
from fedscale.report.options import ReportOptions
from fedscale.report.values.view import SweepView
from fedscale.store.io import files


def replacement(
    results: str, sweep: str, keys: Sequence[str], options: ReportOptions, *, or_method: bool
) -> list[str]:
    """Return the keys to report, starting with the new axis, or [] if the first of `keys` is right.

    It is right if it varies, or if nothing else does. The new axis is a setting, preferably a
    numeric one. With `or_method`, it may also be the case or the method.
    """
    folder = files.join(results, sweep)
    view = SweepView(folder, scales.load(folder, options, "runs"), options=options)
    runs = view.in_both_roles(view.runs)
    swept = runs[runs["label"] == ""]
    if swept.empty or (keys[0] in swept and swept[keys[0]].nunique() > 1):
        return []
    settings = [key for key in view.keys if key != "case" and swept[key].nunique(dropna=False) > 1]
    candidates = sorted(settings, key=lambda key: swept[key].dtype.kind not in "if")
    if keys[0] in candidates:  # Some runs lack it, as those without privacy lack `privacy.epsilon`.
        candidates = [key for key in candidates if swept[key].nunique() > 1]
    elif or_method:
        candidates += [
            key for key in ("case", "method") if key in swept and swept[key].nunique() > 1
        ]
    if not candidates:
        return []
    return [*dict.fromkeys([candidates[0], *(key for key in keys if key in runs)])]
