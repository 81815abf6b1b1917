"""Save trained models and load one client's model for inference.

A model file is in safetensors format. Each trained parameter is stored with one row per distinct
model, and the tensor `clients` gives each client's row. Frozen parameters are stored once, under
`fixed.NAME`. The metadata contains the run configuration and the input format, both as JSON.

The input format is a dict that describes the training data (their shapes, classes and
preprocessing), so that the model can be rebuilt without them. A `Run` and a file's metadata both
store it under the name "samples".

`pack_models` turns a run into these tensors and metadata, and `save_model` writes them.
`_load_client` gets them from a run or a file, and rebuilds one client's tensors and the `Learner`,
which computes the forward pass in training too. `load_model` wraps both in a `Model`, and
`export_adapter` writes them in PEFT's format.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from safetensors.numpy import save
from torch import Tensor, nn

from fedscale.config import ConfigError, RunConfig
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.lazy import with_float32_default
from fedscale.core.payload import Payload
from fedscale.data.custom.preprocessing import Preprocessor
from fedscale.data.scaling import Scale
from fedscale.engine.api import Run
from fedscale.models.base import Backbone
from fedscale.models.language.component import Language
from fedscale.models.language.export import adapter_files
from fedscale.models.learner import Learner
from fedscale.models.saved_weights import FROZEN_SOURCE
from fedscale.saved import private_file
from fedscale.saved.final_models import can_read_alone, model_reader
from fedscale.saved.model_file import inference_config, read_model_file
from fedscale.saved.rebuilding import LoadedClient, client_number, rebuild_client
from fedscale.saved.runs import is_sweep_folder, load_selected_run
from fedscale.saved.stand_in import worker_without_data
from fedscale.store.io import files
from fedscale.store.io.atomic import atomic_path

if TYPE_CHECKING:
    from fedscale.models.full.stacked import Stacked

BATCH = 256
"""Batch size for inference."""


def save_model(run: Run, path: str | Path, *, public_statistics: bool = False) -> None:
    """Save all clients' final models to the safetensors file `path`; equal ones are stored once.

    The file of a private run on your own data has no values, statistics or hashes of the samples.

    Args:
        run: the result of `fedscale.run` or `load_run`.
        path: the file to write.
        public_statistics: declares that what such a run's model has learned without noise, such as
            categories and means, is public and may be saved.

    Raises:
        ConfigError: the file cannot be written, or would reveal statistics of private samples.

    Examples:
        >>> import fedscale as fs
        >>> import numpy as np
        >>> x = np.random.default_rng(0).normal(size=(200, 4))
        >>> keys = {"backbone.name": "linear", "data.clients": 2, "rounds": 1}
        >>> run = fs.run(fs.preset("fedavg", data=(x, x.argmax(1)), **keys))
        >>> fs.save_model(run, "model.safetensors")
        >>> fs.load_model("model.safetensors").backbone
        'linear'
    """
    tensors, metadata = pack_models(run)
    if private_file.is_needed(run.config):
        has_one_model = not tensors["clients"].any()
        metadata = private_file.metadata(run, path, has_one_model, public_statistics)
    file = Path(path).expanduser().absolute()
    try:
        files.write_bytes(file.parent, file.name, save(tensors, metadata))
    except files.StoreError as error:
        raise ConfigError(f"save-model={path}: {error}") from None


def check_path(path: str) -> None:
    """Check before training that the model file can be written.

    Raises:
        ConfigError: the path has the wrong suffix or is not writable.
    """
    file = Path(path).expanduser()
    if file.suffix != ".safetensors":
        raise ConfigError(
            f"save-model={path}: models are saved in safetensors format; use a file name that ends "
            "in .safetensors"
        )
    if not file.absolute().parent.is_dir() or file.is_dir():
        raise ConfigError(
            f"save-model={path}: the path is a folder or its parent does not exist; choose a file "
            "in an existing folder"
        )
    try:
        files.check_writable(file.absolute().parent)
    except files.StoreError as error:
        raise ConfigError(f"save-model={path}: {error}") from None


def pack_models(
    run: Run, client: int | None = None
) -> tuple[dict[str, np.ndarray], dict[str, str]]:
    """Return the tensors and metadata with which a run's final models are saved as safetensors.

    If `client` is given, the other clients' models may be left out.
    """
    worker, reader = model_reader(run)
    if client is not None and can_read_alone(reader, client):
        models = reader.models(np.array([client]))
        # The only model is in row 0. The array is just long enough to be indexed by `client`.
        row_of_client = np.zeros(client + 1, np.int64)
    else:
        # For three clients with the models A, B and A, the results are [A, B] and [0, 1, 0].
        models, row_of_client = reader.distinct_models()
    tensors = {name: np.ascontiguousarray(value) for name, value in models.items()}
    for name, value in worker.learner.fixed().items():  # the frozen parameters
        tensors[f"fixed.{name}"] = value.cpu().contiguous().numpy()
    metadata = {"config": run.config.json_text(), "samples": json.dumps(run.samples)}
    return {**tensors, "clients": row_of_client}, metadata


@with_float32_default
def load_model(
    source: Run | str | Path,
    client: int | str = 0,
    backbone: Any = None,
    device: str = "cpu",
    *,
    run: str = "",
    seed: int | None = None,
    **own: Any,
) -> Model:
    """Load a client's model as it was evaluated after the final round, or early stopping's best.

    Args:
        source: the result of `fedscale.run`, a file written by `save_model` or `--save-model`, or
            a sweep's folder or URI, such as `results/dfrost_eps`.
        client: the client's ID or name; it matters for decentralized and personalized methods.
        backbone: the model definition, needed if a file or folder has a custom model:
            "FILE.py:function", a function, a class or a module.
        device: the device to load the model on.
        run: a run ID or method, if the sweep has several completed runs.
        seed: the run's seed, if the sweep has several.
        own: the other custom components of a sweep's run, as for `load_run`.

    Raises:
        ConfigError: the file, run or client does not exist, several runs match, or the custom
            model is missing or differs.

    Examples:
        >>> import fedscale as fs
        >>> import numpy as np
        >>> x = np.random.default_rng(0).normal(size=(200, 4))
        >>> keys = {"backbone.name": "linear", "data.clients": 2, "rounds": 1}
        >>> run = fs.run(fs.preset("fedavg", data=(x, x.argmax(1)), **keys))
        >>> fs.load_model(run)(x[:5]).shape
        torch.Size([5, 4])
    """
    if not isinstance(source, Run) and is_sweep_folder(source):
        components = own if backbone is None else {**own, "backbone": backbone}
        source = load_selected_run(source, run, seed, components)
    elif run or own or seed is not None:
        raise ConfigError(
            f"the arguments {', '.join(['run', 'seed', *own])} need a sweep, but the source is not "
            "an existing folder; pass the sweep's folder, or remove them"
        )
    loaded = _load_client(source, client, backbone, device)
    return Model(loaded.learner, loaded.payload, loaded.input_format, loaded.config).eval()


@with_float32_default
def export_adapter(source: Run | str | Path, folder: str | Path, client: int | str = 0) -> None:
    """Write a language model's LoRA adapters or soft prompts as a PEFT adapter folder.

    Args:
        source: the result of `fedscale.run` or `load_run`, or a file written by `save_model`.
        folder: a new or empty folder, for `peft.PeftModel.from_pretrained`.
        client: the client's ID or name; it matters for decentralized and personalized methods.

    Raises:
        ConfigError: the run trained no such adapter, or the folder cannot be written.

    Examples:
        >>> import fedscale as fs
        >>> fs.export_adapter("model.safetensors", "adapter")  # doctest: +SKIP

        Other models have no PEFT adapter:

        >>> run = fs.run(fs.preset("fedavg", rounds=1, **{"backbone.name": "linear"}))
        >>> fs.export_adapter(run, "adapter")
        Traceback (most recent call last):
        fedscale.core.part.ConfigError: backbone.name=linear: only the LoRA adapters and prompts ...
    """
    loaded = _load_client(source, client, backbone=None, device="cpu")
    config = loaded.config
    trains_lora = "lora" in config.backbone.offers
    has_soft_prompts = bool(config.prompts and config.prompts.held)
    if not (isinstance(config.backbone, Language) and (trains_lora or has_soft_prompts)):
        raise ConfigError(
            f"{config.backbone.as_setting}: only the LoRA adapters and prompts of language models "
            "can be exported; use fedscale.load_model for other models"
        )
    if FROZEN_SOURCE in loaded.input_format:
        raise ConfigError(
            "warm_start: these adapters belong to the saved run's fine-tuned model, and PEFT would "
            "apply them to the pretrained one; use fedscale.load_model"
        )
    private_file.check_export(config)
    _write_adapter(adapter_files(config, loaded.learner, loaded.payload), folder)


def _write_adapter(contents: Mapping[str, bytes], folder: str | Path) -> None:
    """Write the files `contents`, by name, into a new or empty folder."""
    target = Path(folder).expanduser().absolute()
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with atomic_path(target) as temporary:
            temporary.mkdir()
            for name, content in contents.items():
                (temporary / name).write_bytes(content)
    except OSError as error:
        raise ConfigError(
            f"{folder}: the adapter cannot be written ({error.strerror}); choose a new or empty "
            "folder"
        ) from None


def _load_client(
    source: Run | str | Path, client: int | str, backbone: Any, device: str
) -> LoadedClient:
    """Load one client's final model from a finished run or from a model file."""
    if isinstance(source, Run):
        client_id = client_number(client, input_format=source.samples)
        config = source.config
        tensors, metadata = pack_models(source, client_id)
    else:
        tensors, metadata = read_model_file(Path(source).expanduser())
        saved_format = json.loads(metadata["samples"])
        client_id = client_number(client, saved_format)
        config = inference_config(json.loads(metadata["config"]), backbone, saved_format)
    return rebuild_client(config, tensors, json.loads(metadata["samples"]), client_id, device)


