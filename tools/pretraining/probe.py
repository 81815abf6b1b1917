"""Evaluates frozen backbones by linear probing and by centralized prompt tuning.

`pretrain.py --probe` prints the linear probe accuracy for each offline domain. This command prints
the accuracy with and without prompts on the `offline` and `scenes` datasets:

    python -m tools.pretraining.probe

Both datasets are bundled, as are the two small ViTs `nano` and `skills`. A dataset consists of one
or more source datasets, which are called domains.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import click
import numpy as np
import torch
import torch.nn.functional as F
from rich.console import Console
from rich.table import Table
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import train_test_split
from sklearn.preprocessing import StandardScaler
from torch import Tensor

from fedscale.core import seeds
from fedscale.data import catalogue
from fedscale.models.base import FROZEN_BACKBONES, Nano, Skills
from fedscale.models.prompted.bundled import BundledViT
from fedscale.models.prompted.fast import FastPrompted, has_native_bfloat16
from fedscale.models.prompted.learner import PromptLearner

STRENGTHS = (0.001, 0.01, 0.1, 0.3, 1.0, 3.0)
"""The candidates for the logistic regression's inverse regularization strength C."""
PROTOCOL = (
    "Logistic regression (scikit-learn, L2) on CLS features in float32, standardised by the "
    f"training set; C is selected from {STRENGTHS} on a stratified fifth of the training "
    "set (seed 0, ties go to the smallest); the final fit uses all training images."
)

BATCH = 64
HEAD_LR = 3e-3
DATA = ("offline", "scenes")


@dataclass(frozen=True)
class ProbeResult:
    """The linear probe results of several models on one source dataset.

    `train` and `test` are the sample counts. `accuracy` and `strength` map each model's name to its
    test accuracy and to the selected inverse regularization strength C.
    """

    domain: str
    train: int
    test: int
    accuracy: dict[str, float]
    strength: dict[str, float]


def probe(
    name: str,
    models: Mapping[str, BundledViT],
    domains: tuple[str, ...] = (),
    train_size: int = 0,
    test_size: int = 0,
) -> list[ProbeResult]:
    """Evaluate a linear probe for every model on each of the bundled `offline` image datasets.

    Args:
        name: the models' backbone, a key of `FROZEN_BACKBONES`.
        models: frozen models by the name they have in the table.
        domains: names of the domains to probe; () for all.
        train_size: training images per domain, a balanced subset; 0 for all.
        test_size: test images per domain, likewise.
    """
    data = catalogue.load("offline", train_size, test_size)
    rows = []
    for number, domain in enumerate(data.domains):
        if domains and domain not in domains:
            continue
        # A split has one array of `images` per domain, but a single array of `labels`. Its
        # `domains` give the number of each label's domain.
        fit_y = data.train.labels[data.train.domains == number]
        test_y = data.test.labels[data.test.domains == number]
        accuracy: dict[str, float] = {}
        strength: dict[str, float] = {}
        for model_name, model in models.items():
            fit_x = features(name, model, data.train.images[number])
            test_x = features(name, model, data.test.images[number])
            accuracy[model_name], strength[model_name] = linear_probe(fit_x, fit_y, test_x, test_y)
        rows.append(ProbeResult(domain, len(fit_y), len(test_y), accuracy, strength))
    return rows


@torch.no_grad()
def features(name: str, model: BundledViT, images: np.ndarray) -> np.ndarray:
    """Return a frozen ViT's float32 CLS features (N, width) for uint8 images (N, H, W, 3).

    The images are resized and normalized as for the backbone called `name`.
    """
    spec = FROZEN_BACKBONES[name]().spec  # It includes the input size and the normalization.
    # `FastPrompted` runs a frozen ViT. Its `tokens` embeds images as (N, tokens, width), CLS first.
    tokens = FastPrompted(model, spec).tokens(images)
    batches = [model.norm(model.blocks(x))[:, 0].clone() for x in tokens.split(512)]
    return torch.cat(batches).numpy()


