"""The mini-batch loop of `client.train`, and the record that it leaves.

`Client.train` chooses the optimizer and the batches. It then calls `take_steps` to train, and
`record_training` to add the work to the `Activity` of the hook's call. The engine reads that record
afterwards, for the run's results and warnings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedscale.algorithms.runtime.activity import Activity
from fedscale.algorithms.runtime.autograd_graph import leaves_of
from fedscale.algorithms.runtime.backward import trainable_parameters
from fedscale.algorithms.runtime.effort import LOSS
from fedscale.algorithms.runtime.environment import Environment
from fedscale.algorithms.runtime.opacus_use import wrapped_by_opacus
from fedscale.core.torch_internals import version_of


class TrainResult(NamedTuple):
    """The mean mini-batch loss and the number of optimizer steps of `Client.train`."""

    loss: float
    steps: int


class _PendingResult(TrainResult):
    """A `TrainResult` that stores its loss as a GPU tensor, and converts it when it is read.

    The conversion waits for the GPU, so a hook that ignores the result saves that wait.
    """

    __slots__ = ()

    def _fetched(self) -> TrainResult:
        # Unpacking `self` would call `__iter__` below, and thus this method again.
        loss, steps = tuple.__iter__(self)
        return TrainResult(float(loss), int(steps))

    @property
    def loss(self) -> float:
        return self._fetched().loss

    def __iter__(self) -> Iterator[Any]:
        return iter(self._fetched())

    def __getitem__(self, index: Any) -> Any:
        return self._fetched()[index]

    def __repr__(self) -> str:
        return repr(self._fetched())


def training_loss(environment: Environment, activity: Activity, outputs: Any, y: Tensor) -> Tensor:
    """Return a batch's mean loss under the setting `loss`, or else under the task."""
    factory = environment.models.factory
    criterion = environment.criterion
    if criterion is None:
        return factory.loss(outputs, y)
    if torch.is_grad_enabled():  # A loss that is only measured says nothing about training.
        activity.effort.applied.add(LOSS)
    return criterion(factory.logits(outputs), y)


def take_steps(
    model: nn.Module,
    loss: Callable[[nn.Module, Any, Tensor], Tensor] | None,
    optimizer: torch.optim.Optimizer,
    trained_parameters: list[Tensor],
    batches: Iterator[Any],
    *,
    environment: Environment,
    activity: Activity,
    client_attributes: Mapping[str, Any],
    counts_passes: bool,
) -> list[Tensor]:
    """Take one step per batch, and return the losses.

    Args:
        model: the module to run.
        loss: a function `loss(model, x, y)`, or None for the task's loss.
        optimizer: updates the tensors in `trained_parameters`.
        trained_parameters: the only tensors whose gradients are computed.
        batches: the `(x, y)` batches of all epochs.
        environment: has the task's loss and the way to call the model.
        activity: the record of the hook's call.
        client_attributes: `vars(client)`, which has "model" once the hook or `loss` has built it.
        counts_passes: whether to record each backward pass with the size of its batch.
    """
    factory = environment.models.factory
    losses: list[Tensor] = []

    def compute_gradients() -> Tensor:
        """Compute the gradients for `x` and `y`, the current batch of the loop below."""
        optimizer.zero_grad()
        if loss:
            batch_loss = loss(model, x, y)
        else:
            batch_loss = training_loss(environment, activity, factory.call(model, x), y)
        if not isinstance(batch_loss, Tensor) or batch_loss.numel() != 1:
            raise TypeError("the loss function must return a scalar tensor; use .mean()")
        is_first_batch = not losses
        if loss and is_first_batch and activity.checks_mistakes:
            # The client's model is not built just for this check, so `model` may stand in for it.
            client_model = client_attributes.get("model", model)
            activity.outside_parameters += _forgotten_parameters(
                batch_loss, model, client_model, trained_parameters
            )
        batch_loss.backward(inputs=trained_parameters)
        if counts_passes:
            activity.meter.count_samples(y.shape[0])
        # The losses are stacked later, and a skipped batch's `torch.zeros(1)` has another shape.
        return batch_loss.detach().squeeze() if batch_loss.ndim else batch_loss.detach()

    # SAM computes the gradients a second time, so its `step` gets `compute_gradients` as a closure.
    step_arguments = (compute_gradients,) if environment.perturbs else ()
    with torch.enable_grad():
        for x, y in batches:  # noqa: B007
            losses.append(compute_gradients())
            optimizer.step(*step_arguments)
    optimizer.zero_grad()
    return losses


