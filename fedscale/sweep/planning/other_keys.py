"""Explain why a private sweep does not reuse its stored runs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fedscale.config.run import RunConfig, run_id_of
from fedscale.core import privacy_key
from fedscale.core.containers.mappings import without

if TYPE_CHECKING:
    import pandas as pd

_KEY_HASH = "privacy.sha256"


def describe_other_keys(planned: Sequence[RunConfig], stored: pd.DataFrame) -> list[str]:
    """Return a note if planned runs are stored only with noise from another key or the seed."""
    if _KEY_HASH not in stored:
        return []
    stored_ids = set(stored["run_id"])
    stored_hashes = set(stored[_KEY_HASH].dropna())
    other_key = seeded = 0
    for run in planned:
        if not (run.privacy and run.privacy.sha256) or run.run_id in stored_ids:
            continue
        content = run.content()
        if any(run_id_of(content | {_KEY_HASH: each}) in stored_ids for each in stored_hashes):
            other_key += 1
        elif run_id_of(without(content, _KEY_HASH)) in stored_ids:
            seeded += 1
    notes = []
    if other_key:
        notes.append(
            f"{other_key} stored run(s) used another privacy key, and are trained again; to reuse "
            f"or resume them, set {privacy_key.VARIABLE} to that key"
        )
    if seeded:
        notes.append(
            f"{seeded} stored run(s) have noise that anyone can reproduce, and are trained again "
            "with your privacy key; if the data is public, privacy.randomness=seed reuses them"
        )
    return notes
