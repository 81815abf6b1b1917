"""Adapt a configuration to the dataset that the user has named.

A preset's sizes, partition, participation and graph suit its own dataset. They give way to what the
named dataset needs, whereas every setting that the user has stated stays.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from fedscale.config.settings import ConfigError, apply_overrides
from fedscale.config.stated import stated_names, stated_settings
from fedscale.core.part import Part
from fedscale.data import catalogue, stored_runs
from fedscale.data.base import Data, Natural
from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.custom import loading, named
from fedscale.data.custom.label_hints import doubt_about_classes
from fedscale.regimes.graphs.base import Regular
from fedscale.regimes.server import Server
from fedscale.tasks.base import Task
from fedscale.tasks.classification import CLASSES
from fedscale.tasks.metrics.component import Metric

MAX_SITES = 10
"""With at most this many natural clients, all of them train in each round."""
_SIZES = ("train_size", "test_size")


def without_preset_sizes(parts: dict[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the preset's split sizes if the overrides name built-in images that are not bundled.

    `Data.inherit` drops the sizes for every other kind of dataset.
    """
    data = parts["data"]
    in_component = stated_settings("data", overrides["data"]) if "data" in overrides else {}
    name = overrides.get("data.name", in_component.get("data.name", data.name))
    if not isinstance(name, str) or name == data.name:
        return parts
    needs_files = any(domain.name in SOURCES for domain in catalogue.CATALOGUE.get(name, ()))
    if not needs_files:
        return parts
    whole = {size: 0 for size in _SIZES if size in data._preset_settings}
    return parts | {"data": data.model_copy(update=whole)}


def suited_to_data(
    parts: dict[str, Any], initial: Mapping[str, Any], overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the components that the `overrides` have made of `initial`, suited to their data."""
    data, old_data = parts["data"], initial["data"]
    is_other_dataset = (data.name, data.sha256) != (old_data.name, old_data.sha256)
    if is_other_dataset:
        data = with_natural_clients(data, stated_names(old_data, overrides))
    parts = parts | {"data": data}
    has_other_clients = is_other_dataset or type(data) is not type(old_data)
    if not (has_other_clients and _has_few_sites(data)):
        return parts

    def is_from_preset(slot: str, name: str) -> bool:
        old = initial[slot]
        is_inherited = name in parts[slot].model_fields_set and name in old._preset_settings
        is_declared = f"{slot}.{name}" in getattr(parts.get("algorithm"), "preset", {})
        return is_inherited and not is_declared and name not in stated_names(old, overrides)

    if isinstance(parts["regime"], Server) and is_from_preset("regime", "participation"):
        parts["regime"] = _with_all_sites(parts["regime"], data)
    if isinstance(parts["graph"], Regular) and is_from_preset("graph", "degree"):
        parts["graph"] = parts["graph"].among(max(2, data.clients))
    return parts


def with_natural_clients(data: Data, stated: Collection[str]) -> Data:
    """Return the natural partition of data with clients, unless the user asks for simulated ones.

    `stated` names the settings of `data` that the user has chosen.
    """
    if isinstance(data, Natural) or data.origin or Data.selector in stated or data._synthetic:
        return data
    metadata = data.dataset_metadata
    # With two readings, the natural partition would also change the classes.
    if not metadata or metadata.two_readings or metadata.unclear:
        return data
    # An ID that nearly every sample has to itself names samples rather than clients.
    if not 2 <= metadata.clients <= metadata.train / 2:
        return data
    if reason := _setting_for_simulation(data, stated, metadata.clients):
        _report(
            data,
            f"{reason} divides the samples anew, without the data's {metadata.clients:,} clients; "
            "set data.partition=natural to keep them",
        )
        return data
    _report(
        data,
        f"the data's {metadata.clients:,} clients are kept; set {data.as_setting} to simulate "
        "others",
    )
    natural = apply_overrides(data, Data, {Data.selector: Natural})
    assert isinstance(natural, Natural)
    return natural


def _setting_for_simulation(data: Data, stated: Collection[str], num_natural: int) -> str:
    """Return a stated setting that only simulated clients can follow, as KEY=VALUE, or ""."""
    names = sorted(name for name in stated if name in data._subclass_fields)
    num_held_out = data.unseen_clients + len(data._test_clients())
    if "clients" in stated and data.clients not in (num_natural, num_natural - num_held_out):
        names.append("clients")
    if data.train_size:
        names.append("train_size")
    return f"data.{names[0]}={getattr(data, names[0])}" if names else ""


def _has_few_sites(data: Data) -> bool:
    if not isinstance(data, Natural) or data._synthetic:
        return False
    return 0 < data._available_clients <= MAX_SITES


def _with_all_sites(regime: Server, data: Data) -> Part:
    if regime.clients_per_round or regime.participation == 1:
        return regime
    _report(
        data,
        f"all {data.clients} clients train in each round; set "
        f"regime.participation={regime.participation:g} to sample them",
    )
    return regime.model_copy(update={"participation": 1.0})


def check_default_task(parts: Mapping[str, Any]) -> None:
    """Refuse labels that may be classes or quantities, unless the user has stated the task."""
    data = parts["data"]
    predicts_tokens = getattr(parts["backbone"], "predicts_tokens", False)
    # Stating a task creates a new component, even if it is classification.
    if parts["task"] is not CLASSES or predicts_tokens or data._synthetic or named.find(data.name):
        return
    metadata = data.dataset_metadata
    if not metadata or metadata.labels_are != "classes" or "{label}" in metadata.layout:
        return
    num_samples = metadata.train + metadata.test
    if doubt := doubt_about_classes(metadata.classes, num_samples, metadata.dtype == "float32"):
        raise ConfigError(
            f"data.name={data.name}: {doubt}, so they may be quantities or classes; set "
            "task.name=regression or task.name=classification"
        )


def metric_for_labels(metric: Metric, task: Task, data: Data) -> Metric:
    """Return the metric with its options checked against the labels of custom data."""
    if type(metric) is Metric or task.target_type != "multiclass" or stored_runs.is_restoring.get():
        return metric
    if metadata := data.dataset_metadata:
        return metric._for_labels(metadata.classes)
    if data.name in catalogue.CATALOGUE:
        num_classes = sum(domain.classes for domain in catalogue.CATALOGUE[data.name])
        return metric._for_labels([str(index) for index in range(num_classes)])
    return metric  # The machine that planned the run has decided.


def _report(data: Data, note: str) -> None:
    is_in_memory = data.sha256 in loading.held
    loading.log_once("given in Python" if is_in_memory else data.name, data.sha256, note)
