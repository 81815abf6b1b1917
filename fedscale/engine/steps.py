"""The steps of a run, as its regime yields them, checked one by one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np

from fedscale.config import RunConfig
from fedscale.engine.errors import ClientFailed, reason
from fedscale.graphs.topology import NotConnected
from fedscale.part import Step
from fedscale.payload import Facts


@contextmanager
def regime_asked(run: RunConfig, when: str) -> Iterator[None]:
    """Say of an error of the regime when it was, and where in its code.

    Raises:
        ClientFailed: something but a missing connection was raised inside.
    """
    try:
        yield
    except NotConnected:
        raise
    except Exception as error:
        text = reason(error)
        raise ClientFailed(f"{when}, {run.regime.as_setting}: {text}") from error


def steps(
    run: RunConfig, facts: Facts, start: int, look: Callable[[], Facts] | None = None
) -> Iterator[Step]:
    """Yield the steps start … total.

    Args:
        run, facts, start: as of `Regime.steps`.
        look: returns facts of what clients hold now; asked before every step.

    Raises:
        ClientFailed: the regime raised, or yielded what is no step of this run.
        NotConnected: a round's graph cannot be drawn connected.
    """
    name, total = run.regime.as_setting, run.total_steps
    stream: Iterator[Step] = iter(())
    described = not run.head.from_statistics or start > 1
    known = dict(facts)
    for round in range(start, total + 1):
        if look is not None:
            known |= look()
        with regime_asked(run, f"round {round}"):
            stream = run.regime.steps(run, known, start) if round == start else stream
            step = next(stream, None)
        step = step.replace() if isinstance(step, Step) else step  # Drop cached sparse views.
        if fault := _fault(step, round, run.data.clients, run.regime.columns):
            raise ClientFailed(f"round {round}, {name}: steps yielded {fault}")
        assert step is not None
        step = step.replace(weights=step.mixing, active=step.cohort)
        if step.measure is None:
            due = round % run.eval_every == 0 or round == total
            step = step.replace(measure=due)
        elif round == total and not step.measure:
            raise ClientFailed(f"round {round}, {name}: the last step must be measured")
        described = described or step.describe
        if step.measure and not described:
            raise ClientFailed(
                f"round {round}, {name}: {run.head.as_setting} needs statistics before it is "
                "measured: yield a step with describe=True"
            )
        yield step if run.trains else step.replace(train=False)


def _fault(step: object, round: int, clients: int, columns: tuple[str, ...]) -> str:
    """Say what is wrong with a step, or ""."""
    if step is None:
        return "nothing; it must yield as many steps as `total` returns"
    if not isinstance(step, Step):
        return f"{type(step).__name__}, not a Step"
    if step.round != round:
        return f"round {step.round}; rounds follow each other from `start`"
    if odd := sorted({*step.notes} - {*columns}):
        return f"notes {odd[0]!r}, which is not among the columns {columns}"
    shape, active = np.shape(vars(step)["weights"]), vars(step)["active"]
    if shape not in ((clients, clients), (clients,)):
        return f"weights {shape}, not ({clients}, {clients})"
    active = active if hasattr(active, "toarray") else np.asarray(active)
    if active.shape != (clients,) or active.dtype != bool:
        return f"active {active.dtype} {active.shape}, not bool ({clients},)"
    sums = step.mixing.row_sums()
    errors = np.nan_to_num(np.abs(sums - 1), nan=np.inf)
    if errors.max() > 1e-6:
        return f"weights whose row {errors.argmax()} sums to {sums[errors.argmax()]:g}, not to 1"
    degrees = step.mixing.out_degrees
    inactive = degrees.ids[(degrees.values > 0) & ~step.cohort.at(degrees.ids)]
    return f"a weight on client {inactive[0]}, which is not active" if len(inactive) else ""
