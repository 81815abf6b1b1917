"""Training of PromptFL's and FedOTP's prompts, with a small substitute for CLIP's text encoder.

The encoder, `Tower`, is one frozen, randomly initialized transformer block. Its input is a set of
learned prompt tokens followed by a random token for the class, and its output at that token is the
class embedding. Unlike CLIP it does not know class names, so its zero-shot accuracy is at chance
level.

`TextLearner` (PromptFL) and `AlignedLearner` (FedOTP) classify an image by comparing its features
with the class embeddings. They compute the gradients and predictions of many clients at once.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Literal, Protocol, Self, cast

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.part import RunSettings
from fedscale.core.payload import Outputs, Payload
from fedscale.models.learner import Learner
from fedscale.models.passes import parallel_map
from fedscale.models.pretrained.specs import PERSONAL_PROMPT_PREFIX, BackboneSpec
from fedscale.models.problem import Problem
from fedscale.models.prompted.fast import DTYPES, preprocess_images
from fedscale.models.prompted.modules import PromptModules
from fedscale.tasks.base import Task
from fedscale.tasks.classification import CLASSES

HEAD_DIM = 64
"""Width of an attention head, as in CLIP."""
ITERATIONS = 50
"""Number of Sinkhorn iterations per transport plan."""
CHUNK = 256
"""Number of images per forward pass."""


class TextSettings(Protocol):
    """The setting that PromptFL's training needs: the softmax temperature `tau`."""

    tau: float


class TransportSettings(TextSettings, Protocol):
    """FedOTP's optimal transport settings: mass `gamma` and entropic regularization `epsilon`."""

    gamma: float
    epsilon: float


