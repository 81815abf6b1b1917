"""Log a sweep's metrics to TensorBoard, MLflow or Weights & Biases.

Trackers run in a background thread. A tracker that fails is reported once and then disabled. The
sweep waits for trackers only briefly, at its end.
"""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any

from fedscale.config import ConfigError
from fedscale.install import install_command
from fedscale.records import files

FLUSH_TIMEOUT_S = 20.0
"""Seconds to wait at the end of a sweep for queued metrics to be sent."""


class TensorBoard:
    """Logs metrics to TensorBoard, with one folder per run in `<results>/tensorboard/<sweep>`."""

    needs = "tensorboard"

    def __init__(self, results: str, sweep: str) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self.folder, self.make = os.path.join(results, "tensorboard", sweep), SummaryWriter
        self.runs: dict[str, Any] = {}

    def begin(self, run_id: str, settings: Mapping[str, Any]) -> None:
        """Create the TensorBoard writer for a training run and log the run's settings."""
        self.runs[run_id] = self.make(os.path.join(self.folder, run_id))
        text = "\n".join(f"    {key} = {value}" for key, value in settings.items())
        self.runs[run_id].add_text("settings", text)

    def log(self, run_id: str, round: int, row: Mapping[str, float]) -> None:
        """Write the metrics in `row` to TensorBoard, with the communication round as the step."""
        for name, value in row.items():
            self.runs[run_id].add_scalar(name, value, round)

    def end(self, run_id: str, status: str) -> None:
        """Close the TensorBoard writer of a finished training run."""
        self.runs.pop(run_id).close()


class MLflow:
    """Logs to one MLflow experiment per sweep at MLFLOW_TRACKING_URI."""

    needs = "mlflow"

    def __init__(self, results: str, sweep: str) -> None:
        from mlflow.tracking import MlflowClient

        self.client = MlflowClient()
        experiment = self.client.get_experiment_by_name(sweep)
        self.experiment = (
            experiment.experiment_id if experiment else self.client.create_experiment(sweep)
        )
        # A deleted experiment accepts no runs but still reserves its name.
        if experiment and experiment.lifecycle_stage == "deleted":
            self.client.restore_experiment(self.experiment)
        self.runs: dict[str, str] = {}

    def begin(self, run_id: str, settings: Mapping[str, Any]) -> None:
        """Create an MLflow run for a training run and log its settings as parameters."""
        tags = {"method": str(settings["method"]), "seed": str(settings["seed"])}
        run = self.client.create_run(self.experiment, run_name=run_id, tags=tags)
        self.runs[run_id] = run.info.run_id
        for key, value in settings.items():
            self.client.log_param(run.info.run_id, key, value)

    def log(self, run_id: str, round: int, row: Mapping[str, float]) -> None:
        """Send the metrics in `row` to MLflow, with the communication round as the step."""
        for name, value in row.items():
            self.client.log_metric(self.runs[run_id], name, value, step=round)

    def end(self, run_id: str, status: str) -> None:
        """Mark the MLflow run as FINISHED if training completed, and as FAILED otherwise."""
        state = "FINISHED" if status == "completed" else "FAILED"
        self.client.set_terminated(self.runs.pop(run_id), state)


class Wandb:
    """Logs to one Weights & Biases group per sweep, in WANDB_PROJECT (default: `fedscale`)."""

    needs = "wandb"

    def __init__(self, results: str, sweep: str) -> None:
        import wandb

        self.library, self.sweep = wandb, sweep
        self.runs: dict[str, Any] = {}

    def begin(self, run_id: str, settings: Mapping[str, Any]) -> None:
        """Create a Weights & Biases run for a training run, with `settings` as its config."""
        self.runs[run_id] = self.library.init(
            project=os.environ.get("WANDB_PROJECT", "fedscale"),
            group=self.sweep,
            name=run_id,
            tags=[f"seed {settings['seed']}"],
            config=dict(settings),
            reinit="create_new",
            settings=self.library.Settings(silent=True),
        )

    def log(self, run_id: str, round: int, row: Mapping[str, float]) -> None:
        """Send the metrics in `row` to Weights & Biases, with the round number as the step."""
        self.runs[run_id].log(dict(row), step=round)

    def end(self, run_id: str, status: str) -> None:
        """Finish the Weights & Biases run, marking it as failed unless training completed."""
        self.runs.pop(run_id).finish(exit_code=int(status != "completed"))


def has_login() -> bool:
    """Return whether Weights & Biases can log runs without prompting for an API key."""
    import wandb

    settings = wandb.setup(wandb.Settings(silent=True)).settings
    if settings.mode in ("offline", "dryrun", "disabled"):
        return True
    try:
        return bool(wandb.login(prompt=False, verify=False))
    except TypeError:  # older versions have no `prompt` argument
        return bool(wandb.api.api_key)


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
    """Sends a sweep's metrics to experiment trackers, such as MLflow, from a background thread."""

    def __init__(
        self, names: Sequence[str], results: str, sweep: str, tell: Callable[[str], None]
    ) -> None:
        """Create the thread that logs to experiment trackers; a `with` block starts it.

        Args:
            names: The trackers to use: "tensorboard", "mlflow" or "wandb".
            results: Results folder or URI.
            sweep: Name of the sweep.
            tell: Called with a message when a tracker fails.
        """
        self.about, self.tell = (results, sweep), tell
        self.pending: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
        self.names = list(names)
        self.thread = threading.Thread(target=self._work, daemon=True)

    def __enter__(self) -> Tracking:
        if self.names:
            self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self.names:
            self.pending.put(None)
            self.thread.join(FLUSH_TIMEOUT_S)
            if self.thread.is_alive():
                self.tell(f"--track: some metrics were still unsent after {FLUSH_TIMEOUT_S:.0f} s")

    def take(self, result: dict[str, Any]) -> None:
        """Queue a Ray Tune trial's latest result for logging to the experiment trackers."""
        if self.names:
            self.pending.put(result)

    def _work(self) -> None:
        trackers: dict[str, Any] = {}
        open_runs = set[str]()

        def broadcast(method: str, *arguments: Any) -> None:
            for name, tracker in list(trackers.items()):
                try:
                    getattr(tracker, method)(*arguments)
                except Exception as error:
                    del trackers[name]
                    self._report_failure(name, error)

        for name in self.names:
            try:
                trackers[name] = TRACKERS[name](*self.about)
            except Exception as error:
                self._report_failure(name, error)
        while (result := self.pending.get()) is not None:
            run_id, row, status = result["run_id"], result["row"], result["status"]
            if run_id not in open_runs:
                open_runs.add(run_id)
                broadcast("begin", run_id, result["settings"])
            if row:
                numbers = {key: float(v) for key, v in row.items() if isinstance(v, int | float)}
                numbers.pop("round", None)  # logged as the step
                broadcast("log", run_id, int(result["reached"]), numbers)
            if status != "running":
                open_runs.remove(run_id)
                broadcast("end", run_id, status)
        for run_id in open_runs:  # pruned, or stopped
            broadcast("end", run_id, "stopped")

    def _report_failure(self, name: str, error: Exception) -> None:
        self.tell(
            f"--track {name}: {files.describe_error(error)}; "
            f"the sweep continues without this tracker"
        )
