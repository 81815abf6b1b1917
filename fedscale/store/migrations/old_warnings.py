"""Find the kinds of a stored run's warnings, which releases before 0.10 stored only as texts."""

from __future__ import annotations

import re

from fedscale.store import warning_kinds

_SHARED = (
    "samples (are among the|share their group with|have the [^;]+ of a|equal training samples)"
)
_WORDING = {
    warning_kinds.TEST_OVERLAP: (
        f"test {_SHARED}|test set repeats the training text|test windows may overlap"
    ),
    warning_kinds.VALIDATION_OVERLAP: (
        f"(validation|early-stopping) {_SHARED}|on this run's validation samples"
    ),
    warning_kinds.UNKNOWN_OVERLAP: "with this run's test samples is unknown",
    warning_kinds.LABEL_LEAK: "alone determines the (label|class)",
}
"""These patterns are final, as those texts are."""
_RENAMED = {"unstated_groups": warning_kinds.TEST_OVERLAP}
"""Up to 0.14, a run warned of groups that its split divided."""
_UNCOVERED_START = (
    "treats the saved run's training data as public",
    "private samples equal|with this run's test samples is unknown",
)
"""Up to 0.10, a private warm start on possibly the same samples had these texts, but no kind."""


def kinds_of_run(kinds: object, warnings: object) -> set[str]:
    """Return a stored run's kinds, given its values of `warning_kinds.COLUMN` and "warnings"."""
    text = str(warnings)
    if isinstance(kinds, str):
        found = {_RENAMED.get(kind, kind) for kind in kinds.split(",") if kind}
    else:
        found = {kind for kind, words in _WORDING.items() if re.search(words, text)}
    if all(re.search(words, text) for words in _UNCOVERED_START):
        found.add(warning_kinds.UNCOVERED_START)
    return found
