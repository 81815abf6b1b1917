"""Warn if a hook uses Opacus in a way that gives less privacy than its results suggest.

An Opacus optimizer gives each of its parameters the attribute `summed_grad`. It is None until the
optimizer has clipped a batch's gradients, which it does just before the wrapped optimizer steps.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator

from torch import Tensor, nn

from fedscale.algorithms.runtime.activity import Activity

NO_PRIVATE_STEP = (
    "the model was trained without a step of its Opacus optimizer, so it got no clipping or "
    "noise; call that optimizer's step() in your own loop instead of client.train(), or use a "
    "built-in method with privacy.name=dp_sgd"
)
_BUDGET_NAME = re.compile(r"epsilon|ε|(^|_)eps($|_)", re.IGNORECASE)


def wrapped_by_opacus(parameters: Iterable[Tensor]) -> list[Tensor]:
    """Return those of `parameters` that belong to an Opacus optimizer."""
    if "opacus" not in sys.modules:
        return []
    return [parameter for parameter in parameters if "summed_grad" in vars(parameter)]


def record_step(activity: Activity, parameters: Iterable[Tensor]) -> None:
    """Record whether an optimizer's step on `parameters` has passed through Opacus."""
    for parameter in wrapped_by_opacus(parameters):
        if vars(parameter)["summed_grad"] is not None:
            activity.has_opacus_step = True
        elif parameter.grad is not None:
            activity.has_bypassed_opacus = True


def opacus_warnings(activity: Activity, model: object) -> Iterator[str]:
    """Yield the warnings about a finished call of a hook; `model` is its module, if it has one."""
    is_wrapped = isinstance(model, nn.Module) and wrapped_by_opacus(model.parameters())
    never_stepped = is_wrapped and activity.meter.passes and not activity.has_opacus_step
    if never_stepped or activity.has_bypassed_opacus:
        yield NO_PRIVATE_STEP
    if not activity.has_opacus_step or "privacy_epsilon" in activity.logs:
        return
    for name in filter(_BUDGET_NAME.search, activity.logs):
        yield (
            f"the column {name} is a mean over clients, which understates the privacy budget; log "
            "it as privacy_epsilon to get the largest value"
        )
