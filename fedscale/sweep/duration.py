"""How long a sweep will take: from runs that are recorded, else from two rounds made now."""

from __future__ import annotations

import math
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from fedscale.config import ConfigError, RunConfig, preset
from fedscale.part import writes
from fedscale.placement import local, sessions
from fedscale.records import reading
from fedscale.records.loading import Split
from fedscale.sweep import downloads

if TYPE_CHECKING:
    from fedscale.sweep.plan import Plan

BUDGET, FIRST = 8.0, 24.0
"""Seconds that trying rounds may take, once the libraries are loaded; until there is one result."""
EARLIER = "from earlier runs"
STEP, LOOK = 0.045, 0.025
"""Seconds of a core for a picture at the scale `pretrained`: trained on once, or only looked at."""
LONGER = 1.6
"""Runs beside each other wait for memory and disk: one alone is so much faster at most."""


def preview(plan: Plan) -> list[str]:
    """Return what is there already, what would be downloaded and how long the rest will take."""
    where = plan.request.results, plan.sweep.name
    done = frozenset() if plan.request.fresh else reading.completed(*where)
    left = [config for config, _ in plan.grid if config.run_id not in done]
    lines = [f"{len(plan.grid) - len(left)} of the runs are there already"]
    if missing := downloads.pending(left or plan.every):
        return [*lines, *missing, *_measured(plan, left)]
    if not left and not plan.space:
        return [*lines, "nothing is left to run"]
    examples = _examples(plan, left)
    seconds = _recorded(plan, {*examples})
    is_known = seconds.keys() >= examples.keys()
    if not is_known and (measured := _measured(plan, left)):
        return [*lines, *measured]
    why = ""
    if not is_known and plan.address == "local":
        why = _try(examples, seconds)
    if not seconds:
        return [*lines, f"how long it takes is not known{why}"]
    return [
        *lines,
        _takes(plan, left, seconds, EARLIER if is_known else "from two rounds tried now"),
    ]


def expected(plan: Plan) -> list[str]:
    """Return how long the runs of a plan's grid will take, where records of such runs say it."""
    examples = _examples(plan, [config for config, _ in plan.grid])
    seconds = _recorded(plan, {*examples}) if examples and not plan.seeds else {}
    if not seconds or examples.keys() - seconds.keys():
        return _measured(plan, [config for config, _ in plan.grid])
    return [_takes(plan, [config for config, _ in plan.grid], seconds, EARLIER)]


def _measured(plan: Plan, left: Sequence[RunConfig]) -> list[str]:
    """Return how long runs take at a scale whose minutes are known."""
    examples = _examples(plan, left)
    seconds = {
        kind: STEP * _work(run) if run.prompts.held else LOOK * run.data.train_size
        for kind, run in examples.items()
        if run.scale == "pretrained"
        and run.prompts
        and run.backbone == preset(run.method, run.scale).backbone
    }
    if not seconds or len(seconds) < len(examples) or plan.seeds:
        return []
    return [_takes(plan, left, seconds, "as measured on an AMD EPYC")]


def _work(run: RunConfig) -> int:
    """Return how many pictures the clients of a run take gradients of, in all rounds."""
    local = run.local
    each = local.steps * local.batch_size * run.data.clients or local.epochs * run.data.train_size
    return run.rounds * each * (2 if writes(run.optimizer, "perturb") else 1)


def _examples(plan: Plan, left: Sequence[RunConfig]) -> dict[str, RunConfig]:
    """Return a run of each kind that is still to be made."""
    return {_kind(config): config for config in [*left, *(plan.every if plan.space else [])]}


