"""Prompt tuning on a frozen language model, using the `transformers` modules and autograd.

Prompts are prepended to the token embeddings. Samples of many clients share a forward pass.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from fedscale import seeds
from fedscale.models.learner import Learner
from fedscale.models.passes import parallel_map
from fedscale.models.prompted.fast import DTYPES
from fedscale.models.prompted.learner import PromptLearner, chunks, on_device
from fedscale.payload import Outputs, Payload
from fedscale.tasks.base import Task

MAX_LOGITS = {"cpu": 2**24, "cuda": 2**30}
"""Maximum number of logits per forward pass, by device type. Logits dominate memory use."""


class PromptedLanguageModel:
    """A frozen language model with the backbone interface that `PromptLearner` expects.

    Inputs are cached as int64 token IDs (B, T, 1), padded with -1. Embeddings are cheap to
    recompute and would take far more memory.

    Attributes:
        width: the dimension d of embeddings and features.
        spec: always None; only vision models have one.
        notes: warnings to record with the run.
    """

    spec = None

    def __init__(self, model: Any, *, precision: str, device: str) -> None:
        self.device, self.dtype = torch.device(device), DTYPES[precision]
        self.model = model.eval().requires_grad_(False).to(self.device, self.dtype)
        self.words: Tensor = model.get_input_embeddings().weight
        self.width = int(self.words.shape[1])
        self.notes: tuple[str, ...] = ()
        parameters = inspect.signature(model.forward).parameters
        self.chooses = "logits_to_keep" in parameters
        self.given = {"use_cache": False} if "use_cache" in parameters else {}

    def tokens(self, tokens: np.ndarray) -> Tensor:
        """Convert token IDs (B, T) to a (B, T, 1) tensor on the model's device."""
        return torch.tensor(tokens, dtype=torch.int64, device=self.device)[..., None]

    def project(self, tokens: Tensor) -> Tensor:
        """Return the tokens unchanged: this implementation precomputes no attention projections."""
        return tokens

    def features(
        self, tokens: Tensor, prompts: Tensor | None = None, counts: Sequence[int] | None = None
    ) -> Tensor:
        """Return the mean of each text's final hidden states, (B, d) float32.

        Args:
            tokens: (B, T, 1).
            prompts: (C, n, d) float32; the first counts[0] texts get prompts[0], and so on. They do
                not count in the mean.
            counts: C numbers that sum to B; None: a set of prompts per text.
        """
        longest = max(1, int((tokens >= 0).sum(1).max()))
        x, mask, first = self._embed_with_prompts(tokens[:, :longest, 0], prompts, counts)
        output = self.model(inputs_embeds=x, attention_mask=mask, **self.given)
        rows, valid = output.last_hidden_state[:, first:].float(), mask[:, first:, None].float()
        return (rows * valid).sum(1) / valid.sum(1).clamp(min=1)

    def logits(
        self, tokens: Tensor, prompts: Tensor | None = None, counts: Sequence[int] | None = None
    ) -> Tensor:
        """Return a causal model's next-token logits, (B, T − 1, V) float32.

        The arguments are as in `features`, except that `tokens` has shape (B, T).
        """
        x, mask, first = self._embed_with_prompts(tokens, prompts, counts)
        positions = torch.arange(first, x.shape[1] - 1, device=x.device)
        more = {"logits_to_keep": positions} if self.chooses else {}
        output = self.model(inputs_embeds=x, attention_mask=mask, **more, **self.given).logits
        logits: Tensor = output if self.chooses else output[:, positions]
        return logits.float()

    def _embed_with_prompts(
        self, tokens: Tensor, prompts: Tensor | None, counts: Sequence[int] | None
    ) -> tuple[Tensor, Tensor, int]:
        """Return the embeddings with prompts in front, the attention mask and the prompt count."""
        mask = tokens >= 0
        x = self.words[tokens.clamp(min=0)]
        if prompts is None or not prompts.shape[1]:
            # Adding the empty prompts' sum (0) keeps them in the autograd graph.
            return (x if prompts is None else x + prompts.sum().to(x.dtype)), mask.long(), 0
        sizes = torch.tensor(counts or [1] * len(tokens), device=x.device)
        inserted = prompts.to(self.dtype).repeat_interleave(sizes, 0, output_size=len(tokens))
        mask = torch.cat([mask.new_ones(inserted.shape[:2]), mask], 1)
        return torch.cat([inserted, x], 1), mask.long(), inserted.shape[1]

    def drawn(
        self,
        clients: Sequence[int],
        count: int,
        init: Literal["shared", "per_client"],
        seed: int,
    ) -> Tensor:
        """Return initial prompts (C, n, d): the embeddings of randomly sampled tokens."""
        streams = seeds.initialization_streams(seed, "prompts", clients, init)
        rows = [rng.integers(len(self.words), size=count) for rng in streams]
        return self.words[torch.tensor(np.stack(rows), device=self.device)].float()


