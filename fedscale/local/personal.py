"""Give each client's personal model its own buffers, such as BatchNorm running statistics.

Methods such as Ditto train and evaluate a personal model in addition to the shared one. The shared
model's running statistics would not match the personal model's activations.

After local training, `personal_buffers` decides for each training loop which of the two models it
has trained, and names its buffers accordingly. `current_buffers` later reads the personal ones.
Both work on a `Payload`, which is a dict of the clients' tensors with one row per client.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from fedscale.core.payload import BUFFERS, KEPT, Payload, per_client
from fedscale.local.cohort import Fit

PERSONAL = f"{KEPT}<personal>"
"""The name prefix of a personal model's buffers. `KEPT` ("kept.") marks state that is never sent.

The prefix is put before the whole name of the shared model's buffer. For example, the counterpart
of "sent.buffers.bn.running_mean" is "kept.<personal>.sent.buffers.bn.running_mean".
"""
TRAINED = f"{PERSONAL}.trained"
"""Name of a tensor with one value per client, which is 1 if its personal model has trained."""


def is_personal(params: Mapping[str, Tensor], entries: Mapping[str, Tensor]) -> bool:
    """Return whether `params` belong to a personal model (as in Ditto), not the shared model.

    `params` has plain names such as "bn.weight" for either model, so its names reveal nothing. The
    test therefore looks for the same tensor objects in `entries`, the clients' tensors. Ditto, for
    example, stores the shared weight there as "bn.weight" and the personal one as
    "kept.own.bn.weight". The model is personal if it is found only under names with "kept.".
    """
    # Only the body decides, so a shared body with a personal classifier head counts as shared, and
    # a personal body with a shared head counts as personal.
    body_ids = {id(value) for name, value in params.items() if not name.startswith("head.")}
    stored_names = [name for name, value in entries.items() if id(value) in body_ids]
    return bool(stored_names) and all(name.startswith(KEPT) for name in stored_names)


def current_buffers(payload: Payload) -> Payload:
    """Return the buffers that replace the shared ones when the clients' personal models run.

    The result has the names of the shared buffers. It is empty if no personal buffers are stored.
    """
    buffers = Payload()
    if TRAINED not in payload:
        return buffers
    # `inside` selects the entries with the prefix `PERSONAL`, and removes that prefix. `only` then
    # keeps the buffers, whose names start with `BUFFERS`, and so leaves out the flag `TRAINED`.
    stored_buffers = payload.inside(PERSONAL).only(BUFFERS)
    for name, personal in stored_buffers.items():
        shared = payload[name]
        # `per_client` reshapes (clients,) to (clients, 1, …, 1) to broadcast against the buffer.
        has_trained = torch.as_tensor(per_client(payload[TRAINED], personal)) > 0
        # A client that has not yet trained its personal model uses the shared model's buffer.
        buffers[name] = torch.where(has_trained, personal, shared)
    return buffers


def _has_trained_personal_model(fit: Fit, payload: Payload, returned: Mapping[str, Tensor]) -> bool:
    """Return whether the training loop `fit` has trained the personal model.

    `payload` has the clients' tensors from before the `train` hook, and `returned` its result.
    """
    # The loop may have started from the stored personal model, as in Ditto.
    if is_personal(fit.start, payload):
        return True
    # Otherwise, the loop counts only if the hook has returned its result as the new personal model.
    return is_personal(fit.params, returned)


def personal_buffers(
    payload: Payload, fits: Sequence[Fit], returned: Mapping[str, Tensor], personalizes: bool
) -> Payload:
    """Return the buffers of both the shared and the personal model after local training.

    Each model gets the buffers from the last training loop that has trained it.

    Args:
        payload: the clients' parameters and state before training.
        fits: the result of each training loop (`clients.fit`) that the `train` hook ran, in order.
        returned: the tensors that the `train` hook returned, which will be stored in the payload.
        personalizes: whether the method has a personal model, which it evaluates.
    """
    buffers = Payload()
    for fit in fits:
        if not fit.buffers:
            continue
        if personalizes and _has_trained_personal_model(fit, payload, returned):
            device = next(iter(fit.buffers.values())).device
            buffers |= fit.buffers.under(PERSONAL)  # `under` adds the prefix to every name.
            buffers[TRAINED] = (fit.steps > 0).to(device).float()  # `steps` has a count per client.
        else:
            buffers |= fit.buffers
    return buffers
