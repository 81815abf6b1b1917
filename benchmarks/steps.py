"""Shared inputs, baselines and timers for the training-step benchmarks."""

from __future__ import annotations

import copy
import os
import platform
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import timm
import torch
import torch.nn.functional as F
from rich.console import Console
from torch import Tensor
from torch.utils.flop_counter import FlopCounterMode

from fedscale.config.settings import find_component_class
from fedscale.core.payload import Payload
from fedscale.local.optimizers import Adam
from fedscale.models.base import Backbone
from fedscale.models.pretrained.sizes import BackboneSpec
from fedscale.models.prompted.bundled import BundledViT
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.general import SlowPrompted
from fedscale.models.prompted.learner import PromptLearner
from fedscale.models.prompted.timm import embed

Step = Callable[[], object]
LEARNING_RATE = 1e-3


@dataclass(frozen=True)
class Problem:
    """A model and concatenated client batches: uint8 images (C·b, H, W, 3), labels (C·b,)."""

    module: Any
    spec: BackboneSpec
    images: np.ndarray
    labels: Tensor
    payload: Payload
    batch: int

    def only(self, clients: list[int]) -> Problem:
        """Return the problem restricted to the given clients."""
        rows = np.concatenate([np.arange(self.batch) + c * self.batch for c in clients])
        return replace(
            self,
            images=self.images[rows],
            labels=self.labels[rows],
            payload=self.payload.at(clients),
        )


def problem(
    name: str,
    clients: int,
    batch: int,
    prompts: int,
    classes: int,
    weights: str = "random",
    side: int = 0,
) -> Problem:
    """Build a problem with random images of size `side`, random labels and random heads."""
    rng = np.random.default_rng(0)
    options = {"train": "prompts", "image_size": side} if ":" in name else {}
    backbone = find_component_class(Backbone, name)(weights=weights, **options)
    spec = backbone.spec
    side = spec.image_size
    images = rng.integers(0, 256, (clients * batch, side, side, 3), dtype=np.uint8)
    module = backbone.module()
    payload = PromptLearner(FastPrompted(module, spec)).initial(
        range(clients),
        count=prompts,
        patch=spec.patch,
        num_classes=classes,
        init="per_client",
        seed=0,
    )
    # The heads of a run start at zero, where the prompts' gradients vanish.
    payload["head.weight"] = torch.from_numpy(
        rng.normal(0, 0.02, payload["head.weight"].shape).astype(np.float32)
    )
    labels = torch.from_numpy(rng.integers(0, classes, len(images)))
    return Problem(module, spec, images, labels, payload, batch)


def features(module: Any, x: Tensor, prompts: Tensor) -> Tensor:
    """Return CLS (B, d), float32 or float64, of tokens x (B, T, d) with prompts (B, n, d)."""
    x = torch.cat([x[:, :1], prompts.to(x.dtype), x[:, 1:]], 1)
    cls: Tensor = module.norm(module.blocks(x))[:, 0]
    return cls.to(torch.promote_types(x.dtype, torch.float32))


class PlainLoop:
    """The baseline, which trains one client at a time.

    `dtype` applies to the frozen model; prompts and heads use at least float32.
    """

    def __init__(
        self, setting: Problem, dtype: torch.dtype = torch.float32, device: str = "cpu"
    ) -> None:
        self.batch, self.dtype, spec = setting.batch, dtype, setting.spec
        self.vit: Any = copy.deepcopy(setting.module).to(device, dtype)
        self.exact = torch.promote_types(dtype, torch.float32)
        mean, std = (torch.tensor(v).view(3, 1, 1) for v in (spec.mean, spec.std))
        self.mean, self.std = mean.to(device), std.to(device)
        self.images = torch.from_numpy(setting.images).to(device)
        self.labels = setting.labels.to(device)
        self.clients = [
            {
                name: v[c].to(device, self.exact, copy=True).requires_grad_()
                for name, v in setting.payload.items()
            }
            for c in range(len(setting.payload["prompts"]))
        ]
        self.optimizers = [torch.optim.Adam(c.values(), lr=LEARNING_RATE) for c in self.clients]

    def embed(self, rows: slice) -> Tensor:
        """Return the tokens of some images."""
        pixels = self.images[rows].permute(0, 3, 1, 2).to(self.exact) / 255
        pixels = ((pixels - self.mean) / self.std).to(self.dtype)
        tokens: Tensor
        if isinstance(self.vit, BundledViT):
            tokens = self.vit.embed(pixels)
        else:
            tokens = embed(self.vit, pixels)
        return tokens

    def loss(self, client: int) -> Tensor:
        """Mean cross-entropy of a client's batch."""
        rows = slice(client * self.batch, (client + 1) * self.batch)
        params = self.clients[client]
        prompts = params["prompts"].expand(self.batch, -1, -1)
        cls = features(self.vit, self.embed(rows), prompts)
        logits = F.linear(cls, params["head.weight"], params["head.bias"])
        return F.cross_entropy(logits, self.labels[rows])

    def gradients(self) -> Payload:
        """Gradients of all clients, stacked like the payload."""
        grads = [
            torch.autograd.grad(self.loss(c), list(params.values()))
            for c, params in enumerate(self.clients)
        ]
        stacked = (torch.stack(each) for each in zip(*grads, strict=True))
        return Payload(zip(self.clients[0], stacked, strict=True))

    def step(self) -> None:
        """One Adam step of every client."""
        for client, optimizer in enumerate(self.optimizers):
            optimizer.zero_grad()
            self.loss(client).backward()
            optimizer.step()


