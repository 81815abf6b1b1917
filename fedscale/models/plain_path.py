"""The plain path: run one client at a time on a real `nn.Module`, as its factory built it.

This path defines the result, and every faster one must agree with it. A module is reused for the
next client after its Python state has been restored, or is built again if that is not possible.

A learner is the object that computes gradients and predictions for many clients. It delegates to a
`PlainPath` if no faster path applies, and passes it a payload: a dict of named tensors that each
have one row per client.

To save memory, the faster paths cut a mini-batch into micro-batches of at most `chunk` samples, and
seed the dropout of each one separately. The plain path draws the same masks.

For each row of the payload, `PlainPath.open` lends a `ClientModule` with that client's weights,
`backward` or `outputs` runs it, and `ClientModule.store` writes its buffers back to the row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.containers.mappings import without
from fedscale.core.payload import DRAWS, Outputs, Payload
from fedscale.models import passes
from fedscale.models.client_axis import count_clients, stack_outputs, zero_gradients
from fedscale.models.client_module import ClientModule
from fedscale.models.full.dropout import ClientDropout
from fedscale.models.own_losses import OwnLosses
from fedscale.models.seeding import preserve_generators, seed_all_generators

BatchLoss = Callable[[Outputs, Tensor], Tensor]
"""A loss that replaces the model's: (outputs, labels) → the mean over the batch."""


