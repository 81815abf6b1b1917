"""Gradients of custom losses, which may use the outputs of reference models such as a teacher.

The `Learner` runs the model, and returns `Outputs`: logits and features. A `Payload` is a dict of
tensors with a row per client. `under(prefix)` adds a name prefix, `inside(prefix)` selects by it
and removes it, and `at` selects clients. A pass computes the outputs of several clients at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from fedscale.models import passes
from fedscale.models.learner import Learner
from fedscale.models.passes import CLIENTS_PER_PASS, group_adjacent_batches
from fedscale.payload import DRAWS, KEPT, Outputs, Payload

Loss = Callable[..., Tensor]
"""A custom loss: (outputs, labels (n,), **outputs of reference models) → per-sample losses (n,)."""

MODELS = f"{KEPT}models"
"""Prefix under which the payload stores reference models during local training."""


@dataclass(frozen=True)
class CustomLoss:
    """A user-defined training loss, and any extra models (e.g. a teacher) whose outputs it uses."""

    function: Loss
    models: Mapping[str, Payload]

    def beside(self) -> Payload:
        """Return the tensors of all reference models, such as a teacher, in one flat dict.

        The tensor names of the model NAME get the prefix `kept.models.NAME.`.
        """
        entries = Payload()
        for name, model in self.models.items():
            entries |= model.under(f"{MODELS}.{name}")
        return entries


def gradients(
    learner: Learner,
    loss: CustomLoss,
    payload: Payload,
    inputs: Tensor,
    labels: Tensor,
    counts: Sequence[int],
) -> tuple[Payload, Tensor]:
    """Return each client's gradients and mean loss for one mini-batch with a user-defined loss.

    Args:
        learner: runs the models.
        loss: the custom loss; each call receives one client's mini-batch.
        payload: the clients' state, including the reference models.
        inputs, labels: the clients' mini-batches, concatenated.
        counts: the size of each client's mini-batch.

    Raises:
        ValueError: the loss does not return one value per sample.
    """
    trained = payload.trained
    references = {name: payload.inside(f"{MODELS}.{name}") for name in loss.models}
    grads = Payload({name: torch.zeros_like(value) for name, value in trained.items()})
    losses = torch.zeros(len(counts), device=labels.device)
    clients_per_pass = CLIENTS_PER_PASS
    if isinstance(learner, Learner):  # A custom learner need not have this base class.
        clients_per_pass = learner.clients_per_pass(len(counts), inputs[: max(counts)])

    def forward_passes() -> Iterator[tuple[slice, Payload, Tensor]]:
        """Yield groups of clients with equal batch sizes, their parameters and mean losses."""
        # `group` is a slice of the clients, `rows` the slice of their samples in `inputs`, and
        # `size` the number of samples per client.
        for group, rows, size in group_adjacent_batches(counts, clients_per_pass * max(counts)):
            x = inputs[rows].unflatten(0, (-1, size))
            targets = labels[rows].split(size)
            params = Payload(
                {name: value[group].detach().requires_grad_() for name, value in trained.items()}
            )
            outputs = learner.outputs(payload.at(group) | params, x, training=True)
            with torch.no_grad():
                reference_outputs = {
                    name: _unbind(learner.outputs(model.at(group), x))
                    for name, model in references.items()
                }
            sample_losses = []
            outputs_and_targets = zip(_unbind(outputs), targets, strict=True)
            for client, (client_outputs, y) in enumerate(outputs_and_targets):
                client_references = {
                    name: values[client] for name, values in reference_outputs.items()
                }
                result = loss.function(client_outputs, y, **client_references)
                sample_losses.append(_checked(result, samples=size))
            yield group, params, torch.stack(sample_losses).mean(1)

    # `run_backward_passes` differentiates each group's losses with respect to its parameters.
    for group, group_grads, mean in passes.run_backward_passes(forward_passes(), labels.device):
        for name, grad in group_grads.items():
            grads[name][group] = grad
        losses[group] = mean
    # `DRAWS` holds each client's dropout seed.
    if DRAWS in payload:
        payload[DRAWS] += 1  # The next step gets new dropout masks.
    return grads, losses


def _unbind(outputs: Outputs) -> list[Outputs]:
    """Split outputs with a leading client axis into each client's outputs."""
    pairs = zip(outputs.logits.unbind(), outputs.features.unbind(), strict=False)
    return [Outputs(logits, features) for logits, features in pairs]


def _checked(losses: object, samples: int) -> Tensor:
    """Return the result of a custom loss, or raise a ValueError unless it is one per sample."""
    if isinstance(losses, Tensor) and losses.shape == (samples,):
        return losses
    found = tuple(losses.shape) if isinstance(losses, Tensor) else type(losses).__name__
    raise ValueError(
        f"the custom loss returns {found} for {samples} samples; return one value per sample, a "
        f"tensor of shape ({samples},), for example with reduction='none'"
    )
