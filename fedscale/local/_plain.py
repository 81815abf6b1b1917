"""Local training on the plain path: real modules, `loss.backward()` and `torch.optim`.

This is the reference for the batched loop in `cohort`. `PlainPath` lends each client an `nn.Module`
with its weights, and computes the gradients. A `Payload` is a dict of tensors with a row per
client: `state` has the parameters and buffers, and `moments` the optimizer state, where `b.NAME` is
SGD's momentum buffer, and `m.NAME` and `v.NAME` are Adam's moments.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedscale.local import custom_loss
from fedscale.local._batch_loading import BatchLoader
from fedscale.local.batching import BatchSchedule
from fedscale.local.custom_loss import CustomLoss
from fedscale.local.optimizers import SGD, Adam, AdamW, Optimizer
from fedscale.models._memory import retry_with_smaller_passes
from fedscale.models._plain import ClientModule, PlainPath, dropout_keys
from fedscale.part import overrides_hook
from fedscale.payload import BUFFERS, Outputs, Payload

SKIPPED = "skipped"
"""The entry of Adam's state that counts the steps in which each parameter had no gradient."""


@dataclass(frozen=True)
class PlainTraining:
    """One round of local training.

    Attributes:
        path: lends the modules, and runs their forward and backward passes.
        schedule: yields each step's concatenated sample indices and the clients' batch sizes.
        load: returns the inputs and targets for such indices and batch sizes.
        optimizer: the update rule and its settings, not a `torch.optim.Optimizer`.
        rates: the learning rate of each trained parameter, by name.
        correct: modifies the gradients at each step, as in FedProx.
        loss: replaces the task's loss.
        chunk: the number of samples per forward pass.
        in_step: whether all clients take each step together, because a custom `correct` may expect
            the rows of all of them. Otherwise each client finishes before the next one starts.
    """

    path: PlainPath
    schedule: BatchSchedule
    load: BatchLoader
    optimizer: Optimizer
    rates: Mapping[str, float]
    correct: Callable[..., Mapping[str, Tensor]] | None
    loss: CustomLoss | None
    chunk: int | None
    in_step: bool

    def run(
        self,
        state: Payload,
        moments: Payload,
        aligned: Mapping[str, Payload | Tensor],
        previous_steps: Tensor,
    ) -> Tensor:
        """Update `state` and `moments` in place, and return the sum of each client's losses.

        All arguments have one row per client, in the order of the schedule. `aligned` has the
        keyword arguments of `correct`, and `previous_steps` counts the optimizer's steps before
        this round.
        """
        # `batches[step][row]` has one client's sample indices. Rows are sorted by decreasing number
        # of steps, so `batches[step]` lists a shrinking prefix of the clients.
        batches = [np.split(samples, np.cumsum(counts[:-1])) for samples, counts in self.schedule]
        num_clients = len(previous_steps)
        num_training = len(batches[0]) if batches else 0
        group_size = max(1, num_training) if self.in_step else 1
        losses = torch.zeros(num_clients, device=self.path.learner.device)
        if type(self.optimizer) in (Adam, AdamW) and SKIPPED not in moments:
            moments[SKIPPED] = torch.zeros(num_clients, len(self.rates), dtype=torch.int64)
        updated = {  # The tensors of `state` that receive the results
            name: value
            for name, value in state.items()
            if name in self.rates or name.startswith(BUFFERS)
        }
        dropout_seeds = dropout_keys(state)

        def train_group(group: list[_Client], first: int) -> None:
            """Take all steps of the clients whose rows start at `first`."""
            for step, samples in enumerate(batches):
                if len(samples) <= first:  # The whole group has finished.
                    break
                unfinished = group[: len(samples) - first]
                for row, client in enumerate(unfinished, first):
                    # Augmentation finds a client's generator by its position in the counts.
                    counts = [0] * row + [len(samples[row])]
                    x, y = self.load(samples[row], counts)
                    losses[row] += client.backward(x, y, seed=dropout_seeds[row] + step)
                if self.correct:
                    self._correct(unfinished, aligned, rows=slice(first, first + len(unfinished)))
                for client in unfinished:
                    client.step()
            for row, client in enumerate(group, first):
                client.module.store(updated, row)

        with self.path.keeping_generators():  # Each pass seeds the global random generators.
            for first in range(0, num_training, group_size):
                with ExitStack() as stack:
                    group = [
                        _Client(
                            training=self,
                            module=stack.enter_context(self.path.open(state, row)),
                            state=state.at(slice(row, row + 1)),
                            moments=moments.at(slice(row, row + 1)),
                            steps=int(previous_steps[row]),
                        )
                        for row in range(first, first + group_size)
                    ]
                    train_group(group, first)
        return losses

    @torch.no_grad()
    def _correct(
        self, clients: list[_Client], aligned: Mapping[str, Payload | Tensor], rows: slice
    ) -> None:
        """Apply `correct` to the gradients. A `grad` of None stays None if the result is zero."""
        assert self.correct is not None
        arguments = {
            name: value.at(rows) if isinstance(value, Payload) else value[rows]
            for name, value in aligned.items()
        }
        grads = _concatenated([client.grads() for client in clients])
        params = _concatenated([client.params() for client in clients])
        corrected = self.correct(grads, params, **arguments)
        for row, client in enumerate(clients):
            for name, parameter in client.parameters.items():
                grad = corrected[name][row]
                if parameter.grad is not None or grad.any():
                    parameter.grad = grad.to(parameter)