def record_training(
    environment: Environment,
    activity: Activity,
    optimizer: torch.optim.Optimizer,
    trained_parameters: list[Tensor],
    losses: list[Tensor],
    partly_trained_model: nn.Module | None,
) -> TrainResult:
    """Record the followed settings, the trained weights and the mean of the steps' `losses`.

    `partly_trained_model` is the model if the hook has chosen the parameters to train, else None.
    """
    if not losses:
        return TrainResult(float("nan"), 0)
    if wrapped_by_opacus(trained_parameters):
        activity.has_bypassed_opacus = True
    # This marks the optimizer settings that the steps have followed, such as weight decay.
    environment.conditions.record_fedscale_optimizer_step(optimizer, activity.effort)

    # `count_weights` does not add up its arguments, but keeps the largest one.
    activity.meter.count_weights(sum([tensor.numel() for tensor in trained_parameters]))
    if partly_trained_model is not None:
        # A hand-written loop that updates only the head still computes the gradients of the whole
        # model, so all trainable weights count for it. To be comparable with such a loop, a call of
        # `train` for only some parameters counts all of them too.
        trainable = trainable_parameters(partly_trained_model).values()
        activity.meter.count_weights(sum(parameter.numel() for parameter in trainable))

    known = losses
    if activity.meter.has_empty_batch:  # The mean loss of an empty Poisson batch is NaN.
        known = [loss for loss in losses if not loss.isnan()]
    if not known:
        return TrainResult(float("nan"), len(losses))
    mean = activity.as_number(torch.stack(known).mean() if len(known) > 1 else known[0])
    activity.losses.append(mean)
    if isinstance(mean, Tensor):  # The loss stays on the GPU until the hook reads it.
        return _PendingResult(mean, len(losses))  # type: ignore[arg-type]
    return TrainResult(mean, len(losses))


# The remaining definitions look for a user's mistakes. They are slow, so they run only in the few
# calls of a hook that the engine marks with `activity.checks_mistakes`.

BACK_IN_TRAINING_MODE = (
    "client.train() put BatchNorm or dropout layers back in training mode; to keep them in "
    "evaluation mode, call their eval() in the loss function"
)


def layers_in_eval_mode(model: nn.Module) -> list[nn.Module]:
    """Return the BatchNorm and dropout layers in evaluation mode whose parent is training."""
    layers = (child for parent in model.modules() if parent.training for child in parent.children())
    kinds = "BatchNorm", "Dropout"
    return [
        layer for layer in layers if not layer.training and type(layer).__name__.startswith(kinds)
    ]


def _forgotten_parameters(
    loss: Tensor, model: nn.Module, client_model: nn.Module, trained_parameters: list[Tensor]
) -> list[tuple[Tensor, int]]:
    """Return the parameters in a custom `loss` that the user may have forgotten to train.

    An example is a projection head that the loss calls, but that was not passed to `train`. Each
    parameter comes with its version counter, which an update in place increases. After the hook,
    the engine uses the counter to see whether the hook has trained it in another way.
    """
    client_parameters: list[Tensor] = list(client_model.parameters())
    known_ids = {
        id(parameter)
        for parameter in (*trained_parameters, *client_parameters, *model.parameters())
    }
    # `leaves_of` yields the leaf tensors of the loss's autograd graph.
    leaves = (leaf for leaf in leaves_of([loss]) if isinstance(leaf, nn.Parameter))
    unknown: list[Tensor] = [leaf for leaf in leaves if id(leaf) not in known_ids]
    # A loss may use a copy of the model as a teacher, which is not meant to be trained.
    return [
        (parameter, version_of(parameter))
        for parameter in _without_model_copy(unknown, client_parameters)
    ]


def _without_model_copy(candidates: list[Tensor], model_parameters: list[Tensor]) -> list[Tensor]:
    """Return the `candidates` that do not seem to belong to a copy of the model, such as a teacher.

    A copy is recognized by the shape of the model's first trainable parameter. For example, let the
    model have the shapes (10, 784) and (10,). If a candidate has the shape (10, 784), all
    candidates with either of the two shapes are attributed to a copy.
    """
    shapes = [parameter.shape for parameter in model_parameters if parameter.requires_grad]
    has_model_copy = shapes and any(parameter.shape == shapes[0] for parameter in candidates)
    if not has_model_copy:
        return candidates
    return [parameter for parameter in candidates if parameter.shape not in shapes]
