"""Give each client's personal model its own buffers, such as BatchNorm running statistics.

Methods such as Ditto train and evaluate a personal model in addition to the shared one. The shared
model's running statistics would not match the personal model's activations.

After training, `personal_buffers` stores the personal model's buffers under the name prefix
`PERSONAL`, and `current_buffers` reads them back. A `Payload` is a dict of tensors with a row per
client. The example shows the names of one buffer; the prefix `kept.` marks state that is not sent.

    shared model:    sent.buffers.bn.running_mean
    personal model:  kept.<personal>.sent.buffers.bn.running_mean
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from fedscale.local.cohort import Fit
from fedscale.payload import BUFFERS, KEPT, Payload, per_client

PERSONAL = f"{KEPT}<personal>"
TRAINED = f"{PERSONAL}.trained"
"""(C,), non-zero for the clients whose personal buffers have been estimated."""


def is_personal(params: Mapping[str, Tensor], entries: Mapping[str, Tensor]) -> bool:
    """Return whether `params` belong to a personal model (as in Ditto), not the shared model.

    `entries` holds the clients' tensors by name. A model is personal if its tensors, apart from the
    classifier head, appear there only with the prefix `kept.`, which marks state that is not sent.
    """
    # Tensors are matched by identity, because `params` has them without their name prefix.
    body_ids = {id(value) for name, value in params.items() if not name.startswith("head.")}
    stored_names = [name for name, value in entries.items() if id(value) in body_ids]
    return bool(stored_names) and all(name.startswith(KEPT) for name in stored_names)


def current_buffers(payload: Payload) -> Payload:
    """Return the buffers, such as BatchNorm statistics, of each client's personal model.

    A client that has not yet trained its personal model gets the shared model's buffers.
    """
    buffers = Payload()
    if TRAINED not in payload:
        return buffers
    # `inside` removes the prefix `PERSONAL`, so `name` is the name of the shared model's buffer.
    for name, personal in payload.inside(PERSONAL).only(BUFFERS).items():
        # `per_client` reshapes (C,) to (C, 1, …, 1), which broadcasts against the buffer.
        has_trained = torch.as_tensor(per_client(payload[TRAINED], personal)) > 0
        buffers[name] = torch.where(has_trained, personal, payload[name])
    return buffers


def personal_buffers(
    payload: Payload, fits: Sequence[Fit], returned: Mapping[str, Tensor], personalizes: bool
) -> Payload:
    """Collect the updated buffers, such as BatchNorm statistics, after local training.

    If clients train both a shared and a personal model, each model gets the buffers from its own
    last training pass.

    Args:
        payload: the clients' parameters and state before training.
        fits: the calls of `fit`, in order.
        returned: the result of the `train` hook.
        personalizes: whether the local update evaluates a personal model.
    """
    buffers = Payload()
    for fit in fits:  # Each is the result of one training loop; later ones overwrite earlier ones.
        if not fit.buffers:
            continue
        # A loop has trained the personal model if its initial parameters (`start`) were stored as
        # that model, or if the hook has returned its final parameters (`params`) as that model.
        trained_personal_model = personalizes and (
            is_personal(fit.start, payload) or is_personal(fit.params, returned)
        )
        if trained_personal_model:
            device = next(iter(fit.buffers.values())).device
            buffers |= fit.buffers.under(PERSONAL)  # `under` adds the prefix to every name.
            buffers[TRAINED] = (fit.steps > 0).to(device).float()
        else:
            buffers |= fit.buffers
    return buffers
