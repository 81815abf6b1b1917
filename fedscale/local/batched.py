"""The steps in which several clients share each operation, on tensors with one row per client."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import groupby

from torch import Tensor, nn

from fedscale.core.part import overrides_hook
from fedscale.core.payload import BUFFERS, DRAWS, Payload
from fedscale.local import custom_loss
from fedscale.local.custom_loss import CustomLoss
from fedscale.local.loop import Steps, Tile, Training, select_clients
from fedscale.local.optimizers import SGD
from fedscale.local.torch_steps import ClientOptimizer
from fedscale.models.fast.direct import DirectPasses
from fedscale.models.fast.fused_sgd import FusedSGD, clipping_factors
from fedscale.models.full.stacked import fast_passes
from fedscale.models.group_loss import GroupLoss
from fedscale.models.learner import Batch
from fedscale.models.memory import retry_with_smaller_passes

_CONSTANT_BUFFERS = f"{BUFFERS}.lora.", f"{BUFFERS}.alike."
"""The prefixes of FedEx-LoRA's corrections to frozen weights, which training does not change."""


class BatchedSteps(Steps):
    """Computes all clients' gradients, and then updates all their parameters."""

    def __init__(self, training: Training, group: Tile) -> None:
        self.training = training
        self.tile_size = len(group.rows)
        self._passes = fast_passes(training.learner)
        self._torch_optimizers: list[ClientOptimizer] = []
        self._previous_steps: Tensor | None = None
        if group.previous_steps.any():
            device = training.learner.device
            self._previous_steps = group.previous_steps.to(device, non_blocking=True)

    @contextmanager
    def open(self, tile: Tile) -> Iterator[None]:
        """Build each client's `torch.optim` optimizer, if any, and finally store its state."""
        if torch_steps := self.training.torch_steps:
            for row, count in enumerate(tile.previous_steps.tolist()):
                # These parameters share their memory with the client's row.
                params = {name: nn.Parameter(tile.state[name][row]) for name in self.training.rates}
                own_state = tile.optimizer_state.at(slice(row, row + 1))
                optimizer = ClientOptimizer(torch_steps, row, params, own_state, count)
                self._torch_optimizers.append(optimizer)
        yield
        for optimizer in self._torch_optimizers:
            optimizer.store()

    def step(self, clients: Tile, batch: Batch, number: int) -> Tensor:
        """Compute, clip and correct the gradients, and apply the optimizer."""
        training = self.training
        optimizer = training.optimizer
        count = len(clients.rows)
        params = Payload({name: clients.state[name] for name in training.rates})
        grads, losses = self._step_gradients(clients.state, params, batch)
        if optimizer.max_grad_norm:
            grads = grads * clipping_factors(grads.values(), optimizer.max_grad_norm)
        if training.correct is not None:
            grads = Payload(training.correct(grads, params, **clients.own_correction_args()))
        if training.torch_steps:
            for row, client in enumerate(self._torch_optimizers[:count]):
                if training.schedule:
                    client.move_to(training.position(clients.rows[row], number))
                client.step_with(select_clients(params, row), select_clients(grads, row))
            return losses
        grads = optimizer.decayed(params, grads)  # This adds the weight decay.
        # Adam's bias correction needs the step count, which can differ between clients.
        step_count: int | Tensor = number
        if self._previous_steps is not None:
            step_count = self._previous_steps[:count] + number
        moments = clients.optimizer_state
        if training.schedule is None:
            optimizer._update_in_place(params, grads, moments, training.rates, step_count)
            return losses
        # Clients with different numbers of steps are at different positions in the schedule.
        start = 0
        for position, rows in groupby(training.position(row, number) for row in clients.rows):
            own = slice(start, start + len(list(rows)))
            own_count = step_count[own] if isinstance(step_count, Tensor) else step_count
            rates = training.schedule.rates(list(params), position)
            rule = training.schedule.optimizer(position)
            rule._update_in_place(params.at(own), grads.at(own), moments.at(own), rates, own_count)
            start = own.stop
        return losses

    def _step_gradients(
        self, state: Payload, params: Payload, batch: Batch
    ) -> tuple[Payload, Tensor]:
        """Return the gradients of `params` and the clients' losses for one mini-batch.

        For an optimizer such as SAM, the gradients are recomputed at the perturbed parameters.
        """
        optimizer = self.training.optimizer
        # A pass advances the dropout seeds (DRAWS) and updates the buffers in place. The second
        # pass runs on a snapshot of both from before the first. It thus draws the same dropout
        # masks, and the real buffers are updated only once.
        snapshot = {}
        if overrides_hook(optimizer, "perturb"):
            snapshot = {
                name: value.clone()
                for name, value in state.items()
                if name == DRAWS or name.startswith(BUFFERS)
            }
        grads, losses = self._gradients(state, batch)
        grads = Payload({name: grads[name] for name in params})
        perturbed = optimizer.perturb(params, grads)  # An ordinary optimizer returns None.
        if perturbed is not None:
            grads, _ = self._gradients(state | perturbed | snapshot, batch)
        return Payload({name: grads[name] for name in params}), losses

    def _gradients(self, state: Payload, batch: Batch) -> tuple[Payload, Tensor]:
        """Return the clients' gradients and losses for one mini-batch, at the weights `state`."""
        training = self.training
        loss = training.loss
        if training.private_gradients:
            return training.private_gradients(state, batch)
        if self._passes and isinstance(loss, GroupLoss):
            return self._passes.gradients(state, *batch, loss=loss)
        if loss is not None:
            return custom_loss.gradients(training.learner, loss, state, *batch)
        pad, chunk = training.padded_batch_size, training.max_samples_per_pass
        compute = partial(training.learner.gradients, state, *batch, pad=pad, chunk=chunk)
        if batch.inputs.is_cpu:
            return compute()
        # If the GPU runs out of memory, the computation is repeated with fewer samples per pass,
        # after restoring the buffers from a copy.
        buffers = [
            value
            for name, value in state.items()
            if name.startswith(BUFFERS) and not name.startswith(_CONSTANT_BUFFERS)
        ]
        return retry_with_smaller_passes(compute, batch.inputs.device, buffers)