class Model(nn.Module):
    """One client's trained model together with its input preprocessing.

    Attributes:
        network: the underlying torch.nn.Module; None for prompt tuning and the built-in CNN.
        classes: class names in logit order; for regression, the label ranges.
        backbone: the name of the model.
        trained: the client's tensors by name, such as `prompts` (n, d) and `head.weight`.
        image_format: for prompt tuning, the transformer's `image_size`, `mean` and `std`.
    """

    # A batch takes one of three paths to its logits:
    #
    #     model                             `network`   method
    #     prompt tuning, the built-in CNN   None        _logits_from_learner
    #     any other language model          a module    _logits_from_token_ids
    #     any other model                   a module    _logits_from_module
    #
    # A `network` contains the client's trained tensors. Without one, they are this module's
    # buffers, so that `Module.to` moves them, and `_buffered_payload` collects them for the
    # learner. The attribute `trained` shows them to the user, and supplies the soft prompts of
    # text generation.

    def __init__(
        self, learner: Learner, payload: Payload, samples: Mapping[str, Any], run: RunConfig
    ) -> None:
        """Build the model from one client's tensors; `samples` describes the input format."""
        super().__init__()
        input_format = samples
        self.backbone = run.backbone.display_name
        self.task = run.task
        self.learner = learner
        self._source = (run, input_format)  # These rebuild the learner on another device.
        # The tensors of a payload have a leading client axis, whose length is 1 here.
        self.trained = {name: value[0] for name, value in payload.items()}
        self.image_format: dict[str, Any] = _image_format(learner)

        # `engine.problems.describe_dataset` has created `input_format` during training.
        self.classes = tuple(input_format.get("names", ()))
        feature_scale = input_format.get("scale")
        self.scale = Scale.read(feature_scale) if feature_scale else None
        self.preprocessor = Preprocessor(input_format)

        self._backbone_component: Backbone = run.backbone  # It tokenizes and generates text.
        # These are the mean and standard deviation of standardized regression targets, or None.
        self._target_scale = input_format.get("unit")
        self._tensor_names = list(payload)

        self.network: nn.Module | None = learner.one(payload)
        if self.network is None:
            for position, value in enumerate(payload.values()):
                self.register_buffer(_buffer_name(position), value)

    @property
    def _buffered_payload(self) -> Payload:
        """The trained tensors of a model without a `network`, with a client axis of length 1."""
        tensors = {
            name: self.get_buffer(_buffer_name(position))
            for position, name in enumerate(self._tensor_names)
        }
        return Payload(tensors)

    @property
    def _device(self) -> torch.device:
        return next(chain(self.parameters(), self.buffers())).device

    @with_float32_default
    def _follow_device(self) -> Learner:
        """Bring the learner and `trained` to the device that `to` chose; return the learner."""
        # A tensor's device includes the index: "cuda" becomes "cuda:0".
        learner_device = torch.empty(0, device=self.learner.device).device
        if learner_device != self._device:
            config, input_format = self._source
            self.learner = worker_without_data(
                config, input_format, str(self._device), client_stats={}
            ).learner
            self.trained = {name: value.to(self._device) for name, value in self.trained.items()}
        return self.learner

    def _language_model(self) -> Any:
        """Return the language model: the client's own, or the frozen one under prompt tuning."""
        # Only the learner of a language model has `shared_model`, which is the pretrained model.
        return self.network or getattr(self._follow_device(), "shared_model", None)

    def generate(self, text: str, **how: Any) -> str:
        """Return `text` followed by the continuation that a causal language model generates.

        Args:
            text: the prompt.
            how: options of transformers' `generate`, such as max_new_tokens and temperature.

        Raises:
            ValueError: the model is not a causal language model.
        """
        generate_text = self._backbone_component.written
        language_model = self._language_model()
        soft_prompts = self.trained.get("prompts")  # They are None without prompt tuning.
        return generate_text(language_model, soft_prompts, text, **how)

    def chat(self, prompt: str | Sequence[Mapping[str, str]], **how: Any) -> str:
        """Return the language model's reply to `prompt`, using the chat template from training.

        Args:
            prompt: the user's text, or messages with a `role` and a `content`.
            how: options of transformers' `generate`; decoding is greedy by default.

        Raises:
            ValueError: the model is not a pretrained causal language model.
        """
        component = self._backbone_component
        if not (isinstance(component, Language) and component.predicts_tokens):
            raise ValueError(f"{self.backbone} cannot chat; use a pretrained causal language model")
        messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        language_model = self._language_model()
        return component.respond(language_model, self.trained.get("prompts"), messages, **how)

    @torch.no_grad()
    def forward(self, samples: Any = None, *more: Any, **named: Any) -> Tensor:
        """Return logits (samples, classes), or regression predictions in the labels' units.

        For segmentation, the logits have shape (samples, classes, H, W).

        Args:
            samples: data in the form used for training: an array, table, dataset, texts or paths.
            more, named: further inputs of a model that has several, by position or by name.

        Raises:
            ValueError: the samples do not match the format of the training data.
        """
        if named:
            samples = named
        elif more:
            samples = (samples, *more)
        component = self._backbone_component
        tokenize = component.encoded if component.texts else None
        array = self.preprocessor(samples, tokenize)
        if self.scale is not None:  # Training standardized the features.
            array = self.scale(array)
        batches = [array[rows] for rows in batch_slices(len(array), BATCH)]
        outputs = torch.cat([self._logits(batch) for batch in batches])
        if self._target_scale is None:
            return outputs
        _, input_format = self._source
        standardized_predictions = outputs if input_format.get("targets") else outputs[:, 0]
        return self.task.in_unit(standardized_predictions, self._target_scale)

    def _logits(self, batch: np.ndarray) -> Tensor:
        if self.network is None:
            return self._logits_from_learner(batch)
        if isinstance(self._backbone_component, Language):
            return self._logits_from_token_ids(self.network, batch)
        return self._logits_from_module(self.network, batch)

    def _logits_from_learner(self, batch: np.ndarray) -> Tensor:
        learner = self._follow_device()
        logits_by_client: Tensor = learner.logits(self._buffered_payload, learner.inputs(batch))
        return logits_by_client[0]

    def _logits_from_token_ids(self, language_model: nn.Module, token_ids: np.ndarray) -> Tensor:
        logits: Tensor = language_model(torch.tensor(token_ids, device=self._device))
        return logits

    def _logits_from_module(self, module: nn.Module, batch: np.ndarray) -> Tensor:
        """Prepare the inputs and call the client's module exactly as the learner does."""
        learner = cast("Stacked", self.learner)
        input_transform = learner._input_transform
        device = self._device
        module_caller = learner.network
        # In eval mode, this context disables dropout and seeds any other random numbers.
        with module_caller.controlled_randomness(device, module.training):
            raw_inputs = input_transform.inputs(batch, device)
            normalized_inputs = input_transform.ready(raw_inputs)  # Images are resized too.
            return module_caller.predict(module, normalized_inputs)


def _buffer_name(position: int) -> str:
    """Return the buffer name of a trained tensor, whose own name may contain forbidden dots."""
    return f"held{position}"


def _image_format(learner: Learner) -> dict[str, Any]:
    """Return the image size and normalization of prompt tuning's frozen vision transformer.

    The result is empty for any other model.
    """
    # Only such a transformer has a `spec`, which describes its inputs. The transformer is either
    # the learner's attribute `model` or the learner itself.
    transformer = getattr(learner, "model", learner)
    spec = getattr(transformer, "spec", None)
    if spec is None:
        return {}
    return {"image_size": spec.image_size, "mean": spec.mean, "std": spec.std}