def linear_probe(
    fit_x: np.ndarray, fit_y: np.ndarray, test_x: np.ndarray, test_y: np.ndarray
) -> tuple[float, float]:
    """Fit a logistic regression classifier to frozen features and evaluate it.

    Return the test accuracy and the selected inverse regularization strength C.
    """
    scaler = StandardScaler().fit(fit_x)
    fit_x = scaler.transform(fit_x)
    test_x = scaler.transform(test_x)
    x, held_x, y, held_y = train_test_split(
        fit_x, fit_y, test_size=0.2, random_state=0, stratify=fit_y
    )

    def regression(strength: float) -> LogisticRegression:
        return LogisticRegression(alpha=1 / strength, max_iter=1000)

    def validation_accuracy(strength: float) -> float:
        return float(regression(strength).fit(x, y).score(held_x, held_y))

    best = max(STRENGTHS, key=validation_accuracy)
    return float(regression(best).fit(fit_x, fit_y).score(test_x, test_y)), best


def table(rows: list[ProbeResult]) -> Table:
    """Format linear probe results as a terminal table."""
    result = Table(
        "domain", "train", "test", *rows[0].accuracy, title="Linear probe, test accuracy"
    )
    for row in rows:
        cells = [f"{score:.3f} (C={row.strength[key]:g})" for key, score in row.accuracy.items()]
        result.add_row(row.domain, str(row.train), str(row.test), *cells)
    return result


def tune_prompts(
    model: FastPrompted,
    data: catalogue.Dataset,
    count: int,
    *,
    epochs: int,
    lr: float = 1e-2,
    batch: int = BATCH,
    seed: int = 0,
    first: Tensor | None = None,
) -> np.ndarray:
    """Train prompts and a linear classifier on the whole dataset, without federation.

    Return the overall test accuracy, followed by the accuracy on each source dataset. Training uses
    Adam with linear learning rate decay.

    Args:
        model: the frozen backbone.
        data: the dataset; all its domains are trained together.
        count: the number of prompts.
        epochs: the number of epochs.
        lr: the prompts' initial learning rate; the head's is 0.003.
        batch: the batch size.
        seed: seeds the prompt initialization and the batch order.
        first: initial prompts (count, d); None initializes them randomly.
    """
    # `initial` returns a dict with random prompts, a zero head weight and a zero head bias, in that
    # order. Each tensor has one row per client, and client 0 is the only one here.
    start = PromptLearner(model).initial(
        [0], count=count, patch=model.spec.patch, num_classes=data.num_classes, seed=seed
    )
    if first is not None:
        start["prompts"] = first[None]
    prompts, weight, bias = (value[0].requires_grad_() for value in start.values())
    groups = [{"params": [weight, bias], "lr": HEAD_LR}, {"params": [prompts], "lr": lr}]
    optimizer = torch.optim.Adam(groups)
    tokens = _tokens(model, data.train)
    labels = torch.from_numpy(data.train.labels)
    steps = epochs * math.ceil(len(labels) / batch)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
    # Without prompts, the features never change, so they are computed once.
    cached_features = None if count else _features_without_gradients(model, tokens, prompts)
    rng = seeds.stream(seed, "batches")
    for _ in range(epochs):
        for chosen in torch.from_numpy(rng.permutation(len(labels))).split(batch):
            if cached_features is None:
                x = _prompted_features(model, tokens[chosen], prompts)
            else:
                x = cached_features[chosen]
            loss = F.cross_entropy(F.linear(x, weight, bias), labels[chosen])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step()
    x = _features_without_gradients(model, _tokens(model, data.test), prompts)
    hits = (F.linear(x, weight, bias).argmax(1).numpy() == data.test.labels).astype(float)
    hits_per_domain = np.bincount(data.test.domains, weights=hits)
    per_domain = hits_per_domain / np.bincount(data.test.domains)
    return np.array([hits.mean(), *per_domain])


def _tokens(model: FastPrompted, split: catalogue.Split) -> Tensor:
    """Embed the images of all domains of a split, in the order of its labels."""
    return torch.cat([model.tokens(images) for images in split.images])


def _prompted_features(model: FastPrompted, tokens: Tensor, prompts: Tensor) -> Tensor:
    """Return the CLS features (N, width) of embedded images, given `prompts` (count, width)."""
    # `features` takes each client's prompts and number of images. One client has all images here.
    return model.features(tokens, prompts[None], counts=[len(tokens)])


