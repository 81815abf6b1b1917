"""Prompts and a linear head on a frozen backbone, as a Learner for the cohort.

A step is walked in chunks of images that suit the cache. Nothing is padded but the linear heads
(and, where clients hold different numbers of prompts, the prompts' tensor).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale import seeds
from fedscale.models.learner import Learner
from fedscale.models.passes import blocks, side_by_side
from fedscale.models.prompted.fast import FastPrompted
from fedscale.payload import PROMPT_COUNTS, Outputs, Payload
from fedscale.tasks.base import Task, no_label
from fedscale.tasks.classification import CLASSES

CHUNK_VALUES = {"cpu": 2**21, "cuda": 2**23}
"""Values of the residual stream (images · rows · width) per chunk. CPU: measured, see
benchmarks/local_update.py; CUDA: bounds the memory of a chunk's activations (about 2 GB for a
ViT-B in bfloat16), since several workers may share a GPU."""
STEP_VALUES, PASSES = (2**16, 2**19), 8
"""A training step on a CPU is cut into about 8 passes, of 2**16 to 2**19 values where possible.
Measured: 16 images of `nano` in a pass cost 13 % more than 128, 40 cost 4 %; a ViT-B has the same
speed from 4 images on."""


@dataclass(frozen=True)
class PromptLearner(Learner):
    """Payload: prompts (C, n, d), head.weight (C, K, d), head.bias (C, K).

    With `selected` > 0 the prompts are a pool: every image is given the `selected` prompts whose
    cosine with its query is largest, in that order. The query is the CLS feature of an unprompted
    pass; prompts are their own keys, and the loss has −pull · Σ cosines of the selected ones.

    Attributes:
        model: the frozen backbone.
        selected: prompts per image of a pool; 0 = every image is given all prompts.
        pull: weight of the pull term.
        normalise: scale features to unit norm.
        task: what is learnt.
    """

    model: FastPrompted
    selected: int = 0
    pull: float = 0.01
    normalise: bool = False
    task: Task = CLASSES

    @property
    def device(self) -> torch.device:
        """Where payloads and gradients live."""
        return self.model.device

    @property
    def notes(self) -> tuple[str, ...]:
        """What the run's warnings say."""
        return self.model.notes

    @property
    def width(self) -> int:
        """Size d of a feature."""
        return self.model.width

    def inputs(self, images: np.ndarray) -> Tensor:
        """Return what training caches of uint8 images (N, H, W, 3): tokens (N, T, d).

        A pool adds one row, the query.
        """
        tokens = self.model.tokens(images)
        if not self.selected:
            return tokens
        with torch.no_grad():
            parts = tokens.split(_chunk(self.model, tokens, 0))
            queries = torch.cat([*side_by_side(self.model.features, parts, self.device)])
        return torch.cat([tokens, queries[:, None].to(tokens.dtype)], 1)

    def initial(
        self,
        clients: Sequence[int],
        *,
        count: int,
        patch: int,
        num_classes: int,
        init: Literal["shared", "per_client"] = "shared",
        seed: int,
    ) -> Payload:
        """Prompts drawn from U(-v, v), v = sqrt(6 / (3·patch² + width)), and heads of zeros.

        clients are global numbers; the leading axis of the payload follows them. "shared" gives
        every client the same draw, "per_client" each its own.
        """
        width = self.model.width
        v = (6 / (3 * patch * patch + width)) ** 0.5
        streams = seeds.first_draws(seed, "prompts", clients, init)
        draws = [rng.uniform(-v, v, (count, width)) for rng in streams]
        return Payload(
            {
                "prompts": torch.from_numpy(np.stack(draws).astype(np.float32)),
                "head.weight": torch.zeros(len(clients), num_classes, width),
                "head.bias": torch.zeros(len(clients), num_classes),
            }
        )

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
        """Gradients of every client's mean loss on its own batch; see `Learner`.

        A client's batch is cut only when it is larger than a chunk.
        """
        pad = pad or max(counts)
        chunk = chunk or _share(self.model, inputs, payload["prompts"].shape[1], pad)
        names = [name for name in payload if name != PROMPT_COUNTS]
        grads = Payload({name: torch.zeros_like(payload[name]) for name in names})
        losses = torch.zeros(len(counts), device=inputs.device)

        def backward(piece: tuple[slice, slice, list[int]]) -> tuple[slice, Payload, Tensor]:
            mine, part, sizes = piece
            leaves = {name: payload[name][mine].detach().requires_grad_() for name in names}
            prompt_counts = (
                payload[PROMPT_COUNTS][mine].tolist() if PROMPT_COUNTS in payload else None
            )
            features, pulled = self._features(inputs[part], leaves["prompts"], sizes, prompt_counts)
            features = normalise(features) if self.normalise else features
            owners, index = _places(tuple(sizes), pad, features.device)
            rows = features.new_zeros(len(sizes) * pad, features.shape[1]).index_copy(
                0, index, features
            )
            targets = labels.new_full((len(rows), *labels.shape[1:]), no_label(labels))
            targets = targets.index_copy(0, index, labels[part])
            weight, bias = leaves["head.weight"], leaves["head.bias"]
            rows = rows.view(len(sizes), pad, -1)
            logits = torch.baddbmm(bias[:, None], rows, weight.transpose(1, 2))
            sample_losses = self.task.padded(logits.flatten(0, 1), targets)
            batch = on_device(tuple(counts[mine]), sample_losses.device)
            loss = sample_losses.view(len(sizes), pad).sum(1) / batch
            total = loss.sum()
            if pulled is not None:
                total = total - self.pull * (pulled / batch[owners]).sum()
            part_grads = torch.autograd.grad(total, list(leaves.values()))
            return mine, Payload(zip(leaves, part_grads, strict=True)), loss.detach()

        for mine, part_grads, loss in side_by_side(backward, chunks(counts, chunk), self.device):
            for name, g in part_grads.items():
                grads[name][mine] += g
            losses[mine] += loss
        return grads, losses

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Return every client's logits (C, B, K) and features (C, B, d); inputs (C, B, T, d).

        training changes nothing here: a pool's pull on its prompts is no part of them.
        """
        prompt_counts = payload[PROMPT_COUNTS].tolist() if PROMPT_COUNTS in payload else None
        counts = [inputs.shape[1]] * len(inputs)
        features, _ = self._features(
            inputs.flatten(0, 1), payload["prompts"], counts, prompt_counts
        )
        features = normalise(features) if self.normalise else features
        rows, heads = features.unflatten(0, inputs.shape[:2]), payload["head.weight"]
        return Outputs(
            torch.baddbmm(payload["head.bias"][:, None], rows, heads.transpose(1, 2)), rows
        )

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the images of a pass; see `Learner`."""
        return _chunk(self.model, inputs, payload["prompts"].shape[1])

    @torch.no_grad()
    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Return every client's logits (C, B, K) of the same samples."""
        rows: list[list[Tensor]] = [[] for _ in payload["head.bias"]]
        for _, c, features in self._walk(payload, inputs):
            rows[c].append(F.linear(features, payload["head.weight"][c], payload["head.bias"][c]))
        return torch.stack([torch.cat(each) for each in rows])

    def _walk(self, payload: Payload, inputs: Tensor) -> Iterator[tuple[slice, int, Tensor]]:
        """Yield (rows of inputs, client, that client's features of them)."""
        prompts = payload["prompts"]
        prompt_counts = (
            payload[PROMPT_COUNTS].tolist()
            if PROMPT_COUNTS in payload
            else [prompts.shape[1]] * len(prompts)
        )

        def features_of(piece: tuple[slice, slice]) -> list[tuple[slice, int, Tensor]]:
            part, clients = piece
            x = inputs[part].to(self.device)
            query = x[:, -1:] if self.selected else x[:, :0]
            x = x[:, :-1] if self.selected else x
            if x.shape[2] == self.model.width:
                x = self.model.project(x)  # once for these clients
            rows = []
            for c in range(clients.start, clients.stop):
                own = prompts[c : c + 1, : int(prompt_counts[c])]
                if self.selected:
                    chosen, _ = self._select(query[:, 0, : self.model.width], own, [len(x)])
                    features = self.model.features(x, chosen)
                else:
                    features = self.model.features(x, own, [len(x)])
                rows.append((part, c, normalise(features) if self.normalise else features))
            return rows

        pieces = blocks(len(inputs), self.scored_at_once(payload, inputs), len(prompt_counts))
        for rows in side_by_side(features_of, pieces, self.device):
            yield from rows

    @torch.no_grad()
    def features(
        self, payload: Payload, inputs: Tensor, client: int
    ) -> Iterator[tuple[slice, Tensor]]:
        """Yield (rows of inputs, features (b, d)) under the prompts of one client, in chunks."""
        own = payload.at(slice(client, client + 1))
        for part, _, features in self._walk(own, inputs):
            yield part, features

    def _features(
        self, inputs: Tensor, prompts: Tensor, counts: list[int], prompt_counts: list[int] | None
    ) -> tuple[Tensor, Tensor | None]:
        """Return features (B, d) and, of a pool, the sum of the selected cosines (B,)."""
        if self.selected:
            query = inputs[:, -1, : self.model.width]
            chosen, pulled = self._select(query, prompts, counts)
            return self.model.features(inputs[:, :-1], chosen), pulled
        if prompt_counts is None or len(set(prompt_counts)) == 1:
            own = prompts if prompt_counts is None else prompts[:, : prompt_counts[0]]
            return self.model.features(inputs, own, counts), None
        # Clients with equal numbers of prompts go through the backbone together.
        pieces = list(inputs.split(counts))
        rows: list[Tensor] = [inputs] * len(counts)
        for count in sorted(set(prompt_counts)):
            group = [c for c, n in enumerate(prompt_counts) if n == count]
            sizes = [counts[c] for c in group]
            x = torch.cat([pieces[c] for c in group])
            features = self.model.features(x, prompts[group, :count], sizes).split(sizes)
            for c, part in zip(group, features, strict=True):
                rows[c] = part
        return torch.cat(rows), None

    def _select(
        self, query: Tensor, prompts: Tensor, counts: Sequence[int]
    ) -> tuple[Tensor, Tensor]:
        """Return the selected prompts (B, selected, d) and the sum of their cosines (B,)."""
        owners, _ = _places(tuple(counts), max(counts), prompts.device)
        keys = F.normalize(prompts, dim=-1)[owners]
        cosine = torch.einsum("bd,bnd->bn", F.normalize(query.float(), dim=-1), keys)
        best, index = cosine.topk(min(self.selected, prompts.shape[1]), dim=1)
        return prompts[owners[:, None], index], best.sum(1)


