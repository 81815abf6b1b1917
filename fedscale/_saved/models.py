"""Save trained models and load one client's model for inference.

A model file is in safetensors format. Each trained parameter is stored with one row per distinct
model, and the tensor `clients` gives each client's row. Frozen parameters are stored once, under
`fixed.NAME`. The metadata contains the run configuration and the input format, both as JSON.

The input format is a dict that describes the training data (their shapes, classes and
preprocessing), so that the model can be rebuilt without them. A `Run` and a file's metadata both
store it under the name "samples".

`pack_models` turns a run into these tensors and metadata, and `save_model` writes them. To load a
client's model, `_load_client` builds a learner, which is the object that computes the model's
forward pass in training too. `Model` wraps it together with the client's tensors.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from safetensors.numpy import save
from torch import Tensor, nn

from fedscale._saved._final_models import can_read_alone, model_reader
from fedscale._saved._model_file import inference_config, read_model_file
from fedscale._saved._stand_in import worker_without_data
from fedscale.config import ConfigError, RunConfig
from fedscale.data._client_names import MAX_SAVED_NAMES, NameIndex
from fedscale.data.custom.preprocessing import Preprocessor
from fedscale.data.scaling import Scale
from fedscale.engine.api import Run
from fedscale.lazy import with_float32_default
from fedscale.models.full.custom import ModuleBackbone
from fedscale.models.language.component import Language
from fedscale.models.language.export import adapter_files
from fedscale.payload import Payload
from fedscale.records import files

BATCH = 256
"""Batch size for inference."""


def save_model(run: Run, path: str | Path) -> None:
    """Save all clients' final models to the safetensors file `path`; equal ones are stored once.

    Raises:
        ConfigError: the file cannot be written.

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
    source: Run | str | Path, client: int | str = 0, backbone: Any = None, device: str = "cpu"
) -> Model:
    """Load a client's model as it was evaluated after the final round, or early stopping's best.

    Args:
        source: the result of `fedscale.run`, or a file written by `save_model` or `--save-model`.
        client: the client's ID or name; it matters for decentralized and personalized methods.
        backbone: the model definition, needed if the file was saved from a custom model:
            "FILE.py:function", a function, a class or a module.
        device: the device to load the model on.

    Raises:
        ConfigError: the file or client does not exist, or the custom model is missing or differs.

    Examples:
        >>> import fedscale as fs
        >>> import numpy as np
        >>> x = np.random.default_rng(0).normal(size=(200, 4))
        >>> keys = {"backbone.name": "linear", "data.clients": 2, "rounds": 1}
        >>> run = fs.run(fs.preset("fedavg", data=(x, x.argmax(1)), **keys))
        >>> fs.load_model(run)(x[:5]).shape
        torch.Size([5, 4])
    """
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
        fedscale.part.ConfigError: backbone.name=linear: only the LoRA adapters and prompts ...
    """
    loaded = _load_client(source, client, backbone=None, device="cpu")
    run = loaded.config
    # A backbone that trains LoRA adapters lists "lora" among its capabilities, `offers`.
    # `run.prompts.held` is the number of soft prompts per client.
    has_adapter = "lora" in run.backbone.offers or (run.prompts and run.prompts.held)
    if not (isinstance(run.backbone, Language) and has_adapter):
        raise ConfigError(
            f"{run.backbone.as_setting}: only the LoRA adapters and prompts of language models can "
            "be exported; use fedscale.load_model for other models"
        )
    _write_adapter(adapter_files(run, loaded.learner, loaded.payload), folder)


def _write_adapter(contents: Mapping[str, bytes], folder: str | Path) -> None:
    """Write the files `contents`, by name, into a new or empty folder."""
    target = Path(folder).expanduser().absolute()
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        # Renaming a complete folder ensures that a failure leaves no partial adapter.
        with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
            complete = Path(scratch, "adapter")
            complete.mkdir()
            for name, content in contents.items():
                (complete / name).write_bytes(content)
            complete.rename(target)
    except OSError as error:
        raise ConfigError(
            f"{folder}: the adapter cannot be written ({error.strerror}); choose a new or empty "
            "folder"
        ) from None


class _LoadedClient(NamedTuple):
    """One client's final model."""

    learner: Any
    """The object that computes the forward pass, with the frozen weights loaded."""
    payload: Payload
    """The client's trained tensors, with a leading client axis of length 1."""
    input_format: dict[str, Any]
    config: RunConfig


