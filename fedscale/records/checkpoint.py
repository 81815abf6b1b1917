"""Save and load training checkpoints as safetensors files, which cannot contain code.

The main file, `_state/RUN_ID.safetensors`, holds the tensors that all clients share. For a small
run it also holds each client's private state and its sample and label counts. A large run stores
those in additional files (shards) under `_state/RUN_ID.shards/`.

The main file lists the shards and is replaced last and atomically, so a crash always leaves a
complete checkpoint. Older formats, which store every tensor once per client, can still be read.

With early stopping, the best round's main file is kept as a further shard, along with its own
shards.

The arrays in these files are named `shared.NAME` (one value for all clients), `ids.N.NAME` and
`rows.N.NAME` (the Nth group of clients with their own values, and those values), `facts.NAME` (the
sample and label counts) and `simulation.NAME` (the state of the simulated clock). A
`PopulationPayload` presents the shared and the private values as arrays with one row per client.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load, save

from fedscale.records import _safetensors, files, reading, state
from fedscale.records.provenance import OTHER_VERSIONS
from fedscale.records.state import PopulationPayload, Rows

State = dict[str, np.ndarray]
EXTENSION = ".safetensors"
FACTS = "facts."
SIMULATION = "simulation."
FORMAT = 4
"""The version of the file format, which is stored in the metadata."""


@dataclass(frozen=True)
class Shards:
    """A large checkpoint's additional data files, as file name → size in bytes, oldest first.

    `rows` hold the clients' private state, and `facts` their sample and label counts.
    """

    rows: dict[str, int] = field(default_factory=dict)
    facts: dict[str, int] = field(default_factory=dict)
    best: dict[str, int] = field(default_factory=dict)
    """The main file of the best round, followed by the shards that it lists."""


@dataclass(frozen=True)
class Checkpoint:
    """Everything needed to resume a run or rebuild its trained models.

    Attributes:
        round: the last saved round.
        payload: the model and algorithm state after that round, as arrays with a row per client.
        past: the run's history: start time, seconds, precision, versions and notes.
        samples: the description of the data that is needed to rebuild the model.
        facts: the number of samples and labels of every client.
        shards: the files that the checkpoint was read from, besides the main file.
        simulation: in runs with simulated time, the clock and the stale models still in use.
        is_best: whether `write` keeps this round as the best one.
        read_best: in a stored checkpoint with early stopping, reads the best round's checkpoint.
    """

    round: int
    payload: Mapping[str, np.ndarray]
    past: Mapping[str, Any]
    samples: Mapping[str, Any] = field(default_factory=dict)
    facts: State = field(default_factory=dict)
    shards: Shards = field(default_factory=Shards)
    simulation: State = field(default_factory=dict)
    is_best: bool = False
    read_best: Callable[[], Checkpoint] | None = None

    def result(self) -> Checkpoint:
        """Return the best round's checkpoint under early stopping, and otherwise this one."""
        return self.read_best() if self.read_best else self


def _name(run_id: str) -> str:
    return f"_state/{run_id}{EXTENSION}"


def _shard_folder(folder: files.Place, run_id: str) -> str:
    return files.join(folder, f"_state/{run_id}.shards")


def write(
    root: str, sweep: str, run_id: str, saved: Checkpoint, base: Shards | None = None
) -> Shards:
    """Save a run's checkpoint atomically, replacing the previous one.

    Return the names and sizes of its shards, the additional files that hold large per-client state.

    Args:
        root, sweep, run_id: identify the run.
        saved: the checkpoint to write.
        base: existing shard files to keep. If they hold per-client state, `saved` needs to contain
            only the state that changed since they were written.

    Raises:
        StoreError: a file cannot be written.
    """
    folder = files.join(root, sweep)
    base = base or Shards()
    shard_folder = _shard_folder(folder, run_id)
    arrays, metadata, shards = _write_shards(shard_folder, saved, base)
    if saved.is_best:
        best = _keep(shard_folder, arrays, metadata, shards)
    elif saved.read_best:  # The checkpoint is being copied from another folder or run.
        best = _keep(shard_folder, *_write_shards(shard_folder, saved.read_best(), Shards()))
    else:  # An earlier best round, if there is one, remains the best.
        best = base.best
    if best:
        metadata["best"] = best
    files.write_bytes(folder, _name(run_id), _encode(arrays, metadata))
    _remove_shards(shard_folder, keep=shards.rows | shards.facts | best)
    return replace(shards, best=best)


def _keep(
    folder: str, arrays: State, metadata: Mapping[str, Any], shards: Shards
) -> dict[str, int]:
    """Write the best round's main file as a shard; return it and the shards that it needs."""
    return _write_shard(folder, arrays, metadata) | shards.rows | shards.facts


