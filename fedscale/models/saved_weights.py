"""Read the weights from which a run starts: those of a sweep's completed runs, or a model file.

This implements the settings `warm_start.path` and `warm_start.run`. `read` returns one
`SavedWeights` per seed and held-out client, and `identify` hashes them.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from safetensors import SafetensorError

from fedscale.core.keys import fill_added_settings
from fedscale.core.nested import leaves
from fedscale.models.entries import is_model_entry
from fedscale.store import current
from fedscale.store.checkpoints import (
    checkpoint,
    checkpoint_files,
    verified_checkpoint,
    weight_averages,
)
from fedscale.store.checkpoints import trained_samples as sample_records
from fedscale.store.checkpoints.state import Block, PopulationPayload
from fedscale.store.io import files, folders, safetensors
from fedscale.store.io.files import StoreError
from fedscale.store.migrations import invalidated
from fedscale.store.parquet import reading

if TYPE_CHECKING:
    import pandas as pd

FROZEN_SOURCE = "frozen_source"
"""The entry of an input format that names the run whose weights a warm start has frozen."""
_RUN_ID = re.compile(r"\w+-s\d+-\w+")
_NOT_A_MODEL = (
    "this is not a complete fedscale model file; use a file from --save-model or a sweep's folder, "
    "or load other weights with backbone.weights"
)


@dataclass(frozen=True)
class SavedWeights:
    """The trained models of one saved run.

    Attributes:
        models: the parameters and buffers by name. Each array has one row per client, or a single
            row if all clients have the same value.
        settings: the run's settings by dotted key.
        input_format: the description of the training data, with its classes and preprocessing.
        other_state: the names of the run's non-empty state besides the models.
        evaluates_other_models: whether the run has evaluated other models than these.
        trained_samples: the hashes of the samples that the models have trained on.
        run_id, folder: the run's ID and its sweep's folder, or "" for a model file.
        frozen: a model file's frozen tensors by path, if they come from another run.
        source: for a run in a folder, the other run from which they come.
    """

    models: Block
    settings: Mapping[str, Any]
    input_format: Mapping[str, Any]
    other_state: tuple[str, ...] = ()
    evaluates_other_models: bool = False
    trained_samples: sample_records.TrainedSamples = sample_records.UNKNOWN
    run_id: str = ""
    folder: str = field(default="", repr=False)
    frozen: Block = field(default_factory=dict)
    source: SavedWeights | None = None

    @property
    def seed(self) -> int:
        """The seed of the saved run."""
        return int(self.settings["seed"])

    @property
    def count(self) -> int:
        """The number of clients, or 1 if all of them have the same model."""
        return max(map(len, self.models.values()))


def read(path: str, selected: str) -> tuple[SavedWeights, ...]:
    """Return the weights at `path` in the order of their seeds.

    `selected` is a method or run ID, or "" for all of a folder's completed runs.

    Raises:
        StoreError: there are no such weights, or several for one seed and held-out client.
    """
    if path.endswith(checkpoint.EXTENSION) or os.path.isfile(path):
        if selected:
            raise StoreError("a model file holds only one run; remove warm_start.run")
        return (_read_file(path),)
    runs = completed_runs(path, selected, "warm_start.run")
    _refuse_invalidated(path, set(runs["run_id"]) - set(_named_ids(selected)))
    is_ambiguous = runs.filter(["seed", "data.test_client", "data.fold"]).duplicated(keep=False)
    if ambiguous_ids := runs.loc[is_ambiguous, "run_id"].tolist():
        raise StoreError(
            "several runs have the same seed; set warm_start.run to a method with one run per "
            f"seed, or to a run ID such as {' or '.join(ambiguous_ids[:3])}"
        )
    hashes: dict[str, np.ndarray] = {}
    pairs = zip(runs["run_id"], runs["config"], strict=True)
    return tuple(_read_run(path, run_id, config, hashes) for run_id, config in pairs)


def _refuse_invalidated(folder: str, run_ids: set[str]) -> None:
    causes = invalidated.in_folder(folder)
    if run_id := min(run_ids & causes.keys(), default=""):
        raise StoreError(
            f"{run_id} is invalidated, because {causes[run_id]}; repeat its command first, or "
            "start from it anyway by setting warm_start.run to its ID"
        )


def _named_ids(selected: str) -> list[str]:
    # Programs take IDs from the names of checkpoints, which also name the attempt.
    names = selected.split("+")
    return [checkpoint_files.owner(name + checkpoint.EXTENSION)[0] for name in names]


def completed_runs(folder: str, selected: str, argument: str) -> pd.DataFrame:
    """Return the completed runs of a sweep that `selected` names, in the order of their seeds.

    `selected` is a method, one or more run IDs joined by "+", or "" for all runs. The choice
    follows the sweep's tables, which leave out two kinds of run:

    - A superseded run, which the sweep has repeated with newer code or files, is returned only if
      its ID is named.
    - An unselected run, which is untuned or a former winner in a tuned sweep, is returned if its ID
      is named, or if all matching runs are of this kind. So is a run with other rounds.

    Raises:
        StoreError: no run matches, or one of the IDs does not. The message calls `selected` by the
            name `argument`.
    """
    named_ids = _named_ids(selected)
    min_count = len(named_ids)  # Each ID must match. A method, or "", needs at least one run.

    runs = current.load(folder, "runs", {"status": "completed"}, replaced=True)
    is_superseded = runs[current.COLUMN] == current.SUPERSEDED
    runs = runs[~is_superseded | runs["run_id"].isin(named_ids)].sort_values(["seed", "run_id"])
    if runs.empty:
        raise StoreError("no run in this folder has completed; finish its sweep first")

    matching = runs
    if selected:
        matching = runs[runs["run_id"].isin(named_ids) | (runs["method"] == selected)]
    if len(matching) < min_count:
        method_names = ", ".join(runs["method"].unique())
        raise StoreError(
            f"no completed run matches {argument}={selected}; use a run ID or one of {method_names}"
        )
    in_tables = matching[~matching[current.COLUMN].isin([current.UNSELECTED, current.OTHER_ROUNDS])]
    return in_tables if len(in_tables) >= min_count else matching


def for_test_set(
    saved: tuple[SavedWeights, ...], test_client: str, fold: int | None
) -> tuple[SavedWeights, ...]:
    """Return the runs that held out `test_client` and `fold`, if the saved runs differ in these.

    `fold` is None for a run without cross-validation.

    Raises:
        StoreError: none of them held out these samples.
    """
    if fold is None:
        distinct = {(weights.seed, weights.settings.get("data.test_client")) for weights in saved}
        if len(distinct) < len(saved):
            raise StoreError(
                "the saved runs cover several folds, but this run has no data.folds to choose by; "
                f"set warm_start.run to a run ID, such as {saved[0].run_id}"
            )
    elif len({weights.settings.get("data.fold") for weights in saved}) > 1:
        saved = tuple(weights for weights in saved if weights.settings.get("data.fold") == fold)
        if not saved:
            raise StoreError(f"no saved run has data.fold={fold}; train that fold first")
    if len({weights.seed for weights in saved}) == len(saved):
        return saved
    by_site: dict[str, list[SavedWeights]] = {}
    for weights in saved:
        by_site.setdefault(weights.settings.get("data.test_client", ""), []).append(weights)
    if test_client not in by_site:
        raise StoreError(
            "the saved runs hold out other clients than this run; set data.test_client to "
            f"{' or '.join(sorted(filter(None, by_site))[:8])}, or warm_start.run to a run ID"
        )
    return tuple(by_site[test_client])


def _read_run(folder: str, run_id: str, config: str, hashes: dict[str, np.ndarray]) -> SavedWeights:
    """Read the checkpoint of a sweep's run, whose settings `config` holds as JSON."""
    saved = verified_checkpoint.of_results(folder, run_id)
    if saved is None:
        raise StoreError(missing_checkpoint(run_id))
    return _from_checkpoint(saved, folder, run_id, config, hashes)


