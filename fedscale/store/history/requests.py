"""Derive from a sweep's commands which of its runs the user has asked for last."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from fedscale.store.history.commands import Command


def last_requests(commands: Sequence[Command]) -> dict[str, str]:
    """Return the time of the last command that has trained or reused each run, by run ID."""
    return {run_id: command.time for command in commands for run_id in command.run_ids}


def with_other_rounds(commands: Sequence[Command], stored_ids: Collection[str]) -> set[str]:
    """Return the runs whose configuration was last requested with another number of rounds.

    A command has no effect while none of its runs is stored, so a failed start empties no table.
    """
    is_left_out: dict[str, bool] = {}
    for command in commands:
        if command.request and any(run_id in stored_ids for run_id in command.run_ids):
            is_left_out |= command.request.other_rounds
        is_left_out |= dict.fromkeys(command.run_ids, False)
    return {run_id for run_id in stored_ids if is_left_out.get(run_id)}