def _write_shards(
    shard_folder: str, saved: Checkpoint, base: Shards
) -> tuple[State, dict[str, Any], Shards]:
    """Write a checkpoint's shards; return the main file's arrays and metadata, and the shards."""
    payload = PopulationPayload.of(saved.payload)
    shards = Shards(dict(base.rows), dict(base.facts))
    private_arrays = _write_private_state(shard_folder, payload, shards)
    facts = {f"{FACTS}{name}": value for name, value in saved.facts.items()}
    if _is_large(facts) and not shards.facts:  # A shard of counts is written only once.
        # Encoding copies the arrays twice, so the counts get the narrowest type that holds them.
        narrow = {k: v.astype(np.min_scalar_type(v.max())) for k, v in facts.items()}
        shards.facts.update(_write_shard(shard_folder, narrow))

    arrays = {f"shared.{name}": value for name, value in payload.shared.items()} | private_arrays
    arrays["round"] = np.array(saved.round)
    if not shards.facts:
        arrays |= facts
    arrays |= {f"{SIMULATION}{name}": value for name, value in saved.simulation.items()}
    metadata = {
        "format": FORMAT,
        "clients": payload.clients,
        "order": list(payload),  # Sums over entries depend on their order; safetensors sorts them.
        "past": {**saved.past},
        "samples": {**saved.samples},
        "shards": {"rows": shards.rows, "facts": shards.facts},
    }
    return arrays, metadata, shards


def _write_private_state(shard_folder: str, payload: PopulationPayload, shards: Shards) -> State:
    """Write the clients' private state to new shards, and add those to `shards.rows`.

    If the state is small and has no shards yet, return it for the main file instead.
    """
    pending: State = {}  # Groups of clients collect here until they fill a shard.
    for index, group in enumerate(payload.shards()):
        for name, (ids, values) in group.items():
            pending |= {f"ids.{index}.{name}": ids, f"rows.{index}.{name}": values}
        if _is_large(pending):
            shards.rows.update(_write_shard(shard_folder, pending))
            pending = {}
    if pending and shards.rows:
        shards.rows.update(_write_shard(shard_folder, pending))
        pending = {}
    return pending


def _is_large(arrays: State) -> bool:
    return sum(value.nbytes for value in arrays.values()) > state.SHARD_BYTES // 2


def _encode(arrays: State, metadata: Mapping[str, Any]) -> bytes:
    contiguous = {name: np.require(value, requirements="C") for name, value in arrays.items()}
    return save(contiguous, {key: json.dumps(value) for key, value in metadata.items()})


def _write_shard(
    folder: str, arrays: State, metadata: Mapping[str, Any] | None = None
) -> dict[str, int]:
    """Write `arrays` to a new file, and return {its name: its size in bytes}."""
    name = f"{uuid.uuid4().hex}{EXTENSION}"
    content = _encode(arrays, metadata or {"format": FORMAT})
    files.write_bytes(folder, name, content)
    return {name: len(content)}


def _read_shard(folder: str, name: str) -> State:
    try:  # A missing file gives None, and then fails to load like a damaged one.
        return load(files.read_bytes(folder, name) or b"")
    except SafetensorError:
        raise _damaged_shard(folder) from None


def _read_best(folder: str, name: str) -> Checkpoint:
    best = _read_main_file(folder, name, folder)
    if best is None:
        raise _damaged_shard(folder)
    return best


def _damaged_shard(folder: str) -> files.StoreError:
    return files.StoreError(
        f"{files.display_path(folder)}: a checkpoint shard is damaged, or a running sweep just "
        "replaced it; try again, or delete this folder to restart the run"
    )


def _remove_shards(folder: str, keep: Iterable[str] = ()) -> None:
    for name in _file_sizes(folder).keys() - keep:
        files.remove(folder, name)


def _file_sizes(place: str) -> dict[str, int]:
    infos = files._list_folder(*files.locate(place))
    return {info.base_name: info.size for info in infos if info.is_file}


def read(folder: files.Place, run_id: str) -> Checkpoint | None:
    """Return a run's checkpoint from a sweep's folder, or None if it is missing or damaged.

    Files with per-client state are read only when that state is accessed.

    Raises:
        StoreError: the storage cannot be read at the moment.
    """
    return _read_main_file(folder, _name(run_id), _shard_folder(folder, run_id))


def _read_main_file(folder: files.Place, name: str, shard_folder: str) -> Checkpoint | None:
    content = files.read_bytes(folder, name)
    if content is None:
        return None
    try:
        return _decode(content, shard_folder)
    except (SafetensorError, KeyError, ValueError):
        return None