class Classifier(PromptLearner):
    """Trains prompts and a linear classification head on a frozen text encoder."""

    def initial(self, clients: Sequence[int], **how: Any) -> Payload:
        """Return the clients' initial parameters: sampled token embeddings and zero heads."""
        params = super().initial(clients, **how)
        prompts = self.model.drawn(clients, how["count"], how["init"], how["seed"])  # type: ignore[attr-defined]
        return params | {"prompts": prompts}


@dataclass(frozen=True)
class NextToken(Learner):
    """Trains prompts on a frozen causal language model for next-token prediction.

    Payload: prompts (C, n, d). Inputs: tokens (B, T); outputs (B, (T − 1)·V).
    """

    sharing = 1

    model: PromptedLanguageModel
    task: Task

    @property
    def device(self) -> torch.device:
        """The device that holds the parameters and gradients."""
        return self.model.device

    @property
    def notes(self) -> tuple[str, ...]:
        """Warnings about the backbone, to be recorded with the run."""
        return self.model.notes

    def inputs(self, tokens: np.ndarray) -> Tensor:
        """Convert token IDs (N, T) to a tensor on the model's device."""
        return self.model.tokens(tokens)[..., 0]

    def initial(
        self,
        clients: Sequence[int],
        *,
        count: int,
        init: Literal["shared", "per_client"] = "shared",
        seed: int,
        **_: Any,
    ) -> Payload:
        """Initialize the clients' prompts from randomly sampled token embeddings."""
        return Payload({"prompts": self.model.drawn(clients, count, init, seed)})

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
        """Return each client's gradients and mean loss on its batch; see `Learner.gradients`."""
        prompts = payload["prompts"]
        grads, losses = torch.zeros_like(prompts), torch.zeros(len(prompts), device=self.device)

        def backward(piece: tuple[slice, slice, list[int]]) -> tuple[slice, Tensor, Tensor]:
            clients, part, sizes = piece
            leaf = prompts[clients].detach().requires_grad_()
            logits = self.model.logits(inputs[part], leaf, sizes)
            sample_losses = self.task.losses(logits.flatten(1), labels[part]).split(sizes)
            batch = on_device(tuple(counts[clients]), self.device)
            loss = torch.stack([values.sum() for values in sample_losses]) / batch
            return clients, torch.autograd.grad(loss.sum(), leaf)[0], loss.detach()

        pieces = chunks(counts, chunk or self._chunk_size(inputs))
        for clients, grad, loss in parallel_map(backward, pieces, self.device):
            grads[clients] += grad
            losses[clients] += loss
        return Payload({"prompts": grads}), losses

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Return each client's logits for inputs (C, B, T); they also serve as the features."""
        counts = [inputs.shape[1]] * len(inputs)
        output = self.model.logits(inputs.flatten(0, 1), payload["prompts"], counts)
        logits = output.flatten(1).unflatten(0, inputs.shape[:2])
        return Outputs(logits, logits)

    @torch.no_grad()
    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Return each client's logits (C, B, K) on one shared batch."""
        return self.outputs(payload, inputs.expand(len(payload["prompts"]), *inputs.shape)).logits

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the evaluation batch size for this device."""
        return self._chunk_size(inputs)

    @cached_property
    def _max_tokens(self) -> int:
        return MAX_LOGITS.get(self.device.type, MAX_LOGITS["cuda"]) // len(self.model.words)

    def _chunk_size(self, inputs: Tensor) -> int:
        return max(1, self._max_tokens // inputs.shape[1])
