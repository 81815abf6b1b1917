"""The plain path: run one client at a time on a real `nn.Module`, as its factory built it.

This path defines the result, and every faster one must agree with it. A module is reused for the
next client after its Python state has been restored, or is built again if that is not possible.

The learner is the object that computes gradients and predictions for many clients; it delegates to
a `PlainPath` if no faster path applies. A `payload` maps names to tensors with one row per client.
Its property `trained` selects the trainable parameters, and its entry `DRAWS` has each client's
seed for its next mini-batch. `chunk` limits the samples per forward pass.

For each row of the payload, `PlainPath.open` lends a `ClientModule` with that client's weights,
`backward` or `outputs` runs it, and `ClientModule.store` writes its buffers back to the row.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.models import passes
from fedscale.models._modules import flatten_recurrent_weights
from fedscale.models._seeding import seed_rng
from fedscale.models._state import Snapshot
from fedscale.models.full.dropout import ClientDropout, preserve_rng_state
from fedscale.payload import DRAWS, Outputs, Payload

BatchLoss = Callable[[Outputs, Tensor], Tensor]
"""A loss that replaces the model's: (outputs, labels) → the mean over the batch."""


def has_global_hooks() -> bool:
    """Return whether hooks are registered for all modules or for all optimizers."""
    from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

    kinds = "forward_pre", "forward", "backward_pre", "backward"
    hooks = (getattr(nn.modules.module, f"_global_{kind}_hooks") for kind in kinds)
    return any((*hooks, _global_optimizer_pre_hooks, _global_optimizer_post_hooks))


class ClientModule:
    """A real module that holds the weights of one client at a time.

    Attributes:
        parameters: the trainable parameters, by payload name.
        mode: what `PlainPath.set_mode` last selected.
    """

    def __init__(self, module: nn.Module, keys: Mapping[str, str], shared: set[int]) -> None:
        """Wrap `module`; `keys` maps payload names to the paths of its tensors.

        `shared` has the IDs of the objects that existed before the module, which are not restored.
        """
        self.module = module
        self.mode: Any = None
        # The layer and attribute that hold each payload entry. A model may reassign a buffer.
        self._slots: dict[str, tuple[nn.Module, str]] = {}
        for name, key in keys.items():
            path, _, attribute = key.rpartition(".")
            self._slots[name] = module.get_submodule(path), attribute
        tensors = Payload({name: getattr(*slot) for name, slot in self._slots.items()})
        for value in filter(torch.is_tensor, tensors.values()):
            value.data = value.data.clone()  # It may share the memory of pretrained weights.
        flatten_recurrent_weights(module)
        self.parameters = tensors.trained
        own = {id(value) for value in tensors.values()}
        # All clients share the remaining tensors, so `_check_constants` verifies that training
        # leaves them unchanged. A frozen parameter is saved with its count of in-place updates.
        self._frozen = [
            (name, value, value._version)
            for name, value in module.named_parameters()
            if id(value) not in own
        ]
        # A dense buffer is saved as (path, its layer's buffers by name, name, copy of its value).
        self._constants = [
            (f"{path}.{name}".lstrip("."), layer._buffers, name, value.detach().clone())
            for path, layer in module.named_modules()
            for name, value in layer.named_buffers(recurse=False)
            if id(value) not in own and value.layout == torch.strided
        ]
        # This saves the module's Python state, such as counters and lists, for `PlainPath.open`.
        self.snapshot = Snapshot(module, shared)

    def load(self, payload: Mapping[str, Tensor], client: int) -> None:
        """Copy a client's parameters and buffers from its row of `payload` into the module."""
        for name, (layer, attribute) in self._slots.items():
            if name not in payload:
                continue
            value = payload[name][client].detach()
            target = getattr(layer, attribute)
            if target is None:
                setattr(layer, attribute, value)
            else:
                target.data.copy_(value)

    def tensors(self) -> dict[str, Tensor]:
        """Return the module's present parameters and buffers, by payload name."""
        found = {name: getattr(*slot) for name, slot in self._slots.items()}
        return {name: value.detach() for name, value in found.items() if value is not None}

    def store(self, payload: Mapping[str, Tensor], client: int) -> None:
        """Copy the module's tensors to a client's row of those entries that `payload` has.

        Raises:
            ValueError: training changed a tensor in a way that cannot be stored.
        """
        self._check_constants()
        for name, value in self.tensors().items():
            if name not in payload:
                continue
            layer, attribute = self._slots[name]
            if value.shape == payload[name].shape[1:]:
                payload[name][client].copy_(value)
            elif attribute not in layer._non_persistent_buffers_set:
                raise ValueError(
                    f"the model's {attribute} changed its shape to {tuple(value.shape)} in "
                    "training, so clients cannot average it; give it a fixed size"
                )

    def _check_constants(self) -> None:
        for name, value, version in self._frozen:
            if value._version != version or value.grad is not None:
                raise ValueError(
                    f"the frozen parameter {name} was changed or unfrozen in training, but all "
                    "clients share it; create it with requires_grad=True and use backbone.train=all"
                )
        for path, buffers, name, saved in self._constants:
            now = buffers.get(name)
            if now is not None and now.shape == saved.shape and not same_values(now, saved):
                raise ValueError(
                    f"the buffer {path} changed in training, which its model's code did not show "
                    f"beforehand, so it would be lost; update it in forward() as self.{name} = ..."
                )

    def gradients(self) -> dict[str, Tensor | None]:
        """Return the dense gradient of each parameter, or None where the loss did not use it."""
        for value in self.parameters.values():
            if value.grad is not None and value.grad.is_sparse:
                value.grad = value.grad.to_dense()
        return {name: value.grad for name, value in self.parameters.items()}


