"""Give a command that states no seeds those of the sweep that it joins."""

from __future__ import annotations

from collections.abc import Collection

from fedscale.store import current
from fedscale.store.history.commands import COMMANDS, Command
from fedscale.store.parquet import reading
from fedscale.store.run_ids import seed_of
from fedscale.sweep.planning.request import Request


def of_sweep(folder: str, request: Request, methods: Collection[str]) -> tuple[int, ...]:
    """Return the seeds of the commands behind the folder's table, or else the request's own.

    A trial of the same methods with only some of the default seeds does not limit the real sweep.
    """
    if not reading.is_sweep(folder):
        return request.seeds
    runs = current.StoredSweep(folder).in_tables.reindex(columns=["run_id", "method", "scale"])
    runs = runs[runs["scale"] == request.scale]
    method_of = dict(zip(runs["run_id"], runs["method"], strict=True))
    seeds: set[int] = set()
    tried_methods: set[str] = set()
    for command in COMMANDS.read(folder):
        shown_ids = method_of.keys() & command.run_ids
        if shown_ids:
            seeds |= _first_seeds(command, request)
        if command.request is None or command.request.states_seeds:
            tried_methods.update(method_of[run_id] for run_id in shown_ids)
    was_trial = seeds < set(request.seeds) and tried_methods.issuperset(methods)
    return tuple(sorted(seeds)) if seeds and not was_trial else request.seeds


def _first_seeds(command: Command, request: Request) -> set[int]:
    if command.request:
        return set(command.request.seeds)
    if request.until is not None:  # The run IDs may include seeds that `--until` has added.
        return set()
    return {seed for seed in map(seed_of, command.run_ids) if seed is not None}
