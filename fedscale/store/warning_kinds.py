"""The kinds of warnings by which tables mark a run, and their column in the table `runs`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

COLUMN = "warning_kinds"

TEST_OVERLAP = "test_overlap"
VALIDATION_OVERLAP = "validation_overlap"
UNKNOWN_OVERLAP = "unknown_overlap"
LABEL_LEAK = "label_leak"
ONE_TEST_CLASS = "one_test_class"
TARGET_SCALE = "target_scale"
UNSCORED_SITES = "unscored_sites"
UNCOVERED_START = "uncovered_start"


class TaggedWarning(str):
    """The text of a warning, with its `kind`."""

    kind: str


def tagged(kind: str, text: str) -> str:
    """Return `text` as a warning of the given kind; "" stands for none."""
    if not kind:
        return text
    warning = TaggedWarning(text)
    warning.kind = kind
    return warning


def kind_of(warning: str) -> str:
    """Return a warning's kind, or ""."""
    return warning.kind if isinstance(warning, TaggedWarning) else ""


def prefixed(subject: str, warning: str) -> str:
    """Return "SUBJECT: WARNING" with the warning's kind, which an f-string would lose."""
    return tagged(kind_of(warning), f"{subject}: {warning}")


def joined(warnings: Sequence[str]) -> str:
    """Return several warnings as one, whose kind lists all of theirs."""
    return tagged(to_text(warnings), "; ".join(warnings))


def to_text(warnings: Iterable[str]) -> str:
    """Return the value of `COLUMN` for a run with these warnings."""
    kinds = {kind for warning in warnings for kind in kind_of(warning).split(",") if kind}
    return ",".join(sorted(kinds))
