"""The steps of the plain path: real modules, `loss.backward()` and `torch.optim`.

This is the reference that the other steps must agree with. A `_Client` holds the module and the
optimizer of one client.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import Tensor

from fedscale.core.part import overrides_hook
from fedscale.core.payload import BUFFERS, Outputs, Payload
from fedscale.local import custom_loss, lean_optimizers
from fedscale.local.custom_loss import CustomLoss
from fedscale.local.group_schedules import GroupSchedule
from fedscale.local.loop import Steps, Tile, Training
from fedscale.local.optimizers import SGD, Adam, AdamW
from fedscale.local.torch_steps import ClientOptimizer, parameter_groups
from fedscale.models.client_module import ClientModule
from fedscale.models.group_loss import GroupLoss
from fedscale.models.learner import Batch
from fedscale.models.memory import retry_with_smaller_passes
from fedscale.models.plain_path import PlainPath, dropout_seeds

SKIPPED = "skipped"
"""The name of an extra entry in Adam's state, of shape (clients, trained parameters).

It counts the steps in which each parameter had no gradient. `torch.optim.Adam` leaves such steps
out of the parameter's bias correction, so the count is needed to resume in a later round.
"""


class PlainSteps(Steps):
    """Trains each client on an `nn.Module` that `path` lends it."""

    def __init__(self, training: Training, group: Tile, path: PlainPath, in_lockstep: bool) -> None:
        """Prepare a round. With `in_lockstep`, all clients take each step together."""
        self.training = training
        self.path = path
        num_clients = len(group.rows)
        self.tile_size = num_clients if in_lockstep else 1
        self._clients: list[_Client] = []
        if type(training.optimizer) in (Adam, AdamW) and SKIPPED not in group.optimizer_state:
            shape = num_clients, len(training.rates)
            group.optimizer_state[SKIPPED] = torch.zeros(shape, dtype=torch.int64)

    @contextmanager
    def open(self, tile: Tile) -> Iterator[None]:
        """Load the clients into modules, and finally copy the modules' tensors back."""
        trained_and_buffers = {
            name: value
            for name, value in tile.state.items()
            if name in self.training.rates or name.startswith(BUFFERS)
        }
        with ExitStack() as stack:
            for row in range(len(tile.rows)):
                module = stack.enter_context(self.path.open(tile.state, row))
                self._clients.append(
                    _Client(self.training, self.path, tile.at(row, row + 1), module)
                )
            yield
            for row, client in enumerate(self._clients):
                client.module.store(trained_and_buffers, row)
                if client.user_optimizer:
                    client.user_optimizer.store()
        self._clients = []

    def step(self, clients: Tile, batch: Batch, number: int) -> Tensor:
        """Run each client's backward pass, correct all gradients, and step each optimizer."""
        unfinished = self._clients[: len(clients.rows)]
        inputs = batch.inputs.split_with_sizes(batch.counts)
        labels = batch.labels.split_with_sizes(batch.counts)
        losses = [
            client.backward(x, y, seed=client.first_seed + number - 1)
            for client, x, y in zip(unfinished, inputs, labels, strict=True)
        ]
        if self.training.correct:
            self._correct(unfinished, clients)
        for client in unfinished:
            if self.training.schedule:
                client.move_to(self.training.position(client.row, number))
            client.step(partial(self._evaluate_again, client))
        return torch.stack(losses)

    def _evaluate_again(self, client: _Client) -> Tensor:
        """Recompute a client's corrected gradients on its current mini-batch; return the loss."""
        loss = client.backward(*client.batch)
        if self.training.correct:
            self._correct([client], client.tile)
        return loss

    @torch.no_grad()
    def _correct(self, clients: list[_Client], tile: Tile) -> None:
        """Apply `correct` to the gradients of `clients`, whose rows are `tile`."""
        assert self.training.correct is not None
        grads = _concatenated([batched_gradients(client.parameters) for client in clients])
        params = _concatenated([batched_parameters(client.parameters) for client in clients])
        corrected = self.training.correct(grads, params, **tile.own_correction_args())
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
        tile: views of the client's tensors, with a leading dimension of size 1.
        first_seed: the seed of the random draws in the round's first step.
        step_count: the number of optimizer steps so far, including those of earlier rounds.
        update_rule: fedscale's `Optimizer`, with its hyperparameters.
        torch_optimizer: the equivalent `torch.optim.Optimizer`, or None if there is none.
        user_optimizer: the optimizer that the user has chosen from `torch.optim`, or written.
        batch, loss: the arguments and the result of the last call of `backward`.
    """

    batch: tuple[Tensor, Tensor, int]
    loss: Tensor

    def __init__(
        self, training: Training, path: PlainPath, tile: Tile, module: ClientModule
    ) -> None:
        self.training = training
        self.path = path
        self.tile = tile
        self.module = module
        self.row = tile.rows.start
        self.optimizer_state = tile.optimizer_state
        self.step_count = int(tile.previous_steps)
        (self.first_seed,) = dropout_seeds(tile.state)
        self.update_rule = training.optimizer
        self.parameters = {name: module.parameters[name] for name in training.rates}
        self.rates = training.rates
        self.torch_optimizer = self._build_torch_optimizer()
        if training.schedule:
            self._groups = GroupSchedule(
                training.schedule, parameter_groups(self.parameters, self.rates)
            )
        self.user_optimizer: ClientOptimizer | None = None
        if training.torch_steps:
            self.user_optimizer = ClientOptimizer(
                training.torch_steps,
                self.row,
                self.parameters,
                self.optimizer_state,
                self.step_count,
                module.module,
            )

    def move_to(self, position: int) -> None:
        """Take the rates and momenta of a position in the round's schedule."""
        assert self.training.schedule is not None
        if self.user_optimizer:
            self.user_optimizer.move_to(position)
        elif self.torch_optimizer:
            self._groups.apply(self.torch_optimizer, position)
        else:
            self.rates = self.training.schedule.rates(list(self.rates), position)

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
        path = self.path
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
                weights = self.tile.state.inside(f"{custom_loss.MODELS}.{name}")
                # `stacked` has a leading client dimension of size 1, which the next line removes.
                stacked = self.path.stacked_outputs(weights, [x], training=False)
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
            params, grads, self.optimizer_state, self.rates, self.step_count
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
