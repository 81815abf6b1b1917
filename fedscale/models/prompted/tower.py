"""A small text tower, and what trains prompts before it.

The tower is one block of a transformer with random frozen weights. Its sequence is the prompt and
then one token for the class, random too. What the block makes of that last token is the class
vector. CLIP's tower knows the names of the classes, this one does not: without training it guesses.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale import seeds
from fedscale.models.learner import Learner
from fedscale.models.passes import side_by_side
from fedscale.models.problem import Problem
from fedscale.models.prompted.fast import DTYPES, scaled
from fedscale.models.specs import OWN, BackboneSpec
from fedscale.part import RunSettings
from fedscale.payload import Outputs, Payload
from fedscale.tasks.base import Task
from fedscale.tasks.classification import CLASSES

if TYPE_CHECKING:
    from typing_extensions import Self


HEAD = 64
"""Width of an attention head, as in CLIP."""
ITERATIONS = 50
"""Of the scaling that finds transport plans."""
CHUNK = 256
"""Images that are scored at once."""


class TextSettings(Protocol):
    """The PromptFL setting that the learner reads: the softmax temperature."""

    tau: float


class TransportSettings(TextSettings, Protocol):
    """FedOTP's additional settings: transported mass and entropic regularization."""

    gamma: float
    epsilon: float


