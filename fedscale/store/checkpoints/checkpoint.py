"""Save and load training checkpoints as safetensors files, which cannot contain code.

A checkpoint has three kinds of arrays, which its files and the fields below name as follows:

- "shared": the tensors that all clients have in common.
- "rows": the clients' private state, with one row per client.
- "facts": the clients' sample and label counts.

The main file holds the shared tensors, and for a small run also the other two kinds. A large run
stores those in additional files (shards). Each attempt of a run has its own checkpoint, whose files
`checkpoint_files` names.

The main file lists the shards and is replaced last and atomically, so a crash always leaves a
complete checkpoint.

With early stopping, the checkpoint of the best round is kept too. Its main file is stored as a
further shard, and the shards that it lists are not deleted.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load, save

from fedscale.core.containers.mappings import select_prefix
from fedscale.store.checkpoints import checkpoint_files, state, trained_samples
from fedscale.store.checkpoints.checkpoint_files import CheckpointFiles
from fedscale.store.checkpoints.retention import Retention
from fedscale.store.checkpoints.state import PopulationPayload, Rows
from fedscale.store.history.provenance import OTHER_VERSIONS
from fedscale.store.io import files, safetensors
from fedscale.store.parquet import reading
from fedscale.store.parquet.listing import DamagedFileError, list_live_runs

State = dict[str, np.ndarray]
EXTENSION = checkpoint_files.EXTENSION
FACTS = "facts."
"""The prefix of the arrays with the clients' sample and label counts."""
SIMULATION = "simulation."
"""The prefix of the arrays with the state of the simulated clock."""
FORMAT = 4
"""The version of the file format, which is stored in the metadata."""
_PARSE_ERRORS = (SafetensorError, KeyError, ValueError)


@dataclass(frozen=True)
class Shards:
    """A checkpoint's additional files. Each field maps file names to their sizes in bytes."""

    rows: dict[str, int] = field(default_factory=dict)
    """The files with the clients' private state, oldest first."""
    facts: dict[str, int] = field(default_factory=dict)
    """The file with the clients' sample and label counts."""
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
        attempt: the ID of the attempt that saved it, which may be "".
        is_final: whether that attempt saves no later round.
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
    attempt: str = ""
    is_final: bool = False

    def result(self) -> Checkpoint:
        """Return the best round's checkpoint under early stopping, and otherwise this one."""
        return self.read_best() if self.read_best else self


class DamagedCheckpointError(DamagedFileError):
    """A file of a checkpoint is corrupt or incomplete."""


def write(
    root: str, sweep: str, run_id: str, saved: Checkpoint, base: Shards | None = None
) -> Shards:
    """Save a run's checkpoint atomically, replacing its attempt's previous one.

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
    target = CheckpointFiles(folder, run_id, saved.attempt)
    if base is None:  # The checkpoint is a copy, whose attempt this folder may not know.
        target.register()
    base = base or Shards()
    shard_folder = target.shard_folder
    main_file = _offload_to_shards(shard_folder, saved, base)
    best_shards = _write_best_round(shard_folder, saved, main_file, base)
    if best_shards:
        main_file.metadata["best"] = best_shards
    content = _encode(main_file.arrays, main_file.metadata)
    files.write_bytes(folder, target.final if saved.is_final else target.interim, content)
    needed_shards = main_file.shards.rows | main_file.shards.facts | best_shards
    if needed_shards or "://" not in root:  # This saves a request for each small checkpoint.
        _remove_shards(shard_folder, keep=needed_shards)
    return replace(main_file.shards, best=best_shards)


def read(folder: files.Place, run_id: str) -> Checkpoint | None:
    """Return a run's checkpoint from a sweep's folder, or None if it is missing or damaged.

    Files with per-client state are read only when that state is accessed.

    Raises:
        StoreError: the storage cannot be read at the moment.
    """
    try:
        return read_intact(folder, run_id)
    except DamagedCheckpointError:
        return None


def read_intact(folder: files.Place, run_id: str) -> Checkpoint | None:
    """Like `read`, but raise DamagedCheckpointError if the checkpoint is damaged."""
    source = _find_after(folder, run_id, None)
    return read_file(source) if source else None


def _find_after(folder: files.Place, run_id: str, after: str | None) -> CheckpointFiles | None:
    attempts = checkpoint_files.attempts(*files.locate(folder), run_id)
    return find(folder, run_id, checkpoint_files.later_than(after, attempts))


def find(folder: files.Place, run_id: str, attempts: Sequence[str]) -> CheckpointFiles | None:
    """Return a run's only checkpoint, or else that of the attempt that counts, or the latest."""
    candidates = (CheckpointFiles(folder, run_id, attempt) for attempt in attempts)
    stored = {candidate.attempt: candidate for candidate in candidates if candidate.exists()}
    if len(stored) < 2:
        return next(iter(stored.values()), None)
    if not any(candidate.is_final() for candidate in stored.values()):
        live = list_live_runs(*files.locate(folder), [run_id])
        # If all these attempts were interrupted, the choice does not need the sweep's packs.
        if stored.keys() <= {file.attempt for file in live.run_files["runs"]}:
            return stored[max(stored)]
    copy = reading.read_index(folder).chosen.get(run_id)
    return stored[copy.attempt if copy and copy.attempt in stored else max(stored)]


