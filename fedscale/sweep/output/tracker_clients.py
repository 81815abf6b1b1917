"""The calls to TensorBoard, MLflow and Weights & Biases that keep one tracked run per run ID.

A tracked run is a tracker's copy of a `StoredRun`, which is read from the sweep's results.
`Evaluations` maps each evaluated round to its metrics. A receipt is saved with each tracked run, so
that a later process can send only what is missing.

`TensorBoard`, `MLflow` and `Wandb` are independent implementations of the protocol `Tracker`. In
each, `needs` names the package that it imports, and `run_id` is always fedscale's ID of a run.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import shutil
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple, Protocol, cast

from fedscale.store.io import files
from fedscale.store.parquet.evaluations import Evaluations, StoredRun
from fedscale.sweep.output.run_names import RunNames

STOPPED = "stopped"
"""The status that trackers show for a run that was unfinished when its sweep ended."""
OFFLINE_MODES = ("offline", "dryrun", "disabled")
"""The modes in which Weights & Biases contacts no server."""


class Receipt(NamedTuple):
    """What a tracker holds of a run: the last round, a hash of its metrics, and the status."""

    round: int = -1
    digest: str = ""
    status: str = "running"


def _parse_receipt(text: str | bytes | None) -> Receipt:
    """Read a receipt from JSON. Without any text, the tracker holds nothing of the run."""
    if not text:
        return Receipt()
    return Receipt(*json.loads(text))


class Tracker(Protocol):
    """An experiment tracker. After any error, calls for a run start again with `receipt`."""

    def receipt(self, run_id: str) -> Receipt:
        """Return the receipt that was last stored for a run, by this or an earlier process."""

    def begin(self, run: StoredRun, replace: bool) -> None:
        """Create or reopen a tracked run.

        `replace` means that the tracker holds other results under this run ID, so that a new
        tracked run must be started.
        """

    def log(self, run_id: str, evaluations: Evaluations, receipt: Receipt) -> None:
        """Add the evaluations that the tracker lacks. The first call after `begin` has them all."""

    def end(self, run: StoredRun, receipt: Receipt) -> None:
        """Give the tracked run its final status."""


class TensorBoard:
    """Logs metrics to TensorBoard, with one folder per run in `<results>/tensorboard/<sweep>`."""

    needs = "tensorboard"
    RECEIPT = "receipt.json"
    _RUN = "run.json"
    """The file in a run's folder with the arguments of `RunNames.add`."""

    def __init__(self, results: str, sweep: str) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self.folder = Path(results, "tensorboard", sweep)
        self.make = SummaryWriter
        """Creates the writer of a run, given its folder."""
        self.runs: dict[str, SummaryWriter] = {}
        """The writer of each open run, by run ID."""
        self._names = RunNames()
        self._folders: dict[str, Path] = {}
        """The folder of each run, whose name TensorBoard shows, by run ID."""
        for path in sorted(self.folder.glob(f"*/{self._RUN}")):
            run_id, label, settings = json.loads(path.read_bytes())
            self._folders[run_id] = path.parent
            self._names.add(run_id, label, settings)

    def receipt(self, run_id: str) -> Receipt:
        """Return the receipt of a run whose event file is complete."""
        if run_id not in self._folders:
            return Receipt()
        return _parse_receipt(files.read_bytes(self._folders[run_id], self.RECEIPT))

    def begin(self, run: StoredRun, replace: bool) -> None:
        """Replace the run's event files with a new one, which starts with the run's settings."""
        from torch.utils.tensorboard import FileWriter
        from torch.utils.tensorboard.summary import hparams

        # A folder that has no description yet is named by the run's ID.
        folder = self._folders.setdefault(run.run_id, self.folder / run.run_id)
        if run.run_id in self.runs:
            self.runs.pop(run.run_id).close()
        for path in (folder / self.RECEIPT, *folder.glob("events.out.tfevents.*")):
            path.unlink(missing_ok=True)
        description = (run.run_id, run.label, run.settings)
        files.write_bytes(folder, self._RUN, json.dumps(description).encode())
        for run_id, name in self._names.add(*description).items():
            self._move(run_id, self.folder / name)
        writer = self.make(str(self._folders[run.run_id]))
        self.runs[run.run_id] = writer
        # Without an experiment summary, the HParams tab has the settings and metrics of all runs.
        _, session_start, _ = hparams({**run.settings, "run_id": run.run_id}, {})
        cast(FileWriter, writer.file_writer).add_summary(session_start)
        # TensorBoard renders Markdown, in which indented lines are shown as they are.
        text = "\n".join(f"    {key} = {value}" for key, value in run.settings.items())
        writer.add_text("settings", text)

    def _move(self, run_id: str, target: Path) -> None:
        """Rename a run's folder. An open run continues in a further event file."""
        if self._folders[run_id] == target:
            return
        if run_id in self.runs:
            self.runs[run_id].close()
        shutil.rmtree(target, ignore_errors=True)  # A merged folder may hold a copy of the run.
        self._folders[run_id] = self._folders[run_id].rename(target)
        if run_id in self.runs:
            self.runs[run_id] = self.make(str(target))

    def log(self, run_id: str, evaluations: Evaluations, receipt: Receipt) -> None:
        """Write each evaluation's metrics, with the communication round as the step."""
        writer = self.runs[run_id]
        for step, metrics in evaluations.items():
            for name, value in metrics.items():
                writer.add_scalar(name, value, step)
        writer.flush()

    def end(self, run: StoredRun, receipt: Receipt) -> None:
        """Close the run's event file."""
        self.runs.pop(run.run_id).close()
        files.write_bytes(self._folders[run.run_id], self.RECEIPT, json.dumps(receipt).encode())


