"""Refuse the values of a sweep's cases, references and scale that its runs would not get."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import Any

from fedscale.config import ConfigError
from fedscale.config._layers import keys_of
from fedscale.config.slots import DEFAULTS
from fedscale.sweep._planning.comparability import _published_component
from fedscale.sweep.axes import label
from fedscale.sweep.request import Request
from fedscale.sweep.spec import SweepSpec


def check(sweep: SweepSpec, request: Request) -> None:
    """Raise ConfigError for a value that the sweep would replace, or read as something else."""
    cases = sweep.cases_at(request.scale) if request.search == "grid" else {}
    for overrides in (sweep.overrides, sweep._overrides_at(request.scale), *cases.values()):
        _check_seed(overrides)
        for method in sweep.methods:
            _check_keeps_method(method, overrides)
    for method, overrides in sweep.references.values():
        _check_keeps_method(method, overrides)
    for case, overrides in cases.items():
        _check_not_swept(sweep, case, overrides)


def notes(sweep: SweepSpec) -> list[str]:
    """Warn about the seed of a reference, which released programs pass without effect."""
    return [
        f"warning: the reference {name!r} runs with the sweep's seeds, so its seed is ignored"
        for name, (_, overrides) in sweep.references.items()
        if "seed" in overrides
    ]


def _check_seed(overrides: Mapping[str, Any]) -> None:
    if "seed" in overrides:
        raise ConfigError(
            f"seed={overrides['seed']}: a sweep trains every configuration with the same seeds; "
            "remove this setting, and pass them as Sweep(seeds=(0, 1))"
        )


def _check_keeps_method(method: str, overrides: Mapping[str, Any]) -> None:
    """Refuse {"local": {"lr": 0.1}} for FedProx, because it means the default local update."""
    for slot in ("local", "merge"):
        settings = overrides.get(slot)
        if not isinstance(settings, Mapping) or not settings or f"{slot}.name" in overrides:
            continue
        own = _published_component(method, slot)
        if own is None or type(own) is type(DEFAULTS[slot]):
            continue
        if settings.keys() <= type(own).model_fields.keys():
            dotted = {f"{slot}.{name}": value for name, value in settings.items()}
            raise ConfigError(
                f"{slot}={dict(settings)}: outside the grid, a dictionary is a whole component, "
                f"which would replace {method}'s {own.as_setting}; write {dotted} instead"
            )


def _check_not_swept(sweep: SweepSpec, case: str, overrides: Mapping[str, Any]) -> None:
    """Refuse a case whose value the grid would replace, although its runs carry its name."""
    for (key, value), (swept_key, axis) in product(overrides.items(), sweep.axes.items()):
        if any(_conflict(key, value, swept_key, swept) for swept in axis.values):
            raise ConfigError(
                f"{key}={label(value)}: the case {case!r} sets what the grid varies as "
                f"{swept_key}; remove the setting from the cases or from the grid"
            )


def _conflict(key: str, value: Any, swept_key: str, swept_value: Any) -> bool:
    """Return whether a setting of a case and a value of the grid exclude each other."""
    if key == swept_key:
        return bool(label(value) != label(swept_value))
    # The grid may change the settings of a case's whole component, but not its class.
    essential_keys = keys_of(key, value)[:1]
    return not set(essential_keys).isdisjoint(keys_of(swept_key, swept_value))
