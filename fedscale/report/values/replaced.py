"""Name the methods whose update rule an override has replaced, so that no view misattributes them.

`fedscale sweep scaffold local.name=rule.py:Rule` trains no SCAFFOLD, so its rows are called
"SCAFFOLD (update rule: Rule)". An algorithm adds to a method that has none, as in "SCAFFOLD +
Mine". If some runs of a method do have its own rule, the setting varies within that method, and
every view shows it beside the name.
"""

from __future__ import annotations

from collections import defaultdict

import pandas as pd

from fedscale.config.published import RULES, has_own_algorithm, replaced_rules
from fedscale.report.compare.citations import method_title, source

_Replacements = frozenset[tuple[str, str]]
"""The (setting, value) pairs in which a run differs from its published method."""
_ALGORITHM = "algorithm.name"


def _by_method(runs: pd.DataFrame) -> dict[str, set[_Replacements]]:
    """Return the distinct replacements among the runs that are shown under each method's name."""
    if "merge.name" not in runs and "local.name" not in runs:  # The table has no settings.
        return {}
    found = defaultdict(set)
    distinct = runs.filter(["method", "label", *RULES]).drop_duplicates()
    for run in distinct.to_dict("records"):
        label = run.get("label")
        has_own_name = isinstance(label, str) and label not in ("", run["method"])
        if not has_own_name:
            settings = {str(key): value for key, value in run.items()}
            found[run["method"]].add(frozenset(replaced_rules(run["method"], settings).items()))
    return found


def has_any(runs: pd.DataFrame) -> bool:
    """Return whether any of the runs lacks the update rule of its method."""
    return any(map(any, _by_method(runs).values()))


def labels(runs: pd.DataFrame) -> dict[str, str]:
    """Return the display name of each method none of whose `runs` has the published update rule."""
    by_method = _by_method(runs)
    return {
        method: _label(method, variants) for method, variants in by_method.items() if all(variants)
    }


def _label(method: str, variants: set[_Replacements]) -> str:
    """Name a method with what all its runs share. Views show what varies as settings."""
    shared = {key: name.rpartition(":")[2] for key, name in frozenset.intersection(*variants)}
    title = method_title(method)
    if not shared:
        return f"{title} (modified)"
    if _ALGORITHM in shared and not has_own_algorithm(method):
        title += f" + {source(_ALGORITHM, shared.pop(_ALGORITHM)).title}"
    texts = [f"{RULES[key]}: {shared[key]}" for key in RULES if key in shared]
    return f"{title} ({', '.join(texts)})" if texts else title
