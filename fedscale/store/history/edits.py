"""Decide why two versions of a custom component have different hashes.

One is an *edit* of the other only if their records show that the source was edited. Otherwise they
are *variants*, such as the models of a loop over widths. Variants are the *same model* if they
differ only in the random draw of their initial weights.

An edit needs evidence, because a missed edit only leaves an extra row, whereas a wrong guess hides
a run.
"""

from __future__ import annotations

import math
from collections.abc import Hashable

from fedscale.store.history.versions import Definition, Use

_STANDARD_ERRORS = 6


def is_edit(first: Use, second: Use) -> bool:
    """Return whether the source of a component was edited between two uses, in either order."""
    if first.definitions is None or second.definitions is None:
        return _is_edit_by_files(first, second)
    return _has_edit(first, second) or _has_edit(second, first)


def _has_edit(first: Use, second: Use) -> bool:
    """Compare each definition of `first` with that of `second` in the same form."""
    others = [*(second.definitions or {}).items(), *second.compiled.items()]
    return any(
        _was_edited(definition, other) and _is_same_name(first, name, second, other_name)
        for name, definition in (first.definitions or {}).items()
        for other_name, other in others
    )


def _was_edited(first: Definition, second: Definition) -> bool:
    # An edit that leaves the value alone, such as that of a docstring, explains no other hash.
    return first.form == second.form and first.text != second.text and first.value != second.value


def _is_same_name(first: Use, name: str, second: Use, other_name: str) -> bool:
    """Return whether two names such as "lab.rule:Rule" denote one definition."""
    if first.resolve(name) == second.resolve(other_name):
        return True
    # Another copy of a project has the same paths, from the same place beside its results.
    directories = {first.directory, second.directory} - {""}
    return name == other_name and first.project != second.project and len(directories) < 2


def _is_edit_by_files(first: Use, second: Use) -> bool:
    """Decide for uses that have only whole files and top-level hashes."""
    if not (first.is_recorded and second.is_recorded):
        # Only a model can be passed as an object, and its name then lacks a file or module.
        uses = (first, second)
        return all(use.version.slot != "backbone" or ":" in use.version.name for use in uses)
    paths = first.file_digests.keys() & second.file_digests.keys()
    if paths and all(first.file_digests[path] == second.file_digests[path] for path in paths):
        return False
    if not (_may_have_arguments(first) or _may_have_arguments(second)):
        return True
    shared = first.dependencies.keys() & second.dependencies.keys()
    return any(first.dependencies[name] != second.dependencies[name] for name in shared)


def _may_have_arguments(use: Use) -> bool:
    """Return whether a component is an object, or was defined in a call of some function."""
    return use.is_object or "<locals>" in use.version.name


def source_key(use: Use) -> Hashable:
    """Return a key such that no two uses with the same key are edits of each other."""
    if use.definitions is None:
        is_described = use.is_object or use.file_digests
        return (frozenset(use.file_digests.items()), "files") if is_described else use.version.code
    return frozenset((name, definition.text) for name, definition in use.definitions.items())


def is_same_model(first: Use, second: Use) -> bool:
    """Return whether two models have one architecture, and weights from the same distributions.

    Any edit of the script's classes or functions separates instances. Trained weights with the
    scales of random ones pass for random.
    """
    ours = first.architecture
    theirs = second.architecture
    if not (ours and theirs and ours.code == theirs.code):
        return False
    if ours.script == theirs.script and ours.script_code != theirs.script_code:
        return False
    for (size, scale), (_, other_scale) in zip(ours.scales, theirs.scales, strict=False):
        # For two Gaussian samples, the log-ratio of their RMS has a standard error of 1/√size.
        max_ratio = math.exp(_STANDARD_ERRORS / math.sqrt(size))
        if not (scale <= max_ratio * other_scale and other_scale <= max_ratio * scale):
            return False
    return True
