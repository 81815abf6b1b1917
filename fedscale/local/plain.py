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

from fedscale.core.part import overrides_hook
from fedscale.core.payload import BUFFERS, Outputs, Payload
from fedscale.local import custom_loss, lean_optimizers
from fedscale.local.batch_loading import BatchLoader
from fedscale.local.batched import select_clients
from fedscale.local.batching import BatchSchedule
from fedscale.local.custom_loss import CustomLoss
from fedscale.local.optimizers import SGD, Adam, AdamW, Optimizer
from fedscale.local.torch_steps import ClientOptimizer, TorchSteps, parameter_groups
from fedscale.models.client_module import ClientModule
from fedscale.models.group_loss import GroupLoss
from fedscale.models.memory import retry_with_smaller_passes
from fedscale.models.plain_path import PlainPath, dropout_seeds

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
        load_batch: returns the inputs and targets for such indices and batch sizes.
        optimizer: the update rule and its settings, not a `torch.optim.Optimizer`.
        rates: the learning rate of each trained parameter, by name.
        correct: modifies the gradients at each step, as in FedProx.
        loss: replaces the task's loss.
        max_samples_per_pass: limits a forward pass.
        in_lockstep: whether all clients take each step together, because a custom `correct` may
            expect the rows of all of them. Otherwise each finishes before the next one starts.
        torch_steps: builds each client's optimizer, if the run has one of `torch.optim`.
    """

    path: PlainPath
    schedule: BatchSchedule
    load_batch: BatchLoader
    optimizer: Optimizer
    rates: Mapping[str, float]
    correct: Callable[..., Mapping[str, Tensor]] | None
    loss: CustomLoss | GroupLoss | None
    max_samples_per_pass: int | None
    in_lockstep: bool
    torch_steps: TorchSteps | None = None

    def run(
        self,
        state: Payload,
        optimizer_state: Payload,
        correction_args: Mapping[str, Payload | Tensor],
        previous_steps: Tensor,
    ) -> Tensor:
        """Update `state` and `optimizer_state` in place; return the sum of each client's losses.

        Every tensor in the arguments has one row per client. The rows are sorted by decreasing
        number of steps in this round, as in the schedule.

        Args:
            state: the parameters, the buffers and any other state of the clients.
            optimizer_state: for a parameter NAME, `b.NAME` is SGD's momentum buffer, and `m.NAME`
                and `v.NAME` are Adam's first and second moments.
            correction_args: the keyword arguments of `correct`.
            previous_steps: the number of optimizer steps before this round.
        """
        # `batches[step][row]` has the sample indices of one client's mini-batch. A step lists only
        # the clients that have not finished. If three clients take 2, 1 and 0 steps, for example,
        # `batches[0]` has rows 0 and 1, and `batches[1]` has only row 0.
        batches = [
            np.split(indices, np.cumsum(batch_sizes[:-1])) for indices, batch_sizes in self.schedule
        ]
        num_clients = len(previous_steps)
        num_with_steps = len(batches[0]) if batches else 0
        loss_sums = torch.zeros(num_clients, device=self.path.learner.device)
        if type(self.optimizer) in (Adam, AdamW) and SKIPPED not in optimizer_state:
            optimizer_state[SKIPPED] = torch.zeros(num_clients, len(self.rates), dtype=torch.int64)
        trained_and_buffers = {
            name: value
            for name, value in state.items()
            if name in self.rates or name.startswith(BUFFERS)
        }
        client_seeds = dropout_seeds(state)

        # A group takes its steps together. It has either all clients that train, or a single one.
        group_size = max(1, num_with_steps) if self.in_lockstep else 1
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
                            optimizer_state=optimizer_state.at(slice(row, row + 1)),
                            previous_steps=int(previous_steps[row]),
                        )
                        for row in range(first_row, first_row + group_size)
                    ]
                    self._train_group(
                        group,
                        batches,
                        client_seeds,
                        correction_args,
                        loss_sums,
                        trained_and_buffers,
                    )
        return loss_sums

    def _train_group(
        self,
        group: list[_Client],
        batches: list[list[np.ndarray]],
        client_seeds: list[int],
        correction_args: Mapping[str, Payload | Tensor],
        loss_sums: Tensor,
        trained_and_buffers: Mapping[str, Tensor],
    ) -> None:
        """Take all steps of a group of clients whose rows are consecutive.

        Each client adds its losses to its row of `loss_sums`, and finally copies its module's
        tensors to its row of `trained_and_buffers`.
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
                sample_indices = batch_by_row[row]
                # `load_batch` augments each row's samples with that row's random generator. The
                # earlier rows therefore get a batch size of 0, as in [0, 0, 32] for row 2.
                batch_sizes = [0] * row + [len(sample_indices)]
                x, y = self.load_batch(sample_indices, batch_sizes)
                loss_sums[row] += client.backward(x, y, seed=client_seeds[row] + step)
            if self.correct:
                rows = slice(first_row, first_row + len(unfinished))
                self._correct(unfinished, correction_args, rows)
            for client in unfinished:
                client.step(partial(self._evaluate_again, client, correction_args))
        for client in group:
            client.module.store(trained_and_buffers, client.row)
            if client.user_optimizer:
                client.user_optimizer.store()

    def _evaluate_again(
        self, client: _Client, correction_args: Mapping[str, Payload | Tensor]
    ) -> Tensor:
        """Recompute a client's corrected gradients on its current mini-batch; return the loss."""
        loss = client.backward(*client.batch)
        if self.correct:
            self._correct([client], correction_args, slice(client.row, client.row + 1))
        return loss

    @torch.no_grad()
    def _correct(
        self, clients: list[_Client], correction_args: Mapping[str, Payload | Tensor], rows: slice
    ) -> None:
        """Apply `correct` to the gradients of `clients`, with their `rows` of its arguments."""
        assert self.correct is not None
        arguments = {name: select_clients(value, rows) for name, value in correction_args.items()}
        grads = _concatenated([batched_gradients(client.parameters) for client in clients])
        params = _concatenated([batched_parameters(client.parameters) for client in clients])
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

    Each step calls `backward`, which sets the gradients, and then `step`, which applies them. In
    between, a gradient correction may read `parameters`, and replace their gradients.

    Attributes:
        row: the client's row in the arguments of `PlainTraining.run`.
        state, optimizer_state: views of that row, with a leading dimension of size 1.
        step_count: the number of optimizer steps so far, including those of earlier rounds.
        update_rule: fedscale's `Optimizer`, with its hyperparameters.
        torch_optimizer: the equivalent `torch.optim.Optimizer`, or None if there is none.
        user_optimizer: the optimizer that the user has chosen from `torch.optim`, or written.
        batch, loss: the arguments and the result of the last call of `backward`.
    """

    batch: tuple[Tensor, Tensor, int]
    loss: Tensor

    def __init__(
        self,
        training: PlainTraining,
        row: int,
        module: ClientModule,
        state: Payload,
        optimizer_state: Payload,
        previous_steps: int,
    ) -> None:
        self.training = training
        self.row = row
        self.module = module
        self.state = state
        self.optimizer_state = optimizer_state
        self.step_count = previous_steps
        self.update_rule = training.optimizer
        self.parameters = {name: module.parameters[name] for name in training.rates}
        self.torch_optimizer = self._build_torch_optimizer()
        self.user_optimizer: ClientOptimizer | None = None
        if training.torch_steps:
            self.user_optimizer = ClientOptimizer(
                training.torch_steps, row, self.parameters, optimizer_state, previous_steps
            )

    def _build_torch_optimizer(self) -> torch.optim.Optimizer | None:
        """Return the equivalent in `torch.optim`, if any. It updates `optimizer_state` in place."""
        # The types must match exactly, because a subclass may have another update rule.
        rule = self.update_rule
        if type(rule) is SGD:
            return self._torch_sgd(rule)
        if type(rule) is Adam:
            return self._torch_adam(lean_optimizers.Adam, rule)
        if type(rule) is AdamW:
            return self._torch_adam(lean_optimizers.AdamW, rule)
        return None

    def _torch_sgd(self, rule: SGD) -> torch.optim.Optimizer:
        optimizer = lean_optimizers.SGD(
            parameter_groups(self.parameters, self.training.rates),
            momentum=rule.momentum,
            weight_decay=rule.weight_decay,
            nesterov=rule._is_nesterov,
        )
        if rule.momentum:
            for name, parameter in self.parameters.items():
                optimizer.state[parameter]["momentum_buffer"] = self.optimizer_state[f"b.{name}"][0]
        return optimizer

    def _torch_adam(
        self, variant: type[torch.optim.Adam | torch.optim.AdamW], rule: Adam
    ) -> torch.optim.Optimizer:
        optimizer = variant(
            parameter_groups(self.parameters, self.training.rates),
            betas=(rule.beta1, rule.beta2),
            weight_decay=rule.weight_decay,
        )
        # PyTorch counts only the steps in which a parameter had a gradient.
        step_counts = (self.step_count - self.optimizer_state[SKIPPED][0].cpu()).tolist()
        for (name, parameter), count in zip(self.parameters.items(), step_counts, strict=True):
            optimizer.state[parameter] = {
                "step": torch.tensor(float(count)),
                "exp_avg": self.optimizer_state[f"m.{name}"][0],
                "exp_avg_sq": self.optimizer_state[f"v.{name}"][0],
            }
        return optimizer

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
        backward = partial(
            path.backward, self.module, x, y, seed, loss=loss, chunk=training.max_samples_per_pass
        )

        def compute_gradients() -> Tensor:
            """Set each parameter's `grad`, and return the mean loss."""
            # If a GPU runs out of memory, the batch is tried again in several smaller passes. The
            # second result of `part_size` says whether the model allows that.
            can_split = False
            if device.type != "cpu":
                _, can_split = path.part_size(training.max_samples_per_pass)
            mean_loss = retry_with_smaller_passes(backward, device) if can_split else backward()
            self.module.gradients()  # This makes sparse gradients dense.
            return mean_loss

        # An optimizer such as SAM overrides `perturb`, which returns perturbed parameters, or None.
        # The step then uses the gradients at those parameters, which need a second pass.
        perturbs = overrides_hook(self.update_rule, "perturb")
        buffers_before = _copied(self._buffers()) if perturbs else {}
        mean_loss = compute_gradients()
        perturbed = None
        if perturbs:
            params = batched_parameters(self.parameters)
            perturbed = self.update_rule.perturb(params, batched_gradients(self.parameters))
        if perturbed:
            # The second pass starts from the same buffers as the first. Afterwards, the parameters
            # and buffers are restored, so that only its gradients remain.
            after_first_pass = _copied(self.module.tensors())
            self.module.load(buffers_before | perturbed, row=0)
            compute_gradients()
            self.module.load(after_first_pass, row=0)
        if limit := self.update_rule.max_grad_norm:
            lean_optimizers.clip_gradients([*self.parameters.values()], limit)
        self.batch = x, y, seed
        self.loss = mean_loss
        return mean_loss

    def _custom_loss(
        self, loss: CustomLoss | GroupLoss, x: Tensor, outputs: Outputs, y: Tensor
    ) -> Tensor:
        """Return the mean of a custom loss over a mini-batch, given the model's `outputs`."""
        if isinstance(loss, GroupLoss):
            own_loss = loss.at(slice(self.row, self.row + 1))
            return own_loss(outputs.logits[None], y[None], [len(y)])[0]
        # The loss may also take the outputs of reference models, such as a teacher.
        references = {}
        with torch.no_grad():
            for name in loss.models:
                # The state has each model's weights under a prefix, which `inside` strips.
                weights = self.state.inside(f"{custom_loss.MODELS}.{name}")
                # `stacked` has a leading client dimension of size 1, which the next line removes.
                stacked = self.training.path.stacked_outputs(weights, [x], training=False)
                references[name] = custom_loss.unbind(stacked)[0]
        losses = loss.function(outputs, y, **references)
        # `_checked` returns `losses`, or raises an error unless there is one per sample.
        return custom_loss.checked(losses, samples=len(y)).mean()

    def step(self, evaluate_again: Callable[[], Tensor]) -> None:
        """Take an optimizer step, which leaves out the parameters without a gradient."""
        self.step_count += 1
        if self.user_optimizer is None:
            self._step_with_rule()
        elif self.update_rule._takes_closure:
            self.user_optimizer.step(self._closure(evaluate_again))
        else:
            self.user_optimizer.step()

    def _closure(self, evaluate_again: Callable[[], Tensor]) -> Callable[[], Tensor]:
        """Return the closure for `step`, whose first call may find the gradients computed already.

        Computing them twice would also update BatchNorm's statistics twice.
        """
        start = [(value, value.detach().clone(), value.grad) for value in self.parameters.values()]

        def closure() -> Tensor:
            is_known = bool(start) and all(
                value.grad is grad and torch.equal(value, before) for value, before, grad in start
            )
            start.clear()
            with torch.enable_grad():
                return self.loss if is_known else evaluate_again()

        return closure

    @torch.no_grad()
    def _step_with_rule(self) -> None:
        """Take a step of fedscale's `Optimizer`."""
        unused_names = [name for name, value in self.parameters.items() if value.grad is None]
        if self.torch_optimizer is None:
            self._custom_step(unused_names)
            return
        self.torch_optimizer.step()
        if unused_names and SKIPPED in self.optimizer_state:
            names = list(self.parameters)
            columns = [names.index(name) for name in unused_names]
            self.optimizer_state[SKIPPED][0, columns] += 1

    def _custom_step(self, unused_names: list[str]) -> None:
        """Take a step with an update rule that has no equivalent in `torch.optim`.

        The rule updates all parameters, so the unused ones and their optimizer state are saved
        before the step and restored after it.
        """
        params = batched_parameters(self.parameters)
        # A parameter's optimizer state is stored under names such as `m.NAME`.
        suffixes = tuple(f".{name}" for name in unused_names)
        unused_tensors = [params[name] for name in unused_names]
        unused_tensors += [
            value for name, value in self.optimizer_state.items() if name.endswith(suffixes)
        ]
        backups = [value.clone() for value in unused_tensors]
        # `decayed` adds the weight decay term.
        grads = self.update_rule.decayed(params, batched_gradients(self.parameters))
        self.update_rule._update_in_place(
            params, grads, self.optimizer_state, self.training.rates, self.step_count
        )
        for value, backup in zip(unused_tensors, backups, strict=True):
            value.copy_(backup)


def batched_parameters(parameters: Mapping[str, Tensor]) -> Payload:
    """Return views of one client's parameters, with a leading client dimension of size 1."""
    return Payload({name: value.detach()[None] for name, value in parameters.items()})


def batched_gradients(parameters: Mapping[str, Tensor]) -> Payload:
    """Return the gradients in the form of `batched_parameters`; an unused parameter gets zeros."""
    grads = {}
    for name, parameter in parameters.items():
        grad = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
        grads[name] = grad[None]
    return Payload(grads)


def _copied(tensors: Mapping[str, Tensor]) -> Payload:
    """Return copies of one client's tensors, with a leading client dimension."""
    return Payload({name: value.clone()[None] for name, value in tensors.items()})


def _concatenated(payloads: list[Payload]) -> Payload:
    """Join the payloads of single clients along the client dimension."""
    if len(payloads) == 1:
        return payloads[0]
    return Payload(
        {name: torch.cat([payload[name] for payload in payloads]) for name in payloads[0]}
    )