@torch.no_grad()
def _features_without_gradients(model: FastPrompted, tokens: Tensor, prompts: Tensor) -> Tensor:
    return torch.cat([_prompted_features(model, part, prompts) for part in tokens.split(500)])


@dataclass(frozen=True)
class Gain:
    """One backbone's test accuracies with and without prompt tuning.

    The accuracy on the whole dataset comes first, followed by those on its D source datasets.

    Attributes:
        head: (1 + D,) without prompts.
        prompted: (S, 1 + D) with prompts, for S seeds.
    """

    data: str
    model: str
    head: np.ndarray
    prompted: np.ndarray


@dataclass(frozen=True)
class _Job:
    """One call of `tune_prompts`, for the dataset and the model with these names."""

    data: str
    model: str
    has_prompts: bool
    seed: int = 0


def measure_gains(
    models: Mapping[str, BundledViT],
    datasets: Mapping[str, catalogue.Dataset],
    *,
    count: int = 8,
    epochs: int = 4,
    seeds: int = 3,
    threads: int = 2,
) -> list[Gain]:
    """Evaluate each backbone on each dataset, with and without prompts.

    The head alone is trained once. The head with `count` prompts is trained once for each of the
    seeds 0, …, `seeds` − 1. These jobs share a pool of `threads` threads.
    """
    precision = "bfloat16" if has_native_bfloat16() else "float32"

    def measure(job: _Job) -> np.ndarray:
        # All models have the architecture and preprocessing of `nano`, which its `spec` describes.
        backbone = FastPrompted(models[job.model], Nano().spec, precision=precision)
        data = datasets[job.data]
        if job.has_prompts:
            return tune_prompts(backbone, data, count, epochs=epochs, seed=job.seed)
        # Without prompts, the features are cached, so many more epochs are affordable.
        return tune_prompts(backbone, data, count=0, epochs=10 * epochs)

    pairs = [(data, model) for data in datasets for model in models]
    jobs = []
    for data, model in pairs:
        jobs.append(_Job(data, model, has_prompts=False))
        jobs += [_Job(data, model, has_prompts=True, seed=seed) for seed in range(seeds)]
    with ThreadPoolExecutor(threads, initializer=torch.set_num_threads, initargs=(1,)) as pool:
        accuracies = dict(zip(jobs, pool.map(measure, jobs), strict=True))
    gains = []
    for data, model in pairs:
        head = accuracies[_Job(data, model, has_prompts=False)]
        prompted = [accuracies[_Job(data, model, has_prompts=True, seed=s)] for s in range(seeds)]
        gains.append(Gain(data, model, head=head, prompted=np.stack(prompted)))
    return gains


def _percentages(values: np.ndarray) -> str:
    return " ".join(f"{100 * value:.1f}" for value in values)


def gains_table(rows: list[Gain]) -> Table:
    """Format the accuracies with and without prompts as a terminal table, in percent."""
    result = Table("data", "backbone", "head alone", "head and prompts", "seeds", "domains")
    for row in rows:
        by_seed = row.prompted[:, 0]
        by_domain = row.prompted[:, 1:].mean(0)
        result.add_row(
            row.data,
            row.model,
            _percentages(row.head[:1]),
            _percentages(by_seed.mean(keepdims=True)),
            _percentages(by_seed),
            _percentages(by_domain),
        )
    return result


@click.command()
@click.option("--prompts", default=8, show_default=True, type=click.IntRange(1))
@click.option("--epochs", default=4, show_default=True, type=click.IntRange(1))
@click.option("--seeds", default=3, show_default=True, type=click.IntRange(1))
@click.option("--size", default=0, help="Training images per domain; 0 = all.")
@click.option("--weights", multiple=True, help="An additional nano weights file to evaluate.")
def main(prompts: int, epochs: int, seeds: int, size: int, weights: tuple[str, ...]) -> None:
    """Print the bundled backbones' test accuracies (%) with and without prompt tuning."""
    models = {
        "untrained": Nano(weights="random").module(),
        "nano": Nano().module(),
        "skills": Skills().module(),
        **{path: Nano(weights=path).module() for path in weights},
    }
    datasets = {name: catalogue.load(name, size) for name in DATA}
    gains = measure_gains(models, datasets, count=prompts, epochs=epochs, seeds=seeds)
    Console().print(gains_table(gains))


if __name__ == "__main__":
    main()
