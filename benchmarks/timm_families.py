"""Check that one small architecture of every timm family is right, or is refused with its cause.

Command: python benchmarks/timm_families.py [--families deit,levit] [--uses ridge,step]

Each architecture is shrunk, gets random weights and is exported, so nothing is downloaded.
A family also contributes its variants with other classifiers or other pooling. The uses are:

    ridge     a closed-form head, against ridge regression in NumPy on timm's features
    small     one step of SGD on the head with images of 64 pixels, against the same step in timm
    prompts   the features of prompt tuning against timm's pooled features, and a run with prompts
    step      one step of SGD on the whole model, against the same step in timm

A use is `right`, `refused` with a message of our own, `WRONG`, or fails with a `FOREIGN` error.
All families take about 30 CPU minutes. The process can grow to 11 GB, and VGG is the largest model
that it includes, so on a small machine run a few families at a time.
"""

from __future__ import annotations

import copy
import hashlib
import json
import logging
import os
import re
import sys
import tempfile
import warnings
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import click
import numpy as np
import timm
import torch
from safetensors.torch import save_file
from torch import Tensor, nn

import fedscale as fs
from fedscale.core import seeds

CLASSES = 3
LABELS = np.array([0, 1, 2, 0])
LEARNING_RATE = 0.1
STEP_TOLERANCE = 0.02
"""The relative error of a step that counts as rounding, which BatchNorm amplifies."""
RIDGE_TOLERANCE = 1e-5
"""The same for ridge regression, which fits its training samples closely with any features."""
MAX_PARAMETERS = 150e6
EXPORTED_SIDE = 96
DEPTH_ARGUMENTS = {"depth", "depths", "layers", "num_blocks"}
WIDTH_ARGUMENTS = {"embed_dim", "embed_dims", "dims"}
SMALL_WORDS = "test|atto|zepto|femto|pico|nano|xxs|xxt|xs|xt|tiny|ti|t|mini|small|s"
POOLING_VARIANTS = (
    {"global_pool": "avg"},
    {"global_pool": "avg", "fc_norm": False},
    {"global_pool": "token"},
)


class NotComparableError(Exception):
    """A run has completed, but timm cannot repeat it."""


@dataclass(frozen=True)
class Architecture:
    """A timm model's name and further arguments."""

    name: str
    arguments: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return " ".join([self.name, *(f"{key}={value}" for key, value in self.arguments.items())])

    def outline(self) -> Any:
        """Build the model without weights."""
        with torch.device("meta"):
            return timm.create_model(self.name, num_classes=CLASSES, **self.arguments)

    def size(self) -> int:
        """Return the number of parameters."""
        return sum(parameter.numel() for parameter in self.outline().parameters())


def architectures(family: str) -> Iterator[Architecture]:
    """Yield a family's small architectures: one per kind of classifier, and pooling variants."""
    by_classifier = defaultdict(list)
    for name in timm.list_models(module=family):
        config = timm.get_pretrained_cfg(name)
        if config:
            by_classifier[str(config.classifier)].append(name)
    for names in by_classifier.values():
        likely_smallest = sorted(names, key=size_rank)[:2]
        smallest = min(map(Architecture, likely_smallest), key=Architecture.size)
        smallest = shrunk(smallest)
        yield smallest
        yield from pooling_variants(smallest)


