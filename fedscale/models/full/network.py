"""Run one torch.nn.Module for many clients, each with its own trainable tensors.

Each client's own tensors are kept in a dictionary called the payload. All other tensors stay in the
module and are common to all clients. A tensor's `path` is its place in the module, and its `name`
is its key in the payload. For example, the bias of an output layer `fc` has the path `fc.bias` and
the name `head.bias`. The output layer is called the head. A tied weight has several paths, of which
one is canonical.

A LoRA adapter turns a frozen weight W into W + b·a. The names of its factors a and b start with the
adapter's prefix, such as `lora.fc1.weight`. A factored adapter lets its layer compute
W·x + b·(a·x), whereas a merged one replaces the weight. Averaging a and b separately does not give
the mean of the products b·a, so `merge.name=products` stores the difference in the payload. That
tensor is called the residual, and the adapter adds it to b·a.

A `Network` belongs to a learner, the object that trains the clients. Its methods form four groups:

1. The constructor runs trial passes to find the head and the tensors that each client needs.
2. `configure_lora` then selects the layers that get LoRA adapters.
3. If only the head is trained, `deepen` may enable caching of the features that enter the head.
4. `held` returns a client's initial payload, `call` runs the module with a client's tensors, and
   `state` converts a payload back to an ordinary state dict.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from threading import get_ident
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.attention import SDPBackend, sdpa_kernel

from fedscale.core import seeds
from fedscale.core.containers.mappings import without
from fedscale.core.payload import BUFFERS, Outputs, Payload
from fedscale.core.torch_internals import BATCH_NORM, may_have_backward_hooks
from fedscale.models.calling import arguments_for, call_model, select_prediction, separate_inputs
from fedscale.models.client_module import same_values
from fedscale.models.fast import attention
from fedscale.models.fast.choice import LayerCall
from fedscale.models.full.adapters import (
    Adapter,
    attach_adapters,
    has_narrow_groups,
    supports_factors,
)
from fedscale.models.full.classifiers import (
    bare_matrices,
    belongs_to,
    contributing_layers,
    has_weight_matrix,
)
from fedscale.models.full.dropout import NoDropout, preserve_rng_state, rng_state
from fedscale.models.full.errors import UnsupportedModelError
from fedscale.models.full.paths import (
    canonical_paths,
    layer_path,
    parameter_slots,
    tensor_at,
    untrained_tensors,
)
from fedscale.models.inspection.trial_pass import (
    TrialPass,
    analyze_pass,
    check_logits,
    record_layer_calls,
)
from fedscale.models.inspection.writes import written_tensors
from fedscale.models.lora import LoRA, check_rank
from fedscale.models.seeding import seed_rng
from fedscale.tasks.base import Task, as_targets

Tensors = dict[str, Tensor]
MAX_CACHED_FEATURES = 4096
"""Largest feature size per sample that is cached when only the head is trained."""
_FACTORED_TOLERANCE = 2e-5
"""The relative difference that counts as rounding between merged and factored LoRA adapters."""


class Network:
    """Runs a torch.nn.Module with one client's parameters and buffers substituted.

    A client stores those tensors in a dictionary, its payload, under names such as `head.weight`.

    These attributes say which tensors belong to a client. Each comes with an example item.

    Attributes:
        _trained_paths: the fully trained parameters, {"head.bias": "fc.bias"}.
        _buffer_paths: the buffers that training changes, {"sent.buffers.bn.mean": "bn.mean"}.
        _lora_prefixes: the prefix of each adapted weight, {"fc1.weight": "lora.fc1.weight"}.
        _residual_prefixes: the adapter's prefix for each residual that a payload may have,
            {"sent.buffers.lora.fc1.weight": "lora.fc1.weight"}.
        _canonical_paths: the canonical path for every path of a parameter,
            {"decoder.weight": "embedding.weight"}.
        _parameter_slots: the same without the repeats of a layer that is registered twice, because
            `call` must replace each attribute only once.
    """

    _head_path: str | None
    """The path of the output layer, or None if the model has none."""
    _other_classifiers: list[str]
    """The paths of further layers that compute the prediction, such as DeiT's distillation head.

    They are searched only if the body is frozen, and are then trained with the output layer.
    """
    shape: tuple[int, ...]
    """The shape of the prediction for one sample."""
    num_features: int
    """The size per sample of the head's input or, without a head, of the prediction."""
    _activations_per_sample: int
    """The number of activations per sample in a forward pass."""
    _largest_layer_activations: int
    """The number of activations per sample in the largest layer."""
    _layer_calls: list[LayerCall]
    """The layers that run in a forward pass, with the shapes of their outputs."""
    _has_attention: bool
    """Whether a forward pass calls PyTorch's scaled dot-product attention."""
    _modifies_input: bool
    """Whether the module may modify its input in place, and must therefore get a copy."""
    foreground_only: bool
    """Whether the module predicts a binary mask with one logit per pixel instead of two."""
    mode: tuple[bool, bool] | None
    """The last result of `set_mode`: (whether it is training, whether BatchNorm updates)."""
    _uses_bfloat16: bool
    """Whether the module runs under bfloat16 autocast. The learner sets this flag."""
    _caches_features: bool
    """Whether feature caching is enabled. A batch then holds features, and only the head runs."""

    def __init__(
        self,
        module: nn.Module,
        train: str,
        rank: int,
        x: Tensor,
        classes: int,
        task: Task,
        *,
        mask_shape: tuple[int, ...] = (),
        unpack: Callable[[Tensor], Any] = lambda x: x,
        stateless: bool = False,
        body_prefix: str = "body.",
    ) -> None:
        """Run the model on the batch `x` to find its output layer and each client's tensors.

        Args:
            module: the model.
            train: which parameters the clients train: "all", "head" or "lora".
            rank: the rank of the LoRA adapters.
            x: a few samples for the trial passes.
            classes: the number of outputs per sample, or per pixel in segmentation.
            task: the task, which defines the default loss.
            mask_shape: (H, W) for segmentation, and otherwise ().
            unpack: converts a stored batch to the model's input or inputs.
            stateless: declares that a forward pass changes nothing but normalization statistics.
            body_prefix: starts the names of the parameters outside the output layer.

        Raises:
            UnsupportedModelError: the module does not support this kind of training.
        """
        self.module = module
        self.train = train
        self.rank = rank
        self.task = task
        self.loss = getattr(module, "loss", None)  # The module's custom loss replaces the default.
        self.shape = (classes, *mask_shape)
        self.unpack = unpack
        self.batch_norms = batch_norm_modes(module)
        self._modifies_input = True  # This is assumed until the first trial pass has checked it.
        self.foreground_only = False
        self.mode = None
        self._uses_bfloat16 = False
        self._caches_features = False

        # Save the tensors that the trial passes below may change, to reset them afterwards.
        untrained = dict(module.named_buffers()) if stateless else untrained_tensors(module)
        initial = {path: value.detach().clone() for path, value in untrained.items()}

        # The first trial pass runs in eval mode.
        with preserve_rng_state(x.device):
            rng_before = rng_state(x.device)
            trial = self._record_sizes(x)
            rng_after = rng_state(x.device)
        self._detect_randomness_in_eval(x, rng_before, rng_after)

        self._head_path = trial.head
        self._other_classifiers = []
        if train != "all":
            self._find_classifiers(x, trial.class_layers)
        self.num_features = trial.input_sizes.get(self._head_path, math.prod(self.shape))
        if self._head_path is None and train != "all":
            raise UnsupportedModelError(
                f"backbone.train={train}: the model has no identifiable output layer; end it with "
                "nn.Linear, or use backbone.train=all with a method that trains it, such as fedavg"
            )
        self._canonical_paths = canonical_paths(module)
        self._parameter_slots = parameter_slots(module, self._canonical_paths)
        self._assign_parameters(body_prefix)
        self._initialize_lora_attributes()

        # The last trial pass runs in training mode.
        with preserve_rng_state(x.device), self._record_batch_norm_inputs(len(x)):
            self._buffer_paths = self._find_and_reset_mutable_buffers(x, initial, stateless)
        module.requires_grad_(False)  # noqa: FBT003

    # 1. The trial passes, and the properties of the model that they establish.

    def _record_sizes(self, x: Tensor) -> TrialPass:
        """Run the samples `x`, store the model's sizes, and return what the pass has shown."""
        with record_layer_calls(self.module, len(x)) as calls:
            self.set_mode(training=False, batch=len(x))
            copied = x.clone()
            with torch.no_grad(), attention.Detector() as detector:
                returned = call_model(self.module, self.unpack(copied))
        self._has_attention = detector.has_seen_attention
        self._modifies_input = not torch.equal(copied, x)
        trial = analyze_pass(returned, calls, len(x), self.shape)
        if trial.shape != self.shape:  # The model predicts a binary mask with one channel.
            self.shape = trial.shape
            self.foreground_only = True
        self._activations_per_sample = trial.activations
        self._largest_layer_activations = trial.largest_layer
        self._layer_calls = [
            LayerCall(self.module.get_submodule(path), shape, len(x))
            for path, shape in trial.output_shapes
        ]
        return trial

    def _find_classifiers(self, x: Tensor, class_layers: Sequence[str]) -> None:
        """Find all layers that compute the prediction, and make the last of them the head."""
        layers = [
            path
            for path in class_layers
            if path == self._head_path or has_weight_matrix(self.module.get_submodule(path))
        ]
        candidates = [*bare_matrices(self.module, self.shape[0]), *layers]
        if len(candidates) < 2:
            return
        with preserve_rng_state(x.device):
            classifiers = contributing_layers(
                self.module, partial(self.predict, self.module, x), candidates
            )
        if not set(classifiers) & set(layers):  # The head must be a layer.
            return
        # A single layer that the trial pass has not identified has another shape than the logits.
        if len(classifiers) > 1 or self._head_path:
            *self._other_classifiers, self._head_path = classifiers

    def count_activations(self, x: Tensor, classes: int) -> None:
        """Run the batch `x` and store the number of activations per sample.

        The learner calls this with full-length texts if the constructor got shortened ones. It uses
        the count to choose how many samples fit into one pass. `classes` is not used.
        """
        self._record_sizes(x)

    def _detect_randomness_in_eval(self, x: Tensor, rng_before: bytes, rng_after: bytes) -> None:
        """Find out whether the module applies dropout, or draws other random numbers, in eval mode.

        `rng_before` and `rng_after` are the generator's states around a pass of `x` in eval mode.
        """
        self.dropout_in_eval: bool = False
        self.random_in_eval: bool = False
        if rng_after == rng_before:  # The pass has drawn no random numbers.
            return
        # The pass is repeated from the same initial state, but with dropout disabled.
        rng_after_without_dropout = self._rng_state_without_dropout(x)
        # If it ends in another state than the first pass, dropout has drawn some of the numbers.
        self.dropout_in_eval = rng_after_without_dropout != rng_after
        # If it still advances the generator, something other than dropout draws numbers.
        self.random_in_eval = rng_after_without_dropout != rng_before

    @torch.no_grad()
    def _rng_state_without_dropout(self, x: Tensor) -> bytes:
        """Return PyTorch's random state after a forward pass with all dropout disabled."""
        with preserve_rng_state(x.device), NoDropout():
            call_model(self.module, self.inputs(x.clone()))
            return rng_state(x.device)

    def _assign_parameters(self, body_prefix: str) -> None:
        """Decide which parameters clients train or adapt, and name their payload entries.

        For a model with a hidden layer `fc1` and the head `fc2`, a client's payload has:

            head.weight, head.bias                  in every run
            body.fc1.weight, body.fc1.bias          with backbone.train=all
            lora.fc1.weight.a, lora.fc1.weight.b    with backbone.train=lora

        The last two are the low-rank factors a (rank, inputs) and b (outputs, rank) of Hu et al.
        (2021, arXiv:2106.09685). Further classifiers have their `body.` names in every run, so that
        a warm start can change `backbone.train`.
        """
        head_prefix = f"{self._head_path}." if self._head_path else ""
        head_paths = {}
        body_paths = {}
        self._lora_prefixes: dict[str, str] = {}
        for path, parameter in self.module.named_parameters():
            if not parameter.requires_grad:
                continue
            if self._head_path is not None and path.startswith(head_prefix):
                head_paths[f"head.{path.removeprefix(head_prefix)}"] = path
            elif self.train == "all" or belongs_to(path, self._other_classifiers):
                body_paths[body_prefix + path] = path
            elif self.train == "lora" and parameter.ndim > 1 and path.endswith("weight"):
                self._lora_prefixes[path] = f"lora.{path}"
        self._trained_paths = body_paths | head_paths

    def _initialize_lora_attributes(self) -> None:
        """Name the LoRA residuals, and set the defaults that `configure_lora` replaces."""
        # Each adapter has two possible residuals. The second is the same for all clients:
        #     sent.buffers.lora.fc1.weight
        #     sent.buffers.alike.lora.fc1.weight
        self._residual_prefixes = {
            f"{section}.{prefix}": prefix
            for section in (BUFFERS, f"{BUFFERS}.alike")
            for prefix in self._lora_prefixes.values()
        }
        self.lora = LoRA()  # The run's `lora.*` settings
        self.factored: set[str] = set()  # the paths of the weights whose adapters are factored
        # With `lora.freeze_a`, all clients use the same factors a, which are kept here by name.
        self.frozen_factors: Tensors = {}

    @contextmanager
    def _record_batch_norm_inputs(self, batch_size: int) -> Iterator[None]:
        """Record how many values per channel a sample gives each BatchNorm layer that trains."""
        self._values_per_channel: set[float] = set()

        def record(layer: nn.Module, _: object, output: Tensor) -> None:
            if layer.training:
                self._values_per_channel.add(output.numel() / output.shape[1] / batch_size)

        with ExitStack() as hooks:
            for layer in self.batch_norms:
                hooks.enter_context(layer.register_forward_hook(record))
            yield

    def _find_and_reset_mutable_buffers(
        self, x: Tensor, initial_values: Tensors, stateless: bool
    ) -> dict[str, str]:
        """Find the buffers and frozen parameters that training may modify, and reset them.

        `initial_values` has their values from before the trial passes, by path. The result maps the
        payload name of each such tensor to its path, as in
        {"sent.buffers.bn.running_mean": "bn.running_mean"}.
        """
        module = self.module
        # `written_tensors` inspects the model's code, and yields the paths of the tensors that it
        # writes to. This also finds writes that a single trial step does not execute.
        written_paths = set() if stateless else set(written_tensors(module))

        # Run a trial step in training mode.
        self.set_mode(training=True, batch=len(x))
        with torch.set_grad_enabled(not stateless):
            returned = call_model(module, self.inputs(x.clone()))
            logits = select_prediction(returned, self.shape)
            check_logits(logits, (len(x), *self.shape), in_mode=" in training mode")
            # Backward hooks may write to buffers too.
            if logits.requires_grad and any(map(may_have_backward_hooks, module.modules())):
                logits.sum().backward()
                module.zero_grad()

        # The statistics of a BatchNorm layer in training mode also count as written.
        for path, layer in module.named_modules():
            if layer in self.batch_norms and layer.training and layer.track_running_stats:
                written_paths |= {name for name, _ in layer.named_buffers(path, recurse=False)}

        # A tensor is mutable if it counts as written, or if the trial passes have changed it.
        mutable_paths = {}
        for path, before in initial_values.items():
            value = tensor_at(module, path)
            # A tensor that has been removed or resized is a cache, which the model rebuilds itself.
            if value is None or value.shape != before.shape:
                continue
            if path in written_paths or not same_values(before, value):
                mutable_paths[f"{BUFFERS}.{path}"] = path
                value.data = before
        return mutable_paths

    @property
    def _client_paths(self) -> set[str]:
        """The paths of the parameters and buffers of which each client has its own copy.

        The learner treats all other tensors of the module as frozen.
        """
        return {*self._trained_paths.values(), *self._buffer_paths.values()}

    @property
    def _tuned_weights(self) -> Tensors:
        """The module's parameters that clients train in full or adapt with LoRA, by path."""
        paths = *self._trained_paths.values(), *self._lora_prefixes
        return {path: self.module.get_parameter(path) for path in paths}

    @property
    def _is_training(self) -> bool:
        return self.mode is not None and self.mode[0]

    @property
    def convolutions(self) -> list[nn.Conv2d]:
        """The two-dimensional convolutional layers that run in a forward pass."""
        if self._caches_features:
            return []
        return [layer for layer in self.module.modules() if isinstance(layer, nn.Conv2d)]

    @property
    def width(self) -> int:
        """The input size of the linear head.

        Raises:
            UnsupportedModelError: the head is not linear, so it cannot be fitted in closed form.
        """
        head = self._head_module if self._head_path else None
        if not isinstance(head, nn.Linear) or head.bias is None:
            class_name = type(head).__name__ if self._head_path else "unknown"
            raise UnsupportedModelError(
                f"the model's last layer is {class_name}; it must be a torch.nn.Linear with a "
                "bias so that the classifier can be fitted in closed form"
            )
        return head.in_features

    @property
    def _head_module(self) -> nn.Module:
        return self.module.get_submodule(self._head_path or "")

    def _layer_of(self, tensor_path: str) -> nn.Module:
        return self.module.get_submodule(layer_path(tensor_path))

    # 2. The choice of LoRA adapters.

    def configure_lora(self, options: LoRA, seed: int, x: Tensor) -> None:
        """Select the LoRA target layers and decide how each one applies its adapter.

        Where possible, a layer applies the two low-rank factors in turn instead of merging them
        into its weight.

        Raises:
            UnsupportedModelError: a target is unknown or does not support dropout.
        """
        if self.train != "lora":
            return
        self._keep_lora_targets(options)

        # Test which adapters can be factored. The test uses the initial payload of client 0, which
        # `held` builds from the same random stream as the learner will use for that client.
        initial_arrays = self.held(self.module, seeds.stream(seed, "weights", round=1, client=0))
        params = {
            name: torch.as_tensor(value, device=x.device) for name, value in initial_arrays.items()
        }
        self._find_factored_layers(params, x)
        # In a convolution with few channels per group, such as a depthwise one, a merged adapter is
        # cheaper. But merged adapters cannot apply LoRA dropout, so with dropout it stays factored.
        if not options.dropout:
            for weight_path in self._lora_prefixes:
                if has_narrow_groups(self._layer_of(weight_path), self.rank):
                    self.factored.discard(weight_path)

        self.lora = options
        if options.freeze_a:
            a_names = [f"{prefix}.a" for prefix in self._lora_prefixes.values()]
            self.frozen_factors = {name: params[name] for name in a_names}
        merged_paths = sorted(self._lora_prefixes.keys() - self.factored)
        if options.dropout and merged_paths:
            raise UnsupportedModelError(
                f"lora.dropout={options.dropout}: dropout cannot be applied to the adapter of "
                f"{merged_paths[0]}, because that weight is shared or is not used by a standard "
                "linear or convolutional layer; set lora.dropout=0, or leave the layer out of "
                "lora.target_modules"
            )

    def _keep_lora_targets(self, options: LoRA) -> None:
        """Keep only the adapters of the layers that the setting `lora.target_modules` selects."""
        prefixes = self._lora_prefixes
        layers = {layer_path(path): self._layer_of(path) for path in prefixes}
        linear_layer_paths = [
            path for path, layer in layers.items() if isinstance(layer, nn.Linear)
        ]
        try:
            selected_layer_paths = options.select(layers, linear_layer_paths)
            weight_paths = [path for path in prefixes if layer_path(path) in selected_layer_paths]
            # `check_rank` rejects a rank that is far too large for the weights' shapes.
            check_rank(self.rank, (self.module.get_parameter(path).shape for path in weight_paths))
        except ValueError as error:
            raise UnsupportedModelError(str(error)) from None
        self._lora_prefixes = {path: prefixes[path] for path in weight_paths}

    @torch.no_grad()
    def _find_factored_layers(self, params: Tensors, x: Tensor) -> None:
        """Set `self.factored` to the weights whose adapters can be applied without merging them.

        The model runs on `x` once with merged and once with factored adapters. If the logits
        differ, `self.factored` is left empty.
        """
        # The factor b starts at zero, which would hide any difference, so it gets arbitrary values.
        params = dict(params)
        for prefix in self._lora_prefixes.values():
            b = params[f"{prefix}.b"]
            params[f"{prefix}.b"] = 0.05 * torch.arange(b.numel()).to(b).cos().view_as(b)

        # A factored adapter is a forward hook, so it works only if the model calls the layer and
        # does not just read its weight. The temporary hooks below record which layers are called.
        called_paths: set[str] = set()
        hooks = [
            self._layer_of(path).register_forward_hook(lambda *_, path=path: called_paths.add(path))
            for path in self._factorable_weights()
        ]
        self.set_mode(training=False, batch=len(x))

        def logits() -> Tensor:
            buffers = {
                path: tensor_at(self.module, path).clone() for path in self._buffer_paths.values()
            }
            return self.call(params, buffers, x).logits

        merged_logits = logits()  # `self.factored` is still empty, so all adapters are merged.
        for hook in hooks:
            hook.remove()
        self.factored = called_paths  # The next pass applies the factors of these layers in turn.
        agrees = (logits() - merged_logits).norm() <= _FACTORED_TOLERANCE * merged_logits.norm()
        if not agrees:
            self.factored = set()

    def _factorable_weights(self) -> list[str]:
        """Return the paths of the adapted weights that belong to a single standard layer."""
        canonical = list(self._canonical_paths.values())
        factorable = []
        for path in self._lora_prefixes:
            layer = self._layer_of(path)
            is_tied = canonical.count(path) != 1  # Several paths lead to this weight.
            # `supports_factors` accepts standard linear, convolutional and embedding layers.
            if path.endswith(".weight") and supports_factors(layer) and not is_tied:
                factorable.append(path)
        return factorable

    def _check_lora_targets(self) -> None:
        """Raise a ValueError if a targeted layer is neither adapted nor trained.

        The targets are the layers that the PEFT library would adapt for `lora.target_modules`. The
        backbone calls this method when it validates a run, so that fedscale never silently trains
        fewer layers than PEFT would.
        """
        adapted_or_trained = {*self._lora_prefixes, *self._trained_paths.values()}
        # These paths are canonical. A layer with a tied weight is covered if that weight is, so all
        # paths are considered below.
        covered_layers = {
            layer_path(path)
            for path, canonical in self._canonical_paths.items()
            if canonical in adapted_or_trained
        }
        self.lora._check_covered(self.module, covered_layers)

    # 3. Feature caching.

    def deepen(self, x: Tensor) -> Tensor | None:
        """Enable feature caching, so that training skips the frozen layers before the head.

        Caching requires that only the output layer is trained. The caller must know that the other
        layers are stateless and treat each sample separately.

        Args:
            x: a few samples, used to check that caching preserves the output.

        Returns:
            The features of x, or None if features cannot be cached.
        """
        if self.train != "head" or self.random_in_eval or self._other_classifiers:
            return None
        if self._is_head_tied_to_body():  # Training the head would then change the features too.
            return None

        # The head alone must give the same logits as the whole model. The test uses large weights,
        # because an operation after the head, such as tanh, may hardly change small logits.
        params = {}
        for name, path in self._trained_paths.items():
            weight = self.module.get_parameter(path).detach()
            # The sine gives arbitrary values without drawing random numbers.
            params[name] = 3 * torch.arange(weight.numel()).to(weight).sin().view(weight.shape)
        try:
            with torch.no_grad():
                features = self.read(x)
                repeated = self.read(x)
                first_alone = self.read(x[:1])
                model_logits = self.call(params, buffers={}, x=x).logits
                head_logits = self._call_head(params, features).logits
        except Exception:  # For example, the model may pass the head's input as a keyword argument.
            return None
        close = partial(torch.allclose, rtol=1e-3, atol=1e-4)
        can_cache = (
            head_logits.shape == model_logits.shape
            and close(head_logits, model_logits)
            and torch.equal(features, repeated)  # The features are deterministic.
            and close(first_alone, features[:1])  # They do not depend on the rest of the batch.
            and features[0].numel() <= MAX_CACHED_FEATURES
        )
        if not can_cache:
            return None
        self._caches_features = True  # `call` and `features` now take cached features.
        # The only activations are now the head's input and output.
        self._activations_per_sample = features[0].numel() + head_logits[0].numel()
        return features

    def _is_head_tied_to_body(self) -> bool:
        """Return whether a layer outside the head uses one of the head's trained parameters."""
        trained = set(self._trained_paths.values())  # Only the head is trained when this is called.
        trained_paths = [
            path for path, canonical in self._parameter_slots.items() if canonical in trained
        ]
        return not all(path.startswith(f"{self._head_path}.") for path in trained_paths)

    def features(self, x: Tensor) -> Tensor:
        """Return the features (batch, dimension) that enter the model's output layer.

        With feature caching enabled, `x` already contains these features and is returned unchanged.
        """
        return x if self._caches_features else self.read(x)

    @torch.no_grad()
    def read(self, x: Tensor) -> Tensor:
        """Run the model in eval mode and return the head's input features."""
        self.set_mode(training=False, batch=len(x))
        with (
            self._record_features() as features,
            torch.autocast(x.device.type, torch.bfloat16, enabled=self._uses_bfloat16),
            self.controlled_randomness(x.device),
        ):
            call_model(self.module, self.inputs(x))
        return features[-1].float()

    # 4. Running the module with a client's tensors.

    def held(self, module: nn.Module, rng: np.random.Generator) -> dict[str, np.ndarray]:
        """Return a client's initial trainable parameters and mutable buffers as named arrays.

        These are the tensors that the client holds in its payload. Their values come from `module`,
        which has the same architecture as the model. Of LoRA's factors, a is drawn with `rng` and b
        starts at zero.
        """
        parameters = dict(module.named_parameters())
        arrays = {}
        for weight_path, prefix in self._lora_prefixes.items():
            outputs, *input_shape = parameters[weight_path].shape
            fan_in = float(np.prod(input_shape))
            bound = fan_in**-0.5  # As in `nn.Linear`
            a = rng.uniform(-bound, bound, (self.rank, *input_shape))
            arrays[f"{prefix}.a"] = a.astype(np.float32)
            arrays[f"{prefix}.b"] = np.zeros((outputs, self.rank), np.float32)
        for name, path in self._trained_paths.items():
            arrays[name] = parameters[path].detach().cpu().numpy()
        for name, path in self._buffer_paths.items():
            arrays[name] = tensor_at(module, path).detach().cpu().numpy().astype(np.float32)
        return without(arrays, *self.frozen_factors)

    def call(
        self,
        own: Mapping[str, Tensor],
        buffers: Mapping[str, Tensor],
        x: Tensor,
        kernels: AbstractContextManager[Any] | None = None,
    ) -> Outputs:
        """Run the model with one client's weights; return logits and the output layer's inputs.

        Args:
            own: the client's trainable parameters, by payload name.
            buffers: the client's buffers by path, as in "bn.running_mean", which are updated in
                place. It also has any LoRA residuals by their prefix, as in "lora.fc1.weight".
            x: a batch of samples, or their features if the frozen layers' outputs are cached.
            kernels: a context that replaces operators while the model runs.

        Returns:
            The logits and the features that entered the head. If the model has no head, or runs
            with `kernels`, the logits take the place of the features.
        """
        if self._caches_features:  # `x` holds features, so only the head runs.
            with kernels or nullcontext():
                return self._call_head(own, x)

        # 1. Rename the client's trained parameters from their payload names to their paths.
        params_by_path = {path: own[name] for name, path in self._trained_paths.items()}

        # 2. Build its LoRA adapters. A factored one will be attached to its layer as a hook, and
        # any other is merged into its weight.
        adapters = {}
        for weight_path, prefix in self._lora_prefixes.items():
            residual = buffers.get(prefix)  # It is None unless aggregation has added one.
            adapter = self._adapter(prefix, own, residual)
            if weight_path in self.factored:
                adapters[self._layer_of(weight_path)] = adapter
            else:
                weight = self.module.get_parameter(weight_path)
                params_by_path[weight_path] = adapter.merge_into(weight)

        # 3. Collect the tensors that replace the module's own, by path. A tied weight is listed
        # under each of its paths, so that `functional_call` need not search for ties.
        replacements = {
            path: params_by_path[canonical]
            for path, canonical in self._parameter_slots.items()
            if canonical in params_by_path
        }
        # The residuals in `buffers` are skipped, because they are not tensors of the module.
        lora_prefixes = self._lora_prefixes.values()
        replacements |= {
            path: value for path, value in buffers.items() if path not in lora_prefixes
        }

        # 4. Run the module with these tensors. `features` receives the input of the head.
        with (
            self._record_features(wanted=kernels is None) as features,
            torch.autocast(x.device.type, torch.bfloat16, enabled=self._uses_bfloat16),
            attach_adapters(adapters),
            self.controlled_randomness(x.device, training=self._is_training),
        ):
            args, kwargs = arguments_for(self.module, self.inputs(x))
            with kernels or nullcontext():
                returned = functional_call(
                    self.module, replacements, args, kwargs, tie_weights=False
                )
        logits = self.logits(returned, len(x))
        return Outputs(logits, features[-1] if features else logits)

    def _call_head(self, params: Mapping[str, Tensor], features: Tensor) -> Outputs:
        """Run only the model's output layer, with weights `params`, on cached features."""
        prefix = f"{self._head_path}."
        state = {
            path.removeprefix(prefix): params[name] for name, path in self._trained_paths.items()
        }
        with torch.autocast(features.device.type, torch.bfloat16, enabled=self._uses_bfloat16):
            returned = functional_call(self._head_module, state, (features,))
            logits = self.logits(returned, len(features))
        return Outputs(logits, features)

    def _adapter(
        self, prefix: str, params: Mapping[str, Tensor], residual: Tensor | None
    ) -> Adapter:
        """Return the adapter whose factors have the payload prefix `prefix`, `lora.PATH`."""
        # The factors a are either all frozen or all among the client's parameters.
        a_factors = self.frozen_factors or params
        return Adapter(
            a=a_factors[f"{prefix}.a"],
            b=params[f"{prefix}.b"],
            residual=residual,
            scale=self.lora.scale(self.rank),
            dropout=self.lora.dropout if self._is_training else 0.0,
        )

    @contextmanager
    def _record_features(self, wanted: bool = True) -> Iterator[list[Tensor]]:
        """Return a context that records the features entering the model's output layer, if any."""
        features: list[Tensor] = []
        if self._head_path is None or not wanted:
            yield features
            return
        thread = get_ident()  # Other threads may call the module meanwhile.

        def record(_: nn.Module, inputs: tuple[object, ...]) -> None:
            if inputs and isinstance(inputs[0], Tensor) and get_ident() == thread:
                features.append(inputs[0])

        with self._head_module.register_forward_pre_hook(record):
            yield features

    def predict(self, module: nn.Module, x: Tensor) -> Tensor:
        """Run a copy of the model on a batch and return its prediction."""
        returned = call_model(module, self.inputs(x))
        return self.logits(returned, len(x))

    def inputs(self, x: Tensor) -> Any:
        """Return the model's input or inputs for a batch; they are copies if it modifies them."""
        if self._modifies_input:
            x = x.clone()
        # If `forward` requires k inputs, `separate_inputs` splits a tensor (batch, k, …) into them.
        return separate_inputs(self.module, self.unpack(x))

    def logits(self, returned: Any, count: int = -1) -> Tensor:
        """Return the float32 logits, one row for each of `count` samples, in a model's outputs.

        The default `count` of −1 means that the caller does not know the batch size.

        If the model predicts only a mask's foreground, each logit z becomes the two logits (0, z).
        Their cross-entropy is the binary cross-entropy of z.
        """
        logits: Tensor = returned
        if type(returned) is not Tensor:  # The model has returned a tuple or a dict, for example.
            logits = select_prediction(returned, self.shape)

        # For a foreground-only model, `self.shape` is (1, H, W). If the logits are (count, 2, H, W)
        # instead, this method has already converted them.
        has_background = self.foreground_only and logits.shape[1:] == (2, *self.shape[1:])
        if has_background:
            return logits.float()

        # A model that calls `squeeze` may have dropped a dimension of size 1, which is restored:
        #     (classes,) becomes (1, classes) for a batch of one sample;
        #     (samples,) becomes (samples, 1) for a model with a single output.
        was_squeezed = logits.shape[1:] != self.shape
        if was_squeezed and count < 0:  # `reshape` infers the unknown batch size.
            logits = logits.reshape(-1, *self.shape)
        elif was_squeezed:  # The batch size is known, so `reshape` infers the number of classes.
            logits = logits.reshape(count, -1, *self.shape[1:])

        if self.foreground_only:  # The background gets a channel of zeros.
            logits = torch.cat([torch.zeros_like(logits), logits], dim=1)
        return logits.float()

    def losses(self, logits: Tensor, labels: Tensor, sizes: Sequence[int] = ()) -> Tensor:
        """Return each client's loss summed over its batch, from logits (clients, batch, classes).

        If the batches are padded, `sizes` gives their true sizes.
        """
        if self.loss is None:  # The module has no loss of its own, so the task's loss is used.
            # `task.padded` recognizes padding by its label, and gives it a loss of zero.
            sample_losses = self.task.padded(logits.flatten(0, 1), labels.flatten(0, 1))
            return sample_losses.view(len(labels), -1).sum(1)
        if not sizes:
            sizes = [labels.shape[1]] * len(labels)
        sums = []
        for client_logits, client_labels, size in zip(logits, labels, sizes, strict=True):
            mean = self.custom_loss(self.module, client_logits[:size], client_labels[:size])
            sums.append(mean * size)
        return torch.stack(sums)

    def custom_loss(self, module: Any, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the mean of the `loss` of `module`, which must have computed `logits`."""
        if self.foreground_only:  # The loss expects the one channel that its model returned.
            logits = logits[:, 1:]
        loss = module.loss(logits, as_targets(labels))
        if not isinstance(loss, Tensor) or not loss.is_floating_point():
            raise UnsupportedModelError(
                f"the model's custom loss returns {type(loss).__name__}; return a float tensor "
                "from its loss(logits, labels) method"
            )
        return loss.mean()

    def set_mode(self, training: bool, batch: int) -> None:
        """Switch between training and eval mode for a batch of the given size.

        Frozen layers stay in eval mode. BatchNorm uses its running statistics for a single sample.
        """
        mode = self._mode_for(training, batch)
        if self.mode != mode:
            self._apply_mode(self.module, self.batch_norms, mode)
            self.mode = mode

    def _mode_for(self, training: bool, batch: int) -> tuple[bool, bool]:
        """Return the pair (whether the module is training, whether BatchNorm updates its stats)."""
        update_stats = training and self.train == "all" and batch > 1
        return training, update_stats

    def _apply_mode(
        self, module: nn.Module, norms: Mapping[nn.Module, bool], mode: tuple[bool, bool]
    ) -> None:
        """Put the model or a copy of it into a mode that `_mode_for` has returned.

        `norms` maps each BatchNorm layer of `module` to whether training may update its statistics.
        """
        training, update_stats = mode
        module.train(training and self.train != "head")
        for norm, trainable in norms.items():
            # `norm.training` is false here if the model's own `train` method keeps it in eval mode.
            norm.train(update_stats and trainable and norm.training)

    @contextmanager
    def in_float32(self) -> Iterator[None]:
        """Suspend bfloat16, whose rounding errors would fail a test of the model."""
        uses_bfloat16 = self._uses_bfloat16
        self._uses_bfloat16 = False
        try:
            yield
        finally:
            self._uses_bfloat16 = uses_bfloat16

    @contextmanager
    def controlled_randomness(self, device: torch.device, training: bool = False) -> Iterator[None]:
        """Make evaluation repeatable: disable dropout and seed any other random numbers."""
        # If only the head is trained, the module stays in eval mode even during training.
        in_eval_mode = not training or self.train == "head"
        no_dropout = NoDropout() if self.dropout_in_eval and in_eval_mode else nullcontext()
        needs_seed = self.random_in_eval and not training
        with no_dropout, preserve_rng_state(device, needed=needs_seed):
            if needs_seed:
                seed_rng(0, device)
            yield

    def state(self, payload: Payload) -> Tensors:
        """Return one client's full state dict: the frozen tensors plus the client's weights."""
        # `value[0]` drops the client axis.
        client_tensors = {name: value[0] for name, value in payload.items()}
        state = dict(self.module.state_dict())
        state |= {path: client_tensors[name] for name, path in self._trained_paths.items()}
        # LoRA adapters and their residuals are merged into the frozen weights.
        residuals = {
            prefix: client_tensors[name]
            for name, prefix in self._residual_prefixes.items()
            if name in client_tensors
        }
        for weight_path, prefix in self._lora_prefixes.items():
            adapter = self._adapter(prefix, client_tensors, residuals.get(prefix))
            state[weight_path] = adapter.merge_into(state[weight_path])
        for name, path in self._buffer_paths.items():
            if name in client_tensors and path in state:
                state[path] = client_tensors[name].to(state[path].dtype)
        # Every path of a tied weight gets the value at its canonical path.
        tied = {path: state[canonical] for path, canonical in self._canonical_paths.items()}
        return state | tied


def batch_norm_modes(module: nn.Module) -> dict[nn.Module, bool]:
    """Map each BatchNorm layer of a new module to whether training updates its statistics."""
    norms = (layer for layer in module.modules() if isinstance(layer, BATCH_NORM))
    return {norm: _is_trainable(norm) for norm in norms}


def _is_trainable(module: nn.Module) -> bool:
    """Return False if a module has parameters and all of them are frozen."""
    parameters = list(module.parameters())
    return not parameters or any(parameter.requires_grad for parameter in parameters)


@contextmanager
def use_math_attention() -> Iterator[None]:
    """Return a context that disables fused attention kernels, which vmap cannot batch."""
    before = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        with sdpa_kernel(SDPBackend.MATH):
            yield
    finally:
        torch.backends.mha.set_fastpath_enabled(before)
