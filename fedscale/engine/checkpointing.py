"""Save and restore checkpoints, transferring a few clients' state at a time to limit memory use.

The clients' models and state are named arrays. For each name, a worker stores one shared value,
plus a row for every client that has a value of its own. A checkpoint writes those rows to files
called shards. A later checkpoint can append shards with only the changed clients, which makes their
earlier rows outdated.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from typing import Any, Protocol

import numpy as np

from fedscale.store.checkpoints import checkpoint, verified_checkpoint
from fedscale.store.checkpoints.checkpoint import Checkpoint, Shards
from fedscale.store.checkpoints.checkpoint_files import CheckpointFiles
from fedscale.store.checkpoints.state import (
    Block,
    ClientStore,
    PopulationPayload,
    Rows,
    select,
    split_into_shards,
)
from fedscale.store.io import files


class Workers(Protocol):
    """The part of a worker pool's interface that checkpointing uses."""

    def call(self, index: int, method: str, *args: Any) -> Any:
        """Start `method` on worker number `index`, and return a future to pass to `get`."""

    def get(self, answer: Any) -> Any:
        """Wait for a worker method started with `call` and return its result."""


@dataclass(frozen=True)
class Inventory:
    """A summary of the client state on one worker, used to decide what a checkpoint writes.

    Attributes:
        names: the names of all parameter and state arrays, in order.
        stateful: the clients that have their own values instead of the shared ones.
        changed: the clients whose state changed since the last checkpoint.
        row_bytes: the size of one client's own state.
        dropped: whether the last checkpoint has per-client state that no longer exists.
    """

    names: list[str]
    stateful: np.ndarray
    changed: np.ndarray
    row_bytes: int
    dropped: bool

    @classmethod
    def of(cls, *stores: ClientStore) -> Inventory:
        """Summarize a worker's client stores for checkpointing.

        The summary lists the array names, the clients with individually stored state, and the
        clients whose state changed since the last checkpoint.
        """
        return cls(
            names=[name for store in stores for name in store.names],
            stateful=reduce(np.union1d, (store.stateful_clients() for store in stores)),
            changed=reduce(np.union1d, (store.changed_clients() for store in stores)),
            row_bytes=sum(store.private_row_bytes for store in stores),
            dropped=any(store.dropped for store in stores),
        )


