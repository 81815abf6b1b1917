"""Trains prompts and linear classifiers on a frozen backbone, for many clients at once.

The clients' mini-batches are concatenated, and a list `counts` gives each client's number of
images. The images are split into chunks that fit the CPU cache, and each chunk gets one forward
pass. The backbone does not take pixels, but the tokens into which `PromptLearner.inputs` has
embedded the images.

The clients' parameters are in a `Payload`, a dict of tensors with one row per client:

    prompts        (clients, prompts, width)
    head.weight    (clients, classes, width)
    head.bias      (clients, classes)

If clients have different numbers of prompts, `prompts` is padded with zeros, and a further tensor
named `PROMPT_COUNTS` holds each client's number.

With a prompt pool, each image uses only the prompts that are most similar to its query, which is
its CLS feature without prompts. The query is stored after the image's tokens, as a further token.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.payload import PROMPT_COUNTS, Outputs, Payload
from fedscale.models.client_axis import apply_heads
from fedscale.models.learner import Learner
from fedscale.models.memory import pass_size
from fedscale.models.passes import parallel_map, plan_evaluation_passes
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.modules import AuxiliaryLoss, PromptModules
from fedscale.models.prompted.padding import padded_indices
from fedscale.models.prompted.pool import majority_vote, select_prompts
from fedscale.tasks.base import Task, padding_label
from fedscale.tasks.classification import CLASSES

CHUNK_VALUES = {"cpu": 2**21, "cuda": 2**23}
"""The chunk size by device type, in activation values (images × tokens × width).

It applies to everything but training on a CPU. The CPU value was tuned with
benchmarks/local_update.py. The CUDA value limits activations to about 2 GB for ViT-B in bfloat16 on
the reference GPU, and `pass_size` adapts it to the memory of other GPUs.
"""
_EVALUATION_TOKENS = 2730
"""The most tokens in an evaluation pass on a CPU, which is what `CHUNK_VALUES` allows ViT-B.

With more, a narrower model needs more memory and is no faster (benchmarks/paper_runs.py).
"""
PASSES = 8
"""The preferred number of chunks of a training step on a CPU, where they run in parallel."""
STEP_VALUES = (2**17, 2**19)
"""The smallest and the largest preferred chunk size for training on a CPU, in activation values.

Small chunks are inefficient. For the bundled backbone `nano`, chunks of 16 images are 13 % slower
per image than chunks of 128, and chunks of 40 are 4 % slower. ViT-B reaches full speed at 4 images.
The chunks must not depend on the number of threads: with AVX2, the size of a matrix product affects
the rounding of its rows.
"""


class _Chunk(NamedTuple):
    """The images of one forward pass in training, which belong to consecutive clients."""

    clients: slice
    samples: slice
    """The rows of the clients' concatenated batches."""
    counts: list[int]
    """Each client's number of images in this chunk, which may be a part of its batch."""


