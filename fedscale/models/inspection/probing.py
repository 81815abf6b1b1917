"""Test a custom model on a few samples to detect common mistakes.

The tests run on the `learner`, the `Stacked` object that will train the model for many clients. It
takes either the plain path, which trains one client at a time on an ordinary module, or a fast
path, which is an optimized equivalent such as vmap. A fast path is allowed only if the model's code
has passed an earlier inspection (`inspection`).

`ModelProbe.run` warns about mistakes in the model. `ModelProbe.vmap_failure` finds out whether vmap
fails on the model, in which case the learner falls back to the plain path.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedscale.core import seeds
from fedscale.core.payload import DRAWS, Payload
from fedscale.models.client_module import ClientModule
from fedscale.models.full.dropout import ClientDropout, rng_state
from fedscale.models.full.errors import UnsupportedModelError
from fedscale.models.full.network import Network
from fedscale.models.full.paths import layer_path
from fedscale.models.plain_path import PlainPath
from fedscale.models.seeding import seed_rng
from fedscale.models.side_effects import find_hidden_state

_close = partial(torch.allclose, rtol=1e-3, atol=1e-4)
_VALUE_READERS = {"__bool__", "__int__", "__index__", "__float__", "item", "tolist", "numpy"}
_VALUE_READERS |= {"nonzero", "unique", "equal", "allclose"}
"""The tensor methods that let Python code see a tensor's values."""
_LIGHTNING = ("lightning", "pytorch_lightning")
_LIGHTNING_HOOKS = ("training_step", "configure_optimizers")
_MAX_LISTED_NAMES = 3
_MAX_QUOTED_CHARACTERS = 150
"""These two limits keep a warning short."""
_FIRST_CLIENT = slice(1)
"""Selects the first trial client's row of each tensor, and keeps the client axis."""


class _TrialStep(NamedTuple):
    """What a model did in the forward pass of a trial step."""

    uses_rng: bool
    """Whether it drew random numbers, other than for dropout."""
    reads_values: bool
    """Whether its Python code read the values of a tensor, and so may branch on them."""


