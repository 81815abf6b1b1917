"""Store a few of a language model's generated answers per run, as JSON in the sweep's folder."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from fedscale.store.io import files
from fedscale.store.parquet.listing import with_attempt

FIELDS = ("prompt", "reference", "answer")
"""The keys of one stored answer."""


def write_answers(
    root: str, sweep: str, run_id: str, reports: Sequence[dict[str, Any]], attempt: str = ""
) -> None:
    """Save the text that the first evaluated client's language model generated, if any, as JSON."""
    # Each worker sends one evaluation report, which has a chunk for each group of its clients. A
    # chunk's "answers" is None unless the task generates text.
    chunks = (chunk for report in reports for chunk in report["chunks"])
    if answers := next((chunk.get("answers") for chunk in chunks), None):
        content = json.dumps(answers, ensure_ascii=False, indent=1).encode()
        name = f"{with_attempt(run_id, attempt)}.json"
        files.write_bytes(files.join(root, sweep, "answers"), name, content)


def read_answers(folder: files.Place, run_id: str) -> list[list[str]]:
    """Return a run's saved text generations as [prompt, reference answer, model answer] lists.

    They are those of the latest attempt. The result is empty if the file is missing or damaged.
    """
    place = files.join(folder, "answers")
    names = (entry.base_name for entry in files.list_folder(*files.locate(place)))
    of_attempts = (name for name in names if name.startswith(f"{run_id}~"))
    content = files.read_bytes(place, max(of_attempts, default=f"{run_id}.json"))
    try:
        return [[str(row[name]) for name in FIELDS] for row in json.loads(content or b"[]")]
    except ValueError, LookupError, TypeError:
        return []