class FusedSteps(Steps):
    """Takes SGD's steps without storing the gradients; see `FusedSGD`."""

    def __init__(
        self, passes: DirectPasses, sgd: FusedSGD, loss: GroupLoss | None, chunk: int, group: Tile
    ) -> None:
        self._passes = passes
        self._sgd = sgd
        self._loss = loss
        self._chunk = chunk
        self.tile_size = passes.tile_size(group.state, sgd)
        self._rows = range(0)

    @classmethod
    def if_possible(cls, training: Training, group: Tile) -> FusedSteps | None:
        """Return these steps, unless the model or some part of training needs the gradients."""
        optimizer = training.optimizer
        loss = training.loss
        passes = fast_passes(training.learner)
        if not isinstance(passes, DirectPasses) or type(optimizer) is not SGD:
            return None
        if isinstance(loss, CustomLoss) or training.private_gradients:
            return None
        if training.correct or training.max_samples_per_pass or training.schedule:
            return None
        sgd = FusedSGD(
            rates=training.rates,
            momentum=optimizer.momentum,
            weight_decay=optimizer.weight_decay,
            max_grad_norm=optimizer.max_grad_norm,
            momentum_buffers=group.optimizer_state.inside("b") if optimizer.momentum else Payload(),
            nesterov=optimizer._is_nesterov,
        )
        batch_size = training.padded_batch_size
        chunk = passes.samples_per_pass(whole_batch=batch_size if loss else 0)
        splits_batches = batch_size > chunk and not passes.learner.uncut_batches
        if splits_batches and sgd.updates_during_backward:
            return None
        if not all(buffer.is_contiguous() for buffer in sgd.momentum_buffers.values()):
            return None  # The backward pass views each buffer as a matrix.
        return cls(passes, sgd, loss, chunk, group)

    def step(self, clients: Tile, batch: Batch, number: int) -> Tensor:
        """Add the gradients to the weights or to the momentum during the backward pass."""
        # Creating the views is a noticeable part of a small model's step.
        if clients.rows != self._rows:
            self._rows = clients.rows
            rows = slice(clients.rows.start, clients.rows.stop)
            self._own_sgd = self._sgd.at(rows)
            self._own_loss = self._loss.at(rows) if self._loss else None
        backward = partial(
            self._passes.add_gradients,
            payload=clients.state,
            inputs=batch.inputs,
            labels=batch.labels,
            counts=batch.counts,
            chunk=self._chunk,
            loss=self._own_loss,
        )
        return self._own_sgd.step(clients.state, backward)