def resumable(root: str, sweep: str, run_id: str, after: str | None = None) -> Checkpoint | None:
    """Return the checkpoint from which a run can resume, or None if the run must restart.

    Resuming requires both a checkpoint and the saved metrics of all rounds up to it. With `after`,
    only the attempts that are later than the one with this ID count.

    Raises:
        DamagedCheckpointError: the checkpoint is damaged.
        StoreError: the checkpoint or the results cannot be read.
    """
    if not root:  # The run does not save its results.
        return None
    folder = files.join(root, sweep)
    source = _find_after(folder, run_id, after)
    saved = read_file(source) if source else None
    if source is None or saved is None:
        return None
    return saved if reading.copy_with_rounds(source, saved.round) else None


def branch(root: str, sweep: str, run_id: str, new: str) -> None:
    """Copy a run's checkpoint to the run ID `new`, so that a longer run can continue from it.

    Raises:
        StoreError: the checkpoint cannot be read or written.
    """
    saved = read(files.join(root, sweep), run_id)
    if saved:
        # The notes are the run's warnings. Only those about changed package versions carry over.
        notes = [note for note in saved.past.get("notes", ()) if note.startswith(OTHER_VERSIONS)]
        notes.append(f"rounds 1 to {saved.round} are those of {run_id}")
        past = {**saved.past, "notes": notes, "ends_shorter_run": True}
        write(root, sweep, new, replace(saved, past=past, is_final=False))


def copy(root: str, source: str, sweep: str, run_id: str) -> None:
    """Copy a run's checkpoint from the sweep named `source` to the sweep named `sweep`.

    If `source` has no checkpoint for the run, any checkpoint of that run in `sweep` is deleted.

    Raises:
        StoreError: the checkpoint cannot be read or written.
    """
    if saved := read(files.join(root, source), run_id):
        samples = trained_samples.read(files.join(root, source), saved.past, {})
        trained_samples.write(files.join(root, sweep), samples)
        write(root, sweep, run_id, saved)
        Retention(files.join(root, sweep)).keep_only(run_id, saved.attempt)
    else:
        remove(root, sweep, run_id)


def saved_runs(root: str, sweep: str) -> set[str]:
    """Return the IDs of the runs that have a checkpoint.

    Raises:
        StoreError: the folder cannot be listed.
    """
    return set(checkpoint_files.attempts_by_run(files.join(root, sweep)))


def remove(root: str, sweep: str, run_id: str) -> None:
    """Delete a run's checkpoint, so that the run restarts from round 1.

    A checkpoint from which a warm start in the results folder has started is kept.

    Raises:
        StoreError: a file cannot be removed.
    """
    Retention(files.join(root, sweep)).remove(run_id)


# The next helpers write a checkpoint.


class _MainFile(NamedTuple):
    """The contents of a main file that has not been written yet, and the shards that it lists."""

    arrays: State
    metadata: dict[str, Any]
    shards: Shards


def _offload_to_shards(shard_folder: str, saved: Checkpoint, base: Shards) -> _MainFile:
    """Write the private state and the counts if they are large; return what is left to write."""
    payload = PopulationPayload.of(saved.payload)
    state_shards, unwritten_state = _write_private_state(shard_folder, payload, base.rows)
    count_shards, unwritten_counts = _write_counts(shard_folder, saved.facts, base.facts)

    arrays = {
        **{f"shared.{name}": value for name, value in payload.shared.items()},
        **unwritten_state,
        "round": np.array(saved.round),
        **unwritten_counts,
        **{f"{SIMULATION}{name}": value for name, value in saved.simulation.items()},
    }
    metadata = {
        "format": FORMAT,
        "clients": payload.clients,
        # safetensors sorts the tensors by name, but floating-point sums over them need their order.
        "order": list(payload),
        "past": {**saved.past},
        "samples": {**saved.samples},
        "shards": {"rows": state_shards, "facts": count_shards},
    }
    return _MainFile(arrays, metadata, Shards(state_shards, count_shards))


