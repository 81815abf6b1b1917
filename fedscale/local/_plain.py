"""Local training on the plain path: real modules, `loss.backward()` and `torch.optim`.

This is the reference that the faster, batched loop in `_batched.py` must agree with.
`PlainTraining` runs the loop over clients and steps. A `_Client` holds the module and the optimizer
of one client, and takes that client's steps.

Weights and optimizer state are passed as a `Payload`: a dict of tensors with one row per client.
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
from fedscale.models._client_module import ClientModule
from fedscale.models._memory import retry_with_smaller_passes
from fedscale.models._plain import PlainPath, dropout_seeds
from fedscale.part import overrides_hook
from fedscale.payload import BUFFERS, Outputs, Payload

SKIPPED = "skipped"
"""The name of an extra entry in Adam's state, of shape (clients, trained parameters).

It counts the steps in which each parameter had no gradient. `torch.optim.Adam` leaves such steps
out of the parameter's bias correction, so the count is needed to resume in a later round.
"""


@dataclass(frozen=True)
class PlainTraining:
    """One round of local training.

    Attributes:
        path: lends each client an `nn.Module`, and runs its forward and backward passes.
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

        Every tensor in the arguments has one row per client. The rows are sorted by decreasing
        number of steps in this round, as in the schedule.

        Args:
            state: the parameters, the buffers and any other state of the clients.
            moments: the optimizer state. For a parameter NAME, `b.NAME` is SGD's momentum buffer,
                and `m.NAME` and `v.NAME` are Adam's first and second moments.
            aligned: the keyword arguments of `correct`.
            previous_steps: the number of optimizer steps before this round.
        """
        # `batches[step][row]` has the sample indices of one client's mini-batch. A step lists only
        # the clients that have not finished. If three clients take 2, 1 and 0 steps, for example,
        # `batches[0]` has rows 0 and 1, and `batches[1]` has only row 0.
        batches = [np.split(samples, np.cumsum(counts[:-1])) for samples, counts in self.schedule]
        num_clients = len(previous_steps)
        num_with_steps = len(batches[0]) if batches else 0
        losses = torch.zeros(num_clients, device=self.path.learner.device)
        if type(self.optimizer) in (Adam, AdamW) and SKIPPED not in moments:
            moments[SKIPPED] = torch.zeros(num_clients, len(self.rates), dtype=torch.int64)
        trained_and_buffers = {
            name: value
            for name, value in state.items()
            if name in self.rates or name.startswith(BUFFERS)
        }
        client_seeds = dropout_seeds(state)

        # A group takes its steps together. It has either all clients that train, or a single one.
        group_size = max(1, num_with_steps) if self.in_step else 1
        # Training seeds the global random generators, and this context restores them afterwards.
        with self.path.keeping_generators():
            for first_row in range(0, num_with_steps, group_size):
                with ExitStack() as stack:
                    group = [
                        _Client(
                            training=self,
                            row=row,
                            # `open` lends a module that has the weights of this row of `state`.
                            module=stack.enter_context(self.path.open(state, row)),
                            state=state.at(slice(row, row + 1)),
                            moments=moments.at(slice(row, row + 1)),
                            steps=int(previous_steps[row]),
                        )
                        for row in range(first_row, first_row + group_size)
                    ]
                    self._train_group(
                        group, batches, client_seeds, aligned, losses, trained_and_buffers
                    )
        return losses

    def _train_group(
        self,
        group: list[_Client],
        batches: list[list[np.ndarray]],
        client_seeds: list[int],
        aligned: Mapping[str, Payload | Tensor],
        losses: Tensor,
        results: Mapping[str, Tensor],
    ) -> None:
        """Take all steps of a group of clients whose rows are consecutive.

        Each client adds its losses to its row of `losses`, and finally copies its module's tensors
        to its row of `results`.
        """
        first_row = group[0].row
        for step, batch_by_row in enumerate(batches):
            # The clients from this row on have already taken all their steps.
            first_finished_row = len(batch_by_row)
            if first_finished_row <= first_row:
                break
            unfinished = group[: first_finished_row - first_row]
            for client in unfinished:
                row = client.row
                batch = batch_by_row[row]
                # `load` augments each row's samples with that row's random generator. The earlier
                # rows therefore get a batch size of 0, as in [0, 0, 32] for row 2.
                batch_sizes = [0] * row + [len(batch)]
                x, y = self.load(batch, batch_sizes)
                losses[row] += client.backward(x, y, seed=client_seeds[row] + step)
            if self.correct:
                rows = slice(first_row, first_row + len(unfinished))
                self._correct(unfinished, aligned, rows)
            for client in unfinished:
                client.step()
        for client in group:
            client.module.store(results, client.row)

    @torch.no_grad()
    def _correct(
        self, clients: list[_Client], aligned: Mapping[str, Payload | Tensor], rows: slice
    ) -> None:
        """Apply `correct` to the gradients of `clients`, whose rows in `aligned` are `rows`."""
        assert self.correct is not None
        arguments = {
            name: value.at(rows) if isinstance(value, Payload) else value[rows]
            for name, value in aligned.items()
        }
        grads = _concatenated([client.grads() for client in clients])
        params = _concatenated([client.params() for client in clients])
        corrected = self.correct(grads, params, **arguments)
        for index, client in enumerate(clients):
            for name, parameter in client.parameters.items():
                grad = corrected[name][index]
                # An unused parameter keeps `grad=None`, so that the optimizer still skips it,
                # unless the correction has given it a nonzero gradient.
                if parameter.grad is not None or grad.any():
                    parameter.grad = grad.to(parameter)


class _Client:
    """The module and the optimizer of one client.

    Attributes:
        row: the client's row in the arguments of `PlainTraining.run`.
        state, moments: views of that row of these arguments, with a leading dimension of size 1.
        steps: the number of optimizer steps so far, including those of earlier rounds.
        optimizer: fedscale's `Optimizer`, which has the update rule and its hyperparameters.
        torch_optimizer: the equivalent `torch.optim.Optimizer`, or None if there is none.
    """

    def __init__(
        self,
        training: PlainTraining,
        row: int,
        module: ClientModule,
        state: Payload,
        moments: Payload,
        steps: int,
    ) -> None:
        self.training = training
        self.row = row
        self.module = module
        self.state = state
        self.moments = moments
        self.steps = steps
        self.optimizer = training.optimizer
        self.parameters = {name: module.parameters[name] for name in training.rates}
        self.torch_optimizer = self._build_torch_optimizer()

    def _build_torch_optimizer(self) -> torch.optim.Optimizer | None:
        """Return PyTorch's version of the optimizer, if any. It updates `moments` in place."""
        # The types must match exactly, because a subclass may have another update rule.
        settings = self.optimizer
        if type(settings) is SGD:
            return self._torch_sgd(settings)
        if type(settings) is Adam:
            return self._torch_adam(torch.optim.Adam, settings)
        if type(settings) is AdamW:
            return self._torch_adam(torch.optim.AdamW, settings)
        return None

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

    def _parameter_groups(self) -> list[dict[str, object]]:
        """Return one parameter group per learning rate."""
        by_rate: dict[float, list[Tensor]] = {}
        for name, lr in self.training.rates.items():
            by_rate.setdefault(lr, []).append(self.parameters[name])
        return [{"params": params, "lr": lr} for lr, params in by_rate.items()]

    def params(self) -> Payload:
        """Return views of the trained parameters, with a leading client dimension of size 1."""
        return Payload({name: value.detach()[None] for name, value in self.parameters.items()})

    def grads(self) -> Payload:
        """Return the gradients in the same form as `params`; an unused parameter gets zeros."""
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
        loss = None  # Without a custom loss, `path.backward` uses the task's loss.
        if training.loss:
            loss = partial(self._custom_loss, training.loss, x)
        backward = partial(path.backward, self.module, x, y, seed, loss=loss, chunk=training.chunk)

        def compute_gradients() -> Tensor:
            """Set each parameter's `grad`, and return the mean loss."""
            # If a GPU runs out of memory, the batch is tried again in several smaller passes. The
            # second result of `part_size` says whether the model allows that.
            can_split = False
            if device.type != "cpu":
                _, can_split = path.part_size(training.chunk)
            mean_loss = retry_with_smaller_passes(backward, device) if can_split else backward()
            self.module.gradients()  # This makes sparse gradients dense.
            return mean_loss

        # An optimizer such as SAM overrides `perturb`, which returns perturbed parameters, or None.
        # The step then uses the gradients at those parameters, which need a second pass.
        perturbs = overrides_hook(self.optimizer, "perturb")
        buffers_before = _copied(self._buffers()) if perturbs else {}
        mean_loss = compute_gradients()
        perturbed = self.optimizer.perturb(self.params(), self.grads()) if perturbs else None
        if perturbed:
            # The second pass starts from the same buffers as the first. Afterwards, the parameters
            # and buffers are restored, so that only its gradients remain.
            after_first_pass = _copied(self.module.tensors())
            self.module.load(buffers_before | perturbed, row=0)
            compute_gradients()
            self.module.load(after_first_pass, row=0)
        if limit := self.optimizer.max_grad_norm:
            torch.nn.utils.clip_grad_norm_(self.parameters.values(), limit)
        return mean_loss

    def _custom_loss(self, loss: CustomLoss, x: Tensor, outputs: Outputs, y: Tensor) -> Tensor:
        """Return the mean of a custom loss over a mini-batch, given the model's `outputs`."""
        # The loss may also take the outputs of reference models, such as a teacher.
        references = {}
        with torch.no_grad():
            for name in loss.models:
                # The state has each model's weights under a prefix, which `inside` strips.
                weights = self.state.inside(f"{custom_loss.MODELS}.{name}")
                # `stacked` has a leading client dimension of size 1, which the next line removes.
                stacked = self.training.path.stacked_outputs(weights, [x], training=False)
                references[name] = custom_loss._unbind(stacked)[0]
        losses = loss.function(outputs, y, **references)
        # `_checked` returns `losses`, or raises an error unless there is one per sample.
        return custom_loss._checked(losses, samples=len(y)).mean()

    @torch.no_grad()
    def step(self) -> None:
        """Take an optimizer step, which leaves out the parameters without a gradient."""
        self.steps += 1
        unused = [name for name, value in self.parameters.items() if value.grad is None]
        if self.torch_optimizer is None:
            self._custom_step(unused)
            return
        self.torch_optimizer.step()
        if unused and SKIPPED in self.moments:
            names = list(self.parameters)
            columns = [names.index(name) for name in unused]
            self.moments[SKIPPED][0, columns] += 1

    def _custom_step(self, unused: list[str]) -> None:
        """Take a step with an update rule that has no equivalent in `torch.optim`.

        The rule updates all parameters, so the `unused` ones and their optimizer state are saved
        before the step and restored after it.
        """
        params = self.params()
        # A parameter's optimizer state is stored under names such as `m.NAME`.
        suffixes = tuple(f".{name}" for name in unused)
        idle = [params[name] for name in unused]
        idle += [value for name, value in self.moments.items() if name.endswith(suffixes)]
        backups = [value.clone() for value in idle]
        grads = self.optimizer.decayed(params, self.grads())  # This adds the weight decay term.
        self.optimizer._update_in_place(
            params, grads, self.moments, self.training.rates, self.steps
        )
        for value, backup in zip(idle, backups, strict=True):
            value.copy_(backup)


def _copied(tensors: Mapping[str, Tensor]) -> Payload:
    """Return copies of one client's tensors, with a leading client dimension."""
    return Payload({name: value.clone()[None] for name, value in tensors.items()})


def _concatenated(rows: list[Payload]) -> Payload:
    """Join the payloads of single clients along the client dimension."""
    if len(rows) == 1:
        return rows[0]
    return Payload({name: torch.cat([row[name] for row in rows]) for name in rows[0]})
