"""Continue a sweep when Slurm runs its job again, after a time limit or a preemption.

Every attempt of a job runs the same command. `Attempt` maintains two files for this:

- A record in the sweep's folder tells later attempts that `--fresh` has been applied, so that they
  do not discard the results again. It also reveals run IDs that change between attempts, in which
  case no attempt can find the checkpoints of the previous one.
- The progress file, which `FEDSCALE_PROGRESS_FILE` names, tells the script slurm.sh that there is a
  new checkpoint. Without such progress, the script does not requeue the job.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace

from fedscale.store.history import provenance
from fedscale.store.history.invocation import typed_arguments
from fedscale.store.io import files
from fedscale.sweep.execution.result import TrialResult
from fedscale.sweep.planning.request import Request

MAX_ID_CHANGES = 2
"""After this many consecutive attempts with new run IDs, training no longer counts as progress."""

_calls = Counter[str]()
"""How many sweeps this process has started in each folder."""


@dataclass
class Attempt:
    """One execution of a sweep by a Slurm job. Outside a job, the methods do nothing.

    Attributes:
        folder: The sweep's folder.
        record_name: The path of the record within that folder; "" if the sweep needs no record.
        run_ids_hash: A hash of the planned run IDs.
        id_changes: The number of consecutive attempts that have each had new run IDs.
        fresh_since: The time at which an attempt applied `--fresh`, or "".
        has_progress: Whether this attempt has reported a new checkpoint.
    """

    folder: str = ""
    record_name: str = ""
    run_ids_hash: str = ""
    id_changes: int = 0
    fresh_since: str = ""
    has_progress: bool = False

    @property
    def _is_recorded(self) -> bool:
        return self.record_name != ""

    @classmethod
    def of(cls, folder: str, request: Request, run_ids: Iterable[str]) -> Attempt:
        """Return the current attempt of a sweep, with what the job's earlier attempts recorded."""
        job = os.environ.get("SLURM_JOB_ID")
        is_training = request.train and not (request.dry_run or request.download)
        # The record matters only for `--fresh`, or if slurm.sh is watching for progress.
        needs_record = request.fresh or os.environ.get("FEDSCALE_PROGRESS_FILE")
        if not (job and is_training and needs_record):
            return cls()

        attempt = cls(
            folder, record_name=_record_name(job, folder), run_ids_hash=_digest(sorted(run_ids))
        )
        is_requeued = os.environ.get("SLURM_RESTART_COUNT", "0") not in ("", "0")
        if is_requeued:
            attempt._read_previous()
        return attempt

    def _read_previous(self) -> None:
        """Update `id_changes` and `fresh_since` from the previous attempt's record, if any."""
        content = files.read_bytes(self.folder, self.record_name)
        if not content:
            return
        with suppress(ValueError, KeyError, TypeError):  # A damaged file counts as missing.
            previous = json.loads(content)
            if previous["runs"] != self.run_ids_hash:  # Otherwise, the count restarts at 0.
                self.id_changes = previous["changes"] + 1
            self.fresh_since = previous["fresh_since"]

    def adjust(self, request: Request) -> Request:
        """Return the sweep's options for this attempt, in which `--fresh` applies only once."""
        if not self.fresh_since:
            return request
        return replace(request, fresh=False, fresh_since=self.fresh_since)

    @property
    def notes(self) -> list[str]:
        """Messages that explain how this attempt differs from the job's first one."""
        notes = []
        if self.fresh_since:
            notes.append("the job was requeued, so it resumes and does not apply --fresh again")
        if self.id_changes >= MAX_ID_CHANGES:
            notes.append(
                "warning: the run IDs change in every attempt, so the job cannot resume and will "
                "not be requeued; seed your models' initial weights, and create open files and "
                "generators inside the functions that use them"
            )
        return notes

    def begin(self) -> None:
        """Record that the sweep has started. The caller must hold the lock on its folder."""
        self._save()
        self._write_progress("")  # An empty file tells slurm.sh that there is no progress yet.

    def discarded(self) -> None:
        """Record that `--fresh` has marked the stored results as outdated."""
        if not self.fresh_since:
            self.fresh_since = provenance.now()
            self._save()

    def observe(self, result: TrialResult) -> None:
        """Report progress if a trial's result follows a checkpoint that did not exist before."""
        cannot_resume = self.id_changes >= MAX_ID_CHANGES
        if self.has_progress or cannot_resume:
            return
        # In a Ray Tune trial's result, `rounds_done` counts the rounds since its previous result,
        # and `reached` is the last finished round.
        has_new_rounds = bool(result["rounds_done"])
        # A run with `rounds=0` never trains, so its result counts as progress by itself.
        is_at_round_zero = not result["reached"]
        if (has_new_rounds or is_at_round_zero) and result["status"] in ("running", "completed"):
            self.has_progress = True
            self._write_progress("checkpoint\n")

    def _save(self) -> None:
        """Write the record that the job's next attempt reads in `_read_previous`."""
        if self._is_recorded:
            record = {
                "runs": self.run_ids_hash,
                "changes": self.id_changes,
                "fresh_since": self.fresh_since,
            }
            files.write_bytes(self.folder, self.record_name, json.dumps(record).encode())

    def _write_progress(self, text: str) -> None:
        """Append `text` to the file that slurm.sh checks, and create the file if necessary."""
        if self._is_recorded and (path := os.environ.get("FEDSCALE_PROGRESS_FILE")):
            with suppress(OSError), open(path, "a") as file:
                file.write(text)


def _record_name(job: str, folder: str) -> str:
    """Count a new sweep in `folder`, and return a record path that is the same in every attempt."""
    # A job may run several commands, and a script may start several sweeps in one folder. The path
    # therefore depends on the command's arguments and on the number of the sweep.
    _calls[folder] += 1
    arguments = typed_arguments()[1:]  # `sys.argv[1:]` without the options that slurm.sh adds
    command_hash = _digest([*arguments, str(_calls[folder])])
    return f"_jobs/{job}-{command_hash}.json"


def _digest(words: Iterable[str]) -> str:
    return hashlib.sha256(json.dumps(list(words)).encode()).hexdigest()[:12]
