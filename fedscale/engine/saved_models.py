"""Taking a model home: one client's network as a module that predicts, from a run or from a file.

The file is safetensors: `NAME` (U, …) of the U different models, `clients` (M,), which of them each
client has, and `fixed.NAME`, what all share. Beside them lie the run's configuration and the shape
of its samples, as JSON.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save
from torch import Tensor, nn

from fedscale.config import ConfigError, RunConfig, build, recorded
from fedscale.data.base import Dirichlet
from fedscale.data.catalogue import Dataset, Split
from fedscale.data.custom.table import BadData
from fedscale.data.custom.values import as_trained
from fedscale.data.scaling import Scale
from fedscale.engine.api import Run
from fedscale.engine.evaluation import deployed, model_entries
from fedscale.engine.problems import Problem
from fedscale.engine.worker import ClientWorker
from fedscale.heads.base import Trained
from fedscale.lazy import plain_floats
from fedscale.merge.mean import Mean
from fedscale.models.base import Weights
from fedscale.models.full.custom import Own
from fedscale.models.weights import WeightsUnavailable
from fedscale.payload import Facts, Payload, distinct
from fedscale.records import files
from fedscale.regimes.server import Server

BATCH = 256
"""Samples that a model is given at once."""


class Model(nn.Module):
    """One client's network in use.

    Attributes:
        network: the plain torch.nn.Module with the client's weights, of a network of your own or of
            timm; None for those of the package.
        classes: their names, in the order of the logits; where numbers are predicted, ranges.
        backbone: the network's name.
        trained: what the client trained, by name: `prompts` (n, d), `head.weight`, `head.bias`.
        pictures: with prompts, what pictures the frozen transformer gets: image_size, mean, std.
    """

    def __init__(
        self, learner: Any, payload: Payload, samples: Mapping[str, Any], run: RunConfig
    ) -> None:
        """Take what a client holds, with a leading axis of 1; samples: `problems.described`."""
        super().__init__()
        self.backbone, self.task = run.backbone.display_name, run.task
        self.part = run.backbone
        self.trained = {name: value[0] for name, value in payload.items()}
        spec = getattr(getattr(learner, "model", learner), "spec", None)
        self.pictures = {
            name: getattr(spec, name) for name in ("image_size", "mean", "std") if spec is not None
        }
        kind, shape = samples["kinds"][0]
        self.learner, self.names = learner, list(payload)
        self.classes = tuple(samples.get("names", ()))
        self.kind, self.shape = np.dtype(kind), tuple(shape)
        self.black_white = tuple(samples.get("black_white", (0.0, 1.0)))
        self.scale = Scale.read(samples["scale"]) if samples.get("scale") else None
        self.unit = samples.get("unit")
        self.network: nn.Module | None = learner.one(payload)
        if self.network is None:
            for number, value in enumerate(payload.values()):
                self.register_buffer(f"held{number}", value)

    def generate(self, text: str, **how: Any) -> str:
        """Return a text and how a causal model goes on with it.

        Args:
            text: the beginning.
            how: as of `generate` of transformers: max_new_tokens, do_sample, temperature, …

        Raises:
            BadData: the network writes no texts.
        """
        inner = self.network or getattr(self.learner, "model", None)
        return self.part.written(inner, self.trained.get("prompts"), text, **how)

    @torch.no_grad()
    def forward(self, samples: np.ndarray | Tensor | Sequence[str]) -> Tensor:
        """Return logits (N, K), or the numbers (N,) that are predicted, in the labels' own unit.

        Args:
            samples: (N, …), in the form in which data are given to a run: a list of texts, say.

        Raises:
            BadData: the network was trained on pictures, and these are none.
        """
        if self.part.texts and not isinstance(samples, np.ndarray | Tensor):
            samples = self.part.encoded(samples)
        array = np.asarray(samples)
        single = array.ndim == len(self.shape)
        if self.kind == np.uint8 and single:  # or grey ones
            single = array.shape[2] in (1, 3, 4) or array.shape[0] == 3
        if single or array.ndim < 2:
            raise BadData(
                f"is {array.shape}: a single sample? Give several, or model(sample[None])"
            )
        array = as_trained(array, self.kind, self.shape, self.black_white)
        array = array if self.scale is None else self.scale(array)
        parts = [array[at : at + BATCH] for at in range(0, len(array), BATCH)]
        found = torch.cat([self._logits(part) for part in parts])
        return found if self.unit is None else self.task.in_unit(found[:, 0], self.unit)

    def _logits(self, samples: np.ndarray) -> Tensor:
        if self.network is not None:
            view = self.learner.view
            found: Tensor = self.network(view.ready(view.inputs(samples, self.learner.device)))
            return found.view(len(samples), -1)  # it may have squeezed a single sample
        held = {name: self.get_buffer(f"held{n}") for n, name in enumerate(self.names)}
        logits: Tensor = self.learner.logits(Payload(held), self.learner.inputs(samples))
        return logits[0]


@plain_floats
def load_model(
    source: Run | str | Path, client: int = 0, backbone: Any = None, device: str = "cpu"
) -> Model:
    """Return the model of a client after the last round, as it was evaluated.

    Args:
        source: what `fedscale.run` returned, or a file of `--save-model`.
        client: its number; all are equal after a round with a server.
        backbone: for a file, the network if it is your own: FILE.py:function, a function, a class
            or an object. Files hold no code.
        device: where it computes.

    Raises:
        ConfigError: no such file or client, or a network of your own that is missing or another.
    """
    if isinstance(source, Run):
        run, (tensors, notes) = source.config, packed(source)
    else:
        tensors, notes = _read(Path(source))
        numbers = json.loads(notes["samples"]).get("unit") is not None
        run = _configured(json.loads(notes["config"]), backbone, numbers)
    where, samples = tensors.pop("clients"), json.loads(notes["samples"])
    if not 0 <= client < len(where):
        raise ConfigError(f"client={client}: allowed are 0 to {len(where) - 1}")
    # The file has all weights of networks that are not the package's.
    whole = isinstance(run.backbone, Own) and run.backbone.train != "prompts"
    worker = _worker(run, samples, device, {}, {} if whole else None)
    row, own, fixed = where[client], Payload(), {}
    for name, value in tensors.items():
        if name.startswith("fixed."):
            fixed[name.removeprefix("fixed.")] = torch.tensor(value)
        else:
            own[name] = torch.tensor(value[row : row + 1], device=device)
    try:
        worker.learner.fix(fixed, own)
    except (RuntimeError, LookupError, ValueError) as error:
        text = str(error).partition("\n")[0]
        raise ConfigError(
            f"backbone={run.backbone.display_name}: not the network that was saved: {text}"
        ) from None
    return Model(worker.learner, own, samples, run).eval()


def save_model(run: Run, path: str | Path) -> None:
    """Write the models of all clients after the last round; equal ones are written once.

    Raises:
        ConfigError: the file cannot be written.
    """
    tensors, notes = packed(run)
    file = Path(path).absolute()
    try:
        files.write_bytes(file.parent, file.name, save(tensors, notes))
    except files.StoreError as error:
        raise ConfigError(f"save-model={path}: {error}") from None


def check_path(path: str) -> None:
    """Refuse a file that cannot be written when the run is over.

    Raises:
        ConfigError: says why.
    """
    file = Path(path)
    if file.suffix != ".safetensors":
        raise ConfigError(f"save-model={path}: allowed is a name that ends in .safetensors")
    if not file.absolute().parent.is_dir() or file.is_dir():
        raise ConfigError(f"save-model={path}: its folder does not exist, or it is one")
    try:
        files.check_writable(file.absolute().parent)
    except files.StoreError as error:
        raise ConfigError(f"save-model={path}: {error}") from None


def packed(run: Run) -> tuple[dict[str, np.ndarray], dict[str, str]]:
    """Return what a file holds: arrays by name, and texts."""
    worker = _worker(run.config, run.samples, "cpu", run.facts)
    models = model_entries({**run.payload, **deployed(worker, run.payload)})
    first, where = distinct(models)
    tensors = {name: np.ascontiguousarray(value[first]) for name, value in models.items()}
    for name, value in worker.learner.fixed().items():
        tensors[f"fixed.{name}"] = value.cpu().contiguous().numpy()
    notes = {"config": run.config.json_text(), "samples": json.dumps(run.samples)}
    return {**tensors, "clients": where}, notes


def _worker(
    run: RunConfig, samples: Any, device: str, facts: Facts, weights: Weights | None = None
) -> ClientWorker:
    """Return a worker of a run whose data are two random samples of each domain.

    weights: of the frozen network; None loads them.
    """
    rng, images = np.random.default_rng(0), []
    for kind, shape in samples["kinds"]:
        drawn = (
            rng.normal(size=(2, *shape)) if kind[0] == "f" else rng.integers(2, size=(2, *shape))
        )
        images.append(drawn.astype(kind))
    count = 2 * len(images)
    targets = None
    if "targets" in samples and run.task.takes != "classes":
        targets = np.resize([0.0, 1.0], (count, *samples["targets"])).astype(np.float32)
    domains = np.repeat(np.arange(count // 2), 2)
    split = Split(tuple(images), np.zeros(count, np.int64), domains, targets=targets)
    classes = tuple(samples["classes"])
    words = samples.get("vocabulary", 0)
    dataset = Dataset("samples", ("",) * len(classes), classes, split, split, vocabulary=words)
    try:
        weights = run.backbone.arrays() if weights is None else weights
    except WeightsUnavailable as error:
        raise ConfigError(str(error)) from None
    worker = ClientWorker(0, device)
    problem = Problem(dataset, weights, samples["grey"])
    worker.setup(run, problem, range(1), [np.arange(1)], facts)
    return worker


def _read(path: Path) -> tuple[dict[str, np.ndarray], dict[str, str]]:
    try:
        with safe_open(path, framework="np") as file:
            notes = file.metadata() or {}
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"{path}: {str(error).partition(chr(10))[0]}") from None
    if "clients" not in tensors or not {"config", "samples"} <= notes.keys():
        raise ConfigError(f"{path}: no file of --save-model")
    return tensors, notes


def _configured(settings: dict[str, Any], backbone: Any, numbers: bool) -> RunConfig:
    """Return a run that has a file's network and task, and nothing else of its own."""
    values = {"backbone": recorded.part("backbone", settings["backbone"], backbone)}
    if "prompts" in settings:
        values["prompts"] = recorded.part("prompts", settings["prompts"])
    values["head"] = Trained(normalise=settings["head"]["normalise"])
    task = settings.get("task", {"name": "classes"})
    if task.get("code"):  # a loss of one's own is of no use here
        task = {"name": "numbers" if numbers else "classes"}
    elsewhere = Dirichlet(name="samples", sha256="0" * 64)  # data that nobody looks at
    base = {"merge": Mean(), "regime": Server(), "seed": settings["seed"], "data": elsewhere}
    base["task"] = recorded.part("task", task)
    return build({**base, "precision": settings["precision"]}, values)