def _load_client(
    source: Run | str | Path, client: int | str, backbone: Any, device: str
) -> _LoadedClient:
    """Load one client's final model from a finished run or from a model file."""
    if isinstance(source, Run):
        client_id = _client_number(client, input_format=source.samples)
        config = source.config
        tensors, metadata = pack_models(source, client_id)
    else:
        tensors, metadata = read_model_file(Path(source).expanduser())
        saved_format = json.loads(metadata["samples"])
        client_id = _client_number(client, saved_format)
        config = inference_config(json.loads(metadata["config"]), backbone, saved_format)
    row_of_client = tensors.pop("clients")
    input_format = json.loads(metadata["samples"])
    if not 0 <= client_id < len(row_of_client):
        raise ConfigError(
            f"client={client_id}: no such client; use an ID from 0 to {len(row_of_client) - 1}"
        )

    needs_pretrained = not _has_all_weights(config, tensors)
    worker = worker_without_data(
        config, input_format, device, client_stats={}, loads_pretrained=needs_pretrained
    )
    frozen, payload = _frozen_and_trained(tensors, row_of_client[client_id], device)
    try:
        # `fix` loads the frozen weights into the learner, and checks the shapes in `payload`.
        worker.learner.fix(frozen, payload)
    except (RuntimeError, LookupError, ValueError) as error:
        mismatch = str(error).partition("\n")[0]
        raise ConfigError(
            f"backbone={config.backbone.display_name}: this architecture differs from the saved "
            f"model: {mismatch}; set the backbone argument to the model definition that was used "
            "for training"
        ) from None
    return _LoadedClient(worker.learner, payload, input_format, config)


def _client_number(client: int | str, input_format: Mapping[str, Any]) -> int:
    """Return the ID of a client that is given by its ID or, as a string, by its name."""
    if not isinstance(client, str):
        return client
    if "client_names" not in input_format:
        raise ConfigError(
            f"client={client!r}: this run saved no names, which needs a natural partition of at "
            f"most {MAX_SAVED_NAMES:,} clients; pass the client's ID as an integer"
        )
    try:
        return NameIndex(input_format["client_names"]).number(client)
    except ValueError as error:
        raise ConfigError(f"client={client!r}: {error}") from None


def _has_all_weights(config: RunConfig, tensors: Mapping[str, np.ndarray]) -> bool:
    """Return whether the saved `tensors` make up the whole model, without pretrained weights."""
    backbone = config.backbone
    if isinstance(backbone, Language) and backbone.train == "lora":
        # The language model below the adapters is frozen, and the file may leave it out.
        return any(name.startswith("fixed.") for name in tensors)
    # A model that is an ordinary PyTorch module is saved whole, unless only prompts were trained.
    return isinstance(backbone, ModuleBackbone) and backbone.train != "prompts"


def _frozen_and_trained(
    tensors: Mapping[str, np.ndarray], row: int, device: str
) -> tuple[dict[str, Tensor], Payload]:
    """Divide saved tensors into the frozen weights and the trained ones of the model in `row`."""
    payload = Payload()
    frozen = {}
    for name, value in tensors.items():
        if name.startswith("fixed."):
            frozen[name.removeprefix("fixed.")] = torch.tensor(value)
        else:  # The slice keeps the leading client axis, with the length 1.
            payload[name] = torch.tensor(value[row : row + 1], device=device)
    return frozen, payload