def shrunk(architecture: Architecture) -> Architecture:
    """Return an architecture with fewer blocks, channels and pixels, as far as timm allows."""
    options: list[dict[str, Any]] = []
    module = sys.modules[timm.models.model_entrypoint(architecture.name).__module__]
    with mock.patch.object(module, "build_model_with_cfg", create=True) as build:
        with suppress(Exception):  # Only the arguments that the name stands for are of interest.
            architecture.outline()
        defaults = build.call_args.kwargs if build.called else {}
    for key in sorted(defaults.keys() & DEPTH_ARGUMENTS):
        depths = defaults[key]
        if isinstance(depths, int):
            options.append({key: 2})
        elif all(isinstance(depth, int) for depth in depths):
            options.append({key: [min(depth, 2) for depth in depths]})
    for key in defaults.keys() & WIDTH_ARGUMENTS:
        options.append({key: (np.array(defaults[key]) // 4).tolist()})
    if timm.get_pretrained_cfg(architecture.name).fixed_input_size:
        patch_size = defaults.get("patch_size")
        options.append({"img_size": 98 if patch_size == 14 else EXPORTED_SIDE})
    if any(getattr(layer, "drop_prob", 0) for layer in architecture.outline().modules()):
        options.append({"drop_path_rate": 0.0})  # Otherwise, timm cannot repeat a step.
    for option in options:
        candidate = Architecture(architecture.name, architecture.arguments | option)
        with suppress(Exception):  # The architecture does not accept this argument.
            model = candidate.outline().eval()
            side = candidate.arguments.get("img_size", model.pretrained_cfg["input_size"][-1])
            with torch.device("meta"):
                model(torch.zeros(1, 3, side, side))
            architecture = candidate
    return architecture


def size_rank(name: str) -> int:
    """Guess from its name how small an architecture is, because building all takes minutes."""
    words = SMALL_WORDS.split("|")
    found = set(re.split(r"[_\d]+", name)) & set(words)
    return min(map(words.index, found), default=len(words))


def pooling_variants(base: Architecture) -> Iterator[Architecture]:
    """Yield the other kinds of pooling of a transformer that has a CLS token."""
    model = base.outline()
    if getattr(model, "cls_token", None) is None:
        return
    for pooling in POOLING_VARIANTS:
        if pooling == {"global_pool": getattr(model, "global_pool", "")}:
            continue
        variant = Architecture(base.name, base.arguments | pooling)
        try:
            variant.outline()
        except TypeError, AssertionError, ValueError:
            continue  # timm does not offer it.
        yield variant


class Export:
    """A model with random weights in a folder, and the checks of its uses."""

    def __init__(self, architecture: Architecture, folder: Path) -> None:
        torch.manual_seed(0)
        model = timm.create_model(architecture.name, num_classes=11, **architecture.arguments)
        for name, tensor in model.state_dict().items():
            # A lost tensor would go unnoticed if it kept its constant initial value.
            is_constant = tensor.is_floating_point() and tensor.min() == tensor.max()
            if is_constant and "running_var" not in name:
                tensor.add_(0.05 * torch.randn_like(tensor))
        # The copies separate tied tensors, which timm's own export refuses.
        self.weights = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        folder.mkdir()
        save_file(self.weights, folder / "model.safetensors")
        timm.models._hub.save_config_for_hf(
            model, folder / "config.json", None, architecture.arguments
        )
        self.architecture = architecture
        self.folder = folder
        self.config = json.loads((folder / "config.json").read_text())["pretrained_cfg"]
        shapes = {name: value.shape for name, value in architecture.outline().state_dict().items()}
        self.replaced = [name for name in shapes if shapes[name] != self.weights[name].shape]
        """The tensors that depend on the number of classes."""
        self.own_side: int = self.config["input_size"][-1]
        is_fixed = model.pretrained_cfg["fixed_input_size"]
        self.default_side = self.own_side if is_fixed else EXPORTED_SIDE
        self.fingerprint = ""
        """The ID of the latest run and a hash of its final state, to compare two versions."""

    def reference(self, side: int) -> Any:
        """Return timm's own model with the exported weights and a new classifier."""
        name, arguments = self.architecture.name, self.architecture.arguments
        model: Any = timm.create_model(name, num_classes=CLASSES, **arguments).eval()
        kept = {name: value for name, value in self.weights.items() if name not in self.replaced}
        model.load_state_dict(kept, strict=False)
        if side != self.own_side and hasattr(model, "set_input_size"):
            try:
                with torch.no_grad():
                    model(self.pixels(side)[:1])
            except AssertionError, RuntimeError:
                model.set_input_size(img_size=(side, side))
        return model.eval()

    def pixels(self, side: int) -> Tensor:
        """Return the images as the model takes them."""
        mean, std = (torch.tensor(self.config[key]).view(3, 1, 1) for key in ("mean", "std"))
        return (torch.tensor(images(side)).permute(0, 3, 1, 2).contiguous() / 255 - mean) / std

    def run(self, method: str, side: int, keys: dict[str, Any]) -> fs.Run:
        """Train one client on images of `side` pixels."""
        data = images(side), LABELS
        keys = keys | {
            "backbone.name": f"hf:{self.folder}",
            "data.clients": 1,
            "data.partition": "iid",
            "precision": "float32",
            "cpus_per_worker": 1,
        }
        run = fs.run(fs.preset(method, data=(data, (data[0][:1], LABELS[:1])), **keys))
        state = b"".join(run.payload[name].tobytes() for name in sorted(run.payload))
        self.fingerprint = f"{run.config.run_id} {hashlib.sha256(state).hexdigest()[:12]}"
        return run

    def ridge(self) -> float:
        """Return the error of a closed-form head."""
        side = self.default_side
        run = self.run("afl", side, {"backbone.train": "head", "head.lam": 1})
        logits = fs.load_model(run)(images(side)).numpy()
        reference = self.reference(side)
        classifier = reference.get_submodule(self.replaced[-1].rpartition(".")[0])
        inputs: list[Tensor] = []
        classifier.register_forward_pre_hook(lambda _, args: inputs.append(args[0]))
        with torch.no_grad():
            reference(self.pixels(side))
        return relative_error(logits, ridge_logits(inputs[-1]))

    def small(self) -> float:
        """Return the error of a step on the head, with images of 64 pixels."""
        return self.sgd_error("head", 64)

    def prompts(self) -> float:
        """Return the error of prompt tuning's features, or NaN if training with prompts fails."""
        side = self.own_side
        keys = {"backbone.train": "prompts", "backbone.image_size": side, "head.lam": 1}
        logits = fs.load_model(self.run("afl", side, keys))(images(side)).numpy()
        reference = self.reference(side)
        with torch.no_grad():
            tokens = reference.forward_features(self.pixels(side))
            features = reference.forward_head(tokens, pre_logits=True)
        prompted = self.run("fedopal", side, keys | {"local.epochs": 1})
        if not np.isfinite(prompted.payload["prompts"]).all():
            return np.nan
        return relative_error(logits, ridge_logits(features))

    def step(self) -> float:
        """Return the error of a step of full training."""
        return self.sgd_error("all", self.default_side)

    def sgd_error(self, train: str, side: int) -> float:
        """Return the error of one step's change of the weights and buffers."""
        keys = {
            "backbone.train": train,
            "backbone.image_size": 0 if side == self.default_side else side,
            "rounds": 1,
            "local.steps": 1,
            "local.batch_size": len(LABELS),
            "local.lr": LEARNING_RATE,
        }
        run = self.run("fedavg", side, keys)
        reference = self.reference(side)
        pixels = self.pixels(side)

        # The new classifiers are random, so the reference starts from the run's own.
        rng = seeds.stream(run.config.seed, "weights", round=0, client=0)
        initial = run.config.backbone.drawn(pixels, CLASSES, {}, rng)
        reference.requires_grad_(train == "all")
        for name in self.replaced:
            reference.get_parameter(name).requires_grad_().data = initial.get_parameter(name).data
        before = flatten(reference.state_dict())
        trained = copy.deepcopy(reference.state_dict())
        for path, tensor in self.trained_tensors(run).items():
            trained[path].copy_(tensor)  # A tied tensor changes under all its names.
        step = flatten(trained) - before

        def timm_step(x: Tensor) -> np.ndarray:
            model = copy.deepcopy(reference).train(train == "all")
            nn.functional.cross_entropy(model(x), torch.tensor(LABELS)).backward()
            torch.optim.SGD(model.parameters(), LEARNING_RATE).step()
            return flatten(model.state_dict()) - before

        rng_state = torch.get_rng_state()
        expected = timm_step(pixels)
        if not torch.equal(rng_state, torch.get_rng_state()):
            raise NotComparableError("the model draws its own dropout masks")
        error = relative_error(step, expected)
        if error > STEP_TOLERANCE:
            # BatchNorm rounds worse in this layout, and some random networks amplify that.
            other_layout = timm_step(pixels.contiguous(memory_format=torch.channels_last))
            if relative_error(other_layout, expected) > error / 2:
                raise NotComparableError("timm's own step depends as much on the memory layout")
        return error

    def trained_tensors(self, run: fs.Run) -> dict[str, Tensor]:
        """Return the client's final weights and buffers under timm's names."""
        tensors = {}
        for path in self.weights:
            names = [f"body.{path}", f"sent.buffers.{path}"]
            if path in self.replaced:
                names.append(f"head.{path.rpartition('.')[2]}")
            name = next((name for name in names if name in run.payload), None)
            if name and self.weights[path].is_floating_point():
                tensors[path] = torch.tensor(run.payload[name][0])
        return tensors


def images(side: int) -> np.ndarray:
    """Return one image of 4 × 4 random blocks per label."""
    blocks = np.random.default_rng(0).integers(256, size=(len(LABELS), 4, 4, 3), dtype=np.uint8)
    block_of_pixel = np.arange(side) * 4 // side
    return np.ascontiguousarray(blocks[:, block_of_pixel][:, :, block_of_pixel])


def flatten(state: dict[str, Tensor]) -> np.ndarray:
    """Return a model's floating-point tensors as one vector."""
    floats = [tensor.flatten() for tensor in state.values() if tensor.is_floating_point()]
    return torch.cat(floats).numpy()


def ridge_logits(features: Tensor) -> np.ndarray:
    """Return the predictions of ridge regression with λ = 1 for its own training samples."""
    rows = features.double().numpy()
    kernel = rows @ rows.T
    return kernel @ np.linalg.solve(kernel + np.eye(len(rows)), np.eye(CLASSES)[LABELS])


def relative_error(actual: np.ndarray, expected: np.ndarray) -> float:
    """Return ‖actual − expected‖ / ‖expected‖."""
    expected = expected.astype(np.float64)
    return float(np.linalg.norm(actual - expected) / np.linalg.norm(expected))


def judge(export: Export, use: str) -> tuple[str, str]:
    """Return the verdict on one use of a model, and the error or message behind it."""
    export.fingerprint = ""
    try:
        error = getattr(export, use)()
    except NotComparableError as reason:
        return "not judged", str(reason)
    except fs.ConfigError as refusal:
        quotes_other_error = re.search(r"the model fails on|building the model", str(refusal))
        return "FOREIGN" if quotes_other_error else "refused", str(refusal)
    except Exception as failure:
        return "FOREIGN", f"{type(failure).__name__}: {failure}"
    tolerance = RIDGE_TOLERANCE if use in ("ridge", "prompts") else STEP_TOLERANCE
    return "right" if error <= tolerance else "WRONG", f"relative error {error:.1e}"


@click.command(help=__doc__)
@click.option("--families", default="", help="timm's modules, separated by commas; default: all.")
@click.option("--uses", default="ridge,small,prompts,step", show_default=True)
@click.option("--log", type=click.File("a"), help="Append each verdict to this file as JSON.")
def main(families: str, uses: str, log: Any) -> None:
    """Print each model's verdicts and their counts, and fail if one is wrong or foreign."""
    warnings.simplefilter("ignore")
    start = Path.cwd()
    logging.disable(logging.WARNING)
    counts: dict[str, Counter[str]] = {use: Counter() for use in uses.split(",")}
    for family in families.split(",") if families else timm.list_modules():
        for architecture in architectures(family):
            if architecture.size() > MAX_PARAMETERS:
                print(f"{architecture}: skipped, because it is too large", flush=True)
                continue
            with tempfile.TemporaryDirectory() as scratch:
                os.chdir(scratch)  # The folder's name is part of the run IDs, so it is relative.
                export = Export(architecture, Path(re.sub(r"\W", "_", str(architecture))))
                for use, verdicts in counts.items():
                    verdict, detail = judge(export, use)
                    verdicts[verdict] += 1
                    print(f"{architecture}: {use}: {verdict} ({detail[:200]})", flush=True)
                    if log:
                        row = [str(architecture), use, verdict, export.fingerprint]
                        print(json.dumps(row), file=log, flush=True)
                os.chdir(start)
    for use, verdicts in counts.items():
        print(f"{use}: {dict(verdicts)}")
    if any(verdicts["WRONG"] or verdicts["FOREIGN"] for verdicts in counts.values()):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