class PlainPath:
    """Trains and evaluates a learner's clients on real modules. Subclasses define the model.

    A learner calls `gradients`, `stacked_outputs` and `evaluate`. The training loop instead opens
    each client's module itself, and calls `backward` for every step.
    """

    def __init__(self, learner: Any, paths: Mapping[str, str]) -> None:
        """Serve `learner`; `paths` maps its payload names to the paths of a module's tensors."""
        self.learner = learner  # It provides the `device`, and the `task` for losses and scores.
        self.paths = dict(paths)
        # A subclass may put here the objects that all of its modules share, keyed by their `id`.
        # `open` passes these IDs on to each `ClientModule`.
        self.shared_objects: dict[int, Any] = {}
        self._idle: list[ClientModule] = []  # `open` can lend these restored modules again.

    def gradients(
        self, payload: Payload, inputs: Tensor, labels: Tensor, counts: Sequence[int], chunk: Any
    ) -> tuple[Payload, Tensor]:
        """Return each client's gradients and mean loss; a parameter that is not used gets zeros.

        `inputs` and `labels` concatenate the clients' mini-batches, whose sizes are `counts`. The
        buffers and seeds in `payload` are updated in place. `chunk` is passed on to `backward`.
        """
        grads = zero_gradients(payload)
        buffers = without(payload, *grads)
        seeds = dropout_seeds(payload)
        losses = []
        with self.keeping_generators():
            for row, stop in enumerate(accumulate(counts)):
                start = stop - counts[row]
                batch = slice(start, stop)
                with self.open(payload, row) as client:
                    losses.append(
                        self.backward(client, inputs[batch], labels[batch], seeds[row], chunk=chunk)
                    )
                    for name, grad in client.gradients().items():
                        if grad is not None:
                            grads[name][row] = grad
                    client.store(buffers, row)
        if DRAWS in payload:  # The clients' next mini-batches need new seeds.
            payload[DRAWS] += 1
        return grads, torch.stack(losses)

    def stacked_outputs(
        self, payload: Payload, inputs: Iterable[Tensor], training: bool
    ) -> Outputs:
        """Run each client on its batch of `inputs`; the result is differentiable in `payload`."""
        seeds = dropout_seeds(payload)
        trained = payload.trained
        buffers = without(payload, *trained)
        client_outputs = []
        with self.keeping_generators():
            for row, x in enumerate(inputs):
                seed_all_generators(seeds[row] if training else 0, self.learner.device)
                with self.open(payload, row) as client, ClientDropout([seeds[row]], place=None):
                    # `open` has only copied the values. For gradients to reach the payload, its
                    # rows must replace the module's parameters during the call. The paths start
                    # with "module." because the wrapper `_Call` has the module in that attribute.
                    weights = {
                        f"module.{self.paths[name]}": value[row]
                        for name, value in trained.items()
                        if value.requires_grad and torch.is_grad_enabled()
                    }
                    call = _Call(self, client)
                    client_outputs.append(torch.func.functional_call(call, weights, (x, training)))
                    if training:
                        client.store(buffers, row)
        return stack_outputs(client_outputs)

    def shared_logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Run every client's model in eval mode on one batch; return (clients, batch, classes)."""
        batches = [inputs] * count_clients(payload)
        return self.stacked_outputs(payload, batches, training=False).logits

    @torch.no_grad()
    def evaluate(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        batch_size: int,
        logits_out: Tensor | None,
        loss_override: Callable[[Tensor, Tensor], Tensor] | None,
        *,
        own_losses: OwnLosses | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Evaluate every client on the same samples.

        Return the scores, of shape (clients, samples), and each client's mean loss.

        Args:
            payload: the clients' parameters and buffers.
            inputs, labels: the samples.
            batch_size: the number of samples per forward pass.
            logits_out: an optional tensor (clients, samples, …) to which the logits are written.
            loss_override: a function to use instead of `summed_loss`, or None. It takes logits
                and labels with a leading client axis, and returns each client's summed loss.
            own_losses: receives the losses of single samples.
        """
        device = self.learner.device
        task = self.learner.task
        num_clients = count_clients(payload)

        def scored() -> Iterator[tuple[slice, slice, Tensor, Tensor]]:
            """Yield (sample slice, client slice, scores, summed loss) for each batch.

            `collect_scores` assembles these into the result. It expects a leading client axis,
            which has one entry here.
            """
            for row in range(num_clients):
                with self.open(payload, row) as client:
                    seed_all_generators(0, device)
                    # With 1 client per pass, this just cuts the samples into batches.
                    for batch, _ in passes.plan_evaluation_passes(len(labels), batch_size, 1):
                        x = inputs[batch].to(device)
                        y = labels[batch].to(device)
                        self.set_mode(client, training=False, size=len(x))
                        logits = self.forward(client.module, x, training=False)
                        if logits_out is not None:
                            logits_out[row, batch] = logits.to(logits_out)
                        if own_losses and self.has_sample_losses():
                            own_losses.add(row, batch, logits[None], y)
                        if loss_override:
                            loss = loss_override(logits[None], y[None])
                        else:
                            loss = self.summed_loss(client.module, logits, y).double()[None]
                        yield batch, slice(row, row + 1), task.scores(logits[None], y[None]), loss

        with self.keeping_generators():
            return passes.collect_scores(scored(), num_clients, len(labels), device)

    @contextmanager
    def open(self, payload: Mapping[str, Tensor], row: int) -> Iterator[ClientModule]:
        """Lend a module that is like a new one and has the weights in one row of `payload`."""
        if self._idle:
            lent = self._idle.pop()
        else:
            # The module may be reused for training, even if it is built during an evaluation.
            with torch.inference_mode(mode=False), torch.enable_grad():
                lent = ClientModule(self.build(), self.paths, shared_ids={*self.shared_objects})
        lent.load(payload, row)
        yield lent
        # The module is discarded if the `with` block has raised an error, which skips these lines.
        # It is also discarded if its snapshot is incomplete, which means that it has state that
        # cannot be restored, such as a Python generator.
        if lent.snapshot.complete:
            lent.snapshot.restore()
            lent.mode = None
            self._idle.append(lent)

    def reset(self) -> None:
        """Discard the modules, because the frozen weights have changed."""
        self._idle.clear()

    @torch.enable_grad()
    def backward(
        self,
        client: ClientModule,
        x: Tensor,
        y: Tensor,
        seed: int,
        loss: BatchLoss | None = None,
        chunk: int | None = None,
    ) -> Tensor:
        """Compute the gradients of one mini-batch into `.grad`, and return its mean loss.

        Args:
            client: the module that `open` has lent.
            x, y: the inputs and labels of the mini-batch.
            seed: the seed of the dropout masks and of all other random numbers.
            loss: replaces the model's loss, if it is given.
            chunk: the most samples in one micro-batch; see `part_size`.
        """
        for value in client.parameters.values():
            value.grad = None
        if loss:  # A custom loss may couple the samples, so the batch is not divided.
            micro_batch_size, separate_passes = 0, False
        else:
            micro_batch_size, separate_passes = self.part_size(chunk)
        pass_size = micro_batch_size if separate_passes else len(x)

        loss_shares = []  # Each pass adds its contribution to the mean loss of the whole batch.
        for start in range(0, len(x), pass_size):
            inputs = x[start : start + pass_size]
            labels = y[start : start + pass_size]
            pass_seed = seed + start
            seed_all_generators(pass_seed, self.learner.device)
            # Inside `with dropout`, PyTorch's dropout functions draw their masks from `pass_seed`.
            # A micro-batch that starts at sample i of the mini-batch gets the seed `seed + i`,
            # whether or not it has its own pass.
            # `place` is needed only when several clients run under vmap.
            dropout = ClientDropout([pass_seed], place=None, parts=(len(inputs), micro_batch_size))
            if loss:
                with dropout:
                    outputs = self.outputs(client, inputs, training=True)
                loss_share = loss(outputs, labels)
            else:
                self.set_mode(client, training=True, size=len(inputs))
                with dropout:
                    logits = self.forward(client.module, inputs, training=True)
                loss_share = self.summed_loss(client.module, logits, labels) / len(x)
            if loss_share.requires_grad:
                loss_share.backward()
            loss_shares.append(loss_share.detach())
        return torch.stack(loss_shares).sum()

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

    def keeping_generators(self) -> AbstractContextManager[None]:
        """Restore the global random generators after a block that reseeds them."""
        return preserve_generators(self.learner.device)

    # A subclass implements `build`, and may override the methods after it to suit its model.

    def build(self) -> nn.Module:
        """Return a new module on the learner's device."""
        raise NotImplementedError

    def set_mode(self, client: ClientModule, training: bool, size: int) -> None:
        """Put `client.module` into training or eval mode for a batch of `size` samples."""
        client.module.train(training)

    def forward(self, module: nn.Module, x: Tensor, training: bool) -> Tensor:
        """Return the logits of a batch of stored inputs."""
        logits: Tensor = module(x)
        return logits

    def head(self, module: nn.Module) -> nn.Module | None:
        """Return the output layer, if there is one."""
        return module.get_submodule("head")

    def has_sample_losses(self) -> bool:
        """Return whether `summed_loss` is the sum of the task's per-sample losses."""
        return True

    def summed_loss(self, module: nn.Module, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the loss summed over a batch."""
        total: Tensor = self.learner.task.losses(logits, labels).sum()
        return total

    def part_size(self, chunk: int | None) -> tuple[int, bool]:
        """Return the size of the micro-batches, and whether each gets its own forward pass.

        A subclass returns the size that its learner's faster paths would use. For a mini-batch of
        10 samples:

        - (4, True) gives three forward passes, with 4, 4 and 2 samples.
        - (4, False) gives one forward pass, with dropout masks drawn for 4, 4 and 2 samples.
        - (0, False), the default, gives one forward pass without micro-batches.
        """
        return 0, False


class _Call(nn.Module):
    """Wraps `PlainPath.outputs` in a module, because `functional_call` can only call `forward`."""

    def __init__(self, path: PlainPath, client: ClientModule) -> None:
        super().__init__()
        self.module = client.module
        self.path = path
        self.client = client

    def forward(self, x: Tensor, training: bool) -> Outputs:
        return self.path.outputs(self.client, x, training)


def dropout_seeds(payload: Mapping[str, Tensor]) -> list[int]:
    """Return each client's seed for its next mini-batch, or zeros if `payload` has no seeds."""
    # The payload entry `DRAWS` has one seed per client. Only models that draw random numbers in
    # training, as dropout does, have this entry.
    num_clients = count_clients(payload)
    return payload[DRAWS].tolist() if DRAWS in payload else [0] * num_clients
