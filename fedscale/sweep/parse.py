"""Build a sweep from command-line arguments."""

from __future__ import annotations

import math
import os
import shlex
from collections.abc import Sequence

from fedscale.config import ConfigError, parse_overrides, preset
from fedscale.config.presets import check_method
from fedscale.sweep.axes import Axis
from fedscale.sweep.sweep import Sweep


def parse_sweep(methods: str, words: Sequence[str], name: str = "") -> tuple[Sweep, list[str]]:
    """Parse arguments into a sweep and the KEY=VALUE overrides that apply to all its runs.

    Args:
        methods: Comma-separated method names, such as "dpsgd,scaffold".
        words: KEY=VALUE, KEY=V1,V2 (a grid axis) or KEY=LOW..HIGH[:log] (a search range).
        name: Name of the sweep; derived from the methods and axes if empty.

    Raises:
        ConfigError: A method is unknown, or a list or range is malformed.
    """
    words = [*words]
    while methods.endswith(",") and words and "=" not in words[0]:  # fedavg, dpsgd
        methods += words.pop(0)
    chosen = tuple(dict.fromkeys(method.strip() for method in methods.split(",")))
    for method in chosen:
        check_method(method)
    axes, fixed = {}, []
    for key, value in parse_overrides(words).items():
        axis = _parse_axis(key, value)
        if axis is None:
            fixed.append(f"{key}={value}")
        else:
            axes[key] = axis
    return Sweep(chosen, grid=axes, name=name), fixed


def suggest_sweep_command(method: str, scale: str, words: Sequence[str]) -> str:
    """Return the `fedscale sweep` command for `run` arguments with several values, or ""."""
    overrides = parse_overrides(words)
    seeds = overrides.pop("seed", "")
    axes = {key: axis for key, value in overrides.items() if (axis := _parse_axis(key, value))}
    if not axes and "," not in seeds:
        return ""
    values = {key: axis.values or (axis.low, axis.high) for key, axis in axes.items()}
    first = {key: each[0] for key, each in values.items()}
    try:
        for key, each in (values or {"seed": (0,)}).items():
            for value in each:
                preset(method, scale, {**overrides, **first, key: value})
    except ConfigError:  # the arguments would be invalid for a sweep too
        return ""
    command = ["fedscale", "sweep", method, *(f"{key}={value}" for key, value in overrides.items())]
    command += ["--seeds", seeds] * bool(seeds)
    command += ["--scale", scale] * (scale != "offline")
    command += ["--search", "optuna"] * any(axis.searched for axis in axes.values())
    return shlex.join(command)


def _parse_axis(key: str, value: str) -> Axis | None:
    if ".." in value and "/" not in value and ".py" not in value:
        interval, _, kind = value.partition(":")
        try:
            low, high = (float(word) for word in interval.split(".."))
        except ValueError:
            low = high = 0.0
        if (
            not -math.inf < low < high < math.inf
            or kind not in ("", "log")
            or (kind == "log" and low <= 0)
        ):
            raise ConfigError(
                f"{key}={value}: invalid range; use LOW..HIGH with LOW below HIGH, or "
                "LOW..HIGH:log with LOW above 0"
            )
        return Axis(low=low, high=high, log=kind == "log")
    if key == "data.name" and os.path.exists(os.path.expanduser(value)):
        return None  # a path may contain a comma
    values = value.split(",")
    if len(values) == 1:
        return None
    if "" in values or len(set(values)) < len(values):
        raise ConfigError(
            f"{key}={value}: a value is empty or repeated; give different values, separated by "
            "commas"
        )
    return Axis(tuple(values))
