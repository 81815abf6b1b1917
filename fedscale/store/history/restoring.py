"""Read the source with which stored runs were trained, and write it out to rerun them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import pandas as pd

from fedscale.core.credentials import without_credentials
from fedscale.store.current import StoredSweep
from fedscale.store.history.commands import CommandLog, Source, read_files
from fedscale.store.history.versions import Version
from fedscale.store.io import files

SCRIPT_NAME = "rerun_restored.py"
_RUNS_NAME = "rerun_restored.json"
_SCRIPT = '''\
"""Train the runs in rerun_restored.json again, with the code in this folder."""

import json
import sys
from pathlib import Path

import fedscale as fs
from fedscale.config import from_json

folder = Path(__file__).resolve().parent
stored = json.loads((folder / "rerun_restored.json").read_text())
sys.path[:0] = [str(folder / root) for root in stored["import_roots"]]

components = {}
for slot, reference in stored["components"].items():
    components[slot] = str(folder / reference) if ".py:" in reference else reference

for run_id, settings in stored["runs"].items():
    config = from_json(json.dumps(settings), **components)
    if config.run_id != run_id:
        print(f"warning: the code, the data or the Python version differs from that of {run_id}")
    run = fs.run(config, results=str(folder / "results"))
    print(config.run_id, run.rounds.filter(regex="_mean$").tail(1).to_dict("records"))
'''


@dataclass(frozen=True)
class RunCode:
    """The custom code of one stored run."""

    sweep: StoredSweep
    run_id: str
    sources: Mapping[str, Source]
    """The source of each custom component by slot, if a command has recorded it."""

    @staticmethod
    def find(sweep: StoredSweep, run_id: str) -> RunCode:
        """Look up a run's commands, and take all of its source from one of them."""
        log = CommandLog(sweep.folder)
        start = sweep.runs.set_index("run_id")["start"].fillna("")[run_id]
        commands = log.of_run(run_id, start)
        hashes = {version.slot: version.code for version in sweep.versions[run_id]}
        candidates = [
            {slot: command.sources[code] for slot, code in hashes.items()}
            for command in [*commands, *log.commands]
            if command.sources.keys() >= set(hashes.values())
        ]
        candidates.sort(key=lambda sources: any(source.edited for source in sources.values()))
        return RunCode(sweep, run_id, candidates[0] if candidates else {})

    @property
    def can_rerun(self) -> bool:
        """Whether a script can load all custom components from the restored files."""
        return all(source.reference for source in self.sources.values())

    @property
    def ignored_files(self) -> list[str]:
        """The source files that were not stored, because git ignores them."""
        return sorted({path for source in self.sources.values() for path in source.ignored})

    def read_files(self) -> dict[str, bytes]:
        """Return the source files by path. Raise StoreError if they were not stored."""
        if self.sweep.versions[self.run_id] and not self.sources:
            raise files.StoreError(
                f"{self.run_id}: its source was not recorded; if you "
                "still have that code, repeat the sweep's command, which records it"
            )
        return read_files(self.sweep.folder, self.sources.values())

    def restore(self, runs: pd.DataFrame, destination: Path) -> None:
        """Write the source, and a script that reruns `runs`, which all have this code.

        Raises:
            StoreError: The folder is not empty, or the stored source is missing or damaged.
        """
        contents = self.read_files()
        if self.can_rerun:
            contents[_RUNS_NAME] = self._describe_runs(runs).encode()
            contents[SCRIPT_NAME] = _SCRIPT.encode()
        for path in contents:
            parts = PurePosixPath(path).parts
            if not parts or path.startswith("/") or ".." in parts or "\0" in path:
                raise files.StoreError(
                    f"{path!r}: this stored path does not lie inside {destination}, so nothing was "
                    "restored; read the code with --source instead"
                )
        # An empty folder has no link that could lead elsewhere, and no file to overwrite.
        with files.as_store_error(str(destination)):
            is_used = destination.exists() and any(destination.iterdir())
        if is_used:
            raise files.StoreError(f"{destination}: this folder is not empty; choose a new one")
        for path, content in contents.items():
            files.write_bytes(destination, path, content)

    def _starting_runs(self, warm_start: Mapping[str, str]) -> dict[str, str]:
        """Return the settings that find a warm start's weights after a move or a rerun."""
        for version in sorted(set[Version]().union(*self.sweep.dependencies.values())):
            if version.code != warm_start["sha256"]:
                continue
            for source, run_ids in self.sweep.warm_start_sources(version):
                path = without_credentials(files.absolute_path(source.folder))
                return {"path": path, "run": "+".join(run_ids)}
        return {}

    def _describe_runs(self, runs: pd.DataFrame) -> str:
        configs = {}
        for run_id, text, threads in runs[["run_id", "config", "threads"]].to_numpy():
            configs[run_id] = json.loads(text)
            if "warm_start" in configs[run_id]:
                configs[run_id]["warm_start"] |= self._starting_runs(configs[run_id]["warm_start"])
            if threads > 0 and not configs[run_id].get("cpus_per_worker"):
                configs[run_id]["cpus_per_worker"] = int(threads)  # Rounding depends on them.
        roots = {root for source in self.sources.values() for root in source.import_roots}
        references = {slot: source.reference for slot, source in self.sources.items()}
        stored = {"import_roots": sorted(roots), "components": references, "runs": configs}
        return json.dumps(stored, indent=2)
