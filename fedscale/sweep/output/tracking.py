"""Copy a sweep's stored results to TensorBoard, MLflow or Weights & Biases.

A tracker is sent what it lacks of the Parquet files. Live logging, resuming, reused runs and
`fedscale track` are therefore the same operation, and it can be repeated after any error.

Each tracker has a `Delivery`: a thread that reads runs through a `History` of the stored results
and sends them. Its `waiting` holds the runs that it has not sent yet.
"""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from importlib import import_module
from typing import Any

from fedscale.config import ConfigError
from fedscale.core.install import install_command
from fedscale.store import current
from fedscale.store.io import files, lock
from fedscale.store.parquet.evaluations import History
from fedscale.sweep.execution.interrupt import qualify_commands
from fedscale.sweep.output.delivery import Delivery
from fedscale.sweep.output.tracker_clients import MLflow, TensorBoard, Wandb, has_login

FLUSH_TIMEOUT_S = 20.0
"""Seconds for which an interrupted sweep waits for its trackers."""
STALL_TIMEOUT_S = 60.0
"""A finished sweep waits for a tracker until it has accepted no run for this many seconds."""
PROGRESS_S = 10.0
"""Seconds between progress lines during that wait."""

TRACKERS: dict[str, Any] = {"tensorboard": TensorBoard, "mlflow": MLflow, "wandb": Wandb}
"""Tracker classes by `--track` name."""


def check(names: Sequence[str], results: str) -> None:
    """Check that each named experiment tracker, such as "wandb", is installed and able to log.

    Raises:
        ConfigError: A tracker cannot be used.
    """
    for name in names:
        if name not in TRACKERS:
            raise ConfigError(f"track={name}: unknown tracker; choose from {', '.join(TRACKERS)}")
        if name == "tensorboard" and "://" in results:
            raise ConfigError(
                f"--track tensorboard: cannot write to {files.display_path(results)}, which is "
                "remote storage; use a local results folder or another tracker"
            )
        try:
            # `needs` is the name of the tracker's Python package.
            library = import_module(TRACKERS[name].needs)
            if getattr(library, "__file__", "") is None:  # a plain folder, such as ./wandb
                raise ImportError
        except ImportError:
            raise ConfigError(
                f"--track {name}: this experiment tracker is not installed; install it with: "
                f"{install_command(name)}"
            ) from None
        if name == "wandb" and not has_login():
            raise ConfigError(
                "--track wandb: you are not logged in to Weights & Biases; run `wandb login`, set "
                "WANDB_API_KEY, or set WANDB_MODE=offline to log locally"
            )


class Tracking:
    """Keeps experiment trackers, such as MLflow, up to date with a sweep, in a thread for each."""

    def __init__(
        self, names: Sequence[str], results: str, sweep: str, tell: Callable[[str], None]
    ) -> None:
        """Create the threads; a `with` block starts them, and abandons what `finish` has not sent.

        Args:
            names: The trackers to use: "tensorboard", "mlflow" or "wandb".
            results: Results folder or URI.
            sweep: Name of the sweep, whose lock the caller holds.
            tell: Called with messages about errors and progress.
        """
        self.results = results
        self.sweep = sweep
        self.tell = tell
        self.deliveries = {
            name: Delivery(
                connect=partial(TRACKERS[name], results, sweep),
                history=History(results, sweep),
                on_failure=partial(self._report_failure, name),
            )
            for name in names
        }

    def __enter__(self) -> Tracking:
        for delivery in self.deliveries.values():
            delivery.start()
        return self

    def __exit__(self, *_: object) -> None:
        for delivery in self.deliveries.values():
            delivery.is_abandoned = True
            delivery.closing.set()

    def changed(self, run_ids: Collection[str]) -> None:
        """Have the trackers updated with what is now stored of these runs."""
        for delivery in self.deliveries.values():
            delivery.add(run_ids)

    def finish(self, run_ids: Collection[str], is_interrupted: bool = False) -> bool:
        """Wait until the trackers hold all that is stored of these runs; return whether they do."""
        for delivery in self.deliveries.values():
            delivery.close(run_ids)
        deadline = time.monotonic() + FLUSH_TIMEOUT_S if is_interrupted else math.inf
        for name in self.deliveries:
            self._wait_for(name, deadline)
        incomplete_trackers = [
            name
            for name, delivery in self.deliveries.items()
            if delivery.waiting or delivery.is_alive()
        ]
        for name in incomplete_trackers:
            words = ["track", name, files.display_path(self.results), "--sweep", self.sweep]
            command = qualify_commands(shlex.join(["fedscale", *words]))
            self.tell(f"--track {name}: some results were not sent; send them with: {command}")
        return not incomplete_trackers

    def _wait_for(self, name: str, deadline: float) -> None:
        """Wait until a tracker's thread has ended or stalled, or until `deadline`."""
        delivery = self.deliveries[name]
        while delivery.is_alive():
            stalled_at = delivery.last_success + STALL_TIMEOUT_S
            seconds_left = min(deadline, stalled_at) - time.monotonic()
            if seconds_left <= 0:
                return
            delivery.join(min(seconds_left, PROGRESS_S))
            if delivery.is_alive() and seconds_left > PROGRESS_S:
                self.tell(f"--track {name}: {len(delivery.waiting):,} runs left to send ...")

    def _report_failure(self, name: str, error: Exception) -> None:
        self.tell(f"--track {name}: {files.describe_error(error)}; sending will be retried")


def fill(name: str, results: str, sweep: str, tell: Callable[[str], None]) -> bool:
    """Send the tracker `name` what it lacks of a stored sweep; return whether that succeeded.

    Raises:
        ConfigError: The sweep is running.
        StoreError: Its results cannot be read.
    """
    folder = files.join(results, sweep)
    try:
        with (
            # The callback, for the loss of the lock, has nothing to stop.
            lock.hold_lock(folder, lambda: None),
            Tracking([name], results, sweep, tell) as tracking,
        ):
            run_ids = list(current.load(folder, "runs")["run_id"])
            is_complete = tracking.finish(run_ids)
            if is_complete:
                tell(f"{sweep}: {name} is up to date with {len(run_ids):,} runs")
    except lock.SweepLockedError as error:
        raise ConfigError(f"results={files.display_path(results)}: {error}") from None
    return is_complete