class _KnownRun(NamedTuple):
    """MLflow's own ID of a tracked run, and the run's receipt."""

    mlflow_id: str
    receipt: Receipt


class MLflow:
    """Logs to one MLflow experiment per sweep at MLFLOW_TRACKING_URI. Run IDs become run names."""

    needs = "mlflow"
    RUN_ID = "fedscale.run_id"
    """The tag that keeps a tracked run's identity when a user renames it."""
    RECEIPT = "fedscale.receipt"
    """The tag that holds a tracked run's receipt."""
    _MAX_REASON_LENGTH = 1000
    """MLflow limits the length of a tag's value."""

    def __init__(self, results: str, sweep: str) -> None:
        from mlflow import get_tracking_uri
        from mlflow.tracking import MlflowClient

        with _sqlite_lock(get_tracking_uri()):
            self.client = MlflowClient()
        experiment = self.client.get_experiment_by_name(sweep)
        if experiment:
            self.experiment = experiment.experiment_id
            # A deleted experiment accepts no runs but still reserves its name.
            if experiment.lifecycle_stage == "deleted":
                self.client.restore_experiment(self.experiment)
        else:
            self.experiment = self.client.create_experiment(sweep)
        self.known: dict[str, _KnownRun] = {}
        """The tracked runs, by run ID."""
        self.changed: set[str] = set()
        """IDs of the runs whose entries in `known` may be outdated."""
        self.held: dict[str, set[tuple[str, int]]] = {}
        """The metrics and steps that each open run had when it was opened."""
        self._read_known_runs()

    def _read_known_runs(self, condition: str = "") -> None:
        """Add the experiment's runs that meet `condition` to `known`."""
        token = None
        while True:
            page = self.client.search_runs([self.experiment], condition, page_token=token)
            for mlflow_run in page:  # The newest come first, so the oldest with a run ID wins.
                tags = mlflow_run.data.tags
                run_id = tags.get(self.RUN_ID, mlflow_run.info.run_name)
                receipt = _parse_receipt(tags.get(self.RECEIPT))
                self.known[run_id] = _KnownRun(mlflow_run.info.run_id, receipt)
            token = page.token
            if not token:
                return

    def receipt(self, run_id: str) -> Receipt:
        """Return the receipt in the tracked run's tags."""
        if run_id in self.changed:  # Read the run from MLflow again.
            self.known.pop(run_id, None)
            self._read_known_runs(f"tags.`{self.RUN_ID}` = '{run_id}'")
            self.changed.remove(run_id)
        if run_id not in self.known:
            return Receipt()
        return self.known[run_id].receipt

    def begin(self, run: StoredRun, replace: bool) -> None:
        """Create or reopen an MLflow run, with the settings as parameters."""
        run_id = run.run_id
        if run_id in self.known:  # A run that was found by its name may lack the tag.
            self.client.set_tag(self.known[run_id].mlflow_id, self.RUN_ID, run_id)
        self.changed.add(run_id)
        if replace:
            self._set_aside(run_id)
        mlflow_run = self._reopen_or_create(run)
        self._log_new_settings(run, mlflow_run)
        # A request that failed may have stored some metrics, and MLflow would append them again.
        self.held[run_id] = {
            (key, metric.step)
            for key in mlflow_run.data.metrics
            for metric in self.client.get_metric_history(mlflow_run.info.run_id, key)
        }

    def _reopen_or_create(self, run: StoredRun) -> Any:
        """Return the `mlflow.entities.Run` that tracks `run`. Its `info.run_id` is MLflow's ID."""
        run_id = run.run_id
        if run_id in self.known:
            self.client.update_run(self.known[run_id].mlflow_id, status="RUNNING")
            return self.client.get_run(self.known[run_id].mlflow_id)
        tags = {
            self.RUN_ID: run_id,
            "method": str(run.settings["method"]),
            "seed": str(run.settings["seed"]),
        }
        mlflow_run = self.client.create_run(self.experiment, _milliseconds(run.start), tags, run_id)
        self.known[run_id] = _KnownRun(mlflow_run.info.run_id, Receipt())
        return mlflow_run

    def _log_new_settings(self, run: StoredRun, mlflow_run: Any) -> None:
        """Log the settings that `mlflow_run` does not have as parameters yet."""
        from mlflow.entities import Param

        # MLflow refuses to change a parameter, but a run may resume with another `workers` setting.
        settings = {_mlflow_name(key): str(value) for key, value in run.settings.items()}
        params = [
            Param(key, value)
            for key, value in settings.items()
            if key not in mlflow_run.data.params
        ]
        self.client.log_batch(mlflow_run.info.run_id, params=params, synchronous=True)

    def _set_aside(self, run_id: str) -> None:
        """Rename a tracked run whose results were replaced, so that a new one can take its ID."""
        replaced = self.known[run_id]
        new_name = f"{run_id} (replaced)"
        # A state of None leaves the status of a run that has ended as it is.
        state = "KILLED" if replaced.receipt.status == "running" else None
        self.client.update_run(replaced.mlflow_id, state, new_name)
        del self.known[run_id]
        self.client.set_tag(replaced.mlflow_id, self.RUN_ID, new_name)

    def log(self, run_id: str, evaluations: Evaluations, receipt: Receipt) -> None:
        """Send the metrics in batches, with the communication round as the step."""
        from mlflow.entities import Metric

        now_ms = int(1000 * time.time())
        held = self.held[run_id]
        metrics = []
        for step, values in evaluations.items():
            for name, value in values.items():
                key = _mlflow_name(name)
                if (key, step) not in held:
                    metrics.append(Metric(key, value, now_ms, step))
        self.client.log_batch(self.known[run_id].mlflow_id, metrics, synchronous=True)
        self._tag(run_id, self.RECEIPT, json.dumps(receipt))

    def end(self, run: StoredRun, receipt: Receipt) -> None:
        """Mark a completed or pruned run FINISHED, a stopped one KILLED, and any other FAILED."""
        states = {"completed": "FINISHED", "pruned": "FINISHED", STOPPED: "KILLED"}
        self._tag(run.run_id, "status", run.status)
        self._tag(run.run_id, "reason", run.reason[: self._MAX_REASON_LENGTH] or "-")
        self.client.set_terminated(
            self.known[run.run_id].mlflow_id, states.get(run.status, "FAILED")
        )
        self._tag(run.run_id, self.RECEIPT, json.dumps(receipt))
        del self.held[run.run_id]

    def _tag(self, run_id: str, key: str, value: str) -> None:
        self.client.set_tag(self.known[run_id].mlflow_id, key, value, synchronous=True)


