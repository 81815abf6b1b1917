"""Store the values that `python -m analysis.reproductions tune` has fixed for the cpu scale."""

from __future__ import annotations

import json
import os
import tempfile
from pathlib import Path
from typing import TypedDict

from fedscale._papers.declaration import Paper, Settings

FILE = Path(__file__).with_name("cpu_tuning.json")


class Trial(TypedDict):
    """A validation run. Its score is None if it diverged."""

    value: float
    score: float | None


class Search(TypedDict, total=False):
    """A tuning's trials by run ID and, once they are complete, the chosen value."""

    trials: dict[str, Trial]
    value: float


def searches(paper: Paper) -> dict[str, Search]:
    """Return each tuning that has begun, by the label of its first row."""
    by_paper: dict[str, dict[str, Search]] = json.loads(FILE.read_text("utf-8"))
    return by_paper.get(paper.name, {})


def store(paper: Paper, row: str, search: Search) -> None:
    """Replace one search. Other processes may be tuning other rows."""
    from filelock import FileLock

    from fedscale.records import files

    with FileLock(Path(tempfile.gettempdir(), f"fedscale-tuning-{os.getuid()}.lock")):
        by_paper = json.loads(FILE.read_text("utf-8"))
        by_paper.setdefault(paper.name, {})[row] = search
        text = json.dumps(by_paper, indent=1, sort_keys=True)
        files.write_bytes(str(FILE.parent), FILE.name, f"{text}\n".encode())


def is_bracketed(search: Search) -> bool:
    """Return whether a smaller and a larger value both scored differently from the chosen one."""
    chosen = search["value"]
    trials = search["trials"].values()
    best_scores = {trial["score"] for trial in trials if trial["value"] == chosen}
    others = [trial["value"] for trial in trials if trial["score"] not in best_scores]
    return min(others, default=chosen) < chosen < max(others, default=chosen)


def fixed_values(paper: Paper) -> dict[str, float]:
    """Return the result of each finished tuning, by the label of its first row."""
    return {row: search["value"] for row, search in searches(paper).items() if "value" in search}


def settings_by_row(paper: Paper, scale: str) -> dict[str, Settings]:
    """Return the tuned setting of each row that has one, or else its starting value."""
    if scale not in paper.scales:
        return {}
    fixed = fixed_values(paper)
    return {
        row: {tuning.key: fixed.get(tuning.rows[0], tuning.start)}
        for tuning in paper.scales[scale].tunings
        for row in tuning.rows
    }