def _decode(content: bytes, shard_folder: str) -> Checkpoint | None:
    """Return the checkpoint in a main file, or None if one of its shards is missing or damaged."""
    arrays, metadata = _safetensors.parse(content)
    shards = Shards(**metadata.get("shards", {}), best=metadata.get("best", {}))
    listed = shards.rows | shards.facts | shards.best
    # Every listed shard must exist and have its recorded size.
    if listed and not listed.items() <= _file_sizes(shard_folder).items():
        return None
    for name in shards.facts:
        arrays |= {k: v.astype(np.int64) for k, v in _read_shard(shard_folder, name).items()}

    def private_rows() -> Iterator[Rows]:
        for name in shards.rows:
            yield from _rows_in(_read_shard(shard_folder, name))
        yield from _rows_in(arrays)

    payload: Mapping[str, np.ndarray]
    if "format" in metadata:
        shared = {name: arrays[f"shared.{name}"] for name in metadata["order"]}
        payload = PopulationPayload(metadata["clients"], shared, private_rows)
    else:  # an older format, with every tensor stored once per client
        payload = {name: arrays[name] for name in metadata["order"]}
    facts = _with_prefix(arrays, FACTS)
    simulation = _with_prefix(arrays, SIMULATION)
    past = metadata["past"]
    samples = metadata.get("samples", {})
    saved = Checkpoint(int(arrays["round"]), payload, past, samples, facts, shards, simulation)
    if shards.best:
        best_main_file = next(iter(shards.best))
        saved = replace(saved, read_best=lambda: _read_best(shard_folder, best_main_file))
    return saved


def _with_prefix(arrays: State, prefix: str) -> State:
    """Return the arrays whose names start with `prefix`, under their names without it."""
    return {k.removeprefix(prefix): v for k, v in arrays.items() if k.startswith(prefix)}


def _rows_in(arrays: State) -> list[Rows]:
    """Extract the per-client state from a checkpoint file's arrays, in the order written.

    Each item of the result maps tensor names to (client IDs, an array with one row per client).
    """
    groups: dict[int, Rows] = {}
    for key, values in arrays.items():
        if key.startswith("rows."):
            _, index, name = key.split(".", 2)
            groups.setdefault(int(index), {})[name] = arrays[f"ids.{index}.{name}"], values
    return [groups[index] for index in sorted(groups)]


def resumable(root: str, sweep: str, run_id: str) -> Checkpoint | None:
    """Return the checkpoint from which a run can resume, or None if the run must restart.

    Resuming requires both a checkpoint and the saved metrics of all rounds up to it.

    Raises:
        StoreError: the checkpoint or the results cannot be read.
    """
    saved = read(files.join(root, sweep), run_id) if root else None
    return saved if saved and reading.has_rounds(root, sweep, run_id, saved.round) else None


def branch(root: str, sweep: str, run_id: str, new: str) -> None:
    """Copy a run's checkpoint to the run ID `new`, so that a longer run can continue from it.

    Raises:
        StoreError: the checkpoint cannot be read or written.
    """
    saved = read(files.join(root, sweep), run_id)
    if saved:
        # Of the run's warnings, only those about a change of package versions carry over.
        notes = [note for note in saved.past.get("notes", ()) if note.startswith(OTHER_VERSIONS)]
        notes.append(f"rounds 1 to {saved.round} are those of {run_id}")
        write(root, sweep, new, replace(saved, past={**saved.past, "notes": notes}))


def copy(root: str, source: str, sweep: str, run_id: str) -> None:
    """Copy a run's checkpoint from the sweep named `source` to the sweep named `sweep`.

    If `source` has no checkpoint for the run, any checkpoint of that run in `sweep` is deleted.

    Raises:
        StoreError: the checkpoint cannot be read or written.
    """
    if saved := read(files.join(root, source), run_id):
        write(root, sweep, run_id, saved)
    else:
        remove(root, sweep, run_id)


def saved_runs(root: str, sweep: str) -> set[str]:
    """Return the IDs of the runs that have a checkpoint.

    Raises:
        StoreError: the folder cannot be listed.
    """
    names = _file_sizes(files.join(root, f"{sweep}/_state"))
    # Names that start with "." are the temporary files of atomic writes.
    return {name.removesuffix(EXTENSION) for name in names if name[0] != "."}


def remove(root: str, sweep: str, run_id: str) -> None:
    """Delete a run's checkpoint, so that the run restarts from round 1.

    Raises:
        StoreError: a file cannot be removed.
    """
    files.remove(files.join(root, sweep), _name(run_id))
    _remove_shards(_shard_folder(files.join(root, sweep), run_id))