@lru_cache(256)
def on_device(values: tuple[int, ...], device: torch.device) -> Tensor:
    """Return numbers on a device. Kept: a copy at every step would wait for a GPU each time."""
    return torch.tensor(values, device=device)


@lru_cache(256)
def _places(sizes: tuple[int, ...], pad: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the client of each image, and its row where every client has `pad` rows."""
    owners = np.repeat(np.arange(len(sizes)), sizes)
    rows = np.concatenate([c * pad + np.arange(n) for c, n in enumerate(sizes)])
    return torch.tensor(owners, device=device), torch.tensor(rows, device=device)


def _chunk(model: FastPrompted, tokens: Tensor, prompts: int) -> int:
    values = CHUNK_VALUES.get(model.device.type, CHUNK_VALUES["cuda"])
    return max(1, values // ((tokens.shape[1] + prompts) * model.width))


def _share(model: FastPrompted, tokens: Tensor, prompts: int, pad: int) -> int:
    """Return the images of a pass of a training step; on a CPU several run side by side.

    Whether a client's batch is cut depends on pad alone, not on the batches of others.
    """
    if model.device.type != "cpu":
        return _chunk(model, tokens, prompts)
    least, most = (max(1, v // ((tokens.shape[1] + prompts) * model.width)) for v in STEP_VALUES)
    equal = -(-len(tokens) // max(1, min(PASSES, len(tokens) // least)))
    return min(most, max(pad, equal))


def chunks(counts: Sequence[int], size: int) -> Iterator[tuple[slice, slice, list[int]]]:
    """Cut clients' batches into passes: the clients, their images, how many each has of them."""
    done, first, sizes = 0, 0, list[int]()

    def cut() -> tuple[slice, slice, list[int]]:
        nonlocal done
        start, done = done, done + sum(sizes)
        return slice(first, first + len(sizes)), slice(start, done), sizes

    for client, count in enumerate(counts):
        if sizes and sum(sizes) + count > size:
            yield cut()
            sizes = []
        if not sizes:
            first = client
            while count > size:
                sizes = [size]
                yield cut()
                count -= size
            sizes = []
        sizes.append(count)
    if sizes:
        yield cut()


def normalise(h: Tensor) -> Tensor:
    """Scale the rows of h (…, d) to unit length at any magnitude; rows of zeros stay."""
    largest = h.abs().amax(dim=-1, keepdim=True)
    # Squares of float32 features beyond 1e±19 leave float32's range, hence the division first.
    return F.normalize(h / largest.where(largest > 0, 1), dim=-1)