def missing_checkpoint(run_id: str) -> str:
    """Explain that a completed run has its results, but no model."""
    return (
        f"the checkpoint of {run_id} was deleted, as by `fedscale runs clean`; "
        "fedscale.load still reads its scores; to get its model, repeat the run, or its sweep "
        "with --fresh"
    )


def find_copy(folder: str, run_id: str, sha256: str) -> SavedWeights | None:
    """Return the copy of a run that has these weights, even if the results show another copy."""
    if not _RUN_ID.fullmatch(run_id):
        return None
    for attempt in reversed(checkpoint_files.attempts(*files.locate(folder), run_id)):
        source = checkpoint_files.CheckpointFiles(folder, run_id, attempt)
        saved = verified_checkpoint.of_attempt(source) if source.is_final() else None
        if saved is None:
            continue
        for config in reading.load(folder, "runs", {"run_id": run_id})["config"]:
            weights = _from_checkpoint(saved, folder, run_id, config, {})
            if digest([weights]) == sha256:
                return weights
    return None


def locate_source(path: str, input_format: Mapping[str, Any], folder: str) -> str:
    """Return where the frozen weights of a run in the sweep `folder` are now.

    The run has read them at `path`, but its results folder may have been moved or merged since.
    """
    source = input_format.get(FROZEN_SOURCE, {})
    if not source.get("run"):
        return path
    root, _ = current.split_folder(folder)
    _, original_name = current.split_folder(path)
    with suppress(StoreError):
        for name in sorted(reading.sweeps(root), key=lambda name: name != original_name):
            if find_copy(files.join(root, name), source["run"], source["sha256"]):
                return files.join(root, name)
    return path