@contextmanager
def _sqlite_lock(uri: str) -> Iterator[None]:
    """Lock the folder of an SQLite database, if `uri` names one and its disk supports locks.

    MLflow creates a new database's tables without a lock, so two sweeps could do so at once.
    """
    with ExitStack() as stack:
        if uri.startswith("sqlite:///"):
            with suppress(OSError):
                handle = os.open(Path(uri.removeprefix("sqlite:///")).parent, os.O_RDONLY)
                stack.callback(os.close, handle)
                fcntl.flock(handle, fcntl.LOCK_EX)
        yield


def _mlflow_name(name: str) -> str:
    """Replace the characters that MLflow rejects in the names of metrics and parameters."""
    return re.sub(r"[^/\w.\- ]", "_", name)


def _milliseconds(start: str) -> int | None:
    return int(1000 * datetime.fromisoformat(start).timestamp()) if start else None


class Wandb:
    """Logs to one Weights & Biases group per sweep, in WANDB_PROJECT (default: `fedscale`).

    An offline run cannot be queried, so W&B's ID and the receipt of each run are stored in the
    sweep's folder. Nor can it be resumed: it is written again, whole and under the same ID.
    """

    needs = "wandb"

    def __init__(self, results: str, sweep: str) -> None:
        import wandb

        self.library = wandb
        self.sweep = sweep
        settings = wandb.setup(wandb.Settings(silent=True)).settings
        self.project = os.environ.get("WANDB_PROJECT", "fedscale")
        self.mode = settings.mode
        # Each server, account and project has its own receipts.
        destination = f"{settings.base_url} {settings.entity} {self.project}"
        digest = hashlib.sha256(destination.encode()).hexdigest()[:8]
        self.folder = files.join(results, sweep, "_wandb", digest)
        self.runs: dict[str, Any] = {}
        """W&B's object for each open run, by run ID."""
        self.next_steps: dict[str, int] = {}
        """The first step that each open run lacks."""

    def _saved(self, run_id: str) -> dict[str, Any]:
        """Return the W&B ID, mode and receipt that `_save` stored for a run, or {}."""
        return dict(json.loads(files.read_bytes(self.folder, f"{run_id}.json") or b"{}"))

    def _save(self, run_id: str, wandb_id: str, receipt: Receipt) -> None:
        saved = {"id": wandb_id, "mode": self.mode, "receipt": receipt}
        files.write_bytes(self.folder, f"{run_id}.json", json.dumps(saved).encode())

    def receipt(self, run_id: str) -> Receipt:
        """Return the stored receipt. A run that was logged in another mode counts as unfinished."""
        saved = self._saved(run_id)
        receipt = Receipt(*saved.get("receipt", ()))
        if saved.get("mode") != self.mode:  # An offline run must be sent again when online.
            return receipt._replace(status="running")
        return receipt

    def begin(self, run: StoredRun, replace: bool) -> None:
        """Create or resume a Weights & Biases run, with the settings as its config."""
        run_id = run.run_id
        if run_id in self.runs:  # It is still open after an error.
            return
        wandb_id = None if replace else self._saved(run_id).get("id")
        if not wandb_id:
            wandb_id = uuid.uuid4().hex[:16]
            self._save(run_id, wandb_id, Receipt())
        wandb_run = self.library.init(
            id=wandb_id,
            resume=None if self.mode in OFFLINE_MODES else "allow",
            project=self.project,
            group=self.sweep,
            name=run_id,
            tags=[f"seed {run.settings['seed']}"],
            config=dict(run.settings),
            allow_val_change=True,  # A run may resume with other workers.
            reinit="create_new",
            settings=self.library.Settings(silent=True),
        )
        self.runs[run_id] = wandb_run
        self.next_steps[run_id] = 0
        if wandb_run.resumed:
            self.next_steps[run_id] = wandb_run.step

    def log(self, run_id: str, evaluations: Evaluations, receipt: Receipt) -> None:
        """Send each evaluation's metrics, with the communication round as the step."""
        for step, metrics in evaluations.items():
            if step >= self.next_steps[run_id]:
                self.runs[run_id].log(dict(metrics), step=step, commit=True)
                self.next_steps[run_id] = step + 1
        self._save(run_id, self.runs[run_id].id, receipt)

    def end(self, run: StoredRun, receipt: Receipt) -> None:
        """Finish a completed or pruned run, mark a stopped one preempted, and fail any other."""
        wandb_run = self.runs[run.run_id]
        wandb_run.summary.update({"status": run.status, "reason": run.reason})
        if run.status == STOPPED:
            wandb_run.mark_preempting()
        wandb_id = wandb_run.id
        del self.runs[run.run_id]
        del self.next_steps[run.run_id]
        exit_code = 0 if run.status in ("completed", "pruned") else 1
        wandb_run.finish(exit_code=exit_code)
        self._save(run.run_id, wandb_id, receipt)


def has_login() -> bool:
    """Return whether Weights & Biases can log runs without prompting for an API key."""
    import wandb

    if wandb.setup(wandb.Settings(silent=True)).settings.mode in OFFLINE_MODES:
        return True
    try:
        return bool(wandb.login(prompt=False, verify=False))
    except TypeError:  # older versions have no `prompt` argument
        return bool(wandb.api.api_key)