@dataclass(frozen=True)
class PromptLearner(Learner):
    """Computes gradients and predictions for visual prompt tuning, for many clients at once.

    Each client has prompts and a linear classifier on a shared frozen backbone. With `selected` >
    0, the prompts form a pool: each image uses only the prompts with the highest cosine similarity
    to its prompt-free CLS feature. The sum of these similarities, weighted by `pull`, is subtracted
    from the loss. With `batchwise`, all images of a training batch use the same prompts: those that
    the most images selected.

    Attributes:
        model: the frozen backbone.
        selected: the number of prompts selected per image; 0 uses all prompts.
        pull: the weight of the similarity term.
        normalise: whether to scale features to unit norm.
        task: defines the loss and the evaluation score.
        batchwise: whether a training batch selects its prompts by majority vote.
    """

    model: FastPrompted
    selected: int = 0
    pull: float = 0.01
    normalise: bool = False
    task: Task = CLASSES
    batchwise: bool = False

    @property
    def device(self) -> torch.device:
        """The device that holds the parameters and gradients."""
        return self.model.device

    @property
    def notes(self) -> tuple[str, ...]:
        """Warnings about the backbone, to be recorded with the run."""
        return self.model.notes

    @property
    def width(self) -> int:
        """The dimension of the backbone's tokens and output features."""
        return self.model.width

    def inputs(self, images: np.ndarray) -> Tensor:
        """Embed uint8 images as tokens (images, tokens, width), which are cached for training.

        If each image selects its prompts from a pool, its prompt-free CLS feature is appended as an
        extra token, to serve as the query for that selection.
        """
        # The other methods receive this result as their argument `inputs`. With a pool, the image
        # tokens are `inputs[:, :-1]` and the query is `inputs[:, -1]`. They also accept tokens to
        # which `model.project` has appended precomputed values along the last axis. To drop any
        # such values, they read the query as `inputs[:, -1, :width]`.
        tokens = self.model.tokens(images)
        if not self.selected:
            return tokens
        queries = features_without_prompts(self.model, tokens)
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
        """Return the clients' initial parameters: random prompts and all-zero linear classifiers.

        Prompts are sampled from U(-v, v) with v = sqrt(6 / (3·patch² + width)). The leading axis
        follows the client IDs in `clients`. With `init="shared"` all clients get the same prompts.
        """
        width = self.model.width
        # Xavier's uniform bound for a layer that maps an RGB patch to a token.
        bound = (6 / (3 * patch * patch + width)) ** 0.5
        # There is one random generator per client; with "shared", they all draw the same numbers.
        streams = seeds.initialization_streams(seed, "prompts", clients, init)
        draws = [rng.uniform(-bound, bound, (count, width)) for rng in streams]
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
        """Return each client's parameter gradients and mean loss on its mini-batch.

        `payload` holds the clients' stacked parameters. `inputs` and `labels` concatenate their
        batches, whose sizes are `counts`. `chunk` limits the images per forward pass.
        """
        # Before the classifier, every client's batch is padded to `pad` rows. The caller passes a
        # constant, so that a client's rounding errors do not depend on the other batch sizes.
        pad = pad or max(counts)
        chunk = chunk or _training_chunk_size(self.model, inputs, payload["prompts"].shape[1], pad)
        names = [name for name in payload if name != PROMPT_COUNTS]
        grads = Payload({name: torch.zeros_like(payload[name]) for name in names})
        losses = torch.zeros(len(counts), device=inputs.device)
        # Under `batchwise`, a client's whole batch votes on its prompts. The vote must precede the
        # split into chunks, which may divide that batch.
        allowed = self._selectable(inputs, payload, counts, training=True)

        def chunk_gradients(job: _Chunk) -> tuple[slice, Payload, Tensor]:
            """Return one chunk's clients, and its contribution to their gradients and losses."""
            clients, samples, chunk_counts = job
            # Detaching the chunk's parameters gives it an autograd graph of its own.
            leaves = {name: payload[name][clients].detach().requires_grad_() for name in names}
            prompt_counts = (
                payload[PROMPT_COUNTS][clients].tolist() if PROMPT_COUNTS in payload else None
            )
            features, similarity = self._features(
                inputs[samples],
                leaves["prompts"],
                chunk_counts,
                prompt_counts,
                None if allowed is None else allowed[clients],
            )

            # Pad every client's images to `pad` rows, so that one product applies all the heads.
            num_clients = len(chunk_counts)
            owners, padded_rows = padded_indices(tuple(chunk_counts), pad, features.device)
            padded = features.new_zeros(num_clients * pad, features.shape[1])
            padded = padded.index_copy(0, padded_rows, features)
            targets = labels.new_full((len(padded), *labels.shape[1:]), padding_label(labels))
            targets = targets.index_copy(0, padded_rows, labels[samples])
            logits = apply_heads(leaves, padded.view(num_clients, pad, -1))

            # `task.padded` returns per-sample losses, which are 0 where the target is the padding
            # label.
            sample_losses = self.task.padded(logits.flatten(0, 1), targets)
            # Divide by the whole batch's size, so that the losses of its chunks add up to a mean.
            whole_batch_sizes = on_device(tuple(counts[clients]), sample_losses.device)
            loss = sample_losses.view(num_clients, pad).sum(1) / whole_batch_sizes
            total = loss.sum()
            if similarity is not None:  # This term is trained, but is not in the reported loss.
                total = total - self.pull * (similarity / whole_batch_sizes[owners]).sum()
            chunk_grads = torch.autograd.grad(total, list(leaves.values()))
            return clients, Payload(zip(leaves, chunk_grads, strict=True)), loss.detach()

        for clients, chunk_grads, loss in parallel_map(
            chunk_gradients, chunks(counts, chunk), self.device
        ):
            for name, grad in chunk_grads.items():
                grads[name][clients] += grad
            losses[clients] += loss
        return grads, losses

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Run each client's model on that client's batch; return the logits and features.

        `payload` holds the clients' stacked parameters. `inputs` and both results have the leading
        axes (clients, batch). `training` matters only for batchwise prompt selection.
        """
        outputs, _ = self._outputs_and_similarity(payload, inputs, training)
        return outputs

    def _training_logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Return the logits, whose backward pass includes the loss term of a prompt pool."""
        outputs, similarity = self._outputs_and_similarity(payload, inputs, training=True)
        if similarity is None:
            return outputs.logits
        pool_loss = -self.pull * similarity.sum() / inputs.shape[1]
        logits: Tensor = AuxiliaryLoss.apply(outputs.logits, pool_loss)
        return logits

    def _outputs_and_similarity(
        self, payload: Payload, inputs: Tensor, training: bool
    ) -> tuple[Outputs, Tensor | None]:
        prompt_counts = payload[PROMPT_COUNTS].tolist() if PROMPT_COUNTS in payload else None
        counts = [inputs.shape[1]] * len(inputs)
        x = inputs.flatten(0, 1)
        allowed = self._selectable(x, payload, counts, training)
        features, similarity = self._features(x, payload["prompts"], counts, prompt_counts, allowed)
        features = features.unflatten(0, inputs.shape[:2])
        return Outputs(apply_heads(payload, features), features), similarity

    @torch.no_grad()
    def _selectable(
        self, inputs: Tensor, payload: Mapping[str, Tensor], counts: Sequence[int], training: bool
    ) -> Tensor | None:
        """Return a mask (clients, pool) of the prompts that each client's batch may select.

        The mask excludes padding. In batchwise training, it keeps only the prompts that the most
        images of the batch selected, and the lower index wins a tie. None allows all prompts.
        """
        prompts = payload["prompts"]
        allowed = None
        if self.selected and PROMPT_COUNTS in payload:
            positions = torch.arange(prompts.shape[1], device=prompts.device)
            allowed = positions < payload[PROMPT_COUNTS].to(positions.device)[:, None]
        takes_vote = self.batchwise and training
        if not takes_vote:
            return allowed
        query = inputs[:, -1, : self.model.width]  # The last token is the query, (images, width).
        return majority_vote(query, prompts, counts, allowed, self.selected)

    def _features(
        self,
        inputs: Tensor,
        prompts: Tensor,
        counts: list[int],
        prompt_counts: list[int] | None,
        allowed: Tensor | None = None,
    ) -> tuple[Tensor, Tensor | None]:
        """Return the result of `_backbone_features`, normalized if the head expects that."""
        features, similarity = self._backbone_features(
            inputs, prompts, counts, prompt_counts, allowed
        )
        if self.normalise:
            features = normalise(features)
        return features, similarity

    def _backbone_features(
        self,
        inputs: Tensor,
        prompts: Tensor,
        counts: list[int],
        prompt_counts: list[int] | None,
        allowed: Tensor | None,
    ) -> tuple[Tensor, Tensor | None]:
        """Compute each image's backbone features with the prompts of the client that holds it.

        `counts` and `prompt_counts` give each client's numbers of images and of prompts. If images
        select their prompts from a pool, also return each image's summed cosine similarity to its
        selection; otherwise the second result is None. `allowed` comes from `_selectable`.
        """
        # `model.features(tokens, prompt_sets, counts)` gives the first set of prompts to the first
        # `counts[0]` images, the second set to the next `counts[1]` images, and so on. Without
        # `counts`, it takes one set per image. All sets must have the same number of prompts.
        if self.selected:  # Each image selects its own set of prompts.
            query = inputs[:, -1, : self.model.width]  # The last token is the query.
            chosen, similarity = select_prompts(query, prompts, counts, allowed, self.selected)
            return self.model.features(inputs[:, :-1], chosen), similarity
        if prompt_counts is None:  # The prompts are not padded.
            return self.model.features(inputs, prompts, counts), None
        if len(set(prompt_counts)) == 1:  # All clients have the same amount of padding.
            unpadded_prompts = prompts[:, : prompt_counts[0]]
            return self.model.features(inputs, unpadded_prompts, counts), None

        # Otherwise, the backbone runs once for each group of clients with equally many prompts.
        batches = list(inputs.split(counts))
        features_by_client: dict[int, Tensor] = {}
        for num_prompts in sorted(set(prompt_counts)):
            group = [client for client, count in enumerate(prompt_counts) if count == num_prompts]
            sizes = [counts[client] for client in group]
            x = torch.cat([batches[client] for client in group])
            features = self.model.features(x, prompts[group, :num_prompts], sizes).split(sizes)
            features_by_client.update(zip(group, features, strict=True))
        return torch.cat([features_by_client[client] for client in range(len(counts))]), None

    @torch.no_grad()
    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Evaluate every client's model on the same batch; return logits (clients, batch, classes).

        `payload` holds the clients' stacked parameters.
        """
        weights = payload["head.weight"]
        biases = payload["head.bias"]
        logits_by_client: list[list[Tensor]] = [[] for _ in biases]
        for _, client, features in self._evaluation_features(payload, inputs):
            logits_by_client[client].append(F.linear(features, weights[client], biases[client]))
        return torch.stack([torch.cat(parts) for parts in logits_by_client])

    @torch.no_grad()
    def features(
        self, payload: Payload, inputs: Tensor, client: int
    ) -> Iterator[tuple[slice, Tensor]]:
        """Compute the backbone features of `inputs` with one client's prompts, in mini-batches.

        Yield (slice of `inputs`, features). `payload` holds the clients' stacked parameters.
        """
        client_params = payload.at(slice(client, client + 1))
        for samples, _, features in self._evaluation_features(client_params, inputs):
            yield samples, features

    def _evaluation_features(
        self, payload: Payload, inputs: Tensor
    ) -> Iterator[tuple[slice, int, Tensor]]:
        """Compute the backbone features of `inputs` with each client's prompts, in mini-batches.

        Yield (slice of `inputs`, client index, features).
        """
        prompts = payload["prompts"]
        prompt_counts = (
            payload[PROMPT_COUNTS].tolist()
            if PROMPT_COUNTS in payload
            else [prompts.shape[1]] * len(prompts)
        )

        def features_of(job: tuple[slice, slice]) -> list[tuple[slice, int, Tensor]]:
            """Return the features of a slice of `inputs` for each client in a slice of clients."""
            samples, clients = job
            x = inputs[samples].to(self.device)
            query = None
            if self.selected:  # Separate the last token, which is the query, from the image tokens.
                query = x[:, -1, : self.model.width]
                x = x[:, :-1]
            # The first attention layer's projections of the image tokens do not depend on the
            # prompts. `project` computes them once for all of these clients, and appends them to
            # each token along the last axis. Tokens wider than the model already have them.
            lacks_projections = x.shape[2] == self.model.width
            if lacks_projections:
                x = self.model.project(x)
            results = []
            for client in range(clients.start, clients.stop):
                active_prompts = prompts[client : client + 1, : int(prompt_counts[client])]
                # `active_prompts` has a single client, so `[len(x)]` gives it all of the images.
                if query is not None:
                    chosen, _ = select_prompts(
                        query, active_prompts, [len(x)], allowed=None, selected=self.selected
                    )
                    features = self.model.features(x, chosen)
                else:
                    features = self.model.features(x, active_prompts, [len(x)])
                if self.normalise:
                    features = normalise(features)
                results.append((samples, client, features))
            return results

        # The jobs are (slice of the samples, slice of the clients), and cover all pairs of the two.
        jobs = plan_evaluation_passes(
            len(inputs), self.scored_at_once(payload, inputs), len(prompt_counts)
        )
        for results in parallel_map(features_of, jobs, self.device):
            yield from results

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the number of images per forward pass during evaluation on this device."""
        num_prompts = payload["prompts"].shape[1]
        num_images = _default_chunk_size(self.model, inputs, num_prompts)
        if self.device.type != "cpu":
            return num_images
        return min(num_images, max(1, _EVALUATION_TOKENS // (inputs.shape[1] + num_prompts)))

    def _module_factory(self, entries: Mapping[str, Tensor]) -> PromptModules:
        """Return the factory with which `Learner.modules` builds a client's `nn.Module`."""
        return PromptModules(self, entries)


def _training_chunk_size(
    model: FastPrompted, tokens: Tensor, num_prompts: int, max_batch_size: int
) -> int:
    """Return the number of images to process in one forward and backward pass.

    `tokens` holds all clients' images, and every image gets `num_prompts` additional tokens.
    """
    if model.device.type != "cpu":
        return _default_chunk_size(model, tokens, num_prompts)
    # On a CPU, chunks run in parallel threads. The images are therefore spread evenly over `PASSES`
    # chunks, or over fewer if a chunk would otherwise have less than `fewest_images`.
    values_per_image = (tokens.shape[1] + num_prompts) * model.width
    fewest_images, most_images = (max(1, values // values_per_image) for values in STEP_VALUES)
    num_chunks = max(1, min(PASSES, len(tokens) // fewest_images))
    even_share = math.ceil(len(tokens) / num_chunks)
    # Dividing a client's batch among chunks changes the rounding errors of its gradient, so the
    # division must not depend on `even_share`, which varies with the other clients. With these
    # bounds, a batch stays whole if it has at most `most_images`, and is otherwise cut into pieces
    # of that size.
    return min(most_images, max(max_batch_size, even_share))


@torch.no_grad()
def features_without_prompts(model: FastPrompted, tokens: Tensor) -> Tensor:
    """Return the features (images, width), computed in parallel passes of limited size."""
    token_chunks = tokens.split(_default_chunk_size(model, tokens, num_prompts=0))
    return torch.cat([*parallel_map(model.features, token_chunks, model.device)])


def _default_chunk_size(model: FastPrompted, tokens: Tensor, num_prompts: int) -> int:
    """Return the number of images per pass, if each gets `num_prompts` additional tokens."""
    # `pass_size` adapts a GPU's limit to the memory of this worker, and leaves a CPU's unchanged.
    max_activations = pass_size(
        CHUNK_VALUES.get(model.device.type, CHUNK_VALUES["cuda"]), model.device
    )
    return max(1, max_activations // ((tokens.shape[1] + num_prompts) * model.width))


def chunks(counts: Sequence[int], size: int) -> Iterator[_Chunk]:
    """Split the clients' concatenated batches into chunks, one for each forward pass.

    `counts` gives each client's batch size. A chunk is (client slice, sample slice, samples per
    client).
    """
    # A chunk has at most `size` samples, and a batch is split only if it is larger than that. With
    # counts [2, 2, 7] and size 5, the chunks are:
    #     clients 0:2, samples 0:4,  [2, 2]
    #     clients 2:3, samples 4:9,  [5]
    #     clients 2:3, samples 9:11, [2]
    # These three variables describe the open chunk, which is still being filled.
    first_client = 0
    start = 0  # its first sample
    sizes: list[int] = []  # its samples per client
    for client, count in enumerate(counts):
        if sizes and sum(sizes) + count > size:  # The batch does not fit, so close the open chunk.
            yield _Chunk(slice(first_client, client), slice(start, start + sum(sizes)), sizes)
            start += sum(sizes)
            sizes = []
        remaining = count
        if not sizes:  # This client opens a new chunk.
            first_client = client
            while remaining > size:  # A large batch first fills whole chunks on its own.
                yield _Chunk(slice(client, client + 1), slice(start, start + size), [size])
                start += size
                remaining -= size
        sizes.append(remaining)
    if sizes:
        yield _Chunk(slice(first_client, len(counts)), slice(start, start + sum(sizes)), sizes)


@lru_cache(256)
def on_device(values: tuple[int, ...], device: torch.device) -> Tensor:
    """Return `values` as a tensor on `device`, cached to avoid a GPU synchronization per step."""
    return torch.tensor(values, device=device)


def normalise(h: Tensor) -> Tensor:
    """Scale the rows of h (…, d) to unit length without overflow; zero rows stay zero."""
    largest = h.abs().amax(dim=-1, keepdim=True)
    # Divide first, because squaring values beyond 1e±19 overflows or underflows float32.
    return F.normalize(h / largest.where(largest > 0, 1), dim=-1)