class ModelProbe:
    """Tests a custom model with two trial clients, on the path that will train it."""

    def __init__(self, learner: Any, cached: Tensor, x: Tensor, unused_layers: bool = True) -> None:
        """Create two trial clients with the model's initial weights.

        Args:
            learner: the `Stacked` learner.
            cached: the trial batch, which all tests pass to the model. It has a few samples in the
                form in which workers cache them, before resizing and normalization.
            x: the same samples in any form. They only give the size of the trial batch.
            unused_layers: whether to warn about layers that the model's loss does not train.
        """
        self.learner = learner
        self.cached = cached
        self.x = x
        self._batch_size = len(x)
        self.unused_layers = unused_layers
        self.network: Network = learner.network  # It holds the module that all clients share.
        self.device: torch.device = learner.device
        self.payload = Payload()
        """The trial clients' parameters and buffers by name, each with one row per client."""
        rng = seeds.stream(0, "weights")
        # `held` returns one client's initial parameters and buffers.
        for name, array in self.network.held(self.network.module, rng).items():
            value = torch.as_tensor(array, device=self.device)
            self.payload[name] = torch.stack([value, value])

    def run(self) -> None:
        """Try the model on the trial batch, and add warnings about mistakes to `learner.notes`.

        Raises:
            UnsupportedModelError: the model cannot be trained.
        """
        # A `pure` backbone is declared to be stateless and to treat samples separately. It is only
        # tested for errors, and gets no warnings.
        should_warn = not self.learner._backbone.pure
        plain_path = self.learner._plain  # It is None if the learner takes a fast path.
        has_hidden_state = False
        if plain_path:
            # `open` loads trial client 0 into an ordinary module, and `keeping_generators` restores
            # the global random generators afterwards.
            with plain_path.keeping_generators(), plain_path.open(self.payload, 0) as client:
                step = self._trial_step(plain_path, client)
                if should_warn:
                    has_hidden_state = self._warn_after_step(plain_path, client, step)
        self._require_finite_eval_loss()
        if not should_warn:
            return
        self._warn_of_common_mistakes()
        # An attribute that changes between batches (hidden state) would by itself make the
        # predictions unstable.
        if plain_path and not has_hidden_state:
            with self.network.in_float32():  # On a GPU, the rounding depends on the batch size.
                self._warn_of_unstable_predictions()

    def _warn_of_lightning_hooks(self) -> None:
        """Warn about the methods that Lightning's trainer would call, but fedscale does not."""
        bases = type(self.network.module).__mro__
        # Lightning's base class has placeholders for its hooks.
        own = [base for base in bases if base.__module__.partition(".")[0] not in _LIGHTNING]
        ignored = [name for name in _LIGHTNING_HOOKS if any(name in vars(base) for base in own)]
        if ignored:
            loss = "the task's loss" if self.network.loss is None else "its loss()"
            self._warn(
                f"fedscale never calls {' or '.join(ignored)}, and trains the model with {loss} "
                "and the optimizer.* settings; move that code to a method loss(logits, labels), "
                "or call it in the client_update of an fs.Algorithm"
            )

    def _require_finite_eval_loss(self) -> None:
        labels = self._first_client_labels()
        _, losses = self.learner.evaluate(self.payload.at(_FIRST_CLIENT), self.cached, labels)
        if not losses.isfinite().all():
            raise _not_finite()

    def vmap_failure(self, trains_with_vmap: bool) -> str:
        """Return the error that PyTorch raises under vmap, or "" if it raises none.

        Without `trains_with_vmap`, only the evaluation is tested.
        """
        learner = self.learner
        labels = self._trial_labels()
        # The entry `DRAWS` holds each client's dropout seed; any two seeds will do.
        payload = self.payload | {DRAWS: torch.tensor([1, 2])}
        try:
            if trains_with_vmap:
                # The two clients' batches are concatenated. The second is the first in reverse.
                inputs = torch.cat([self.cached, self.cached.flip(0)])
                batch_sizes = [self._batch_size] * 2
                learner.gradients(payload, inputs, labels, batch_sizes)
            learner.logits(payload, self.cached)
        except Exception as error:  # vmap lacks a rule for some options of known operators.
            return first_sentence(error)
        return ""

    def _trial_labels(self) -> Tensor:
        """Return the targets of the first trial client's batch, followed by the second client's."""
        learner = self.learner
        # Targets such as masks and regression values cannot be made up. `learner.labels` has one
        # batch of real ones from the training set.
        if learner.labels.ndim > 1 or learner.labels.is_floating_point():
            return torch.cat([learner.labels, learner.labels.flip(0)])
        # Any valid class labels will do, so they cycle through the classes.
        return torch.arange(2 * self._batch_size, device=self.device) % int(learner.classes)

    def _first_client_labels(self) -> Tensor:
        """Return the targets for a test that needs only one client."""
        return self._trial_labels()[: self._batch_size]

    def _trial_step(self, plain_path: PlainPath, client: ClientModule) -> _TrialStep:
        """Run a forward and a backward pass, which leaves the gradients in `client.module`."""
        labels = self._first_client_labels()
        batch_size = len(self.cached)
        plain_path.set_mode(client, training=True, size=batch_size)
        before = rng_state(self.device)
        with torch.enable_grad(), _ValueReads() as reads:
            # `ClientDropout` gives dropout its own generator, so that only other random draws
            # advance the global one.
            dropout = ClientDropout(
                keys=[0],  # There is one client, and its dropout seed is 0.
                place=None,  # Only vmap needs this index of the clients.
                parts=(batch_size, 0),  # The 0 means that the batch is not cut into micro-batches.
            )
            with dropout:
                logits = plain_path.forward(client.module, self.cached, training=True)
            if not logits.requires_grad:
                raise UnsupportedModelError(
                    "the model's output does not depend on any trainable parameter; remove "
                    "detach() or torch.no_grad() from forward()"
                )
            loss = plain_path.summed_loss(client.module, logits, labels)
        uses_rng = rng_state(self.device) != before
        if not loss.isfinite():
            raise _not_finite()
        with torch.enable_grad():
            loss.backward()
        return _TrialStep(uses_rng, reads_values=reads.found)

    def _warn_after_step(
        self, plain_path: PlainPath, client: ClientModule, step: _TrialStep
    ) -> bool:
        """Warn about what the trial step revealed; return whether the model has hidden state.

        Hidden state is an attribute that changes from batch to batch, but is not a buffer.
        """
        trained_paths = self.network._trained_paths
        grads = client.gradients()
        unused_paths = [
            trained_paths[name]
            for name, grad in grads.items()
            if grad is None and name in trained_paths
        ]
        hidden_state = self._hidden_state(plain_path, client)
        if hidden_state:
            self._warn(
                f"{_abbreviate(hidden_state)} changes from batch to batch, but only buffers are "
                "averaged and last beyond a round; make it a buffer: "
                "self.register_buffer(NAME, tensor)"
            )
        # The targets are masks if the task is segmentation.
        if step.uses_rng and self.learner.task.target_type == "masks":
            self._warn(
                "the model draws random numbers; if it crops or flips images, the masks do not "
                "move with them, so use local.random_crop and local.random_flip instead"
            )
        # A layer without a gradient is not necessarily a mistake. If the model has state, is random
        # or branches on its data, a later step may use that layer.
        may_use_them_later = hidden_state or step.uses_rng or step.reads_values
        if unused_paths and self.unused_layers and not may_use_them_later:
            layer_names = dict.fromkeys(
                f"self.{layer_path(weight_path) or weight_path}" for weight_path in unused_paths
            )
            self._warn(
                f"{_abbreviate(list(layer_names))} is never trained: its output is not used, is "
                "detached or is computed under torch.no_grad()"
            )
        return bool(hidden_state)

    def _hidden_state(self, plain_path: PlainPath, client: ClientModule) -> list[str]:
        """Return the model's attributes that carry state from one batch to the next."""

        @torch.enable_grad()
        def logits(x: Tensor) -> Tensor:
            seed_rng(0, self.device)
            client.load(self.payload, 0)  # Reset the parameters and buffers, but no other state.
            return plain_path.forward(client.module, x, training=True).detach()

        # `find_hidden_state` calls `logits` repeatedly, and compares the attributes in between.
        return find_hidden_state(client.module, logits, self.cached)

    def _warn_of_common_mistakes(self) -> None:
        """Warn about common bugs in a custom model, such as unregistered layers."""
        if unregistered := self.learner._unregistered_weights:
            self._warn(
                f"{_abbreviate(unregistered)} is never trained because it is not registered with "
                "the module; use nn.ModuleList, nn.ModuleDict or nn.Parameter"
            )
        uses_task_loss = self.network.loss is None  # A custom loss may expect a final activation.
        if uses_task_loss and (symptom := self._final_activation()):
            regression = self.learner.task.target_type == "continuous"
            reason = "labels are standardised" if regression else "the loss takes logits"
            self._warn(f"the model's outputs {symptom}; {reason}, so remove the final activation")
        if self.network.dropout_in_eval:  # `Network` has detected this when it first ran the model.
            self._warn(
                "the model applies dropout in eval mode, so fedscale disables it during "
                "evaluation; make it depend on the mode, as in F.dropout(x, p, self.training)"
            )

    def _warn_of_unstable_predictions(self) -> None:
        """Warn if a prediction in eval mode is random or depends on the rest of the batch."""
        logits = self._eval_logits(self.cached)
        if self.network.random_in_eval or not _close(logits, self._eval_logits(self.cached)):
            self._warn(
                "the model draws random numbers in eval mode, which adds noise to test scores; "
                "put noise and data augmentation under `if self.training:`"
            )
        elif not _close(logits[1:], self._eval_logits(self.cached[1:])):
            self._warn(
                "the prediction for a sample depends on the others in its batch, even in eval "
                "mode; treat dimension 0 as the batch (for recurrent layers, set batch_first=True)"
            )

    def _final_activation(self) -> str:
        """Detect a final softmax, sigmoid or ReLU by scaling up the output layer's weights.

        With huge weights of both signs, a linear output layer gives huge outputs of both signs. If
        the outputs stay bounded, an activation follows that layer.

        Return a description of the outputs' bounds for a warning, or "" if they are unbounded.
        """
        # `params` is a new dict of the first client's trainable parameters, so replacing its
        # entries leaves `self.payload` unchanged. The output layer's names start with "head.".
        params = self.payload.trained.at(_FIRST_CLIENT)
        head_names = [name for name in params if name.startswith("head.")]
        if not head_names:  # The output layer is unknown, so scale all layers.
            head_names = list(params)
        outputs = []
        for scale in (1e3, -1e3):
            for name in head_names:
                # The values are arbitrary, but need no random generator.
                large = scale * torch.arange(1, params[name].numel() + 1).sin()
                params[name] = large.to(params[name]).view(params[name].shape)
            outputs.append(self._eval_logits(self.cached, params))
        low, high = (float(bound) for bound in torch.cat(outputs).aminmax())
        varies = high - low > 0.5  # Nearly constant outputs say nothing about their bounds.
        if varies and low >= -1 and high <= 1:
            return "always lie between -1 and 1, as after softmax or sigmoid"
        if low >= 0 and high > 1:
            return "are never negative, as after ReLU"
        return ""

    def _eval_logits(self, cached: Tensor, params: Payload | None = None) -> Tensor:
        """Return the first trial client's logits, with `params` instead of its own if given."""
        payload = self.payload.at(_FIRST_CLIENT) | (params or {})
        logits: Tensor = self.learner.logits(payload, cached)
        return logits[0]

    def _warn(self, text: str) -> None:
        """Add a warning, which starts with the model's setting, such as `backbone.name=mlp`."""
        self.learner.notes += (f"{self.learner._backbone.as_setting}: {text}",)


class _ValueReads(TorchFunctionMode):
    """Notes whether Python code reads the values of a tensor, so that it may branch on them."""

    found = False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if getattr(func, "__name__", "") in _VALUE_READERS:
            self.found = True
        return func(*args, **(kwargs or {}))


def _not_finite() -> UnsupportedModelError:
    return UnsupportedModelError(
        "the loss is not finite before training; check the loss and the data for NaN values, "
        "division by zero or log(0)"
    )


def first_sentence(error: Exception) -> str:
    """Shorten a PyTorch error, whose later sentences ask the user to file an issue."""
    first_line = str(error).strip().partition("\n")[0]
    sentence = first_line.partition(". ")[0]
    return sentence[:_MAX_QUOTED_CHARACTERS] or type(error).__name__


def _abbreviate(names: list[str]) -> str:
    text = ", ".join(names[:_MAX_LISTED_NAMES])
    if len(names) > _MAX_LISTED_NAMES:
        text += " and others"
    return text