class PlainPath:
    """Trains and evaluates a learner's clients on real modules. Subclasses define the model."""

    def __init__(self, learner: Any, keys: Mapping[str, str]) -> None:
        """Serve `learner`; `keys` maps its payload names to the paths of a module's tensors."""
        self.learner = learner  # It provides the `device`, and the `task` for losses and scores.
        self.keys = dict(keys)
        self.shared: dict[int, Any] = {}  # by ID, the objects that all modules share
        self._idle: list[ClientModule] = []  # restored modules that `open` can lend again

    def build(self) -> nn.Module:
        """Return a new module on the learner's device."""
        raise NotImplementedError

    def set_mode(self, client: ClientModule, training: bool, size: int) -> None:
        """Put a module into training or eval mode for a batch of `size` samples."""
        client.module.train(training)

    def forward(self, module: nn.Module, x: Tensor, training: bool) -> Tensor:
        """Return the logits of a batch of stored inputs."""
        logits: Tensor = module(x)
        return logits

    def head(self, module: nn.Module) -> nn.Module | None:
        """Return the output layer, if there is one."""
        return module.get_submodule("head")

    def total(self, module: nn.Module, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the loss summed over a batch."""
        total: Tensor = self.learner.task.losses(logits, labels).sum()
        return total

    def part_size(self, chunk: int | None) -> tuple[int, bool]:
        """Return the size of a mini-batch's parts, and whether each may be a separate pass.

        The fast paths cut a large mini-batch into parts, each with its own dropout seed. This path
        draws the same masks, even if it runs the batch in one pass. A size of 0 means one part.
        """
        return 0, False

    def reset(self) -> None:
        """Discard the modules, because the frozen weights have changed."""
        self._idle.clear()

    @contextmanager
    def open(self, payload: Mapping[str, Tensor], client: int) -> Iterator[ClientModule]:
        """Lend a module that is like a new one and has the weights of row `client` of `payload`."""
        if self._idle:
            module = self._idle.pop()
        else:
            # The module may be reused for training, even if it is built during an evaluation.
            with torch.inference_mode(mode=False), torch.enable_grad():
                module = ClientModule(self.build(), self.keys, {*self.shared})
        module.load(payload, client)
        yield module
        # A module with state that cannot be restored is discarded.
        if module.snapshot.complete:
            module.snapshot.restore()
            module.mode = None
            self._idle.append(module)

    @contextmanager
    def keeping_generators(self) -> Iterator[None]:
        """Return a context that restores the global random generators, which passes seed."""
        python_state = random.getstate()
        numpy_state = np.random.get_state()
        try:
            with preserve_rng_state(self.learner.device):
                yield
        finally:
            random.setstate(python_state)
            np.random.set_state(numpy_state)

    def _seed(self, key: int) -> None:
        seed_rng(key, self.learner.device)
        random.seed(key)
        np.random.seed(key % 2**32)  # NumPy accepts only 32-bit seeds

    def outputs(self, client: ClientModule, x: Tensor, training: bool) -> Outputs:
        """Run a module; return its logits and the features that enter its output layer."""
        self.set_mode(client, training, len(x))
        head_inputs: list[Tensor] = []
        head = self.head(client.module)
        hook = None
        if head is not None:
            hook = head.register_forward_pre_hook(lambda _, args: head_inputs.extend(args[:1]))
        try:
            logits = self.forward(client.module, x, training)
        finally:
            if hook is not None:
                hook.remove()
        features = logits  # They stand in for the features if the output layer received no tensor.
        if head_inputs and isinstance(head_inputs[-1], Tensor):
            features = head_inputs[-1]
        return Outputs(logits, features.flatten(1).float())

    @torch.enable_grad()
    def backward(
        self,
        client: ClientModule,
        x: Tensor,
        y: Tensor,
        key: int,
        loss: BatchLoss | None = None,
        chunk: int | None = None,
    ) -> Tensor:
        """Compute the gradients of one mini-batch into `.grad`, and return its mean loss.

        `key` seeds the dropout masks and all other random numbers.
        """
        for value in client.parameters.values():
            value.grad = None
        # A custom loss may couple the samples, so it gets the whole batch in one pass.
        part_size, separate_passes = (0, False) if loss else self.part_size(chunk)
        pass_size = part_size if separate_passes else len(x)
        means = []  # Each pass's contribution to the mean loss of the whole batch
        for start in range(0, len(x), pass_size):
            inputs = x[start : start + pass_size]
            labels = y[start : start + pass_size]
            self._seed(key + start)
            # Inside this context, dropout uses seeded masks. `place` is needed only under vmap.
            dropout = ClientDropout([key + start], place=None, parts=(len(inputs), part_size))
            if loss:
                with dropout:
                    outputs = self.outputs(client, inputs, training=True)
                mean = loss(outputs, labels)
            else:
                self.set_mode(client, training=True, size=len(inputs))
                with dropout:
                    logits = self.forward(client.module, inputs, training=True)
                mean = self.total(client.module, logits, labels) / len(x)
            if mean.requires_grad:
                mean.backward()
            means.append(mean.detach())
        return torch.stack(means).sum()

    def gradients(
        self, payload: Payload, inputs: Tensor, labels: Tensor, counts: Sequence[int], chunk: Any
    ) -> tuple[Payload, Tensor]:
        """Return each client's gradients and mean loss; a parameter that is not used gets zeros.

        `inputs` and `labels` concatenate the clients' mini-batches, whose sizes are `counts`. The
        buffers and seeds in `payload` are updated in place.
        """
        grads = Payload(
            {name: value.new_zeros(value.shape) for name, value in payload.trained.items()}
        )
        buffers = {name: value for name, value in payload.items() if name not in grads}
        seeds = dropout_keys(payload)
        losses = []
        with self.keeping_generators():
            for row, stop in enumerate(accumulate(counts)):
                own = slice(stop - counts[row], stop)
                with self.open(payload, row) as client:
                    loss = self.backward(client, inputs[own], labels[own], seeds[row], chunk=chunk)
                    losses.append(loss)
                    for name, grad in client.gradients().items():
                        if grad is not None:
                            grads[name][row] = grad
                    client.store(buffers, row)
        if DRAWS in payload:
            payload[DRAWS] += 1
        return grads, torch.stack(losses)

    def stacked_outputs(
        self, payload: Payload, inputs: Sequence[Tensor], training: bool
    ) -> Outputs:
        """Run each client on its batch of `inputs`; the result is differentiable in `payload`."""
        seeds = dropout_keys(payload)
        trained = payload.trained
        buffers = {name: value for name, value in payload.items() if name not in trained}
        client_outputs = []
        with self.keeping_generators():
            for row, x in enumerate(inputs):
                self._seed(seeds[row] if training else 0)
                with self.open(payload, row) as client, ClientDropout([seeds[row]], place=None):
                    # `open` has only copied the values. For gradients to reach the payload, its
                    # rows must replace the module's parameters during the call.
                    weights = {
                        f"module.{self.keys[name]}": value[row]
                        for name, value in trained.items()
                        if value.requires_grad and torch.is_grad_enabled()
                    }
                    call = _Call(self, client)
                    client_outputs.append(torch.func.functional_call(call, weights, (x, training)))
                    if training:
                        client.store(buffers, row)
        logits, features = zip(*client_outputs, strict=True)
        return Outputs(torch.stack(logits), torch.stack(features))

    @torch.no_grad()
    def evaluate(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        size: int,
        keep: Tensor | None,
        total: Callable[[Tensor, Tensor], Tensor] | None,
    ) -> tuple[Tensor, Tensor]:
        """Evaluate every client on the same samples, in batches of `size`.

        Return each client's score on each sample, and its loss. If `keep` is given, the logits are
        written to it as (clients, samples, …). If `total` is given, it replaces the model's loss;
        like `task.scores`, it takes logits and labels with a leading client axis.
        """
        device = self.learner.device
        task = self.learner.task
        clients = len(next(iter(payload.values())))

        # Each item is (samples, clients, their scores, their summed loss) for one batch.
        def scored() -> Iterator[tuple[slice, slice, Tensor, Tensor]]:
            for row in range(clients):
                with self.open(payload, row) as client:
                    self._seed(0)
                    for batch, _ in passes.plan_evaluation_passes(len(labels), size, 1):
                        x = inputs[batch].to(device)
                        y = labels[batch].to(device)
                        self.set_mode(client, training=False, size=len(x))
                        logits = self.forward(client.module, x, training=False)
                        if keep is not None:
                            keep[row, batch] = logits.to(keep)
                        if total:
                            loss = total(logits[None], y[None])
                        else:
                            loss = self.total(client.module, logits, y).double()[None]
                        yield batch, slice(row, row + 1), task.scores(logits[None], y[None]), loss

        with self.keeping_generators():
            return passes.collect_scores(scored(), clients, len(labels), device)


class _Call(nn.Module):
    """Lets `functional_call` run a module in the way that the plain path does."""

    def __init__(self, path: PlainPath, client: ClientModule) -> None:
        super().__init__()
        self.module = client.module
        self.path = path
        self.client = client

    def forward(self, x: Tensor, training: bool) -> Outputs:
        return self.path.outputs(self.client, x, training)


def dropout_keys(payload: Mapping[str, Tensor]) -> list[int]:
    """Return each client's seed for its next mini-batch."""
    clients = len(next(iter(payload.values())))
    return payload[DRAWS].tolist() if DRAWS in payload else [0] * clients


def same_values(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors are equal, with NaN equal to itself."""
    if torch.equal(first, second):
        return True
    return first.shape == second.shape and torch.equal(first.nan_to_num(), second.nan_to_num())