def _from_checkpoint(
    saved: checkpoint.Checkpoint,
    folder: str,
    run_id: str,
    config: str,
    hashes: dict[str, np.ndarray],
) -> SavedWeights:
    # `result()` is the best round's checkpoint under early stopping, and otherwise the last one.
    # `payload` maps the name of each of its tensors to an array with one row per client.
    payload = PopulationPayload.of(saved.result().payload)
    payload = PopulationPayload.from_store(weight_averages.evaluated(payload.store))
    models = {name: payload[name] for name in payload if is_model_entry(name)}
    # Every tensor has a default value in `payload.shared`. It is also in `payload.store.private` if
    # some clients have a value of their own.
    other_state = tuple(
        name
        for name, default in payload.shared.items()
        if name not in models and (name in payload.store.private or default.any())
    )
    return replace(
        _to_saved_weights(models, json.loads(config), saved.samples),
        other_state=other_state,
        run_id=run_id,
        folder=folder,
        evaluates_other_models=saved.past.get("evaluates_other_models", False),
        trained_samples=sample_records.read(folder, saved.past, hashes),
    )


def _read_file(path: str) -> SavedWeights:
    """Read a file that `--save-model` has written."""
    try:
        is_model_file = {"config", "samples"} <= safetensors.metadata_texts(path).keys()
    except files.MissingResultError:
        raise StoreError("this file does not exist; create it with --save-model") from None
    if not is_model_file:
        raise StoreError(_NOT_A_MODEL)
    try:
        arrays, metadata = safetensors.parse(files.get(*files.locate(path)) or b"")
        # The file has one row per distinct model, and its array "clients" gives each client's row.
        client_rows = arrays.pop("clients")
        all_use_row_0 = not client_rows.any()
        rows = client_rows[:1] if all_use_row_0 else client_rows
        # The arrays named `fixed.*` are the frozen weights, which the run has not trained.
        models = {
            name: value[rows] for name, value in arrays.items() if not name.startswith("fixed.")
        }
        saved = _to_saved_weights(models, metadata["config"], metadata["samples"])
        if FROZEN_SOURCE not in saved.input_format:
            return saved
        frozen = {name.removeprefix("fixed."): arrays[name] for name in arrays.keys() - models}
        return replace(saved, frozen=frozen)
    except SafetensorError, LookupError, ValueError:
        raise StoreError(_NOT_A_MODEL) from None
    except MemoryError:
        raise StoreError(
            "the saved models do not fit in memory; use a machine with more memory"
        ) from None


def _to_saved_weights(
    models: Block, config: dict[str, Any], input_format: Mapping[str, Any]
) -> SavedWeights:
    """Bundle a run's models with its settings and the description of its training data."""
    if not models:
        raise StoreError("the saved run trained no weights; choose a run of another method")
    # A `ClientStore` keeps a tensor that is equal for all clients only once. Reading all clients
    # back from one therefore reduces each such tensor to a single row.
    store = PopulationPayload.of(models).store
    all_clients = np.arange(len(store.clients))
    compact = store.read(all_clients)
    # Add the settings that the run lacks, and flatten all of them to dotted keys.
    settings = dict(leaves(fill_added_settings(config)))
    return SavedWeights(compact, settings, input_format)


def digest(saved: Sequence[SavedWeights]) -> str:
    """Return the SHA-256 of the weights and their seeds, which is independent of their location."""
    result = hashlib.sha256()
    for weights in saved:
        for name, value in sorted(weights.models.items()):
            result.update(f"{weights.seed} {name} {value.dtype} {value.shape}".encode())
            result.update(value.tobytes())
    return result.hexdigest()


class WeightHashes(NamedTuple):
    """The hashes that identify saved weights and their origin."""

    digest: str
    run_digests: dict[str, str]
    """The hash of each run's weights by run ID; empty for a model file."""
    started_from: list[str]
    """The hashes of the saved runs' own warm starts."""


def identify(path: str, selected: str) -> WeightHashes:
    """Return the hashes of `read(path, selected)`, which a sweep needs for each of its runs."""
    filesystem, location = files.locate(path)
    with files.as_store_error(location):
        infos = [filesystem.get_file_info(location)]
        if not infos[0].is_file:
            infos = folders.entries(filesystem, location, recursive=True)
    stamps = frozenset((info.path, info.size, info.mtime_ns) for info in infos)
    return _cached_hashes(path, selected, stamps)


@lru_cache(maxsize=64)
def _cached_hashes(path: str, selected: str, stamps: frozenset[object]) -> WeightHashes:
    """Return the hashes; `stamps` only serves as a cache key that changes with the files."""
    saved = read(path, selected)
    run_digests = {weights.run_id: digest([weights]) for weights in saved if weights.run_id}
    started_from = {weights.settings.get("warm_start.sha256", "") for weights in saved}
    return WeightHashes(digest(saved), run_digests, sorted(started_from - {""}))
