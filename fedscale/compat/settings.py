"""Settings that earlier versions had: typed keys, configurations, columns of the records."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

RENAMED = {
    "prompts.limit": "merge.limit",
    "local.optimizer": "optimizer.name",
    "local.momentum": "optimizer.momentum",
    "local.rho": "optimizer.rho",
    "local.carry": "optimizer.carry",
    "graph.participation": "regime.participation",
    "regime.steps_per_instance": "local.steps",
    "head.restat": "regime.restat",
    "server.epochs": "merge.epochs",
    "server.lr": "merge.lr",
    "server.generator_steps": "merge.generator_steps",
    "server.generator_width": "merge.generator_width",
    "server.student_steps": "merge.student_steps",
}
"""Key → what it is called today, the value as it was."""

CHOSEN = {"server.name": ("merge.name", "none"), "local.devices": ("optimizer.name", "same")}
"""Key → the one that it decides today, unless it has this value."""

METHODS = {"fedavg": "fedavg_oneshot"}
"""Method of the first version → what it is called today, where the name stands for another one."""

ANOTHER = {
    "fedavg": "whole networks over many rounds; one round of prompts, as it was in the first "
    "version, is fedavg_oneshot"
}
"""Method → what its name means today, and what it meant."""

EVERY = {
    "data": "name partition alpha labels_per_client clients train_size test_size min_size "
    "allow_empty",
    "backbone": "name weights sha256 channels",
    "prompts": "count init pool pull",
    "local": "lr prompt_lr epochs batch_size mu steps",
    "optimizer": "name momentum rho carry",
    "merge": "name epsilon lam sigma2 steps start schedule epsilon_init tolerance loops head limit "
    "epochs generator_steps generator_width student_steps",
    "graph": "name degree probability resample connect link_drop",
    "regime": "name train_rounds average tau_a tau_r rule accept split order threshold "
    "threshold_size lazy tolerance bound gamma participation restat",
    "head": "name lam normalise",
}
"""Settings that every run of the first version had, whatever its method, by their names of today:
one set of them served all methods."""


def had_by_all(key: str) -> bool:
    """Whether every run of the first version had a setting."""
    slot, _, name = key.partition(".")
    return key == "diagnostics" or name in EVERY.get(slot, "").split()


def leaves(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the settings of a configuration by their dotted keys."""
    for key, value in tree.items():
        if isinstance(value, Mapping):
            yield from leaves(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def tree(text: str) -> dict[str, Any]:
    """Return a recorded configuration, given as JSON; empty if it is none."""
    try:
        found = json.loads(text)
    except (TypeError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}


def is_first(tree: Mapping[str, Any]) -> bool:
    """Whether a configuration is one of the first version's."""
    settings = dict(leaves({key: v for key, v in tree.items() if isinstance(v, Mapping)}))
    return not settings.keys().isdisjoint(RENAMED | CHOSEN)


def today(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings by the keys that they have today."""
    found = {RENAMED.get(key, key): v for key, v in settings.items() if key not in CHOSEN}
    for key, (now, nothing) in CHOSEN.items():
        if settings.get(key, nothing) != nothing:
            found[now] = settings[key]
    return found


def replaced(key: str) -> str:
    """Return what a key is called today; itself if nothing has changed."""
    return RENAMED.get(key) or (CHOSEN[key][0] if key in CHOSEN else key)


def before(key: str, values: Any) -> Any:
    """Return a column as it was under an earlier key; values: that of today, a pandas Series."""
    if key == "local.devices":
        return values.eq("mixed").map({True: "mixed", False: "same"})
    if key == "server.name":
        return values.where(values.isin(["dense", "coboosting"]), "none")
    return values.replace("mixed", "sgd") if key == "local.optimizer" else values