class Model(nn.Module):
    """One client's trained model together with its input preprocessing.

    Attributes:
        network: the underlying torch.nn.Module; None for prompt tuning and the built-in CNN.
        classes: class names in logit order; for regression, the label ranges.
        backbone: the name of the model.
        trained: the client's tensors by name, such as `prompts` (n, d) and `head.weight`.
        image_format: for prompt tuning, the transformer's `image_size`, `mean` and `std`.
    """

    def __init__(
        self, learner: Any, payload: Payload, samples: Mapping[str, Any], run: RunConfig
    ) -> None:
        """Build the model from one client's tensors; `samples` describes the input format."""
        super().__init__()
        input_format = samples  # This is the dict that describes the training data.
        self.backbone = run.backbone.display_name
        self.task = run.task
        # `run.backbone` is the component that defines the model and how it reads and writes text.
        # It is kept as `self.part`, whereas `self.backbone` is only its name.
        self.part = run.backbone
        # The tensors of a payload have a leading client axis, whose length is 1 here.
        self.trained = {name: value[0] for name, value in payload.items()}
        self.image_format: dict[str, Any] = _image_format(learner)
        self.pictures = self.image_format  # This alias is kept for backward compatibility.
        self.learner = learner
        self.names = list(payload)  # the names of the trained tensors
        self._source = (run, input_format)  # These rebuild the learner on another device.
        self._restore_preprocessing(input_format)

        # `learner.one` returns one client's model as an ordinary module, which then runs the
        # forward pass. For prompt tuning and the built-in CNN, it returns None, and the learner
        # itself computes the logits from the client's tensors.
        self.network: nn.Module | None = learner.one(payload)
        if self.network is None:
            # The tensors become buffers, so that `Module.to` moves them. Their names may contain
            # dots, which a buffer's name cannot, so the buffers are numbered like `self.names`.
            for number, value in enumerate(payload.values()):
                self.register_buffer(f"held{number}", value)

    def _restore_preprocessing(self, input_format: Mapping[str, Any]) -> None:
        """Set the attributes that describe the training data and convert new data in the same way.

        `engine.problems.describe_dataset` has created `input_format` during training.
        """
        self.classes = tuple(input_format.get("names", ()))  # "names" lists the class names.
        # "kinds" has the dtype and shape of a sample for each source dataset of the run.
        dtype, shape = input_format["kinds"][0]
        self.kind = np.dtype(dtype)
        self.shape = tuple(shape)
        # These are the pixel values of black and white in the original images.
        self.black_white = tuple(input_format.get("black_white", (0.0, 1.0)))
        # If training standardized the features, `scale` is the function that does the same.
        self.scale = Scale.read(input_format["scale"]) if input_format.get("scale") else None
        # `preprocessor` converts a user's tables, texts or image paths to an array of samples.
        self.preprocessor = Preprocessor(input_format)
        # If training standardized regression targets, `unit` has their mean and standard deviation.
        # It is None otherwise.
        self.unit = input_format.get("unit")

    def generate(self, text: str, **how: Any) -> str:
        """Return `text` followed by the continuation that a causal language model generates.

        Args:
            text: the prompt.
            how: options of transformers' `generate`, such as max_new_tokens and temperature.

        Raises:
            ValueError: the model is not a causal language model.
        """
        generate_text = self.part.written  # This method of the backbone continues a text.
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
        if not (isinstance(self.part, Language) and self.part.predicts_tokens):
            raise ValueError(f"{self.backbone} cannot chat; use a pretrained causal language model")
        messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        language_model = self._language_model()
        return self.part.respond(language_model, self.trained.get("prompts"), messages, **how)

    def _language_model(self) -> Any:
        """Return the language model: the client's own, or the frozen one under prompt tuning."""
        # Only the learner of a language model has `shared_model`, which is the pretrained model.
        return self.network or getattr(self._moved_learner(), "shared_model", None)

    @property
    def _device(self) -> torch.device:
        return next(chain(self.parameters(), self.buffers())).device

    @with_float32_default
    def _moved_learner(self) -> Any:
        """Return the learner, rebuilding it if `to` has moved the model to another device."""
        # A tensor's device includes the index: "cuda" becomes "cuda:0".
        learner_device = torch.empty(0, device=self.learner.device).device
        if learner_device != self._device:
            config, input_format = self._source
            self.learner = worker_without_data(
                config, input_format, str(self._device), client_stats={}
            ).learner
            self.trained = {name: value.to(self._device) for name, value in self.trained.items()}
        return self.learner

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
        # If the backbone reads texts, its method `encoded` converts them to token IDs.
        tokenize = self.part.encoded if self.part.texts else None
        array = self.preprocessor(samples, tokenize)
        if self.scale is not None:
            array = self.scale(array)
        batches = [array[start : start + BATCH] for start in range(0, len(array), BATCH)]
        outputs = torch.cat([self._logits(batch) for batch in batches])
        if self.unit is None:
            return outputs
        # A regression model has one output, which predicts standardized targets. `in_unit` converts
        # it back to the labels' units, with the mean and standard deviation in `self.unit`.
        return self.task.in_unit(outputs[:, 0], self.unit)

    def _logits(self, samples: np.ndarray) -> Tensor:
        """Run one batch through the client's own module or, if it has none, through the learner."""
        if self.network is None:
            # The learner computes the logits from the client's tensors, which are in the buffers.
            tensors = {
                name: self.get_buffer(f"held{number}") for number, name in enumerate(self.names)
            }
            learner = self._moved_learner()
            logits_by_client: Tensor = learner.logits(Payload(tensors), learner.inputs(samples))
            return logits_by_client[0]

        if isinstance(self.part, Language):  # A language model takes the token IDs as they are.
            logits: Tensor = self.network(torch.tensor(samples, device=self._device))
            return logits

        # Any other module must be called as in training, so two helpers of the learner are reused.
        client_module = self.network
        input_transform = self.learner.view  # It turns samples into the module's inputs.
        device = self._device
        module_caller = self.learner.network  # It calls a module and extracts its logits.
        # In eval mode, this context disables dropout and seeds any other random numbers.
        with module_caller.controlled_randomness(device, client_module.training):
            # `inputs` converts the samples to a tensor, and `ready` resizes and normalizes images.
            x = input_transform.ready(input_transform.inputs(samples, device))
            return module_caller.predict(client_module, x)


def _image_format(learner: Any) -> dict[str, Any]:
    """Return the image size and normalization of prompt tuning's frozen vision transformer.

    The result is empty for any other model.
    """
    # Only such a transformer has a `spec`, which describes its inputs. The transformer is either
    # the learner's attribute `model` or the learner itself.
    model = getattr(learner, "model", learner)
    spec = getattr(model, "spec", None)
    if spec is None:
        return {}
    return {"image_size": spec.image_size, "mean": spec.mean, "std": spec.std}
