"""The interface between the training loop and a model, for prompt tuning or full training.

A `Payload` is a dict of tensors with one row per client; `payload.at(rows)` selects clients. A pass
is one forward pass, which several clients may share. The plain path is the reference
implementation, which runs one client at a time on an ordinary `nn.Module`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedscale.core.containers.slicing import batch_slices
from fedscale.core.payload import Outputs, Payload
from fedscale.models.client_axis import count_clients
from fedscale.models.fast import operators
from fedscale.models.memory import retry_with_smaller_passes
from fedscale.models.modules import ModuleFactory
from fedscale.models.own_losses import OwnLosses
from fedscale.models.passes import CLIENTS_PER_PASS, UNLIMITED_AHEAD, score
from fedscale.models.plain_path import PlainPath
from fedscale.tasks.base import Task


class Batch(NamedTuple):
    """One step's mini-batches of the clients that have steps left.

    Attributes:
        inputs, labels: the clients' samples, concatenated.
        counts: each client's batch size.
    """

    inputs: Tensor
    labels: Tensor
    counts: list[int]


class Learner:
    """The interface for computing the gradients and test metrics of many clients at once.

    The `payload` argument of its methods is a dictionary of parameters and buffers, each stacked
    along a leading client axis.

    Attributes:
        task: defines the loss and the score.
        device: the device of payloads and gradients.
        random: whether training draws random numbers, for example for dropout.
        sharing: default number of clients per evaluation pass.
        ahead: how many evaluation passes may run ahead in parallel; 0 runs them serially.
        dtype: the dtype of mean losses.
    """

    task: Task
    random: bool = False
    sharing: ClassVar[int] = CLIENTS_PER_PASS
    ahead: int = UNLIMITED_AHEAD
    dtype: torch.dtype = torch.float32

    @property
    def _plain(self) -> PlainPath | None:
        """The plain path, if clients train and are evaluated on real modules."""
        return None

    @property
    def _trains_batch_norm(self) -> bool:
        """Whether some BatchNorm layer uses the statistics of the training batch."""
        return False

    @property
    def _min_batch_size(self) -> int:
        """The size of the smallest training batch that PyTorch accepts for the model."""
        return 1

    @property
    def _inherited_entries(self) -> frozenset[str]:
        """The names of the tensors of a warm start that the model was built with."""
        return self._frozen_entries

    @property
    def _frozen_entries(self) -> frozenset[str]:
        """Those of `_inherited_entries` that clients do not train."""
        return frozenset()

    @property
    def _frozen_fresh_paths(self) -> set[str]:
        """The parameters that `backbone.train` freezes, although a warm start lacks them."""
        return set()

    def _describe_path(self) -> str:
        """Return how clients are trained and why, for `--dry-run`."""
        return "the backbone's own training code"

    def _faster_operators(
        self, batch_size: int, *, in_hook: bool = False
    ) -> operators.Replacements:
        """Return the operators with which batches of this size train and are evaluated."""
        return operators.NONE

    def _training_logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Return the logits for a loss that replaces the task's, but none of the model's terms."""
        return self.outputs(payload, inputs, training=True).logits

    def _keeps_pixels(self, images: np.ndarray) -> bool:
        """Return whether augmentation may crop and flip the result of `self.inputs(images)`.

        That must be equivalent to cropping and flipping the images first, so `inputs` must convert
        each pixel separately and must not resize. Its result must be channels-first for byte
        images, and must keep the order of the axes for float images.
        """
        return False

    # Subclasses define the following four members. They are declared only for type checkers,
    # because a real property would keep a subclass from assigning `self.device` or `self.width`.
    if TYPE_CHECKING:

        @property
        def device(self) -> torch.device: ...  # noqa: D102

        @property
        def width(self) -> int:
            """The number of features per sample."""

        def inputs(self, samples: np.ndarray, /) -> Tensor:
            """Preprocess a dataset's samples into the `inputs` of the other methods."""

        def initial(self, *args: Any, **kwargs: Any) -> Payload:
            """Return the initial parameters of some clients; the options depend on the model."""

    def gradients(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        counts: Sequence[int],
        *,
        pad: int | None = None,
        chunk: int | None = None,
    ) -> tuple[Payload, Tensor]:
        """Return each client's gradients and mean loss on its own mini-batch.

        Args:
            payload: the clients' parameters and buffers.
            inputs: the clients' batches, concatenated.
            labels: the targets.
            counts: each client's batch size, which must be positive.
            pad: the largest possible batch size. Padding to a constant makes a client's rounding
                independent of the other clients' batch sizes.
            chunk: samples per forward pass; None uses the device's default.
        """
        raise NotImplementedError

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Return each client's differentiable logits and features for its own samples.

        Args:
            payload: the clients' parameters and buffers.
            inputs: one batch per client, with shape (clients, batch, …).
            training: apply dropout and update BatchNorm statistics.
        """
        raise NotImplementedError

    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Run every client's model on the same batch; return logits (clients, batch, classes).

        `payload` holds the clients' stacked parameters.
        """
        raise NotImplementedError

    def features(
        self, payload: Payload, inputs: Tensor, client: int
    ) -> Iterator[tuple[slice, Tensor]]:
        """Yield, batch by batch, the features that enter the output layer of one client's model.

        Each item is (slice of `inputs`, features of those samples). The model is in eval mode.
        """
        client_payload = payload.at(slice(client, client + 1))
        batch_size = max(1, self.scored_at_once(client_payload, inputs))
        for samples in batch_slices(len(inputs), batch_size):
            with torch.no_grad():
                # `[None]` adds a client axis of length 1, and `[0]` removes it again.
                features = self.outputs(
                    client_payload, inputs[samples].to(self.device)[None]
                ).features[0]
            yield samples, features

    def one(self, payload: Payload) -> torch.nn.Module | None:
        """Return a single client's model as a torch.nn.Module, or None if unsupported."""
        return None

    def modules(self, entries: Mapping[str, Tensor] | None = None) -> ModuleFactory:
        """Return the factory that builds one client's model as an ordinary `torch.nn.Module`.

        `entries` holds one client's initial payload. Only prompt tuning needs it, because runs with
        different numbers of prompts share a learner.
        """
        # There is one cached factory per number of prompts, and None stands for no prompts.
        num_prompts = len(entries["prompts"]) if entries and "prompts" in entries else None
        # The cache is created on first use, because subclasses call no common constructor. It is
        # stored through `vars`, because some subclasses are frozen dataclasses.
        factories: dict[int | None, ModuleFactory] = vars(self).setdefault("_factories", {})
        if num_prompts not in factories:
            factories[num_prompts] = self._module_factory(entries or {})
        return factories[num_prompts]

    def _module_factory(self, entries: Mapping[str, Tensor]) -> ModuleFactory:
        raise ValueError(
            f"the learner {type(self).__name__} cannot build a torch.nn.Module; pass a module, or "
            "a function that returns one, as the backbone"
        )

    def normalization_entries(self) -> tuple[str, ...]:
        """Return the keys under which clients store BatchNorm parameters and buffers."""
        return ()

    def fixed(self) -> dict[str, Tensor]:
        """Return the frozen tensors that all clients share and a saved model must include."""
        return {}

    def fix(self, fixed: Mapping[str, Tensor], payload: Payload) -> None:
        """Restore the frozen weights, `fixed`, when a saved model is loaded.

        `payload` holds one client's saved trainable parameters, whose shapes are checked.

        Raises:
            ValueError: the saved tensors belong to a different architecture.
        """

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the evaluation batch size for this device."""
        raise NotImplementedError

    def clients_per_pass(self, clients: int, batch: Tensor) -> int:
        """Return how many clients share one forward pass if each has a batch like `batch`."""
        return self.sharing

    def total(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return each client's summed loss, given logits of shape (clients, batch, classes)."""
        pairs = zip(logits, labels, strict=True)
        return torch.stack([self.task.total(outputs, y) for outputs, y in pairs])

    def evaluate(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        *,
        chunk: int | None = None,
        keep: Tensor | None = None,
        _own_losses: OwnLosses | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Evaluate every client's model on the same samples.

        `payload` holds the clients' stacked parameters, and `chunk` limits the samples per forward
        pass. If the tensor `keep` is given, the logits are written to it.

        Returns:
            Per-sample scores (clients, samples) and each client's mean loss, both on the CPU.
        """
        num_clients = count_clients(payload)
        # In some tasks, samples differ in their number of targets, as texts do in their tokens. The
        # loss is then a mean over all targets. For other tasks, `target_counts` is None.
        target_counts = self.task.targets_per_sample(labels)
        sum_losses = self.total if target_counts is None else self._weighted_total

        def evaluate_all() -> tuple[Tensor, Tensor]:
            """Return the scores, and each client's summed loss divided by the number of samples."""
            batch_size = chunk or self.scored_at_once(payload, inputs)
            if plain := self._plain:
                # The plain path computes the model's ordinary loss unless it is given another.
                loss_override = None if target_counts is None else sum_losses
                return plain.evaluate(
                    payload, inputs, labels, batch_size, keep, loss_override, own_losses=_own_losses
                )
            clients_per_pass = self.clients_per_pass(num_clients, inputs[: max(1, batch_size)])
            # `score` calls `self.logits` once for each pass.
            return score(
                self,
                sum_losses,
                payload,
                inputs,
                labels,
                chunk=batch_size,
                ahead=self.ahead,
                keep=keep,
                sharing=clients_per_pass,
                _own_losses=_own_losses,
            )

        # If a GPU runs out of memory, the evaluation is repeated with a smaller default batch size.
        samples_per_pass = min(len(labels), chunk or self.scored_at_once(payload, inputs))
        with operators.replacing(self._faster_operators(samples_per_pass)):
            scores, loss = retry_with_smaller_passes(evaluate_all, self.device)
        if target_counts is not None:
            # (summed loss / samples) / (targets / samples) is the mean loss per target.
            loss = loss / target_counts.double().mean().cpu()
        return scores, loss.to(self.dtype)

    def _weighted_total(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return each client's summed loss, with each sample weighted by its number of targets."""
        weights = self.task.targets_per_sample(labels)
        assert weights is not None
        return (self.task.losses(logits, labels).double() * weights).sum(1)


def faster_operators(
    learner: object, batch_size: int, *, in_hook: bool = False
) -> operators.Replacements:
    """Return the operators for batches of this size. A custom learner need not be a `Learner`."""
    if not isinstance(learner, Learner):
        return operators.NONE
    return learner._faster_operators(batch_size, in_hook=in_hook)