class Checkpointer:
    """Saves the models and client state on a run's workers to a checkpoint, and restores them."""

    def __init__(
        self,
        pool: Workers,
        layout: Sequence[range],
        location: tuple[str, str, str],
        attempt: str = "",
    ) -> None:
        """Set up checkpointing for the workers in `pool`.

        `layout` gives each worker's range of client IDs, and `location` is the tuple (results root,
        sweep name, run ID). Only the files of the given `attempt` are read and written.
        """
        self.pool = pool
        self.layout = layout
        self.location = location
        root, sweep, run_id = location
        self._files = CheckpointFiles(files.join(root, sweep), run_id, attempt)
        self._has_interim = False
        self.shards = Shards()  # the names and sizes of the latest checkpoint's shard files

    def _call_all(self, method: str, *args: Any) -> list[Any]:
        """Call the named method on all workers in parallel, and return their results."""
        answers = [self.pool.call(index, method, *args) for index in range(len(self.layout))]
        return [self.pool.get(answer) for answer in answers]

    def _inventories(self, mark_saved: bool) -> list[Inventory]:
        """Return each worker's inventory; with `mark_saved`, also reset its changed clients."""
        return self._call_all("inventory", mark_saved)

    def payload(self) -> PopulationPayload:
        """Return all clients' parameters and state; per-client values are fetched lazily."""
        return self._payload(self._inventories(mark_saved=False), only_changed=False)

    def _payload(self, inventories: Sequence[Inventory], only_changed: bool) -> PopulationPayload:
        """Fetch the shared arrays now, and the clients' own rows when the result is read."""
        pool = self.pool
        shared: Block = {}
        # Each shared array is fetched once, from the first worker that has it.
        for index, inventory in enumerate(inventories):
            if names := [name for name in inventory.names if name not in shared]:
                shared |= pool.get(pool.call(index, "shared", names))

        def shards() -> Iterator[Rows]:
            """Yield a few clients' own values at a time, as {array name: (client IDs, rows)}."""
            for index, inventory in enumerate(inventories):
                clients = inventory.changed if only_changed else inventory.stateful
                for ids in split_into_shards(clients, inventory.row_bytes):
                    yield pool.get(pool.call(index, "read_for_checkpoint", ids))

        num_clients = self.layout[-1].stop
        return PopulationPayload(num_clients, shared, shards)

    def save(
        self,
        round: int,
        past: Mapping[str, Any],
        samples: Mapping[str, Any],
        client_stats: Block,
        simulation: Block | None = None,
        is_best: bool = False,
        is_final: bool = False,
    ) -> None:
        """Save a checkpoint of the run after the given round, and keep it if it `is_best`.

        Normally, only the clients whose state changed since the previous checkpoint are appended.
        The whole checkpoint is rewritten once half of the stored data would be outdated.
        """
        inventories = self._inventories(mark_saved=True)
        appends = self._can_append(inventories)
        payload = self._payload(inventories, only_changed=appends)
        saved = Checkpoint(
            round,
            payload,
            past,  # the run's history, such as its start time and library versions
            samples,  # the description of the data that is needed to rebuild the model
            client_stats,  # every client's numbers of samples and labels
            simulation=simulation or {},  # the simulated clock and the stale models still in use
            is_best=is_best,
            attempt=self._files.attempt,
            is_final=is_final,
        )
        # `Shards.rows` lists the files with the clients' rows. A rewrite keeps none of them.
        kept_shards = self.shards if appends else replace(self.shards, rows={})
        self.shards = checkpoint.write(*self.location, saved, kept_shards)
        self._has_interim |= not is_final

    def _finalize(self) -> None:
        """Leave the latest checkpoint as the final one, when the run completes."""
        if self._has_interim:
            self._files.finalize()

    def _can_append(self, inventories: Sequence[Inventory]) -> bool:
        """Return whether to append the changed clients instead of rewriting the checkpoint."""
        # Appending can replace stored rows, but cannot remove those that no longer exist.
        if any(inventory.dropped for inventory in inventories):
            return False
        current_bytes = 0
        changed_bytes = 0
        for inventory in inventories:
            current_bytes += len(inventory.stateful) * inventory.row_bytes
            changed_bytes += len(inventory.changed) * inventory.row_bytes
        stored_bytes = sum(self.shards.rows.values())  # The values are file sizes.
        # After appending, `current_bytes` of the shards are up to date and the rest is outdated.
        # Less than half is outdated if the total stays below twice the current bytes.
        bytes_after_appending = stored_bytes + changed_bytes
        return stored_bytes > 0 and bytes_after_appending < 2 * current_bytes

    def latest(self) -> Checkpoint | None:
        """Read the attempt's checkpoint, if it has one."""
        has_folder = bool(self.location[0])
        return verified_checkpoint.of_attempt(self._files) if has_folder else None

    def restore(self, saved: Checkpoint | None) -> None:
        """Reset the workers to a checkpoint, or to the initial state if `saved` is None."""
        self.shards = saved.shards if saved else Shards()
        if saved is None:
            self._call_all("reset", None)
            return
        self._has_interim |= not saved.is_final
        # Every client first gets the shared values, and then its own rows, one shard at a time.
        payload = PopulationPayload.of(saved.payload)  # This also accepts a plain dict of arrays.
        self._call_all("reset", payload.shared)
        for rows in payload.shards():
            for index, clients in enumerate(self.layout):
                # `select` keeps the rows of this worker's clients.
                if owned := select(rows, clients):
                    self.pool.get(self.pool.call(index, "write", owned))
        # The checkpoint already has the restored state, so no client counts as changed.
        self._inventories(mark_saved=True)