def _write_private_state(
    shard_folder: str, payload: PopulationPayload, earlier_shards: Mapping[str, int]
) -> tuple[dict[str, int], State]:
    """Write the clients' private state to new shards, unless it is small and has no shards yet.

    Return the earlier and the new shards, and the arrays that are left for the main file.
    """
    state_shards = dict(earlier_shards)
    pending: State = {}  # Arrays collect here until they fill a shard.
    client_groups = payload.shards()
    # For the tensor "w" in group 0, "ids.0.w" lists the clients with a private value, and
    # "rows.0.w" has the values, with one row per client.
    for index, group in enumerate(client_groups):
        for name, (ids, values) in group.items():
            pending |= {f"ids.{index}.{name}": ids, f"rows.{index}.{name}": values}
        if _is_large(pending):
            state_shards |= _write_shard(shard_folder, pending)
            pending = {}
    if pending and state_shards:  # Once the state has shards, all of it is stored in shards.
        state_shards |= _write_shard(shard_folder, pending)
        pending = {}
    return state_shards, pending


def _write_counts(
    shard_folder: str, counts: State, earlier_shards: Mapping[str, int]
) -> tuple[dict[str, int], State]:
    """Write the clients' sample and label counts to a shard, if they are large and have none yet.

    Return the shard, if there is one, and the arrays that are left for the main file.
    """
    if earlier_shards:  # A shard of counts is written only once.
        return dict(earlier_shards), {}
    arrays = {f"{FACTS}{name}": value for name, value in counts.items()}
    if not _is_large(arrays):
        return {}, arrays
    # Encoding copies the arrays twice, so the counts get the narrowest type that holds them.
    narrow = {name: value.astype(np.min_scalar_type(value.max())) for name, value in arrays.items()}
    return _write_shard(shard_folder, narrow), {}


def _write_best_round(
    shard_folder: str, saved: Checkpoint, main_file: _MainFile, base: Shards
) -> dict[str, int]:
    """Write the best round's files if they are new, and return the value of `Shards.best`."""
    if saved.is_best:
        best = main_file
    elif saved.read_best:
        # `saved` is being copied from another folder or run, so its best round is copied too.
        best = _offload_to_shards(shard_folder, saved.read_best(), Shards())
    else:
        return base.best  # An earlier best round, if there is one, remains the best.
    best_main_file = _write_shard(shard_folder, best.arrays, best.metadata)
    return best_main_file | best.shards.rows | best.shards.facts


def _write_shard(
    shard_folder: str, arrays: State, metadata: Mapping[str, Any] | None = None
) -> dict[str, int]:
    """Write `arrays` to a new file, and return {its name: its size in bytes}."""
    name = f"{uuid.uuid4().hex}{EXTENSION}"
    content = _encode(arrays, metadata or {"format": FORMAT})
    files.write_bytes(shard_folder, name, content)
    return {name: len(content)}


def _is_large(arrays: State) -> bool:
    """Return whether the arrays are large enough for a shard of their own."""
    return sum(value.nbytes for value in arrays.values()) > state.SHARD_BYTES // 2


def _encode(arrays: State, metadata: Mapping[str, Any]) -> bytes:
    contiguous = {name: np.require(value, requirements="C") for name, value in arrays.items()}
    return save(contiguous, {key: json.dumps(value) for key, value in metadata.items()})


def _remove_shards(shard_folder: str, keep: Iterable[str]) -> None:
    for name in _file_sizes(shard_folder).keys() - keep:
        files.remove(shard_folder, name)


def _file_sizes(place: str) -> dict[str, int]:
    infos = files.list_folder(*files.locate(place))
    return {info.base_name: info.size for info in infos if info.is_file}


# The remaining helpers read a checkpoint.


