"""Tell the user which of a run's settings are treated as secrets."""

from __future__ import annotations

from collections.abc import Iterable

from fedscale.config.run import RunConfig
from fedscale.core.credentials import is_secret


def secrets_note(runs: Iterable[RunConfig]) -> str:
    """Return a note that names the secret settings of the runs' custom components, or ""."""
    keys = {
        f"{part.slot}.{name}"
        for run in runs
        for part in run.own_parts
        for name, value in vars(part).items()
        if is_secret(name, value)
    }
    if not keys:
        return ""
    return (
        f"{', '.join(sorted(keys))}: treated as secret, so neither stored nor part of the run ID; "
        "rename a setting that affects the results"
    )