class Cohort:
    """fedscale's step, which trains all clients as one batch."""

    def __init__(
        self,
        setting: Problem,
        precision: str,
        chunk: int | None,
        device: str = "cpu",
        general: bool = False,
    ) -> None:
        """Prepare the inputs; `general` selects the generic transformer implementation."""
        module = copy.deepcopy(setting.module)
        kind = SlowPrompted if general else FastPrompted
        model: Any = kind(module, setting.spec, precision=precision, device=device)
        self.learner = PromptLearner(model)
        tokens = model.tokens(setting.images)
        self.tokens = model.project(tokens) if device == "cpu" else tokens
        self.labels, self.chunk = setting.labels.to(device), chunk
        copies = {name: v.to(device, copy=True) for name, v in setting.payload.items()}
        self.payload = Payload(copies)
        self.counts = [setting.batch] * len(self.payload["prompts"])
        self.rows = torch.arange(len(self.labels), device=device)
        self.rule = Adam()
        self.moments, self.step_count = self.rule.init(self.payload), 0
        self.rates = dict.fromkeys(self.payload, LEARNING_RATE)

    def gradients(self) -> Payload:
        """Gradients of all clients."""
        return self.learner.gradients(
            self.payload,
            self.tokens[self.rows],
            self.labels[self.rows],
            self.counts,
            chunk=self.chunk,
        )[0]

    def step(self) -> None:
        """One Adam step of every client."""
        self.step_count += 1
        grads = self.gradients()
        self.rule.update(self.payload, grads, self.moments, self.rates, self.step_count)

    def evaluate(self) -> object:
        """Evaluate every client on all images."""
        return self.learner.evaluate(self.payload, self.tokens, self.labels, chunk=self.chunk)


def relative_error(actual: Payload, expected: Payload) -> float:
    """Largest relative error, in norm, over clients and tensors."""
    errors = [
        (
            (actual[k] - expected[k]).flatten(1).norm(dim=1) / expected[k].flatten(1).norm(dim=1)
        ).max()
        for k in expected
    ]
    return float(torch.stack(errors).max())


def flops(run: Step) -> float:
    """FLOPs of the matrix products and convolutions that `run` executes."""

    def linear(x: Any, weight: Any, *_: Any, out_shape: Any = None, **__: Any) -> int:
        # The weight is packed, so its dimensions come from the input and output.
        rows = int(np.prod(out_shape[:-1]))
        return 2 * rows * int(x[-1]) * int(out_shape[-1])

    product = torch.ops.mkldnn._linear_pointwise
    with FlopCounterMode(display=False, custom_mapping={product: linear}) as counter:
        run()
    return counter.get_total_flops()


def fastest_product(dtype: torch.dtype) -> tuple[Step, float]:
    """Return the fastest of several large matrix products, and its FLOPs.

    A shared CPU's peak speed varies, so callers interleave this product with their measurements.
    """
    candidates: list[tuple[float, Step, float]] = []
    for m, k, n in ((2048, 2048, 2048), (8192, 768, 192), (4096, 1024, 1024)):
        x, w = torch.randn(m, k).to(dtype), torch.randn(n, k).to(dtype)
        variants: list[Step] = [partial(F.linear, x, w)]
        if torch.backends.mkldnn.is_available():
            packed = torch.ops.mkldnn._reorder_linear_weight(w, None)
            product = torch.ops.mkldnn._linear_pointwise
            variants.append(partial(product, x, packed, None, "none", [], ""))
        for call in variants:
            (times,) = interleaved({"": call}, 5).values()
            candidates.append((2 * m * k * n / min(times), call, 2 * m * k * n))
    return max(candidates, key=lambda each: each[0])[1:]


def interleaved(variants: dict[str, Step], repeats: int) -> dict[str, list[float]]:
    """Call the variants in rotation and return their wall times, after two warm-up calls."""
    seconds: dict[str, list[float]] = {name: [] for name in variants}
    for turn in range(repeats + 2):
        for name, call in variants.items():
            start = time.perf_counter()
            call()
            if turn > 1:
                seconds[name].append(time.perf_counter() - start)
    return seconds


def describe_machine(console: Console, threads: int, kept: bool) -> None:
    """Print the hardware, library versions, thread count and load."""
    cpu = Path("/proc/cpuinfo")
    lines = cpu.read_text().splitlines() if cpu.exists() else []
    details = {key.strip(): value.strip() for key, _, value in (x.partition(":") for x in lines)}
    known = {"avx2", "avx512f", "avx512_bf16", "amx_bf16"}
    flags = " ".join(f for f in details.get("flags", "").split() if f in known)
    load = os.getloadavg()[0] if hasattr(os, "getloadavg") else float("nan")
    console.print(
        f"{details.get('model name', platform.machine())}, {os.cpu_count()} cores, {flags}; "
        f"torch {torch.__version__} ({torch.backends.cpu.get_cpu_capability()}), "
        f"timm {timm.__version__}; {threads} thread(s); freed memory "
        f"{'kept' if kept else 'returned'}; load {load:.1f}"
    )