class Tower:
    """Prompts (C, n, d) → unit class vectors (C, K, d).

    Attributes:
        names: (K, d) the classes' tokens.
        layers: matrices (in, out) drawn from N(0, 1/in), without biases.
    """

    def __init__(self, width: int, classes: int, seed: int, device: torch.device) -> None:
        rng = seeds.own_stream(seed, type(self).__name__)

        def drawn(rows: int, columns: int, scale: float = 1.0) -> Tensor:
            values = scale * rng.standard_normal((rows, columns))
            return torch.from_numpy(values.astype(np.float32)).to(device)

        shapes = {
            "q": (1, 1),
            "k": (1, 1),
            "v": (1, 1),
            "out": (1, 1),
            "up": (1, 4),
            "down": (4, 1),
        }
        self.heads = max(1, width // HEAD)
        self.names = drawn(classes, width)
        self.layers = {
            name: drawn(a * width, b * width, (a * width) ** -0.5)
            for name, (a, b) in shapes.items()
        }

    def __call__(self, prompts: Tensor) -> Tensor:
        """Return the class vectors; the class's token reads the prompt and itself."""
        width, w = self.names.shape[1:], self.layers
        name, prompt = F.layer_norm(self.names, width), F.layer_norm(prompts, width)
        q, k, v = (self._split(name @ w[each]) for each in ("q", "k", "v"))  # (H, K, e)
        keys, values = self._split(prompt @ w["k"]), self._split(prompt @ w["v"])  # (C, H, n, e)
        itself = (q * k).sum(-1, keepdim=True).expand(len(prompts), -1, -1, -1)
        scores = torch.cat([q @ keys.mT, itself], -1) / math.sqrt(q.shape[-1])
        share = scores.softmax(-1)
        read = share[..., :-1] @ values + share[..., -1:] * v
        x = self.names + read.transpose(1, 2).flatten(2) @ w["out"]
        x = x + F.gelu(F.layer_norm(x, width) @ w["up"]) @ w["down"]
        return F.normalize(F.layer_norm(x, width), dim=-1)

    def _split(self, x: Tensor) -> Tensor:
        """Split rows (…, n, d) into heads (…, H, n, e)."""
        return x.unflatten(-1, (self.heads, -1)).transpose(-2, -3)


class TextLearner(Learner):
    """PromptFL's; payload: prompts (C, n, d).

    Attributes:
        names: entries of the payload that are prompts.
    """

    names: ClassVar[tuple[str, ...]] = ("prompts",)
    device: torch.device
    sharing = sys.maxsize  # the tower reads the prompts of all at once

    def __init__(
        self,
        part: TextSettings,
        module: Any,
        spec: BackboneSpec,
        tower: Tower,
        dtype: torch.dtype,
        task: Task = CLASSES,
    ) -> None:
        """Take a frozen transformer; images go through it once."""
        self.device, self.read_as = tower.names.device, dtype
        self.module = module.to(self.device, dtype)
        self.part, self.spec, self.tower, self.task = part, spec, tower, task

    @classmethod
    def of(
        cls, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Self:
        """Return the learner of a run."""
        if module.cls_token is None:
            raise ValueError(
                f"{run.prompts.as_setting}: compares the classes with a network's CLS "
                f"token, and {run.backbone.display_name} has none"
            )
        spec, place = run.backbone.spec, torch.device(device)
        tower = Tower(spec.width, problem.dataset.num_classes, run.seed, place)
        return cls(run.prompts, module, spec, tower, DTYPES[precision], run.task)

    @torch.no_grad()
    def inputs(self, images: np.ndarray) -> Tensor:
        """Return what is scored of uint8 images (N, H, W, 3): CLS (N, 1, d)."""

        def read_from(start: int) -> Tensor:
            x = scaled(images[start : start + CHUNK], self.spec, self.device).to(self.read_as)
            return self._chosen(self.module.forward_features(x))

        return torch.cat([*side_by_side(read_from, range(0, len(images), CHUNK), self.device)])

    def _chosen(self, tokens: Tensor) -> Tensor:
        return tokens[:, :1]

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
        """Draw prompts from N(0, 0.02²); arguments as of `PromptLearner.initial`."""
        shape = (len(self.names), count, self.spec.width)
        streams = seeds.first_draws(seed, "prompts", clients, init)
        draws = [0.02 * rng.standard_normal(shape) for rng in streams]
        prompts = torch.from_numpy(np.stack(draws, 1).astype(np.float32))
        return Payload(zip(self.names, prompts, strict=True))

    def vectors(self, payload: Payload) -> Tensor:
        """Return the class vectors of each prompt, (C, i, K, d)."""
        return torch.stack([self.tower(payload[name]) for name in self.names], 1)

    def scores(self, vectors: Tensor, inputs: Tensor) -> Tensor:
        """Return the logits (B, K) of one client, (i, K, d) and (B, V, d)."""
        h = F.normalize(inputs.to(self.device).float(), dim=-1)
        return self._alike(torch.einsum("bvd,ikd->ivbk", h, vectors)) / self.part.tau

    def _alike(self, cosines: Tensor) -> Tensor:
        return cosines[0, 0]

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
        """Gradients of every client's mean loss on its own batch; see `Learner`."""
        leaves = {name: payload[name].detach().requires_grad_() for name in self.names}
        batches = zip(
            self.vectors(Payload(leaves)),
            inputs.split(list(counts)),
            labels.split(list(counts)),
            strict=True,
        )
        losses = torch.stack(
            [self.task.total(self.scores(w, x), y) / len(y) for w, x, y in batches]
        )
        grads = torch.autograd.grad(losses.sum(), list(leaves.values()))
        return Payload(zip(leaves, grads, strict=True)), losses.detach()

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Return every client's logits (C, B, K), and features (C, B, d) that are not trained."""
        pairs = zip(self.vectors(payload), inputs, strict=True)
        return Outputs(torch.stack([self.scores(w, x) for w, x in pairs]), inputs.float().mean(2))

    @torch.no_grad()
    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Return every client's logits (C, B, K) of the same samples."""
        parts = inputs.split(CHUNK)
        return torch.stack(
            [torch.cat([self.scores(w, x) for x in parts]) for w in self.vectors(payload)]
        )

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the number of images: `logits` cuts them; see `Learner`."""
        return len(inputs)


class AlignedLearner(TextLearner):
    """FedOTP's; payload: prompts (C, n, d) and own.prompts (C, n, d)."""

    part: TransportSettings
    names = ("prompts", f"{OWN}.prompts")

    def _chosen(self, tokens: Tensor) -> Tensor:
        return tokens[:, -self.spec.patches :]

    def _alike(self, cosines: Tensor) -> Tensor:
        plan = transport(cosines.detach(), self.part.gamma, self.part.epsilon)
        return (plan * cosines).sum((0, 1))


def transport(cosines: Tensor, gamma: float, epsilon: float) -> Tensor:
    """Return the plans T (i, V, …) of `text.Aligned`, by scaling both sides in turns.

    Many small plans are computed at once; with their axes first this is five times as fast.
    """
    prompts, patches = cosines.shape[:2]
    kernel = torch.exp((cosines - 1) / epsilon)
    v = torch.ones_like(kernel[:, :1])
    for _ in range(ITERATIONS):
        u = (1 / patches / (kernel * v).sum(0, keepdim=True)).clamp(max=1)
        v = gamma / prompts / (kernel * u).sum(1, keepdim=True)
    return u * kernel * v
