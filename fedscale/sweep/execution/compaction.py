"""Pack the files of completed runs in a thread, so that the driver keeps scheduling meanwhile."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor

from rich.console import Console

from fedscale.store.parquet import packs
from fedscale.sweep.planning.ledger import Ledger


class Compaction:
    """Packs one batch of runs at a time. Call `wait` before changing the packs in another way."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self.unpacked: set[str] = set()
        """The completed runs that wait for the next batch."""
        self._batch: set[str] = set()
        self._packing: Future[None] | None = None

    def add(self, run_id: str, console: Console) -> None:
        """Note a completed run, and start a batch if it is full and the previous one has ended."""
        self.unpacked.add(run_id)
        if len(self.unpacked) < packs.SIZE or (self._packing and not self._packing.done()):
            return
        self.wait()
        self._batch = {self.unpacked.pop() for _ in range(packs.SIZE)}
        executor = ThreadPoolExecutor(1, thread_name_prefix="compaction")
        self._packing = executor.submit(self._ledger.pack, console, self._batch)
        executor.shutdown(wait=False)

    def release(self, run_id: str) -> None:
        """Leave the files of a run alone, because it is about to be unpacked or written again."""
        self.unpacked.discard(run_id)
        if self._packing and (run_id in self._batch or run_id in self._ledger._existing_ids):
            self.wait()

    def wait(self) -> None:
        """Wait for the current batch."""
        if self._packing:
            self._packing.result()
        self._packing = None
