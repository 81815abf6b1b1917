"""Continue a sweep when Slurm runs its job again, after a time limit or a preemption.

Every attempt of a job has the same command, so the sweep's folder records whether an earlier one
has applied `--fresh`. The script slurm.sh requeues a job only if the sweep has written to the file
that `FEDSCALE_PROGRESS_FILE` names.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from fedscale.records import files, provenance
from fedscale.sweep.interrupt import _typed_arguments
from fedscale.sweep.request import Request

MAX_ID_CHANGES = 2
"""After this many consecutive attempts with new run IDs, training no longer counts as progress."""

_calls = Counter[str]()
"""How many sweeps this process has started in each folder."""


@dataclass
class Attempt:
    """One execution of a sweep by a Slurm job. Outside a job, the methods do nothing.

    Attributes:
        folder: The sweep's folder.
        name: The file in that folder which all attempts share; "" if there is nothing to record.
        runs: A hash of the planned run IDs.
        changes: The number of consecutive attempts whose run IDs differed from the previous one's.
        fresh_since: The time at which an attempt applied `--fresh`, or "".
        has_progress: Whether this attempt has reported a new checkpoint.
    """

    folder: str = ""
    name: str = ""
    runs: str = ""
    changes: int = 0
    fresh_since: str = ""
    has_progress: bool = False

    @classmethod
    def of(cls, folder: str, request: Request, run_ids: Iterable[str]) -> Attempt:
        """Return the current attempt of a sweep, with what the job's earlier attempts recorded."""
        job = os.environ.get("SLURM_JOB_ID")
        is_training = request.train and not (request.dry_run or request.download)
        needs_record = request.fresh or os.environ.get("FEDSCALE_PROGRESS_FILE")
        if not (job and is_training and needs_record):
            return cls()

        # A script may start several sweeps in one folder, so the number of the call is included.
        _calls[folder] += 1
        arguments = _typed_arguments()[1:]  # `sys.argv[1:]` without the options that slurm.sh adds
        command_hash = _digest([*arguments, str(_calls[folder])])
        attempt = cls(
            folder, name=f"_jobs/{job}-{command_hash}.json", runs=_digest(sorted(run_ids))
        )
        is_requeued = os.environ.get("SLURM_RESTART_COUNT", "0") not in ("", "0")
        if is_requeued and (content := files.read_bytes(folder, attempt.name)):
            with suppress(ValueError, KeyError, TypeError):  # A damaged file counts as missing.
                previous = json.loads(content)
                if previous["runs"] != attempt.runs:
                    attempt.changes = previous["changes"] + 1
                attempt.fresh_since = previous["fresh_since"]
        return attempt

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
        if self.changes >= MAX_ID_CHANGES:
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
        """Record that `--fresh` has discarded the stored results."""
        if not self.fresh_since:
            self.fresh_since = provenance.now()
            self._save()

    def observe(self, result: Mapping[str, Any]) -> None:
        """Report progress if a trial's result follows a checkpoint that did not exist before."""
        if self.has_progress or self.changes >= MAX_ID_CHANGES:
            return
        # Ray Tune's result says how many rounds were trained since the last one (`rounds_done`),
        # and which round the run has `reached`.
        has_new_rounds = bool(result["rounds_done"])
        # A run without any rounds stays at round 0, and its result counts as progress too.
        is_new = has_new_rounds or not result["reached"]
        if is_new and result["status"] in ("running", "completed"):
            self.has_progress = True
            self._write_progress("checkpoint\n")

    def _save(self) -> None:
        """Write the record that the job's next attempt reads in `of`."""
        if self.name:
            record = {"runs": self.runs, "changes": self.changes, "fresh_since": self.fresh_since}
            files.write_bytes(self.folder, self.name, json.dumps(record).encode())

    def _write_progress(self, text: str) -> None:
        """Append `text` to the file that slurm.sh checks, and create the file if necessary."""
        if self.name and (path := os.environ.get("FEDSCALE_PROGRESS_FILE")):
            with suppress(OSError), open(path, "a") as file:
                file.write(text)


def _digest(words: Iterable[str]) -> str:
    return hashlib.sha256(json.dumps(list(words)).encode()).hexdigest()[:12]
