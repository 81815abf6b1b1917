"""The changed settings of each run in the HTML report, and the command that repeats it."""

from __future__ import annotations

import json
from typing import Any

import pandas as pd

from fedscale.config import repeating
from fedscale.config.repeating import CustomComponent, Customs
from fedscale.core.keys import fill_added_settings
from fedscale.core.nested import leaves
from fedscale.report.html.values import is_missing, setting_value
from fedscale.store.history.commands import COMMANDS
from fedscale.store.history.versions import USES
from fedscale.store.io import files


def commands_data(place: files.Place, runs: pd.DataFrame) -> dict[str, dict[str, Any]]:
    """Return the fields `changed`, which holds the defaults, and `command`, by run ID."""
    customs = _custom_components(place)
    fields = {}
    stored = runs.reindex(columns=["run_id", "config", "threads"])
    for run_id, config, threads in stored.itertuples(index=False):
        settings = dict(leaves(fill_added_settings(json.loads(config))))
        changed = repeating.changed_settings(settings, customs)
        num_threads = 0 if is_missing(threads) else int(threads)
        fields[run_id] = {
            "changed": {key: setting_value(default) for key, default in changed.items()},
            "command": repeating.command(run_id, settings, changed, customs, num_threads),
        }
    return fields


def _custom_components(place: files.Place) -> Customs:
    commands = COMMANDS.read(place)
    sources = {code: source for command in commands for code, source in command.sources.items()}
    components = {}
    for use in USES.read(place):
        source = sources.get(use.version.code)
        reference = source.reference if source else ""
        components[use.version.code] = CustomComponent(reference, use.defaults)
    return components
