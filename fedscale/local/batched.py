"""The mini-batch loop in which all clients of a group take each step together.

Weights and optimizer state are passed as a `Payload`: a dict of tensors with one row per client.
The clients are sorted by decreasing number of steps, so those that are still training always occupy
the first rows. The result must agree with that of `PlainTraining`, which uses ordinary modules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.part import overrides_hook
from fedscale.core.payload import BUFFERS, DRAWS, Payload
from fedscale.local import custom_loss
from fedscale.local.batch_loading import BatchLoader
from fedscale.local.batching import BatchSchedule
from fedscale.local.custom_loss import CustomLoss
from fedscale.local.optimizers import SGD, Optimizer
from fedscale.local.torch_steps import ClientOptimizer, TorchSteps
from fedscale.models.fast.fused_sgd import FusedSGD, clipping_factors
from fedscale.models.group_loss import GroupLoss
from fedscale.models.learner import Batch, Learner
from fedscale.models.memory import retry_with_smaller_passes


@dataclass
class BatchedTraining:
    """One round of local training.

    `run` has the general loop. For SGD, it first offers the whole round to the learner's own
    loop, which fuses the update with the backward pass.

    Attributes:
        learner: computes the gradients of many clients at once.
        schedule: yields each step's concatenated sample indices and the clients' batch sizes.
        load_batch: returns the inputs and targets for such indices and batch sizes.
        optimizer: the update rule and its settings, not a `torch.optim.Optimizer`.
        rates: the learning rate of each parameter to train, by name.
        correct: modifies each step's gradients, as `correct(grads, params, **correction_args)`.
        loss: replaces the task's loss.
        max_samples_per_pass: limits a forward pass; None lets the learner choose.
        padded_batch_size: the size to which the learner may pad smaller batches.
        private_gradients: computes the clipped and noisy gradients, if the run uses DP-SGD.
        torch_steps: builds each client's optimizer, if the run has one of `torch.optim`.
    """

    learner: Learner
    schedule: BatchSchedule
    load_batch: BatchLoader
    optimizer: Optimizer
    rates: Mapping[str, float]
    correct: Callable[..., Mapping[str, Tensor]] | None
    loss: CustomLoss | GroupLoss | None
    max_samples_per_pass: int | None
    padded_batch_size: int
    private_gradients: Callable[[Payload, Batch], tuple[Payload, Tensor]] | None = None
    torch_steps: TorchSteps | None = None

    def run(
        self,
        state: Payload,
        optimizer_state: Payload,
        correction_args: Mapping[str, Payload | Tensor],
        previous_steps: Tensor,
    ) -> Tensor:
        """Update `state` and `optimizer_state` in place; return the sum of each client's losses.

        All arguments have one row per client, in the order of the schedule. `previous_steps` counts
        the optimizer's steps before this round.
        """
        device = next(iter(state.values())).device
        batches = self._batches(device)
        loss_sums = self._fused_steps(state, optimizer_state, batches)
        if loss_sums is not None:
            return loss_sums

        optimizer = self.optimizer
        has_earlier_steps = bool(previous_steps.any())
        loss_sums = torch.zeros(len(previous_steps), device=device)
        torch_optimizers = self._torch_optimizers(state, optimizer_state, previous_steps)
        for step, batch in enumerate(batches, 1):
            # Only the clients that are still training have a batch size. These clients are the
            # first rows, so `at` returns views, whose updates in place reach the whole state.
            _, _, batch_sizes = batch
            unfinished = slice(len(batch_sizes))
            unfinished_state = state.at(unfinished)
            params = Payload({name: unfinished_state[name] for name in self.rates})
            grads, batch_losses = self._step_gradients(unfinished_state, params, batch)
            if optimizer.max_grad_norm:
                grads = grads * clipping_factors(grads.values(), optimizer.max_grad_norm)
            if self.correct is not None:
                arguments = {
                    name: select_clients(value, unfinished)
                    for name, value in correction_args.items()
                }
                grads = Payload(self.correct(grads, params, **arguments))
            if self.torch_steps:
                for row, client in enumerate(torch_optimizers[unfinished]):
                    client.step_with(select_clients(params, row), select_clients(grads, row))
            else:
                grads = optimizer.decayed(params, grads)  # This adds the weight decay.
                # Adam's bias correction needs the step count, which can differ between clients.
                step_count: int | Tensor = step
                if has_earlier_steps:
                    step_count = (previous_steps[unfinished] + step).to(device, non_blocking=True)
                optimizer._update_in_place(
                    params, grads, optimizer_state.at(unfinished), self.rates, step_count
                )
            loss_sums[unfinished] += batch_losses
            del grads  # Free the memory for the next step's gradients.
        for client in torch_optimizers:
            client.store()
        return loss_sums

    def _torch_optimizers(
        self, state: Payload, optimizer_state: Payload, previous_steps: Tensor
    ) -> list[ClientOptimizer]:
        """Return the `torch.optim` optimizer, if any, of each client that takes a step."""
        if self.torch_steps is None:
            return []
        optimizers = []
        for row in range(int((self.schedule.steps > 0).sum())):
            # These parameters share their memory with the client's row.
            parameters = {name: nn.Parameter(state[name][row]) for name in self.rates}
            own_state = optimizer_state.at(slice(row, row + 1))
            count = int(previous_steps[row])
            optimizers.append(ClientOptimizer(self.torch_steps, row, parameters, own_state, count))
        return optimizers

    def _batches(self, device: torch.device) -> Iterator[Batch]:
        for sample_indices, batch_sizes in self.schedule:
            if not len(sample_indices):  # All Poisson batches of this step are empty.
                yield torch.empty(0), torch.empty(0), batch_sizes
                continue
            inputs, labels = self.load_batch(sample_indices, batch_sizes)
            yield inputs.to(device), labels.to(device), batch_sizes

    def _fused_steps(
        self, state: Payload, optimizer_state: Payload, batches: Iterator[Batch]
    ) -> Tensor | None:
        """Take all steps in the learner's own SGD loop, or return None without reading a batch."""
        optimizer = self.optimizer
        if (
            type(optimizer) is not SGD
            or isinstance(self.loss, CustomLoss)
            or self.private_gradients
        ):
            return None
        if self.correct or self.max_samples_per_pass or not self._learner_may_fuse_steps():
            return None
        sgd = FusedSGD(
            rates=self.rates,
            momentum=optimizer.momentum,
            weight_decay=optimizer.weight_decay,
            max_grad_norm=optimizer.max_grad_norm,
            momentum_buffers=optimizer_state.inside("b") if optimizer.momentum else Payload(),
            nesterov=optimizer._is_nesterov,
        )
        return self.learner._sgd_steps(state, batches, sgd, self.padded_batch_size, self.loss)

    def _learner_may_fuse_steps(self) -> bool:
        """Return whether the learner's `_sgd_steps` agrees with its `gradients`."""
        # Suppose that a subclass overrides the learner's `gradients`, but inherits `_sgd_steps`.
        # That loop never calls `gradients`, so it would ignore the override. It is therefore used
        # only if both methods are defined in the same place. The search follows Python's attribute
        # lookup, which tries the instance, then its class, and then the base classes.
        for owner in (self.learner, *type(self.learner).__mro__):
            if "gradients" in vars(owner):
                return "_sgd_steps" in vars(owner)
        return False

    def _step_gradients(
        self, state: Payload, params: Payload, batch: Batch
    ) -> tuple[Payload, Tensor]:
        """Return the gradients of `params` and the clients' losses for one mini-batch.

        For an optimizer such as SAM, the gradients are recomputed at the perturbed parameters.
        """
        # A pass advances the dropout seeds (DRAWS) and updates the buffers in place. The second
        # pass runs on a snapshot of both from before the first. It thus draws the same dropout
        # masks, and the real buffers are updated only once.
        snapshot = {}
        if overrides_hook(self.optimizer, "perturb"):
            snapshot = {
                name: value.clone()
                for name, value in state.items()
                if name == DRAWS or name.startswith(BUFFERS)
            }
        grads, losses = self._gradients(state, batch)
        grads = Payload({name: grads[name] for name in params})
        perturbed = self.optimizer.perturb(params, grads)  # An ordinary optimizer returns None.
        if perturbed is not None:
            grads, _ = self._gradients(state | perturbed | snapshot, batch)
        return Payload({name: grads[name] for name in params}), losses

    def _gradients(self, state: Payload, batch: Batch) -> tuple[Payload, Tensor]:
        """Return the clients' gradients and losses for one mini-batch, at the weights `state`."""
        if self.private_gradients:
            return self.private_gradients(state, batch)
        if isinstance(self.loss, GroupLoss):
            result = self.learner._group_loss_gradients(state, batch, self.loss)
            if result is not None:
                return result
        if self.loss is not None:
            return custom_loss.gradients(self.learner, self.loss, state, *batch)
        compute = partial(
            self.learner.gradients,
            state,
            *batch,
            pad=self.padded_batch_size,
            chunk=self.max_samples_per_pass,
        )
        inputs, _, _ = batch
        if inputs.device.type == "cpu":
            return compute()
        # If the GPU runs out of memory, the computation is repeated with fewer samples per pass,
        # after restoring the buffers from a copy. The buffers with these two prefixes are not
        # copied: they are FedEx-LoRA's corrections to frozen weights, which are large and constant
        # during local training.
        constant_prefixes = f"{BUFFERS}.lora.", f"{BUFFERS}.alike."
        buffers = [
            value
            for name, value in state.items()
            if name.startswith(BUFFERS) and not name.startswith(constant_prefixes)
        ]
        return retry_with_smaller_passes(compute, inputs.device, buffers)


def select_clients(value: Any, clients: Tensor | slice | int) -> Any:
    """Select the given clients' rows from a tensor, an array or a `Payload`."""
    if isinstance(value, Payload):
        return Payload({name: select_clients(entry, clients) for name, entry in value.items()})
    return value[clients]