def _takes(plan: Plan, left: Sequence[RunConfig], seconds: dict[str, float], source: str) -> str:
    """Say how long runs take, given the seconds of one of each kind, or of some kinds."""
    kinds = Counter(_kind(config) for config in left)
    if plan.space:  # its points are like its examples
        only_searched = _examples(plan, left).keys() - kinds.keys()
        kinds.update({kind: plan.searched / len(only_searched) for kind in only_searched})
    usual = sum(seconds.values()) / len(seconds)
    workers = max(1, len(plan.widest.blocks()) if plan.widest.uses_ray else 1)
    cpus = sessions.cpu_count() if plan.address == "local" else workers * plan.base.cpus
    beside = max(1, int(cpus // (workers * plan.base.cpus)))
    durations = [
        seconds.get(kind, usual) for kind, count in kinds.items() for _ in range(round(count))
    ]
    total = max(sum(durations) / min(beside, len(durations) or 1), max(durations, default=0.0))
    high = total * (1.2 if source == EARLIER else LONGER)
    return f"takes {_span(total, high)}, {beside} runs at a time ({source})"


def _kind(config: RunConfig) -> str:
    """Return what runs that cost the same have in common: all but the seed."""
    return Split.of(config.json_text()).settings


def _recorded(plan: Plan, kinds: set[str]) -> dict[str, float]:
    """Return the mean seconds of recorded runs, for each kind that has some."""
    runs = plan.recorded()
    runs = runs[runs["status"] == "completed"]
    durations: dict[str, list[float]] = {}
    for config, seconds in zip(runs["config"], runs["seconds"], strict=True):
        kind = Split.of(config).settings
        if kind in kinds and seconds == seconds:
            durations.setdefault(kind, []).append(float(seconds))
    return {kind: sum(measured) / len(measured) for kind, measured in durations.items()}


def _try(examples: dict[str, RunConfig], seconds: dict[str, float]) -> str:
    """Make two rounds of as many kinds as there is time for; return why none could be made."""
    if not BUDGET:
        return ""
    from fedscale.engine import api, pools

    pools.load()
    why, start = "", time.monotonic()
    for kind, config in examples.items():
        until = start + (BUDGET if seconds else FIRST)
        if kind in seconds or time.monotonic() > until:
            continue
        try:
            offline = local.variable("HF_HUB_OFFLINE", "1")  # trying must download nothing
            with offline, _at_most(until - time.monotonic()):
                seconds[kind] = _cost(api, config)
        except Exception as error:  # the sweep itself says it where it matters
            is_over = time.monotonic() > until
            text = f"a round takes longer than {FIRST:g} seconds" if is_over else str(error)
            why = f": {' '.join(text.split())}"
    return why


def _cost(api: Any, config: RunConfig) -> float:
    """Return the seconds of a run, from its first rounds."""
    times: list[tuple[float, float]] = []

    def measured(row: dict[str, Any]) -> None:
        times.append((time.monotonic(), row["measure_seconds"] or 0.0))

    start = time.monotonic()
    short = {"eval_every": 1, "workers": 0, "cpus_per_worker": config.cpus}
    try:
        tried = config.replace({**short, "rounds": min(2, config.rounds)}, [])
    except ConfigError:
        tried = config.replace(short, [])
    try:
        api.run(tried, address="local", on_measure=measured)
    except Exception:
        if not times:  # else the time was over
            raise
    if len(times) < 2:
        if times and tried.total_steps > 1:
            return config.total_steps * (times[0][0] - start)
        return time.monotonic() - start
    (before, _), (after, measuring) = times[-2:]
    setup = max(0.0, times[0][0] - start - (after - before))
    rounds = config.total_steps
    scored = math.ceil(rounds / max(1, config.eval_every))
    return setup + rounds * max(0.0, after - before - measuring) + scored * measuring


@contextmanager
def _at_most(seconds: float) -> Iterator[None]:
    """End what goes on inside after some time, in the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def over(*_: Any) -> None:
        raise TimeoutError

    before = signal.signal(signal.SIGALRM, over)
    signal.setitimer(signal.ITIMER_REAL, max(seconds, 1e-3))
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def _span(low: float, high: float) -> str:
    """Write a range of time as people say it: 3 to 5 minutes."""
    size, unit = next(
        (size, unit)
        for size, unit in ((86400, "days"), (3600, "hours"), (60, "minutes"), (1, "seconds"))
        if high >= 1.5 * size or unit == "seconds"
    )
    first, last = (max(1, math.ceil(each / size - 0.25)) for each in (low, high))
    unit = unit.removesuffix("s") if last == 1 else unit
    return f"about {last} {unit}" if first == last else f"{first} to {last} {unit}"
