"""Train any torch.nn.Module for many clients, on the plain path or on an equivalent fast one.

The plain path runs an ordinary module for one client at a time, and works for every model. A model
that has only known layers and operations takes one of the fast paths instead:

- In `VmapPasses`, several clients share a forward pass under `torch.func.vmap`. On a CPU,
  `GroupedKernels` replaces the convolutions with faster ones.
- `DirectPasses` trains without vmap, which is faster on a CPU for all but the smallest models.
- `GraphedPasses` replays the training passes on a GPU as CUDA graphs.

If only the output layer (the head) is trained, a fast path may also use feature caching: the frozen
layers run once per sample, and their outputs are then the inputs of training.

The constructor of `Stacked` chooses the path once, and `gradients`, `logits` and `outputs` call
it. The class has six sections: setup, inputs and initial weights, training, evaluation, the
sizes of passes, and conversion to ordinary modules.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol

import numpy as np
import torch
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.part import RunSettings, has_custom_hook, overrides_hook
from fedscale.core.payload import BUFFERS, DRAWS, Outputs, Payload
from fedscale.models import passes
from fedscale.models.base import plain_path_reason
from fedscale.models.fast import choice, operators
from fedscale.models.fast.direct import DirectPasses, runs_faster_alone
from fedscale.models.fast.graphed import GraphedPasses
from fedscale.models.fast.perceptron import PerceptronPasses
from fedscale.models.fast.vmap import VmapPasses
from fedscale.models.full.closed_form import check_closed_form
from fedscale.models.full.errors import UnsupportedModelError
from fedscale.models.full.modules import StackedModules
from fedscale.models.full.network import Network
from fedscale.models.full.paths import tensor_at
from fedscale.models.full.plain import NetworkPath
from fedscale.models.full.preprocessing import InputTransform
from fedscale.models.full.unwrapping import check_shapes_match, copy_module
from fedscale.models.group_loss import GroupLoss
from fedscale.models.inherited import InheritedWeights, entry_names
from fedscale.models.inspection.inspection import Findings, inspect_model
from fedscale.models.inspection.probing import ModelProbe
from fedscale.models.inspection.tracer import UnknownModelError
from fedscale.models.language.full import Encoder
from fedscale.models.learner import Learner
from fedscale.models.lora import LoRA
from fedscale.models.memory import pass_size
from fedscale.models.passes import CLIENTS_PER_PASS, UNLIMITED_AHEAD, BatchSlice
from fedscale.models.plain_path import PlainPath
from fedscale.models.side_effects import find_unregistered_weights
from fedscale.models.state import survives_deepcopy

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset
    from fedscale.models.pretrained.specs import Weights

CHUNK_VALUES = {"cpu": 2**22, "cuda": 2**28}
"""Maximum activations per forward pass: 16 MB on a CPU and 1 GB on the reference GPU."""

EVALUATED_LAYER_VALUES = 2**20
"""Activations of a convolutional network's largest layer per evaluation pass on a CPU."""

PROBE_SAMPLES = 4
"""Number of samples used to probe a model."""

PROBE_TOKENS = 8
"""Length of the texts used to probe a `transformers` encoder, which accepts any length."""

SMALL_COHORT = 64
"""Up to this many clients, evaluation passes have a fixed size, which keeps rounding stable."""


