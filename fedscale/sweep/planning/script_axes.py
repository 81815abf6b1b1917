"""Let a command's lists and ranges replace or extend the grid of a sweep script."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

from fedscale.config import BASES, ConfigError
from fedscale.core.containers.mappings import without
from fedscale.core.folds import FOLD
from fedscale.core.keys import selector_key
from fedscale.sweep.axes import Axis, is_selector, parse_axis
from fedscale.sweep.planning.request import Point, Request
from fedscale.sweep.planning.spec import SweepSpec


def replacements(sweep: SweepSpec, settings: Mapping[str, str]) -> dict[str, Axis]:
    """Return the new axes of those `settings` that the script varies, even for a single value."""
    swept = set(map(_full_key, sweep.axes))
    return {
        key: parse_axis(key, text) or Axis((text,))
        for key, text in settings.items()
        if _full_key(key) in swept
    }


def additions(sweep: SweepSpec, request: Request) -> dict[str, Axis]:
    """Return an axis for each list or range among the overrides of `request`."""
    overrides = request.overrides
    candidates = {key: text for key, text in overrides.items() if _may_be_axis(key, text)}
    single_values = without(overrides, *candidates)
    request = replace(request, overrides=single_values)
    axes = {}
    for key, text in candidates.items():
        if not _is_one_value(sweep, request, key, text) and (axis := parse_axis(key, text)):
            axes[key] = axis
    return axes


def _may_be_axis(key: str, text: str) -> bool:
    return "," in text or ".." in text or (key == FOLD and "-" in text)


def combine(declared: Mapping[str, Axis], typed: Mapping[str, Axis]) -> dict[str, Axis]:
    """Return the `declared` axes in their order, replaced and followed by the `typed` ones."""
    by_full_key = {_full_key(key): (key, axis) for key, axis in (*declared.items(), *typed.items())}
    return dict(by_full_key.values())


def _full_key(key: str) -> str:
    """Spell out a key that selects a component: "merge" stands for "merge.name"."""
    return selector_key(key) if key in BASES else key


def _is_one_value(sweep: SweepSpec, request: Request, key: str, text: str) -> bool:
    """Return whether a setting takes `text` as it is, such as the layer sizes "64,32"."""
    if is_selector(key):
        return False
    if key == "backbone.weights":  # Any text passes until the weights are loaded.
        return os.path.exists(os.path.expanduser(text))
    for point in example_points(sweep, request.scale):
        ignored: list[str] = []
        with suppress(ConfigError):
            sweep.config(request, Point(point.method, {**point.overrides, key: text}), ignored)
            if key not in ignored:
                return True
    return False


def example_points(sweep: SweepSpec, scale: str) -> Iterator[Point]:
    """Yield points that together have every method and component, without expanding the grid."""
    choices = [
        {key: value}
        for key, axis in sweep.axes.items()
        if is_selector(key)
        for value in axis.values
    ]
    for method in sweep.methods:
        for overrides in ({}, *sweep.cases_at(scale).values(), *choices):
            yield Point(method, overrides)