class Tower:
    """A frozen, randomly initialized text encoder that stands in for CLIP's.

    It maps each client's prompts to one unit-length embedding per class.

    Attributes:
        names: the random tokens that stand in for the class names, (classes, width).
        layers: weight matrices (in, out) sampled from N(0, 1/in). There are no biases.
    """

    def __init__(self, width: int, classes: int, seed: int, device: torch.device) -> None:
        rng = seeds.component_stream(seed, type(self).__name__)

        def sample(rows: int, columns: int, scale: float = 1.0) -> Tensor:
            values = scale * rng.standard_normal((rows, columns))
            return torch.from_numpy(values.astype(np.float32)).to(device)

        shapes = {  # (inputs, outputs)
            "q": (width, width),
            "k": (width, width),
            "v": (width, width),
            "out": (width, width),
            "up": (width, 4 * width),
            "down": (4 * width, width),
        }
        self.heads = max(1, width // HEAD_DIM)
        self.names = sample(classes, width)
        self.layers = {
            name: sample(inputs, outputs, scale=inputs**-0.5)
            for name, (inputs, outputs) in shapes.items()
        }

    def __call__(self, prompts: Tensor) -> Tensor:
        """Encode each client's prompts as unit-length class embeddings (clients, classes, width).

        `prompts` has the shape (clients, prompt tokens, width). Only the outputs at the class
        tokens are computed. Each class token attends to the prompt tokens and to itself.
        """
        norm_shape = self.names.shape[1:]
        weights = self.layers
        class_tokens = F.layer_norm(self.names, norm_shape)
        prompt_tokens = F.layer_norm(prompts, norm_shape)
        # The class tokens' projections have the shape (heads, classes, head width).
        queries = self._split_heads(class_tokens @ weights["q"])
        class_keys = self._split_heads(class_tokens @ weights["k"])
        class_values = self._split_heads(class_tokens @ weights["v"])
        # The prompts' projections have the shape (clients, heads, prompt tokens, head width).
        prompt_keys = self._split_heads(prompt_tokens @ weights["k"])
        prompt_values = self._split_heads(prompt_tokens @ weights["v"])

        # `scores` has the shape (clients, heads, classes, prompt tokens + 1). Its last column is
        # the score of the class token for itself, which is the same for all clients.
        self_scores = (queries * class_keys).sum(-1, keepdim=True).expand(len(prompts), -1, -1, -1)
        scores = torch.cat([queries @ prompt_keys.mT, self_scores], -1)
        attention = (scores / math.sqrt(queries.shape[-1])).softmax(-1)
        attended = attention[..., :-1] @ prompt_values + attention[..., -1:] * class_values
        # Joining the heads turns (clients, heads, classes, head width) into (clients, classes,
        # width). The attention and the MLP each have a residual connection.
        x = self.names + attended.transpose(1, 2).flatten(2) @ weights["out"]
        x = x + F.gelu(F.layer_norm(x, norm_shape) @ weights["up"]) @ weights["down"]
        return F.normalize(F.layer_norm(x, norm_shape), dim=-1)

    def _split_heads(self, x: Tensor) -> Tensor:
        """Reshape (…, tokens, width) to (…, heads, tokens, head width) for multi-head attention."""
        return x.unflatten(-1, (self.heads, -1)).transpose(-2, -3)


class TextLearner(Learner):
    """Computes gradients and predictions for PromptFL's text prompts, for many clients at once.

    The `payload` argument of its methods is a dict of the clients' stacked parameters.

    Attributes:
        names: the keys of `payload`. Each holds one prompt set, which is a tensor of the shape
            (clients, prompt tokens, width).
    """

    names: ClassVar[tuple[str, ...]] = ("prompts",)
    device: torch.device
    width: int
    # `Learner.evaluate` lets this many clients share one forward pass, so here all of them do.
    sharing = sys.maxsize

    def __init__(
        self,
        part: TextSettings,
        module: Any,
        spec: BackboneSpec,
        tower: Tower,
        dtype: torch.dtype,
        task: Task = CLASSES,
    ) -> None:
        """Store the frozen image encoder `module` and the text encoder `tower`."""
        self.device = tower.names.device
        self.read_as = dtype  # the dtype in which the image encoder runs
        self.module = module.to(self.device, dtype)
        self.width = spec.width
        self.part = part  # the run's `prompts.*` settings
        self.spec = spec
        self.tower = tower
        self.task = task

    @classmethod
    def of(
        cls, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Self:
        """Set up text-prompt training with the image encoder `module` and a random text encoder."""
        if module.cls_token is None:
            raise ValueError(
                f"{run.prompts.as_setting}: text prompts need a CLS token in the image encoder, "
                f"which {run.backbone.display_name} lacks; set backbone.name to a ViT that has one"
            )
        spec = run.backbone.spec  # It has the encoder's image size, patch size and width.
        tower = Tower(spec.width, problem.dataset.num_classes, run.seed, torch.device(device))
        return cls(
            cast(TextSettings, run.prompts), module, spec, tower, DTYPES[precision], run.task
        )

    @torch.no_grad()
    def inputs(self, images: np.ndarray) -> Tensor:
        """Run the frozen image encoder, and return the features (images, image tokens, width).

        The other methods receive these features as their `inputs`.
        """

        def encode_chunk(rows: slice) -> Tensor:
            x = preprocess_images(images[rows], self.spec, self.device)
            return self._select_tokens(self.module.forward_features(x.to(self.read_as)))

        chunks = batch_slices(len(images), CHUNK)
        return torch.cat([*parallel_map(encode_chunk, chunks, self.device)])

    def _select_tokens(self, tokens: Tensor) -> Tensor:
        """Return the image tokens that are compared with the class embeddings: here only CLS."""
        return tokens[:, :1].clone()  # a view would keep all patch tokens in memory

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
        """Sample the clients' initial text prompts from N(0, 0.02²).

        Each prompt set has `count` tokens. With `init="shared"`, all clients get the same prompts.
        Only other learners need `patch` and `num_classes`.
        """
        shape = (len(self.names), count, self.spec.width)
        streams = seeds.initialization_streams(seed, "prompts", clients, init)
        draws = [0.02 * rng.standard_normal(shape) for rng in streams]
        # The stacked draws have the shape (prompt sets, clients, prompt tokens, width).
        prompts = torch.from_numpy(np.stack(draws, 1).astype(np.float32))
        return Payload(zip(self.names, prompts, strict=True))

    def vectors(self, payload: Payload) -> Tensor:
        """Encode the clients' text prompts, held in `payload`, as class embeddings.

        The shape is (clients, prompt sets, classes, width). PromptFL has one prompt set, and FedOTP
        has a global and a personalized one.
        """
        return torch.stack([self.tower(payload[name]) for name in self.names], 1)

    def scores(self, vectors: Tensor, inputs: Tensor) -> Tensor:
        """Return one client's logits (batch, classes) from cosine similarities.

        `vectors` holds the client's class embeddings (prompt sets, classes, width), and `inputs`
        the image features (batch, image tokens, width).
        """
        features = F.normalize(inputs.to(self.device).float(), dim=-1)
        # The axes are b: batch, v: image tokens, d: width, i: prompt sets and k: classes.
        cosines = torch.einsum("bvd,ikd->ivbk", features, vectors)
        return self._similarity(cosines) / self.part.tau

    def _similarity(self, cosines: Tensor) -> Tensor:
        """Reduce cosines (prompt sets, image tokens, batch, classes) to (batch, classes)."""
        return cosines[0, 0]  # PromptFL has only one prompt set and one image token.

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
        """Return each client's prompt gradients and mean loss on its mini-batch.

        `payload` holds the clients' stacked prompts. `inputs` and `labels` concatenate their
        batches, whose sizes are `counts`. Only other learners need `pad` and `chunk`.
        """
        leaves = {name: payload[name].detach().requires_grad_() for name in self.names}
        batches = zip(
            self.vectors(Payload(leaves)),
            inputs.split(list(counts)),
            labels.split(list(counts)),
            strict=True,
        )
        # `task.total` returns the sum of the losses of a batch.
        losses = torch.stack(
            [self.task.total(self.scores(vectors, x), y) / len(y) for vectors, x, y in batches]
        )
        # Each loss depends on one client's prompts only, so the sum gives each its own gradient.
        grads = torch.autograd.grad(losses.sum(), list(leaves.values()))
        return Payload(zip(leaves, grads, strict=True)), losses.detach()

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Classify each client's batch with its prompts; return the logits and image features.

        `payload` holds the clients' stacked prompts. `inputs` and both results have the leading
        axes (clients, batch). `training` has no effect, because there is no dropout or BatchNorm.
        """
        pairs = zip(self.vectors(payload), inputs, strict=True)
        logits = torch.stack([self.scores(vectors, x) for vectors, x in pairs])
        features = inputs.float().mean(2)  # An image's features are the mean of its tokens.
        return Outputs(logits, features)

    @torch.no_grad()
    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Return the logits (clients, batch, classes) of all clients' prompts on the same batch."""
        batches = inputs.split(CHUNK)
        logits_by_client = []
        for vectors in self.vectors(payload):
            logits_by_client.append(torch.cat([self.scores(vectors, x) for x in batches]))
        return torch.stack(logits_by_client)

    def _module_factory(self, entries: Mapping[str, Tensor]) -> PromptModules:
        """Return the factory with which `Learner.modules` builds a client's `nn.Module`.

        `entries` holds one client's initial prompts.
        """
        return PromptModules(self, entries)

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the number of images in `inputs` as the evaluation batch size.

        No smaller size is needed, because `logits` splits its input into mini-batches.
        """
        return len(inputs)


class AlignedLearner(TextLearner):
    """Computes gradients and predictions for FedOTP's global and personalized text prompts."""

    part: TransportSettings
    # The prefix marks the second prompt set as personal, so it is not aggregated.
    names = ("prompts", f"{PERSONAL_PROMPT_PREFIX}.prompts")

    def _select_tokens(self, tokens: Tensor) -> Tensor:
        """Return the patch tokens, which come last."""
        return tokens[:, -self.spec.patches :]

    def _similarity(self, cosines: Tensor) -> Tensor:
        """Sum the cosines over prompt sets and patches, weighted by the optimal transport plan."""
        plan = transport(cosines.detach(), self.part.gamma, self.part.epsilon)
        return (plan * cosines).sum((0, 1))


def transport(cosines: Tensor, gamma: float, epsilon: float) -> Tensor:
    """Compute FedOTP's optimal transport plans between prompts and image patches (Sinkhorn).

    `cosines` and the result have the shape (prompt sets, patches, batch, classes), with one plan
    per image and class. Putting those two axes last makes the computation five times as fast.
    `gamma` is the total mass to transport, and `epsilon` the entropic regularization.
    """
    prompt_sets, patches = cosines.shape[:2]
    kernel = torch.exp((cosines - 1) / epsilon)  # The transport cost is 1 − cosine.
    # The plan is u · kernel · v, with a factor `u` per patch and a factor `v` per prompt set. Each
    # iteration scales every patch's mass to 1 / patches, and then every prompt set's mass to
    # gamma / prompt_sets.
    v = torch.ones_like(kernel[:, :1])
    for _ in range(ITERATIONS):
        # The clamp makes the transport unbalanced: a patch may receive less than its full share.
        u = (1 / patches / (kernel * v).sum(0, keepdim=True)).clamp(max=1)
        v = gamma / prompt_sets / (kernel * u).sum(1, keepdim=True)
    return u * kernel * v