class Stacked(Learner):
    """Trains and evaluates many clients' copies of any torch.nn.Module at once.

    The `payload` argument of its methods is a dictionary of parameters and buffers, each stacked
    along a leading client axis. A tensor has a name, which is its key in the payload, such as
    `head.bias`, and an attribute path in the module, such as `fc.bias`.

    The training loop and the evaluation call this class through the interface `Learner`. The module
    itself is wrapped in `self.network`, which runs it with one client's tensors substituted.

    A backbone may declare its model `pure`, which means that it is stateless and treats its samples
    separately. Some tests are then skipped, and its frozen layers may run in several threads.

    Attributes:
        _backbone: the component that builds the module.
        classes: the number of outputs per sample, or per pixel in segmentation.
        _input_transform: preprocesses the samples in two stages. Its `inputs` makes the tensor that
            a worker caches, and `ready` resizes and normalizes a batch before the forward pass.
        notes: warnings about the model, which are stored with the run.
        _path: computes the gradients and outputs, on the plain path or on a fast one.
        uncut_batches: whether samples interact, so that batches cannot be split or padded.
        random: whether the model may draw random numbers during training.
        copyable: whether a deep copy of the model equals a model that its factory builds.
        _feature_batch_size: the batch size with which `inputs` computes the features to cache.
    """

    device: torch.device
    # `Learner` normally starts up to `ahead` evaluation passes in other threads. Here all passes
    # use the same module, so they must run one after the other.
    ahead = 0

    _path: NetworkPath | VmapPasses

    def __init__(
        self,
        part: ModelSource,
        run: RunSettings,
        dataset: Dataset,
        grey: bool,
        weights: Weights,
        device: str,
        half: bool = False,
        *,
        _inherited: InheritedWeights | None = None,
    ) -> None:
        """Build the model and test it on a few samples.

        Args:
            part: the backbone component, which builds the module.
            run: the run's settings.
            dataset: supplies the format of the samples, and a few of them for trial passes.
            grey: whether the dataset's images are grayscale.
            weights: the pretrained weights, if the model has any.
            device: the device to train on.
            half: whether to use bfloat16 autocast.
            _inherited: the saved model of a warm start.

        Raises:
            ValueError: the model does not work on the data. Its own exception is chained.
        """
        self.device = torch.device(device)
        self.seed = run.seed
        self.task = run.task
        self._backbone = part
        self.weights = weights
        # The output shape of a sample is (classes,), or (classes, height, width) in segmentation.
        self.classes: int
        self.classes, *mask_shape = run.task.output_shape(dataset)
        self._input_transform = part._input_transform(dataset, grey)
        self.uncut_batches = False
        self.random = False
        self._chosen_operators: dict[tuple[int, bool], operators.Replacements] = {}
        self._loaded_paths: set[str] = set()  # `fix` lists the tensors of a saved model here.

        # A saved model gets its frozen weights later, in `fix`, and needs its own layers too.
        is_warm_start = getattr(run, "warm_start", None) is not None
        self._inherited = _inherited or (InheritedWeights() if is_warm_start else None)
        self._inherited_paths: set[str] = set()
        self._fresh_paths: set[str] = set()  # the trainable parameters that a warm start lacks

        self._prepare_trial_samples(run, dataset)

        # `failure` describes the current stage, in case the user's code raises an error in it.
        failure = "building the model failed"
        try:
            module = self._build_module(client=0).to(self.device)
            # The samples are preprocessed again, with the size and normalization that the model
            # requires.
            self._input_transform = replace(self._input_transform, **part.prepare())
            x = self._input_transform.ready(self.examples)
            # `remarks` warns if the images are much smaller than those of the pretraining.
            self.notes = self._input_transform.remarks(part.display_name, x.shape[-1])
            dtype = str(x.dtype).removeprefix("torch.")
            failure = f"the model fails on a batch of {dtype} {tuple(x.shape)}"
            if self._input_transform.layout:  # The model has several inputs.
                failure = (
                    f"the model fails on a batch with the inputs {self._input_transform.layout}"
                )
            trial = self._wrap_in_network(module, run, x, tuple(mask_shape))
            trial = self._choose_path(run, trial, half)
            self._probe(run, trial)
        except UnsupportedModelError as error:
            raise ValueError(f"{part.as_setting}: {error}") from None
        except Exception as error:
            raise ValueError(f"{part.as_setting}: {failure}") from error
        # With `merge.head=local`, each client keeps its own output layer.
        if run.merge.head == "local" and self.network._head_path is None:
            raise ValueError(
                f"merge.head=local: {part.display_name} has no identifiable output layer; end the "
                "model with nn.Linear"
            )
        if run.merge.head == "local" and self.network._other_classifiers:
            self.notes += (
                f"merge.head=local: only the classifier {self.network._head_path} is personal, and "
                f"{', '.join(self.network._other_classifiers)} is averaged",
            )

    # Setup: the steps of the constructor, and the path that it has chosen.

    def _prepare_trial_samples(self, run: RunSettings, dataset: Dataset) -> None:
        """Keep a few evenly spaced samples, with which the model is built and tested."""
        samples = dataset.train.images[0]  # `images` has one array of samples per source dataset.
        indices = np.linspace(0, len(samples) - 1, PROBE_SAMPLES).astype(int)
        # `given` applies the dataset's standardization, if it has one.
        standardized = dataset.train.given(samples[indices])
        self.examples: Tensor = self._input_transform.inputs(standardized, self.device)
        """The trial samples in the form in which a worker caches them."""
        preprocessed = self._input_transform.ready(self.examples)
        # `unpack` turns a batch into a tuple or dictionary if the model has several inputs.
        self._model_inputs: Any = self._input_transform.unpack(preprocessed)
        """The trial samples in the form that a model takes. They give it its input shape."""
        # A trial step needs only valid targets, so it uses those of the first samples. The modulo
        # repeats them if the dataset has too few.
        subset = dataset.train.at(np.arange(len(indices)) % len(dataset.train))
        self.labels: Tensor = torch.as_tensor(run.task.targets(subset, dataset), device=self.device)

    def _build_module(self, client: int) -> torch.nn.Module:
        """Return a new module with this client's initial weights, or those of a warm start."""
        if self._inherited is None:
            return self._draw_module(client)
        module = self._draw_module(client=0)
        if self._factory_shares_parameters:
            module = copy_module(module)
        self._inherited_paths = self._inherited.load_into(module)
        trainable = {path for path, value in module.named_parameters() if value.requires_grad}
        self._fresh_paths |= trainable - self._inherited_paths
        return module

    @cached_property
    def _factory_shares_parameters(self) -> bool:
        """Whether the factory returns layers that exist outside it, and so must stay unchanged."""
        first, second = (set(self._draw_module(client=0).parameters()) for _ in range(2))
        return not first.isdisjoint(second)

    @property
    def _inherited_entries(self) -> frozenset[str]:
        return entry_names(self._inherited_paths)

    @property
    def _frozen_entries(self) -> frozenset[str]:
        return entry_names(self._inherited_paths - self.network._client_paths)

    @property
    def _frozen_fresh_paths(self) -> set[str]:
        return self._fresh_paths - self.network._client_paths

    def _draw_module(self, client: int) -> torch.nn.Module:
        """Return a new module from the backbone's factory, with this client's initial weights."""
        rng = seeds.stream(self.seed, "weights", round=0, client=client)
        # `drawn` builds a module that fits the trial samples, with weights drawn from `rng`.
        return self._backbone.drawn(self._model_inputs, self.classes, self.weights, rng)

    def _wrap_in_network(
        self, module: torch.nn.Module, run: RunSettings, x: Tensor, mask_shape: tuple[int, ...]
    ) -> Tensor:
        """Create `self.network` for `module`, and return the trial batch for the further tests.

        `x` holds the preprocessed trial samples. The result has them as a worker caches them.
        """
        # `_probe` warns about weights that are kept in plain lists or attributes.
        self._unregistered_weights = (
            [] if self._backbone.pure else find_unregistered_weights(module)
        )
        self.copyable = self._backbone.pure or survives_deepcopy(module)

        # A text encoder is tested on shortened texts, which is faster. Token IDs are neither
        # resized nor normalized, so both forms of its samples are the same.
        trial = self.examples
        full_length = x
        if isinstance(module, Encoder):
            x = full_length[:, :PROBE_TOKENS]
            trial = x
        # `Network` runs the module on `x` to find its output layer and each client's own tensors.
        self.network = Network(
            module,
            train=self._backbone.train,
            rank=self._backbone.rank,
            x=x,
            classes=self.classes,
            task=self.task,
            mask_shape=mask_shape,
            unpack=self._input_transform.unpack,
            stateless=self._backbone.pure,
            body_prefix=self._backbone._body_prefix,
        )
        is_shortened = x.shape != full_length.shape
        if is_shortened:  # The size of a pass depends on the activations of full-length texts.
            self.network.count_activations(full_length, self.classes)
        self.network.configure_lora(run.lora or LoRA(), self.seed, x)
        # This batch size must be computed now, because `_samples_per_pass` counts only the head's
        # activations once feature caching is enabled.
        self._feature_batch_size = self._samples_per_pass()
        # Samples interact through buffers that training changes, such as BatchNorm statistics. They
        # may also interact through a loss that the module defines itself.
        self.uncut_batches = bool(self.network._buffer_paths) or self.network.loss is not None
        return trial

    def _choose_path(self, run: RunSettings, trial: Tensor, half: bool) -> Tensor:
        """Set up a fast path or else the plain path, and return the trial batch for that path."""
        try:
            return self._choose_fast_path(run, trial, half)
        except UnknownModelError as reason:
            self._choose_plain_path(str(reason), half)
            return trial

    def _choose_fast_path(self, run: RunSettings, trial: Tensor, half: bool) -> Tensor:
        """Set up the fastest path that is known to be correct, and return the trial batch for it.

        With feature caching, the samples' features replace the trial batch.

        Raises:
            UnknownModelError: the model needs the plain path.
        """
        network = self.network
        if reason := plain_path_reason(run):  # for example, the setting `fast_paths=false`
            raise UnknownModelError(reason)
        if self._backbone.alone:
            raise UnknownModelError("the backbone asks for it")

        findings, features = self._inspect_and_cache_features(run, self.ready(trial))
        if features is not None:
            trial = features

        network._uses_bfloat16 = half
        if findings.modifies_input:
            network._modifies_input = True
        self.random = findings.dropout or bool(network.lora.dropout)
        self._path = self._fastest_passes(findings)
        if not self.one_by_one:  # Clients that share passes need a model that works under vmap.
            probe = ModelProbe(self, cached=trial, x=trial)
            failure = probe.vmap_failure(not isinstance(self._path, DirectPasses))
            if failure:
                raise UnknownModelError(f"vmap fails: {failure}")
        return trial

    def _inspect_and_cache_features(
        self, run: RunSettings, x: Tensor
    ) -> tuple[Findings, Tensor | None]:
        """Inspect the layers that a fast path would run, and enable feature caching if possible.

        Return what the inspection has found, and the features of `x` if caching is now enabled.

        Raises:
            UnknownModelError: the model has a layer or operation that no fast path knows.
        """
        network = self.network
        # `deepen` tries to enable feature caching, and returns the features of `x` or else None.
        # Caching is correct only if the frozen layers are stateless. A `pure` model declares that,
        # so caching is tried at once. Any other model must first pass the inspection.
        features = network.deepen(x) if self._backbone.pure else None
        if features is not None:
            # The fast path will run only the output layer, so only that layer is inspected.
            return inspect_model(network, network._head_module, features), features
        findings = inspect_model(network, network.module, network.inputs(x.clone()))
        # An algorithm receives the user's whole module, which does not take features.
        if findings.ends_with_head and run.algorithm is None:
            features = network.deepen(x)
        return findings, features

    def _fastest_passes(self, findings: Findings) -> VmapPasses:
        """Return the fast path that suits the device and the inspected model."""
        network = self.network
        if self.device.type != "cpu":
            return GraphedPasses(self, findings.variables)
        if direct := DirectPasses.choose(self, findings):
            # `of` returns None unless the model is a plain multilayer perceptron.
            may_be_perceptron = direct.together and not network._uses_bfloat16
            return (PerceptronPasses.of(self) if may_be_perceptron else None) or direct
        has_convolutions = bool(network.convolutions)
        if network._lora_prefixes:
            # `DirectPasses` has no adapters, but `VmapPasses` can loop over the clients.
            return VmapPasses(self, one_by_one=has_convolutions and runs_faster_alone(network))
        return VmapPasses(self, grouped=has_convolutions)

    def _choose_plain_path(self, reason: str, half: bool) -> None:
        """Undo what `_choose_fast_path` has set up, and assume nothing about the model."""
        self._path = NetworkPath(self, reason)
        self.random = True
        self.network._caches_features = False
        self.network._modifies_input = True
        self.network._uses_bfloat16 = half

    def _probe(self, run: RunSettings, trial: Tensor) -> None:
        """Test the chosen path, and add warnings about common mistakes to `self.notes`."""
        # An algorithm's own loss may train layers that the model's loss does not reach.
        own_loss = run.algorithm is not None and overrides_hook(run.algorithm, "client_update")
        warns_of_unused_layers = not own_loss
        probe = ModelProbe(self, cached=trial, x=trial, unused_layers=warns_of_unused_layers)
        probe.run()
        if not (run.algorithm and has_custom_hook(run.algorithm, "client_update")):
            probe._warn_of_lightning_hooks()
        if run.head.from_statistics:
            # A classifier that is solved from feature statistics needs a linear output layer.
            # Reading `network.width` raises an error if there is none, and otherwise gives that
            # layer's input size. Other runs compute `self.width` on first use, without this check.
            self.width = self.network.width

    def _check_closed_form(self) -> None:
        """Raise a ValueError unless a closed-form head determines the model's prediction."""
        try:
            with self.network.in_float32():
                check_closed_form(self.network, self._input_transform.ready(self.examples))
        except UnsupportedModelError as error:
            raise ValueError(f"{self._backbone.as_setting}: {error}") from None

    @property
    def _is_stateless(self) -> bool:
        """Whether a declaration or the inspection rules out state outside the model's buffers."""
        return self._backbone.pure or not self.plain_reason

    @property
    def plain_reason(self) -> str:
        """Why the model takes the plain path, or "" if it does not."""
        return self._path.plain_reason

    @property
    def one_by_one(self) -> bool:
        """Whether each client has its own forward passes."""
        return self._path.one_by_one

    @property
    def _plain(self) -> PlainPath | None:
        """The plain path or None, which the training loop and `Learner.evaluate` also read."""
        return self._path if isinstance(self._path, NetworkPath) else None

    @cached_property
    def _network_path(self) -> NetworkPath:
        """The ordinary modules with which DP-SGD computes per-sample gradients on any path."""
        return self._path if isinstance(self._path, NetworkPath) else NetworkPath(self)

    @property
    def _may_replace_kernels(self) -> bool:
        """Whether the model runs on a CPU, and the run does not ask for PyTorch's own kernels."""
        return self.device.type == "cpu" and self.plain_reason != "fast_paths=false"

    def _faster_operators(
        self, batch_size: int, *, in_hook: bool = False
    ) -> operators.Replacements:
        # With cached features, the frozen layers process no samples in training or evaluation.
        samples = 0 if self.network._caches_features else batch_size
        return self._operators_for_all_layers(samples, in_hook=in_hook)

    def _operators_for_all_layers(
        self, batch_size: int, *, in_hook: bool = False
    ) -> operators.Replacements:
        if not self._may_replace_kernels:
            return operators.NONE
        key = batch_size, in_hook
        if key not in self._chosen_operators:
            self._chosen_operators[key] = choice.choose(
                self.network._layer_calls,
                batch_size,
                bfloat16=self.network._uses_bfloat16,
                has_attention=self.network._has_attention,
                in_hook=in_hook,
            )
        return self._chosen_operators[key]

    def _describe_path(self) -> str:
        """Return how clients are trained and why, which `--dry-run` prints."""
        if isinstance(self._path, NetworkPath):
            return f"plain module ({self.plain_reason})"
        how = self._path.description
        if self.network._caches_features:
            return f"fast path with cached features and {how} (the frozen layers are stateless)"
        return f"fast path with {how} (it has no hooks, and only known layers and operations)"

    @cached_property
    def width(self) -> int:
        """The number of features per sample that enter the output layer."""
        return self.network.num_features

    # Inputs and initial weights.

    def inputs(self, images: np.ndarray) -> Tensor:
        """Convert dataset samples to the tensors that a worker caches for training.

        With feature caching (only the output layer is trained), these are the outputs of the frozen
        layers.
        """
        x = self._input_transform.inputs(images, self.device)
        if not self.network._caches_features:
            return x
        batches = (
            self._input_transform.ready(batch) for batch in x.split(self._feature_batch_size)
        )
        # Only a `pure` model is safe to run in several threads; `ahead=0` runs batches serially.
        ahead = UNLIMITED_AHEAD if self._backbone.pure else 0
        # `network.read` returns the features that enter the output layer.
        features = passes.parallel_map(self.network.read, batches, self.device, ahead=ahead)
        # A cached feature must not depend on how many samples were requested with it.
        with operators.replacing(self._operators_for_all_layers(self._feature_batch_size)):
            return torch.cat(list(features))

    def _keeps_pixels(self, images: np.ndarray) -> bool:
        """Return whether `inputs` neither resizes these images nor replaces them by features.

        Data augmentation may then crop and flip the cached tensors instead of the original images.
        """
        return not self.network._caches_features and self._input_transform.keeps_pixels(images)

    def ready(self, x: Tensor) -> Tensor:
        """Resize and normalize cached images for the model; return other inputs unchanged."""
        return x if self.network._caches_features else self._input_transform.ready(x)

    def initial(self, clients: Sequence[int], *, init: Literal["shared", "per_client"]) -> Payload:
        """Return the clients' initial parameters and buffers, stacked along a client axis.

        With `init="per_client"`, each client gets different random weights.
        """
        # With a shared initialization, every client gets the weights of client 0.
        sources = [0 if init == "shared" else client for client in clients]
        arrays = {}
        for client in dict.fromkeys(sources):
            # `_build_module` draws from the stream of round 0, so the LoRA factors use round 1.
            rng = seeds.stream(self.seed, "weights", round=1, client=client)
            # `network.held` returns the tensors that a client holds, which are its trainable
            # parameters and its buffers, as arrays by payload name.
            arrays[client] = self.network.held(self._build_module(client), rng)
        payload = Payload()
        for name in arrays[sources[0]]:
            stacked = np.stack([arrays[client][name] for client in sources])
            payload[name] = torch.from_numpy(stacked).to(self.device)
        return payload

    @property
    def _trains_batch_norm(self) -> bool:
        return bool(self.network._values_per_channel)

    @property
    def _min_batch_size(self) -> int:
        return 2 if 1 in self.network._values_per_channel else 1

    def normalization_entries(self) -> tuple[str, ...]:
        """Return the keys under which clients store BatchNorm parameters and buffers."""
        network = self.network
        return tuple(
            name
            for name, path in (network._trained_paths | network._buffer_paths).items()
            if network._layer_of(path) in network.batch_norms
        )

    # Training.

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
        """Return each client's gradients and mean loss on its own mini-batch.

        `payload` holds the clients' stacked parameters and buffers; its BatchNorm statistics and
        dropout seeds are updated in place. `inputs` and `labels` concatenate the clients' batches,
        whose sizes are `counts`. `chunk` limits the samples per forward pass. `pad` belongs to the
        interface `Learner`, and has no effect here.
        """
        return self._path.gradients(payload, inputs, labels, counts, chunk)

    def _dropout_seeds(self, payload: Payload, group: Sequence[BatchSlice]) -> list[int]:
        """Return the seed of each batch's dropout masks, or [] if the model draws none."""
        if not self.random:
            return []
        clients = [batch.client for batch in group]
        client_seeds = payload[DRAWS][clients].tolist() if DRAWS in payload else [0] * len(group)
        # A client's batch may be split over several passes, whose masks must differ. `before` is
        # the number of the client's samples in earlier passes. With the seed 100, a batch that is
        # split into parts of 4, 4 and 2 samples thus uses the seeds 100, 104 and 108.
        return [seed + batch.before for seed, batch in zip(client_seeds, group, strict=True)]

    def _pass_losses(
        self,
        logits: Tensor,
        labels: Tensor,
        group: Sequence[BatchSlice],
        batch_sizes: Sequence[int],
        loss: GroupLoss | None,
    ) -> Tensor:
        """Return each client's summed loss in one pass, divided by the size of its whole batch.

        The parts of a split batch thus add up to its mean loss. `loss` replaces the task's loss.
        """
        sizes = [batch.size for batch in group]
        if loss:
            clients = [batch.client for batch in group]
            return loss.at(clients)(logits, labels, sizes)
        sums = self.network.losses(logits, labels, sizes)
        return sums / passes.to_device(batch_sizes, self.device)

    def buffers(self, payload: Payload, who: Tensor) -> dict[str, Tensor]:
        """Return copies of the buffers, such as BatchNorm statistics, of the clients `who`.

        The result also includes any updates that LoRA aggregation added to the frozen weights.
        """
        stored = payload.only(BUFFERS).at(who)
        # The forward pass looks up a LoRA residual by its adapter's prefix, such as
        # "lora.fc.weight", and an ordinary buffer by its path, such as "bn.running_mean".
        residuals = self.network._residual_prefixes.items()
        buffers = {prefix: stored[name] for name, prefix in residuals if name in stored}
        for name, path in self.network._buffer_paths.items():
            default = tensor_at(self.network.module, path)
            if name in stored:
                buffers[path] = stored[name].to(default.dtype)
            else:  # Every client uses the module's own buffer.
                buffers[path] = default.expand(len(who), *default.shape).clone()
        return buffers

    # Evaluation, and the outputs for custom losses.

    @torch.no_grad()
    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Run every client's model in eval mode on one shared batch, `inputs`.

        `payload` holds the clients' stacked weights. Return logits (clients, batch, classes).
        """
        return self._path.shared_logits(payload, inputs)

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Run each client's model on its own batch; return logits and output-layer inputs.

        `payload` has the clients' stacked parameters and buffers, and `inputs` is (clients, batch,
        …).
        """
        return self._path.stacked_outputs(payload, inputs, training)

    def features(
        self, payload: Payload, inputs: Tensor, client: int
    ) -> Iterator[tuple[slice, Tensor]]:
        """Yield, batch by batch, the features that enter the output layer of one client's model.

        Each item is (slice of `inputs`, features of those samples).
        """
        shares_frozen_body = self.network.train == "head" and not self._plain
        if not shares_frozen_body:
            yield from super().features(payload, inputs, client)
            return
        # All clients then have the same features, so `payload` is not needed.
        for samples in batch_slices(len(inputs), self._samples_per_pass()):
            yield (
                samples,
                self.network.features(self.ready(inputs[samples].to(self.device))).flatten(1),
            )

    def total(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return each client's loss summed over its batch, as a float64 tensor (clients,)."""
        return self.network.losses(logits, labels).double()

    # The sizes of forward passes.

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the evaluation batch size for this device."""
        if self._convolution_batch_size:
            return self._convolution_batch_size
        # Each client of a pass has its own activations, so the clients divide the limit of a pass.
        clients = 1 if self.one_by_one else CLIENTS_PER_PASS
        return self._samples_per_pass() // clients

    @cached_property
    def _num_weights(self) -> int:
        return sum(parameter.numel() for parameter in self.network.module.parameters())

    @cached_property
    def _convolution_batch_size(self) -> int:
        """The evaluation batch size if a CPU convolves for one client at a time; otherwise 0."""
        network = self.network
        # With a custom loss or hidden state, the results could depend on the batch size.
        is_size_independent = network.loss is None and self._is_stateless
        alone_on_cpu = self.one_by_one and self.device.type == "cpu"
        if not (is_size_independent and alone_on_cpu and network.convolutions):
            return 0
        # Evaluation frees each layer's activations, so memory depends only on the largest layer.
        # oneDNN reorders the weights in every pass. To amortize that, a large model's batch has
        # about as many activations as it has weights.
        max_activations = max(EVALUATED_LAYER_VALUES, self._num_weights)
        return max(1, max_activations // network._largest_layer_activations)

    def clients_per_pass(self, clients: int, batch: Tensor) -> int:
        """Return how many clients share one forward pass if each has a batch like `batch`.

        With few clients the number is fixed. With many, it grows to fill the memory budget of a
        pass.
        """
        default_clients = self.sharing  # `Learner` defines this constant as `CLIENTS_PER_PASS`.
        if clients <= SMALL_COHORT:
            return default_clients
        # Each client of a pass needs memory for its own weights, its inputs and its activations.
        # Its own weights are the fully trained parameters and the weights with LoRA adapters.
        network = self.network
        num_weights = sum(weight.numel() for weight in network._tuned_weights.values())
        activations_per_sample = network._activations_per_sample
        values_per_client = num_weights + batch.numel() + len(batch) * activations_per_sample
        values_per_pass = self._samples_per_pass() * activations_per_sample
        return max(default_clients, values_per_pass // values_per_client)

    def _samples_per_pass(self) -> int:
        """Return how many samples' activations fit into one forward pass on this device."""
        # `pass_size` adapts the limit to the memory of this worker's GPU.
        limit = pass_size(CHUNK_VALUES.get(self.device.type, CHUNK_VALUES["cuda"]), self.device)
        return max(1, limit // self.network._activations_per_sample)

    # Conversion to ordinary modules. When a model is saved, `fixed` supplies the frozen tensors
    # that a payload lacks, and `fix` loads them again. `one` combines them with a client's payload.

    def fixed(self) -> dict[str, Tensor]:
        """Return the frozen tensors of the state dict, which all clients share."""
        client_paths = self.network._client_paths
        state = self.network.module.state_dict()
        return {
            path: value
            for path, value in state.items()
            if path not in client_paths and isinstance(value, Tensor)
        }

    def fix(self, fixed: Mapping[str, Tensor], payload: Payload) -> None:
        """Restore the frozen weights, `fixed`, when a saved model is loaded.

        `payload` holds one client's saved trainable parameters, whose shapes are checked.

        Raises:
            ValueError: the saved tensors belong to a different architecture.
        """
        # `network.held` returns the initial tensors of one client's payload. Only their names and
        # shapes are used here, so any seed will do.
        expected = self.network.held(self.network.module, seeds.stream(0, "weights"))
        # LoRA aggregation may add full-size updates of frozen weights (residuals) to a payload.
        # An initial payload has none, so they are left out of the comparison.
        residual_names = self.network._residual_prefixes
        saved = {name: value[0] for name, value in payload.items() if name not in residual_names}
        check_shapes_match(expected, saved)
        check_shapes_match(self.fixed(), fixed)
        state = self.network.module.state_dict()
        for path, value in fixed.items():
            state[path].copy_(value)
        self._loaded_paths = set(fixed)
        if self._plain:
            self._plain.reset()  # Its modules were built with the previous frozen weights.

    def one(self, payload: Payload) -> torch.nn.Module:
        """Return an eval-mode copy of the model with one client's weights from `payload`."""
        network = self.network
        if self._is_stateless and self.copyable:
            module = copy_module(network.module)
        else:
            module = self._new_module()
        for value in module.parameters():  # Loading must not overwrite the shared frozen weights.
            value.data = value.data.clone()
        # `state` combines the frozen tensors and the client's own into an ordinary state dict.
        module.load_state_dict(network.state(payload))
        # The state dict omits non-persistent buffers.
        for name, path in network._buffer_paths.items():
            if name in payload:
                tensor_at(module, path).data.copy_(payload[name][0])
        # Training mode clears what a model has cached from its weights, as LeViT's attention does.
        module.train().eval()
        return module.requires_grad_(False)  # noqa: FBT003

    def _new_module(self) -> torch.nn.Module:
        """Return the model as its factory builds it, with the run's frozen weights.

        Frozen parameters share their memory with those of `network.module`.
        """
        template = self.network.module
        module = self._build_module(client=0)
        template_layers = {id(layer) for layer in template.modules()}
        if any(id(layer) in template_layers for layer in module.modules()):
            module = copy_module(module)  # The factory returns layers that exist outside it.
        module.to(self.device)
        # The tensors of which each client has its own copy are left as the factory made them.
        client_paths = self.network._client_paths
        # The factory's buffers are kept too, unless their values were loaded from a saved model.
        # Loaded buffers are copied instead of shared, because a module may change its buffers.
        loaded_buffers = {
            path: value for path, value in module.named_buffers() if path in self._loaded_paths
        }
        for path, value in (dict(module.named_parameters()) | loaded_buffers).items():
            if path not in client_paths:
                shared = tensor_at(template, path).data
                value.data = shared.clone() if path in loaded_buffers else shared
        return module

    def _module_factory(self, entries: Mapping[str, Tensor]) -> StackedModules:
        """Return the object that builds ordinary modules of this model, for `Learner.modules`."""
        return StackedModules(self)


def fast_passes(learner: object) -> VmapPasses | None:
    """Return a learner's fast path, unless it has none or has replaced the method `gradients`."""
    if not isinstance(learner, Stacked) or not isinstance(learner._path, VmapPasses):
        return None
    is_replaced = "gradients" in vars(learner) or type(learner).gradients is not Stacked.gradients
    return None if is_replaced else learner._path


class ModelSource(Protocol):
    """The methods and settings that a backbone component provides to build a trainable model."""

    _body_prefix: ClassVar[str]

    @property
    def train(self) -> str:
        """What is trained: "all", "head" or "lora"."""

    @property
    def rank(self) -> int:
        """The rank of the LoRA adapters."""

    @property
    def pure(self) -> bool:
        """Whether the model is declared to be stateless and to treat samples separately."""

    @property
    def alone(self) -> bool:
        """Whether the model asks for the plain path."""

    @property
    def display_name(self) -> str:
        """The model's name in messages."""

    @property
    def as_setting(self) -> str:
        """The setting that selects the model, such as "backbone.name=mlp"."""

    def _input_transform(self, dataset: Dataset, grey: bool) -> InputTransform:
        """Return the preprocessing of a dataset, before `prepare` adapts it to the model."""

    def prepare(self) -> dict[str, Any]:
        """Return the image size and normalization that the model requires."""

    def drawn(
        self, x: Any, classes: int, weights: Weights, rng: np.random.Generator
    ) -> torch.nn.Module:
        """Build a module for inputs like `x`, with random initial weights drawn from `rng`."""
