"""Stores a few generated answers of each run as JSON, in the `answers` folder of its sweep."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from fedscale.records import files

FIELDS = ("prompt", "reference", "answer")


def write_answers(root: str, sweep: str, run_id: str, reports: Sequence[dict[str, Any]]) -> None:
    """Save the first evaluated client's answers from the workers' reports, if there are any."""
    chunks = (chunk for report in reports for chunk in report["chunks"])
    if answers := next(chunks, {}).get("answers"):
        content = json.dumps(answers, ensure_ascii=False, indent=1).encode()
        files.write_bytes(files.join(root, sweep, "answers"), f"{run_id}.json", content)


def read_answers(folder: files.Place, run_id: str) -> list[list[str]]:
    """Return the `FIELDS` of a run's saved answers, or [] if they are missing or damaged."""
    content = files.read_bytes(files.join(folder, "answers"), f"{run_id}.json")
    try:
        return [[str(row[name]) for name in FIELDS] for row in json.loads(content or b"[]")]
    except (ValueError, LookupError, TypeError):
        return []
