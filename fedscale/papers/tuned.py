"""Store the races with which `python -m tools.manual.reproductions tune` tunes a scale."""

from __future__ import annotations

import json
import os
import tempfile
from pathlib import Path
from typing import TypedDict

from fedscale.papers.declaration import Paper, Settings

FILE = Path(__file__).with_name("cpu_tuning.json")
RATES = ("local.lr", "local.prompt_lr")
_DISTINCT = 1.5
"""A rate within this factor of the chosen one does not count as another rate."""


class Trial(TypedDict):
    """A validation run. Its score is None if it diverged."""

    values: dict[str, float]
    score: float | None


class Search(TypedDict):
    """A finished race."""

    chosen: dict[str, float]
    run_id: str
    """The ID of the winner's run with the first test seed, which identifies all other settings."""
    trials: list[Trial]


def searches(paper: Paper) -> dict[str, Search]:
    """Return each finished race, by the label of its first row."""
    by_paper: dict[str, dict[str, Search]] = json.loads(FILE.read_text("utf-8"))
    return by_paper.get(paper.name, {})


def store(paper: Paper, row: str, search: Search) -> None:
    """Replace one search. Other processes may be tuning other rows."""
    from filelock import FileLock

    from fedscale.store.io import files

    with FileLock(Path(tempfile.gettempdir(), f"fedscale-tuning-{os.getuid()}.lock")):
        by_paper = json.loads(FILE.read_text("utf-8"))
        by_paper.setdefault(paper.name, {})[row] = search
        text = json.dumps(by_paper, indent=1, sort_keys=True)
        files.write_bytes(str(FILE.parent), FILE.name, f"{text}\n".encode())


def is_bracketed(search: Search) -> bool:
    """Return whether each chosen rate has a worse trial with a lower and one with a higher rate."""
    chosen = search["chosen"]
    trials = search["trials"]
    score = next(trial["score"] or 0 for trial in trials if trial["values"] == chosen)
    worse = [trial["values"] for trial in trials if (trial["score"] or 0) < score]
    for key in chosen.keys() & RATES:
        ratios = [values[key] / chosen[key] for values in worse]
        if min(ratios, default=1) > 1 / _DISTINCT or max(ratios) < _DISTINCT:
            return False
    return True


def settings_by_row(paper: Paper, scale: str) -> dict[str, Settings]:
    """Return each row's own values at a scale. An untuned row has its starting values."""
    if scale not in paper.scales:
        return dict(paper.row_settings)
    by_row = dict(paper.scales[scale].row_settings)
    finished = searches(paper)
    for tuning in paper.scales[scale].tunings:
        search = finished.get(tuning.rows[0])
        by_row |= dict.fromkeys(tuning.rows, search["chosen"] if search else tuning.start)
    return by_row