def read_file(source: CheckpointFiles) -> Checkpoint | None:
    """Read the checkpoint in these files, or return None if there is none.

    Raises:
        DamagedCheckpointError: the main file or a shard is damaged.
    """
    content, is_final = source.read_main_file()
    if content is None:
        return None
    try:
        saved = _decode(content, source.shard_folder)
    except DamagedFileError as error:
        raise DamagedCheckpointError(str(error)) from None
    except _PARSE_ERRORS:
        name = source.final if is_final else source.interim
        path = files.display_path(files.join(source.folder, name))
        raise DamagedCheckpointError(f"{path}: this checkpoint file is damaged") from None
    return replace(saved, attempt=source.attempt, is_final=is_final)


def parse(content: bytes | None, shard_folder: str) -> Checkpoint | None:
    """Parse a checkpoint's main file, whose shards are in `shard_folder`."""
    if content is None:
        return None
    try:
        return _decode(content, shard_folder)
    except (*_PARSE_ERRORS, DamagedFileError):
        return None


def _decode(content: bytes, shard_folder: str) -> Checkpoint:
    """Return the checkpoint in a main file; raise DamagedFileError if a shard is incomplete."""
    arrays, metadata = safetensors.parse(content)
    shards = Shards(**metadata.get("shards", {}), best=metadata.get("best", {}))
    _check_shards(shard_folder, shards)
    for name in shards.facts:  # The counts were stored in a narrower type.
        arrays |= {k: v.astype(np.int64) for k, v in _read_shard(shard_folder, name).items()}

    def read_private_state() -> Iterator[Rows]:
        """Read the private state; the payload calls this function only when it needs that state."""
        for name in shards.rows:
            yield from _private_state_in(_read_shard(shard_folder, name))
        yield from _private_state_in(arrays)

    payload: Mapping[str, np.ndarray]
    stores_shared_tensors_once = "format" in metadata
    if stores_shared_tensors_once:
        shared = {name: arrays[f"shared.{name}"] for name in metadata["order"]}
        payload = PopulationPayload(metadata["clients"], shared, read_private_state)
    else:  # A file without a format number stores every tensor once per client.
        payload = {name: arrays[name] for name in metadata["order"]}
    counts = select_prefix(arrays, FACTS)
    simulation = select_prefix(arrays, SIMULATION)
    history = metadata["past"]
    input_format = metadata.get("samples", {})
    saved = Checkpoint(
        int(arrays["round"]), payload, history, input_format, counts, shards, simulation
    )
    if shards.best:
        best_main_file = next(iter(shards.best))
        saved = replace(saved, read_best=lambda: _read_best(shard_folder, best_main_file))
    return saved


def _check_shards(shard_folder: str, shards: Shards) -> None:
    """Raise DamagedFileError unless every listed shard exists and has its recorded size."""
    recorded_bytes = shards.rows | shards.facts | shards.best
    if not recorded_bytes:
        return
    actual_bytes = _file_sizes(shard_folder)
    for name, size in recorded_bytes.items():
        if actual_bytes.get(name) != size:
            raise _damaged_shard(shard_folder, name)


def _private_state_in(arrays: State) -> list[Rows]:
    """Extract the per-client state from a checkpoint file's arrays, in the order written.

    Each item of the result maps tensor names to (client IDs, an array with one row per client).
    """
    groups: dict[int, Rows] = {}
    for key, values in arrays.items():
        if key.startswith("rows."):
            _, index, name = key.split(".", 2)
            ids = arrays[f"ids.{index}.{name}"]
            groups.setdefault(int(index), {})[name] = (ids, values)
    return [groups[index] for index in sorted(groups)]


def _read_shard(shard_folder: str, name: str) -> State:
    try:  # A missing file gives None, and then fails to load like a damaged one.
        return load(files.read_bytes(shard_folder, name) or b"")
    except SafetensorError:
        raise _damaged_shard(shard_folder, name) from None


def _read_best(shard_folder: str, name: str) -> Checkpoint:
    """Return the best round's checkpoint, whose main file `name` lies among the shards."""
    best = parse(files.read_bytes(shard_folder, name), shard_folder)
    if best is None:
        raise _damaged_shard(shard_folder, name)
    return best


def _damaged_shard(shard_folder: str, name: str) -> DamagedFileError:
    path = files.display_path(files.join(shard_folder, name))
    return DamagedFileError(
        f"{path}: this checkpoint shard is damaged, or a running sweep just replaced it; try "
        "again, or delete the run with `fedscale runs remove` and repeat its command"
    )
