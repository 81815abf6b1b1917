"""Bring one experiment tracker up to date with a sweep's stored results, in a background thread.

A tracker is a service such as TensorBoard or MLflow. The sweep calls `add` when runs may have new
results, and the thread reads them from the sweep's folder (`History`) and sends what is missing.

With each run, the tracker stores a `Receipt`: the last round that it holds, a hash of that round's
metrics, and the status. A resumed sweep compares the receipt with its own results, to decide
whether to continue the tracked run or to replace it.
"""

from __future__ import annotations

import hashlib
import json
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace

from fedscale.store.parquet.evaluations import History, StoredRun
from fedscale.sweep.output.no_effect import WALL_CLOCK
from fedscale.sweep.output.tracker_clients import STOPPED, Receipt, Tracker

INTERVAL_S = 2.0
"""Seconds between updates."""
MAX_INTERVAL_S = 60.0
"""After each update with an error, the interval doubles up to this many seconds."""
MAX_ERRORS = 3
"""After this many runs in a row have met an error, the tracker is assumed to be down."""


class Delivery(threading.Thread):
    """Sends what a tracker lacks of the runs that it is told about, and retries after errors.

    The sweep's thread calls `add` and `close`. This thread's `run` regularly calls `_update`,
    which connects if necessary and then sends each waiting run with `_send`.
    """

    def __init__(
        self,
        connect: Callable[[], Tracker],
        history: History,
        on_failure: Callable[[Exception], None],
    ) -> None:
        """Prepare the thread. `on_failure` is called with the first of consecutive errors."""
        super().__init__(daemon=True)
        self.connect = connect
        self.history = history
        self.on_failure = on_failure
        self.tracker: Tracker | None = None
        self.waiting: dict[str, object] = {}
        """The IDs of the runs to update, each with a marker object.

        Every call of `add` gives its runs a new marker. If a run gets a new marker while it is
        being sent, its results have changed and it must be sent again.
        """
        self.open_receipts: dict[str, Receipt] = {}
        """What has been sent of each run that has begun and not ended."""
        self.ended_ids: set[str] = set()
        self.error_counts = Counter[str]()
        """The number of failed attempts to send each run."""
        self.lock = threading.Lock()
        """Guards `waiting`, which the sweep's thread also changes."""
        self.closing = threading.Event()
        self.is_needed = False
        """Whether the sweep has called `add`. Until then, the thread does not connect."""
        self.is_failing = False
        """Whether the latest update met an error."""
        self.is_abandoned = False
        """Whether the sweep has stopped waiting for this thread."""
        self.last_success = time.monotonic()
        """When a run was last sent. A sweep that is ending stops waiting if this is long ago."""

    def add(self, run_ids: Iterable[str]) -> None:
        """Note that the stored results of these runs may have changed.

        The first call also starts connecting, which can take long for a new MLflow database.
        """
        self.is_needed = True
        with self.lock:
            self.waiting.update(dict.fromkeys(run_ids, object()))

    def close(self, run_ids: Iterable[str]) -> None:
        """Make the thread end after it has sent these runs; unfinished ones end as stopped."""
        self.add(run_id for run_id in run_ids if run_id not in self.ended_ids)
        self.last_success = time.monotonic()  # The sweep's timeout counts from now.
        self.closing.set()

    def run(self) -> None:
        """Update the tracker regularly until the sweep ends, and then one last time."""
        pause = INTERVAL_S
        while not self.closing.wait(pause):
            self._update(is_last=False)
            pause = min(2 * pause, MAX_INTERVAL_S) if self.is_failing else INTERVAL_S
        # Runs that are still open must be sent once more, to end them as stopped.
        self.add(self.open_receipts)
        for _ in range(2):  # The second attempt keeps a single error from leaving a run incomplete.
            self._update(is_last=True)

    def _update(self, is_last: bool) -> None:
        """Send the waiting runs. Those that meet an error keep waiting."""
        with self.lock:
            markers = dict(self.waiting)
        # Connecting can be slow, so it starts even before there is anything to send.
        should_connect = self.is_needed and self.tracker is None and not is_last
        has_work = bool(markers) or should_connect
        if self.is_abandoned or not has_work:
            return
        try:
            stored_ids = self.history.stored(markers)
            ids_without_results = markers.keys() - set(stored_ids)
            self._remove(markers, ids_without_results)
            if self.tracker is None:
                self.tracker = self.connect()
        except Exception as error:
            self._report(error)
            return
        self._send_runs(self.tracker, stored_ids, markers, is_last)

    def _send_runs(
        self, tracker: Tracker, run_ids: list[str], markers: dict[str, object], is_last: bool
    ) -> None:
        """Send runs one by one, until all are sent or the tracker seems to be down."""
        has_failed = False
        consecutive_errors = 0
        # Runs with fewer errors go first, so that one that always fails cannot block the others.
        for run_id in sorted(run_ids, key=lambda run_id: self.error_counts[run_id]):
            if self.is_abandoned or consecutive_errors == MAX_ERRORS:
                break
            if self.closing.is_set() and not is_last:  # The last update sends the other runs.
                break
            try:
                self._send(tracker, run_id, is_last)
            except Exception as error:
                # The next attempt asks the tracker what it holds.
                self.open_receipts.pop(run_id, None)
                self.error_counts[run_id] += 1
                has_failed = True
                consecutive_errors += 1
                self._report(error)
            else:
                self._remove(markers, [run_id])
                self.last_success = time.monotonic()
                consecutive_errors = 0
        self.is_failing = has_failed

    def _send(self, tracker: Tracker, run_id: str, is_last: bool) -> None:
        """Send one run's new evaluations, and its status if it has ended."""
        is_open = run_id in self.open_receipts
        # The empty `Receipt()` has round -1, so all evaluations of a run that is not open are read.
        previous_receipt = self.open_receipts.get(run_id, Receipt())
        run = self.history.read(run_id, after=previous_receipt.round)
        if is_last and run.status == "running":
            run = replace(run, status=STOPPED)
        new_receipt = _receipt(run, max(run.evaluations)) if run.evaluations else previous_receipt

        if not is_open:
            held_receipt = tracker.receipt(run_id)  # from earlier attempts or sweeps
            if _has_nothing_to_send(run, new_receipt, held_receipt):
                return
            # If the hashes differ at the tracker's last round, the tracked run is replaced.
            # Otherwise, it is created or continued.
            has_other_results = _receipt(run, held_receipt.round).digest != held_receipt.digest
            tracker.begin(run, has_other_results)
        if run.evaluations or not is_open:
            tracker.log(run_id, run.evaluations, new_receipt)
        self.open_receipts[run_id] = new_receipt
        if run.status != "running":
            tracker.end(run, new_receipt._replace(status=run.status))
            del self.open_receipts[run_id]
            self.ended_ids.add(run_id)

    def _remove(self, markers: dict[str, object], run_ids: Iterable[str]) -> None:
        """Take runs out of `waiting`, unless `add` has replaced their `markers` in the meantime."""
        with self.lock:
            for run_id in run_ids:
                if self.waiting[run_id] is markers[run_id]:
                    del self.waiting[run_id]

    def _report(self, error: Exception) -> None:
        if not (self.is_failing or self.is_abandoned):
            self.on_failure(error)
        self.is_failing = True


def _has_nothing_to_send(run: StoredRun, new_receipt: Receipt, held_receipt: Receipt) -> bool:
    """Return whether a run's stored results add nothing to what the tracker holds of it."""
    has_ended = run.status != "running"
    is_up_to_date = has_ended and held_receipt == new_receipt._replace(status=run.status)
    # A restarted run may be behind its tracked copy. The two can be compared only once the run has
    # reached the tracker's last round again.
    is_catching_up = run.status in ("running", STOPPED) and new_receipt.round < held_receipt.round
    return is_up_to_date or is_catching_up


def _receipt(run: StoredRun, round: int) -> Receipt:
    """Return a run's receipt for `round`, with the status "running".

    The hash leaves out measured times (`WALL_CLOCK`), which differ even between equal runs.
    """
    if round not in run.evaluations:
        return Receipt()
    evaluation = run.evaluations[round]
    metrics = sorted((name, value) for name, value in evaluation.items() if name not in WALL_CLOCK)
    digest = hashlib.sha256(json.dumps(metrics).encode()).hexdigest()[:16]
    return Receipt(round, digest)