class _Client:
    """The module and the optimizer of one client. Payloads have that client's row only."""

    def __init__(
        self,
        training: PlainTraining,
        module: ClientModule,
        state: Payload,
        moments: Payload,
        steps: int,
    ) -> None:
        self.training = training
        self.module = module
        self.state = state
        self.moments = moments
        self.steps = steps
        self.settings = training.optimizer
        self.parameters = {name: module.parameters[name] for name in training.rates}
        self.optimizer = self._torch_optimizer()

    def _torch_optimizer(self) -> torch.optim.Optimizer | None:
        """Return PyTorch's version of the optimizer, if any. It updates `moments` in place."""
        # The types must match exactly, because a subclass may have another update rule.
        settings = self.settings
        if type(settings) is SGD:
            return self._torch_sgd(settings)
        if type(settings) is Adam:
            return self._torch_adam(torch.optim.Adam, settings)
        if type(settings) is AdamW:
            return self._torch_adam(torch.optim.AdamW, settings)
        return None

    def _parameter_groups(self) -> list[dict[str, object]]:
        """Return one parameter group per learning rate."""
        by_rate: dict[float, list[Tensor]] = {}
        for name, lr in self.training.rates.items():
            by_rate.setdefault(lr, []).append(self.parameters[name])
        return [{"params": params, "lr": lr} for lr, params in by_rate.items()]

    def _torch_sgd(self, settings: SGD) -> torch.optim.Optimizer:
        optimizer = torch.optim.SGD(
            self._parameter_groups(), momentum=settings.momentum, weight_decay=settings.weight_decay
        )
        if settings.momentum:
            for name, parameter in self.parameters.items():
                optimizer.state[parameter]["momentum_buffer"] = self.moments[f"b.{name}"][0]
        return optimizer

    def _torch_adam(
        self, variant: type[torch.optim.Adam | torch.optim.AdamW], settings: Adam
    ) -> torch.optim.Optimizer:
        optimizer = variant(
            self._parameter_groups(),
            betas=(settings.beta1, settings.beta2),
            weight_decay=settings.weight_decay,
        )
        # PyTorch counts only the steps in which a parameter had a gradient.
        counts = (self.steps - self.moments[SKIPPED][0].cpu()).tolist()
        for (name, parameter), count in zip(self.parameters.items(), counts, strict=True):
            optimizer.state[parameter] = {
                "step": torch.tensor(float(count)),
                "exp_avg": self.moments[f"m.{name}"][0],
                "exp_avg_sq": self.moments[f"v.{name}"][0],
            }
        return optimizer

    def params(self) -> Payload:
        return Payload({name: value.detach()[None] for name, value in self.parameters.items()})

    def grads(self) -> Payload:
        grads = {
            name: torch.zeros_like(value) if value.grad is None else value.grad
            for name, value in self.parameters.items()
        }
        return Payload({name: value[None] for name, value in grads.items()})

    def _buffers(self) -> dict[str, Tensor]:
        tensors = self.module.tensors()
        return {name: value for name, value in tensors.items() if name.startswith(BUFFERS)}

    def backward(self, x: Tensor, y: Tensor, seed: int) -> Tensor:
        """Compute and clip the gradients of a mini-batch, and return its mean loss."""
        training = self.training
        path = training.path
        device = path.learner.device
        x = x.to(device)
        y = y.to(device)
        loss = None
        if training.loss:
            loss = partial(self._custom_loss, training.loss, x)
        backward = partial(path.backward, self.module, x, y, seed, loss=loss, chunk=training.chunk)

        def compute_gradients() -> Tensor:
            """Set `grad` and return the mean loss, splitting the batch if a GPU needs that."""
            can_split = False
            if device.type != "cpu":
                _, can_split = path.part_size(training.chunk)
            mean_loss = retry_with_smaller_passes(backward, device) if can_split else backward()
            self.module.gradients()  # This makes sparse gradients dense.
            return mean_loss

        # An optimizer such as SAM defines `perturb`, which returns where to compute the gradients.
        perturbs = overrides_hook(self.settings, "perturb")
        buffers_before = _copied(self._buffers()) if perturbs else {}
        mean_loss = compute_gradients()
        if perturbs and (perturbed := self.settings.perturb(self.params(), self.grads())):
            # This second pass only gives the gradients. It starts from the same buffers
            # as the first, and its changes to them are discarded.
            tensors_after = _copied(self.module.tensors())
            self.module.load(buffers_before | perturbed, client=0)
            compute_gradients()
            self.module.load(tensors_after, client=0)
        if limit := self.settings.max_grad_norm:
            torch.nn.utils.clip_grad_norm_(self.parameters.values(), limit)
        return mean_loss

    def _custom_loss(self, loss: CustomLoss, x: Tensor, outputs: Outputs, y: Tensor) -> Tensor:
        references = {}
        with torch.no_grad():
            # The loss may use the outputs of reference models, such as a teacher, from the state.
            for name in loss.models:
                model = self.state.inside(f"{custom_loss.MODELS}.{name}")
                stacked = self.training.path.stacked_outputs(model, [x], training=False)
                references[name] = custom_loss._unbind(stacked)[0]
        losses = loss.function(outputs, y, **references)
        return custom_loss._checked(losses, samples=len(y)).mean()

    @torch.no_grad()
    def step(self) -> None:
        """Take an optimizer step, which leaves out the parameters without a gradient."""
        self.steps += 1
        unused = [name for name, value in self.parameters.items() if value.grad is None]
        if self.optimizer is None:
            self._custom_step(unused)
            return
        self.optimizer.step()
        if unused and SKIPPED in self.moments:
            names = list(self.parameters)
            columns = [names.index(name) for name in unused]
            self.moments[SKIPPED][0, columns] += 1

    def _custom_step(self, unused: list[str]) -> None:
        """Call `Optimizer.update`, and undo its changes to unused parameters and their state."""
        params = self.params()
        # A parameter's optimizer state is stored under names such as `m.NAME`.
        suffixes = tuple(f".{name}" for name in unused)
        idle = [params[name] for name in unused]
        idle += [value for name, value in self.moments.items() if name.endswith(suffixes)]
        backups = [value.clone() for value in idle]
        grads = self.settings.decayed(params, self.grads())
        self.settings._update_in_place(params, grads, self.moments, self.training.rates, self.steps)
        for value, backup in zip(idle, backups, strict=True):
            value.copy_(backup)


def _copied(tensors: Mapping[str, Tensor]) -> Payload:
    """Return copies of one client's tensors, with a leading client dimension."""
    return Payload({name: value.clone()[None] for name, value in tensors.items()})


def _concatenated(rows: list[Payload]) -> Payload:
    if len(rows) == 1:
        return rows[0]
    return Payload({name: torch.cat([row[name] for row in rows]) for name in rows[0]})
