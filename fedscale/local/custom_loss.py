"""Gradients of custom losses, which may use the outputs of reference models such as a teacher.

Several clients train together. Their state is a `Payload`, which is a dict of tensors whose first
axis runs over the clients. `gradients` runs the models of a few clients in one forward pass, calls
the user's loss, and backpropagates.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from fedscale.core.payload import DRAWS, KEPT, Outputs, Payload
from fedscale.models import passes
from fedscale.models.group_loss import GroupLoss
from fedscale.models.learner import Learner
from fedscale.models.passes import CLIENTS_PER_PASS, group_adjacent_batches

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

        The caller stores them in the payload beside the trained parameters. `under` prefixes their
        names, so that "head.weight" of the model "teacher" is "kept.models.teacher.head.weight".
        """
        entries = Payload()
        for name, model in self.models.items():
            entries |= model.under(f"{MODELS}.{name}")
        return entries


def gradients(
    learner: Learner,
    loss: CustomLoss | GroupLoss,
    payload: Payload,
    inputs: Tensor,
    labels: Tensor,
    counts: Sequence[int],
) -> tuple[Payload, Tensor]:
    """Return each client's gradients and mean loss for one mini-batch with a user-defined loss.

    Args:
        learner: runs the models.
        loss: the custom loss, which receives whole mini-batches.
        payload: the clients' state, including the reference models.
        inputs, labels: the clients' mini-batches, concatenated.
        counts: the size of each client's mini-batch.

    Raises:
        ValueError: the loss does not return one value per sample.
    """
    trained = payload.trained  # These are the trainable parameters, without any other state.
    grads = Payload({name: torch.zeros_like(value) for name, value in trained.items()})
    losses = torch.zeros(len(counts), device=labels.device)
    # A `Learner` chooses how many clients share a forward pass, given their number and an example
    # of the largest batch. A custom learner need not have this base class, and gets the default.
    clients_per_pass = CLIENTS_PER_PASS
    if isinstance(learner, Learner):
        clients_per_pass = learner.clients_per_pass(len(counts), inputs[: max(counts)])

    def forward_passes() -> Iterator[tuple[slice, Payload, Tensor]]:
        """Yield groups of clients with equal batch sizes, their parameters and mean losses."""
        max_samples_per_pass = clients_per_pass * max(counts)
        # Each `group` is a slice of G consecutive clients, whose samples are a slice of `inputs`.
        for group, sample_slice, batch_size in group_adjacent_batches(counts, max_samples_per_pass):
            x = inputs[sample_slice].unflatten(0, (-1, batch_size))  # (G, batch_size, …)
            y = labels[sample_slice].unflatten(0, (-1, batch_size))
            params = Payload(
                {name: value[group].detach().requires_grad_() for name, value in trained.items()}
            )
            # `at` selects the group's rows of all tensors, and `params` replaces the trainable
            # ones. The outputs are logits and features, both with the leading axes (G, batch_size).
            state = payload.at(group)
            if isinstance(loss, GroupLoss):
                logits = _training_logits(learner, state | params, x)
                yield group, params, loss.at(group)(logits, y, counts[group])
            else:
                outputs = learner.outputs(state | params, x, training=True)
                yield group, params, _mean_losses(learner, loss, state, outputs, x, y)

    # `run_backward_passes` differentiates each group's losses with respect to its parameters.
    group_results = passes.run_backward_passes(forward_passes(), labels.device)
    for group, group_grads, mean_losses in group_results:
        for name, grad in group_grads.items():
            grads[name][group] = grad
        losses[group] = mean_losses
    # The entry `DRAWS` holds each client's seed for dropout. Advancing it gives the next step new
    # dropout masks.
    if DRAWS in payload:
        payload[DRAWS] += 1
    return grads, losses


def _training_logits(learner: Learner, state: Payload, x: Tensor) -> Tensor:
    if isinstance(learner, Learner):
        return learner._training_logits(state, x)
    return learner.outputs(state, x, training=True).logits


def _mean_losses(
    learner: Learner, loss: CustomLoss, state: Payload, outputs: Outputs, x: Tensor, y: Tensor
) -> Tensor:
    """Run the reference models in `state`, and call `loss` for each client of a forward pass."""
    with torch.no_grad():
        reference_outputs = {
            name: unbind(learner.outputs(state.inside(f"{MODELS}.{name}"), x))
            for name in loss.models
        }
    sample_losses = []
    for row, (client_outputs, targets) in enumerate(zip(unbind(outputs), y, strict=True)):
        references = {name: by_client[row] for name, by_client in reference_outputs.items()}
        result = loss.function(client_outputs, targets, **references)
        sample_losses.append(checked(result, samples=len(targets)))
    return torch.stack(sample_losses).mean(1)


def unbind(outputs: Outputs) -> list[Outputs]:
    """Split outputs with a leading client axis into each client's outputs."""
    pairs = zip(outputs.logits.unbind(), outputs.features.unbind(), strict=False)
    return [Outputs(logits, features) for logits, features in pairs]


def checked(losses: object, samples: int) -> Tensor:
    """Return the result of a custom loss, or raise a ValueError unless it is one per sample."""
    if isinstance(losses, Tensor) and losses.shape == (samples,):
        return losses
    found = tuple(losses.shape) if isinstance(losses, Tensor) else type(losses).__name__
    raise ValueError(
        f"the custom loss returns {found} for {samples} samples; return one value per sample, a "
        f"tensor of shape ({samples},), for example with reduction='none'"
    )
