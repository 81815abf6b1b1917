"""Give each client's personal model its own buffers, such as BatchNorm running statistics.

Methods such as Ditto train and evaluate a personal model in addition to the shared one. The shared
model's running statistics would not match the personal model's activations.

After training, `personal_buffers` stores the personal model's buffers under the name prefix
`PERSONAL`, and `current_buffers` reads them back. All of the clients' tensors are in a `Payload`, a
dict of tensors with one row per client. In its names, `sent.` marks state that is sent, and `kept.`
marks state that stays on the client. With Ditto, it holds for example:

                     parameter             buffer
    shared model:    bn.weight             sent.buffers.bn.running_mean
    personal model:  kept.own.bn.weight    kept.<personal>.sent.buffers.bn.running_mean
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from fedscale.local.cohort import Fit
from fedscale.payload import BUFFERS, KEPT, Payload, per_client

PERSONAL = f"{KEPT}<personal>"
TRAINED = f"{PERSONAL}.trained"
"""Name of a tensor with one value per client, which is 1 if its personal model has trained."""


def is_personal(params: Mapping[str, Tensor], entries: Mapping[str, Tensor]) -> bool:
    """Return whether `params` belong to a personal model (as in Ditto), not the shared model.

    `entries` holds the clients' tensors by name. A model is personal if its tensors, apart from the
    classifier head, appear there only with the prefix `kept.`, which marks state that is not sent.
    """
    # `params` has plain names such as "bn.weight" for either model, so its names reveal nothing.
    # Instead, each tensor object is looked up in `entries`. If `params["bn.weight"]` is the object
    # `entries["kept.own.bn.weight"]`, for example, then its stored name is "kept.own.bn.weight".
    body_ids = {id(value) for name, value in params.items() if not name.startswith("head.")}
    stored_names = [name for name, value in entries.items() if id(value) in body_ids]
    return bool(stored_names) and all(name.startswith(KEPT) for name in stored_names)


def current_buffers(payload: Payload) -> Payload:
    """Return the buffers, such as BatchNorm statistics, of each client's personal model.

    A client that has not yet trained its personal model gets the shared model's buffers.
    """
    buffers = Payload()
    if TRAINED not in payload:  # No personal buffers exist, so none replace the shared ones.
        return buffers
    # `inside` selects the names with the prefix `PERSONAL` and removes that prefix, and `only`
    # keeps those that start with "sent.buffers". `payload[name]` is thus the shared model's buffer.
    for name, personal in payload.inside(PERSONAL).only(BUFFERS).items():
        # `per_client` reshapes (clients,) to (clients, 1, …, 1) to broadcast against the buffer.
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
        fits: the result of each training loop (`clients.fit`) that the `train` hook ran, in order.
        returned: the tensors that the `train` hook returned, which will be stored in the payload.
        personalizes: whether the local update evaluates a personal model.
    """
    buffers = Payload()
    for fit in fits:  # A later loop overwrites the buffers from an earlier loop of the same model.
        if not fit.buffers:
            continue
        # `fit.start` and `fit.params` are the parameters before and after the loop. The loop has
        # trained the personal model if it started from that model, or if its result becomes it.
        trained_personal_model = personalizes and (
            is_personal(fit.start, payload) or is_personal(fit.params, returned)
        )
        if trained_personal_model:
            device = next(iter(fit.buffers.values())).device
            buffers |= fit.buffers.under(PERSONAL)  # `under` adds the prefix to every name.
            buffers[TRAINED] = (fit.steps > 0).to(device).float()  # `steps` has a count per client.
        else:
            buffers |= fit.buffers
    return buffers
