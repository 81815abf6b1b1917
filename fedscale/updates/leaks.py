"""Refuse clients' messages that would release data without clipping and noise.

`Privacy` calls these checks with the names of the tensors that clients send, and passes itself as
`privacy`, the component that the errors name.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fedscale.core.part import ConfigError, Part, RunSettings, Step, has_custom_hook
from fedscale.core.payload import BUFFERS
from fedscale.updates.transform import Outgoing, parameters, statistics


def require_protected_message(
    privacy: Part, run: RunSettings, sent: Sequence[str], also_protected: Sequence[str]
) -> None:
    """Raise a ConfigError if a tensor named in `sent` would bypass clipping and noise.

    Privacy covers the trained parameters, the feature statistics of a closed-form classifier, and
    the tensors in `also_protected`.
    """
    covered = [*parameters(sent), *also_protected]
    if run.head.from_statistics:
        covered += statistics(sent)
    if leaks := [name for name in sent if name not in covered]:
        remedy = "keep it on the client by naming it kept.* instead of sent.*"
        if leaks[0].startswith(BUFFERS):
            remedy = "keep BatchNorm local with merge.name=fedbn, or use a model without buffers"
        raise ConfigError(
            f"{privacy.as_setting}: {leaks[0]} would leave the clients unprotected, because "
            f"differential privacy does not clip this tensor or add noise to it; {remedy}"
        )


def require_fixed_personalized_layers(privacy: Part, outgoing: Outgoing) -> None:
    """Raise a ConfigError if the layers that stay on the clients differ from round 1's.

    A component chooses these layers in its `not_sent` hook.
    """
    run: Any = outgoing.clients.run
    step = outgoing.clients.step
    if not any(has_custom_hook(part, "not_sent") for part in run.parts):
        return
    # `first_step` is a plan with this round's aggregation weights and active clients, but with
    # the round number 1. `mixing` and `cohort` are the sparse forms of `weights` and `active`.
    first_step = Step(round=1, weights=step.mixing, active=step.cohort)
    # `sent_in` returns the names of the tensors that the clients would send under a plan.
    sent_in_first_round = parameters(outgoing.sent_in(first_step))
    if sent_in_first_round != parameters(outgoing.sent):
        raise ConfigError(
            f"{privacy.as_setting}: the set of personalized layers returned by not_sent "
            "changes between rounds, so a layer trained without clipping or noise could "
            "be sent later; keep the same layers local in every round"
        )
