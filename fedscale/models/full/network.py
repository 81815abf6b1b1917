"""Split a torch.nn.Module into per-client and shared tensors, and call it functionally.

Each client's own tensors are kept in a dictionary called the payload. All other tensors stay in the
module and are shared by all clients. A tensor's `path` is its place in the module, such as
`fc.bias`, and its `name` is its key in the payload. The names have these forms:

- `head.*` for the parameters of the output layer (the head), and `body.PATH` for all others.
- `lora.PATH.a` (r, …) and `lora.PATH.b` (out, r) for LoRA's factors. The frozen weight W at PATH
  acts as W + b·a (Hu et al. 2021, arXiv:2106.09685). a starts random and b starts at 0.
- `sent.buffers.PATH` for a buffer that changes during training. `BUFFERS` is "sent.buffers".
- `sent.buffers.lora.PATH` for a residual, a full-size update that aggregation has added to a frozen
  weight. Its name is `sent.buffers.alike.lora.PATH` if it is the same for all clients.

A `Network` is used in three phases:

1. Its constructor runs trial passes to find the head and the tensors that each client needs.
   `configure_lora` then selects the adapted layers. If only the head is trained, `deepen` may
   enable feature caching, after which the inputs are the outputs of the frozen layers.
2. `held` returns a client's initial payload, and `call` runs the module with a client's tensors.
3. `state` converts a payload back to an ordinary state dict.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from threading import get_ident
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.modules.batchnorm import _BatchNorm

from fedscale import seeds
from fedscale.models._calling import (
    arguments_for,
    call_model,
    output_layer_name,
    select_prediction,
    separate_inputs,
)
from fedscale.models._modules import is_layer
from fedscale.models._plain import same_values
from fedscale.models._seeding import seed_rng
from fedscale.models.full._writes import written_tensors
from fedscale.models.full.adapters import (
    Adapter,
    attach_adapters,
    has_narrow_groups,
    supports_factors,
)
from fedscale.models.full.dropout import NoDropout, preserve_rng_state, rng_state
from fedscale.models.full.errors import UnsupportedModelError
from fedscale.models.lora import LoRA, _check_rank
from fedscale.payload import BUFFERS, Outputs, Payload
from fedscale.tasks.base import Task, as_targets

Tensors = dict[str, Tensor]
MAX_CACHED_FEATURES = 4096
"""Largest feature size per sample that is cached when only the head is trained."""
_FACTORED_TOLERANCE = 2e-5
"""The relative difference that counts as rounding between merged and factored LoRA adapters."""


def _check_logits(logits: object, shape: tuple[int, ...], in_mode: str = "") -> None:
    """Raise an UnsupportedModelError unless a model's prediction has the expected `shape`.

    `in_mode` is a phrase for the message, such as " in training mode".
    """
    if isinstance(logits, Tensor) and logits.shape == shape:
        return
    returned = tuple(logits.shape) if isinstance(logits, Tensor) else type(logits).__name__
    samples, classes, *mask_shape = shape
    if mask_shape:
        raise UnsupportedModelError(
            f"the model returns {returned}{in_mode}; segmentation needs logits of shape "
            f"{shape}, with one channel per class (or one for binary masks) at the masks' size"
        )
    if classes == 1:
        if returned == (samples,):  # A single output may be squeezed.
            return
        raise UnsupportedModelError(
            f"the model returns {returned}{in_mode}; it must return a number for each sample, "
            f"so make forward() return a tensor of shape {shape}"
        )
    binary = classes == 2 and returned in ((samples,), (samples, 1))
    binary_hint = ", one for each of two classes" if binary else ""
    raise UnsupportedModelError(
        f"the model returns {returned}{in_mode} for {samples} samples of {classes} classes; "
        f"it must return logits of shape {shape}{binary_hint}"
    )


def _is_trainable(module: nn.Module) -> bool:
    """Return False if a module has parameters and all of them are frozen."""
    parameters = list(module.parameters())
    return not parameters or any(parameter.requires_grad for parameter in parameters)


def _batch_norms(module: nn.Module) -> dict[nn.Module, bool]:
    """Map each BatchNorm layer of a new module to whether training updates its statistics."""
    norms = (layer for layer in module.modules() if isinstance(layer, _BatchNorm))
    return {norm: _is_trainable(norm) for norm in norms}


def _untrained_tensors(module: nn.Module) -> Tensors:
    """Return a module's dense buffers and frozen parameters, by path."""
    frozen = {name: value for name, value in module.named_parameters() if not value.requires_grad}
    tensors = dict(module.named_buffers()) | frozen
    return {name: value for name, value in tensors.items() if value.layout == torch.strided}


def _layer_path(path: str) -> str:
    """Return the path of the layer that holds a tensor: `fc` for `fc.bias`."""
    return path.rpartition(".")[0]


def _tensor_at(module: nn.Module, path: str) -> Tensor:
    owner, _, name = path.rpartition(".")
    tensor: Tensor = getattr(module.get_submodule(owner), name)
    return tensor


def _parameter_slots(module: nn.Module, shared: Mapping[str, str]) -> dict[str, str]:
    """Return the part of `shared` that has exactly one path for each attribute of each layer.

    `shared` maps every path of a parameter to the first, canonical one. If two layers tie their
    weights, the result keeps both paths. If one layer is registered under two names, both paths
    lead to the same attribute, and the result keeps only the first.
    """
    slots = {}
    for prefix, layer in module.named_modules():  # This lists each layer only once.
        for attribute, _ in layer.named_parameters(recurse=False, remove_duplicate=False):
            path = f"{prefix}.{attribute}" if prefix else attribute
            slots[path] = shared[path]
    return slots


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


class Network:
    """Runs a shared torch.nn.Module with one client's parameters and buffers substituted.

    A client stores those tensors in a dictionary, its payload, under names such as `head.weight`.
    """

    def __init__(  # noqa: PLR0917  (a released signature)
        self,
        module: nn.Module,
        train: str,
        rank: int,
        x: Tensor,
        classes: int,
        task: Task,
        mask_shape: tuple[int, ...] = (),
        unpack: Callable[[Tensor], Any] = lambda x: x,
        stateless: bool = False,
    ) -> None:
        """Run the model on the batch `x` to find its output layer and each client's tensors.

        `mask_shape` is (H, W) for segmentation, and `unpack` converts a stored batch to the model's
        input or inputs. `stateless` declares that a forward pass changes nothing but normalization
        statistics.

        Raises:
            UnsupportedModelError: the module does not support this kind of training.
        """
        self.module = module
        self.train = train  # The setting `backbone.train`: "all", "head" or "lora"
        self.rank = rank  # LoRA's rank
        self.task = task  # The task defines the default loss.
        self.loss = getattr(module, "loss", None)  # The module's custom loss replaces the default.
        self.shape = (classes, *mask_shape)  # The shape of the prediction for one sample
        self.unpack = unpack
        self.batch_norms = _batch_norms(module)
        # `spoils` is whether the module modifies its input in place. This is assumed until
        # `_trace_layers` has checked it.
        self.spoils = True
        # `foreground_only` is whether the module predicts a binary mask with one logit per pixel
        # instead of two. `_first_prediction` detects this.
        self.foreground_only = False
        # `mode` is None until `set_mode` stores the pair (whether the module is training, whether
        # BatchNorm updates its statistics).
        self.mode: tuple[bool, bool] | None = None
        self.half = False  # The learner that owns this object sets it to use bfloat16 autocast.
        self.deep = False  # `deepen` sets it if inputs are cached features, so only the head runs.

        # Save the tensors that the trial passes below may change. `_mutable_buffers` restores them.
        untrained = dict(module.named_buffers()) if stateless else _untrained_tensors(module)
        initial = {path: value.detach().clone() for path, value in untrained.items()}

        # The first trial pass runs in eval mode. It finds `head`, the path of the output layer or
        # None, and `values`, the number of activations per sample.
        with preserve_rng_state(x.device):
            rng_before = rng_state(x.device)
            self.head, self.values = self._trace_layers(x)
            rng_after = rng_state(x.device)

        # Some modules draw random numbers even in eval mode, which advances the generator's state.
        # A second pass, from the same state but with dropout disabled, shows what draws them.
        if rng_after == rng_before:
            rng_without_dropout = rng_before
        else:
            rng_without_dropout = self._rng_state_without_dropout(x)
        # If disabling dropout changes the draws, the module applies dropout in eval mode.
        self.dropout_in_eval = rng_without_dropout != rng_after
        # If the state still advances, the module draws other random numbers in eval mode.
        self.random_in_eval = rng_without_dropout != rng_before

        if self.head is None and train != "all":
            raise UnsupportedModelError(
                f"backbone.train={train}: the model has no identifiable output layer; end it with "
                "nn.Linear or use backbone.train=all"
            )
        self._assign_parameters()
        # A last trial pass, in training mode, finds the buffers of which each client needs its own
        # copy. `buffers` maps their payload names to their paths.
        with preserve_rng_state(x.device):
            self.buffers = self._mutable_buffers(x, initial, stateless)
        module.requires_grad_(False)  # noqa: FBT003

    def _assign_parameters(self) -> None:
        """Decide which parameters clients train or adapt, and name their payload entries."""
        module = self.module
        # A tied weight has several paths, of which the first is called canonical. The list is
        # reversed so that the first path overwrites any later one in the dictionary.
        canonical = {id(value): path for path, value in reversed(list(module.named_parameters()))}
        everywhere = module.named_parameters(remove_duplicate=False)
        # `shared` maps every path of every parameter to the parameter's canonical path.
        self.shared = {path: canonical[id(value)] for path, value in everywhere}
        # `places` is like `shared`, but has only the paths at which `call` must substitute tensors.
        self.places = _parameter_slots(module, self.shared)

        head_prefix = f"{self.head}." if self.head else ""
        head = {}
        body = {}
        # `low` maps the path of each weight with a low-rank adapter to `lora.PATH`, the prefix of
        # the names of its factors.
        self.low: dict[str, str] = {}
        for path, parameter in module.named_parameters():
            if not parameter.requires_grad:
                continue
            if self.head is not None and path.startswith(head_prefix):
                head[f"head.{path.removeprefix(head_prefix)}"] = path
            elif self.train == "all":
                body[f"body.{path}"] = path
            elif self.train == "lora" and parameter.ndim > 1 and path.endswith("weight"):
                self.low[path] = f"lora.{path}"
        self.entries = body | head  # The payload name of each trained parameter → its path
        # `added` maps both possible payload names of each weight's residual, `sent.buffers.lora.*`
        # and `sent.buffers.alike.lora.*`, to the weight's prefix `lora.PATH`.
        self.added = {
            f"{section}.{prefix}": prefix
            for section in (BUFFERS, f"{BUFFERS}.alike")
            for prefix in self.low.values()
        }

        # `configure_lora` sets the next three attributes, and narrows `low` to the target layers.
        self.lora = LoRA()  # The run's `lora.*` settings
        # An adapter is either factored, so that its layer computes W·x + b·(a·x), or merged, so
        # that the weight is replaced by W + b·a. `factored` has the weight paths of the first kind.
        self.factored: set[str] = set()
        # With `lora.freeze_a`, all clients share the factors a, which are kept here by name.
        self.frozen_factors: Tensors = {}

    @property
    def _client_paths(self) -> set[str]:
        """The paths of the parameters and buffers of which each client has its own copy."""
        return {*self.entries.values(), *self.buffers.values()}

    @property
    def _uses_lora_or_bfloat16(self) -> bool:
        """Whether the run has a setting that rules out the faster CPU kernels."""
        return bool(self.low) or self.half

    @property
    def _is_training(self) -> bool:
        # `mode` is the pair (training, update_stats), or None before the first `set_mode`.
        return self.mode is not None and self.mode[0]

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

        # Test which adapters can be factored. The test uses the clients' actual initial tensors,
        # which the learner (`Stacked.initial`) draws from the same random stream.
        initial = self.held(self.module, seeds.stream(seed, "weights", round=1, client=0))
        params = {name: torch.as_tensor(value, device=x.device) for name, value in initial.items()}
        self._find_factored_layers(params, x)
        # In a convolution with few channels per group, such as a depthwise one, a merged adapter is
        # cheaper. But merged adapters cannot apply LoRA dropout, so with dropout it stays factored.
        if not options.dropout:
            for weight in self.low:
                if has_narrow_groups(self._layer_of(weight), self.rank):
                    self.factored.discard(weight)

        self.lora = options
        if options.freeze_a:
            names = [f"{prefix}.a" for prefix in self.low.values()]
            self.frozen_factors = {name: params[name] for name in names}
        merged = sorted(self.low.keys() - self.factored)
        if options.dropout and merged:
            raise UnsupportedModelError(
                f"lora.dropout={options.dropout}: dropout cannot be applied to the adapter of "
                f"{merged[0]}, because that weight is shared or is not used by a standard linear "
                "or convolutional layer; set lora.dropout=0, or leave the layer out of "
                "lora.target_modules"
            )

    def _keep_lora_targets(self, options: LoRA) -> None:
        """Narrow `self.low` to the layers that the setting `lora.target_modules` selects."""
        layers = {_layer_path(weight): self._layer_of(weight) for weight in self.low}
        linear = [path for path, layer in layers.items() if isinstance(layer, nn.Linear)]
        try:
            # `select` returns the paths of the matching layers; "all-linear" matches `linear`.
            targets = options.select(layers, linear)
            weights = [weight for weight in self.low if _layer_path(weight) in targets]
            # `_check_rank` rejects a rank that is far too large for the weights' shapes.
            _check_rank(self.rank, (self.module.get_parameter(weight).shape for weight in weights))
        except ValueError as error:
            raise UnsupportedModelError(str(error)) from None
        self.low = {weight: self.low[weight] for weight in weights}

    def _check_lora_targets(self) -> None:
        """Raise a ValueError if a targeted layer is neither adapted nor trained.

        The targets are the layers that the PEFT library would adapt for `lora.target_modules`.
        """
        covered = {*self.low, *self.entries.values()}  # The adapted and the trained parameters
        layers = {
            _layer_path(path) for path, canonical in self.shared.items() if canonical in covered
        }
        self.lora._check_covered(self.module, layers)

    @torch.no_grad()
    def _find_factored_layers(self, params: Tensors, x: Tensor) -> None:
        """Set `self.factored` to the weights whose adapters can be applied without merging them.

        The model runs on `x` once with merged and once with factored adapters. If the logits
        differ, `self.factored` is left empty.
        """
        # The factor b starts at zero, which would hide any difference, so it gets arbitrary values.
        params = dict(params)
        for prefix in self.low.values():
            b = params[f"{prefix}.b"]
            params[f"{prefix}.b"] = 0.05 * torch.arange(b.numel()).to(b).cos().view_as(b)

        # A factored adapter is a forward hook, so it works only if the model calls the layer and
        # does not just read its weight. The temporary hooks below record which layers are called.
        # `supports_factors` accepts standard linear, convolutional and embedding layers.
        called: set[str] = set()
        hooks = []
        canonical_paths = list(self.shared.values())
        for path in self.low:
            layer = self._layer_of(path)
            is_tied = canonical_paths.count(path) != 1
            if path.endswith(".weight") and supports_factors(layer) and not is_tied:
                hooks.append(layer.register_forward_hook(lambda *_, path=path: called.add(path)))
        self.set_mode(training=False, batch=len(x))

        def logits() -> Tensor:
            buffers = {
                path: _tensor_at(self.module, path).clone() for path in self.buffers.values()
            }
            return self.call(params, buffers, x).logits

        expected = logits()  # `self.factored` is still empty, so all adapters are merged.
        for hook in hooks:
            hook.remove()
        self.factored = called  # The next pass applies the factors of these layers in turn.
        agrees = (logits() - expected).norm() <= _FACTORED_TOLERANCE * expected.norm()
        if not agrees:
            self.factored = set()

    def _layer_of(self, weight: str) -> nn.Module:
        return self.module.get_submodule(_layer_path(weight))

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

    def count_activations(self, x: Tensor, classes: int) -> None:
        """Run the batch `x` and store the number of activations per sample in `self.values`."""
        _, self.values = self._trace_layers(x)

    def _trace_layers(self, x: Tensor) -> tuple[str | None, int]:
        """Run the model on the samples `x` to find its output layer and estimate memory use.

        Return the output layer's path, or None, and the number of activations per sample. Also set
        the attributes `spoils`, `widest` and `num_features`.
        """
        outputs: list[tuple[str, Any]] = []  # The path and output of each layer call, in order
        input_sizes: dict[str | None, int] = {}  # Each layer's input size per sample

        def record(path: str, _: nn.Module, inputs: tuple[object, ...], output: object) -> None:
            outputs.append((path, output))
            if inputs and isinstance(inputs[0], Tensor):
                input_sizes[path] = inputs[0].numel() // len(x)

        # `is_layer` selects the modules that have parameters but no children with parameters.
        hooks = [
            layer.register_forward_hook(partial(record, path))
            for path, layer in self.module.named_modules()
            if path and is_layer(layer)
        ]
        try:
            self.set_mode(training=False, batch=len(x))
            copied = x.clone()
            with torch.no_grad():
                returned = call_model(self.module, self.unpack(copied))
        finally:
            for hook in hooks:
                hook.remove()
        self.spoils = not torch.equal(copied, x)  # The model has modified its input in place.
        prediction = self._first_prediction(returned, len(x))
        _check_logits(prediction, (len(x), *self.shape))
        if not prediction.isfinite().all():
            raise UnsupportedModelError(
                "the model's output is not finite; check its initialization and the data"
            )
        sizes = [output.numel() for _, output in outputs if isinstance(output, Tensor)]
        # `widest` is the number of activations per sample in the largest layer.
        self.widest = max(1, max(sizes, default=0) // len(x))
        # The head is the layer that computed the prediction. It is None unless exactly one fits.
        head = output_layer_name(outputs, returned, prediction)
        # `num_features` is the size per sample of the head's input or, without one, of the output.
        self.num_features = input_sizes.get(head, prediction[0].numel())
        return head, max(1, sum(sizes) // len(x))

    def _first_prediction(self, returned: Any, count: int) -> Any:
        """Return the prediction among what the model `returned` for `count` samples.

        A model may predict a binary mask with one channel instead of two. In that case, this method
        also adjusts `self.shape` and sets `self.foreground_only`.
        """
        # `select_prediction` picks the tensor with the given shape per sample from a tuple or dict
        # of outputs, and raises an error if there is none. It returns a single tensor unchanged.
        classes, *mask_shape = self.shape
        is_binary_mask = classes == 2 and bool(mask_shape)
        if not is_binary_mask:
            return select_prediction(returned, self.shape)
        one_channel = (1, *mask_shape)
        try:
            prediction = select_prediction(returned, self.shape)
        except UnsupportedModelError:
            prediction = select_prediction(returned, one_channel)
        # A single channel holds the foreground's logit. The method `logits` adds the background's.
        if isinstance(prediction, Tensor) and prediction.shape == (count, *one_channel):
            self.shape = one_channel
            self.foreground_only = True
        return prediction

    def logits(self, returned: Any, count: int = -1) -> Tensor:
        """Return the float32 logits, one row for each of `count` samples, in a model's outputs.

        A foreground logit z becomes (0, z), whose cross-entropy is the binary cross-entropy of z.
        """
        logits: Tensor = returned
        if type(returned) is not Tensor:
            logits = select_prediction(returned, self.shape)
        if self.foreground_only and logits.shape[1:] == (2, *self.shape[1:]):
            return logits.float()  # The background's channel has already been added.
        # Restore a dimension that the model has squeezed: (classes,) becomes (1, classes) for a
        # batch of one, and (samples,) becomes (samples, 1) for a single output.
        if logits.shape[1:] != self.shape:
            if count < 0:  # The caller has not given the number of samples, so it is inferred.
                logits = logits.reshape(-1, *self.shape)
            else:  # The number of classes is inferred.
                logits = logits.reshape(count, -1, *self.shape[1:])
        if self.foreground_only:
            logits = torch.cat([torch.zeros_like(logits), logits], dim=1)
        return logits.float()

    def inputs(self, x: Tensor) -> Any:
        """Return the model's input or inputs for a batch; they are copies if it modifies them."""
        if self.spoils:
            x = x.clone()
        # If `forward` requires k inputs, `separate_inputs` splits a tensor (batch, k, …) into them.
        return separate_inputs(self.module, self.unpack(x))

    def predict(self, module: nn.Module, x: Tensor) -> Tensor:
        """Run a copy of the model on a batch and return its prediction."""
        returned = call_model(module, self.inputs(x))
        return self.logits(returned, len(x))

    @torch.no_grad()
    def _rng_state_without_dropout(self, x: Tensor) -> bytes:
        """Return PyTorch's random state after a forward pass with all dropout disabled."""
        with preserve_rng_state(x.device), NoDropout():
            call_model(self.module, self.inputs(x.clone()))
            return rng_state(x.device)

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

    def _mutable_buffers(self, x: Tensor, initial: Tensors, stateless: bool) -> dict[str, str]:
        """Find the buffers and frozen parameters that training may modify, and reset them.

        `initial` has their values from before the trial passes, by path. The result maps the
        payload name of each such tensor to its path.
        """
        module = self.module
        # `written_tensors` inspects the model's code, and yields the paths of the tensors that it
        # writes to. This also finds writes that a single trial step does not execute.
        written = set() if stateless else set(written_tensors(module))

        # Run a trial step in training mode.
        self.set_mode(training=True, batch=len(x))
        with torch.set_grad_enabled(not stateless):
            returned = call_model(module, self.inputs(x.clone()))
            logits = select_prediction(returned, self.shape)
            _check_logits(logits, (len(x), *self.shape), in_mode=" in training mode")
            # Backward hooks may write to buffers too.
            if logits.requires_grad and any(layer._backward_hooks for layer in module.modules()):
                logits.sum().backward()
                module.zero_grad()

        # The statistics of a BatchNorm layer in training mode also count as written.
        for path, layer in module.named_modules():
            if layer in self.batch_norms and layer.training and layer.track_running_stats:
                written |= {name for name, _ in layer.named_buffers(path, recurse=False)}

        # A tensor is mutable if it counts as written, or if the trial passes have changed it.
        changed = {}
        for path, before in initial.items():
            value = _tensor_at(module, path)
            # A tensor that has been removed or resized is a cache, which the model rebuilds itself.
            if value is None or value.shape != before.shape:
                continue
            if path in written or not same_values(before, value):
                changed[f"{BUFFERS}.{path}"] = path
                value.data = before
        return changed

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
        """Put the model or a copy of it, whose `_batch_norms` are `norms`, into the given mode."""
        training, update_stats = mode
        module.train(training and self.train != "head")
        for norm, trainable in norms.items():
            # `norm.training` is false here if the model's own `train` method keeps it in eval mode.
            norm.train(update_stats and trainable and norm.training)

    def held(self, module: nn.Module, rng: np.random.Generator) -> dict[str, np.ndarray]:
        """Return a client's initial trainable parameters and mutable buffers as named arrays.

        Values come from `module`, which has the same architecture; `rng` initializes LoRA factors.
        """
        parameters = dict(module.named_parameters())
        arrays = {}
        for weight_path, prefix in self.low.items():
            outputs, *input_shape = parameters[weight_path].shape
            fan_in = float(np.prod(input_shape))
            bound = fan_in**-0.5  # As in `nn.Linear`
            a = rng.uniform(-bound, bound, (self.rank, *input_shape))
            arrays[f"{prefix}.a"] = a.astype(np.float32)
            arrays[f"{prefix}.b"] = np.zeros((outputs, self.rank), np.float32)
        for name, path in self.entries.items():
            arrays[name] = parameters[path].detach().cpu().numpy()
        for name, path in self.buffers.items():
            arrays[name] = _tensor_at(module, path).detach().cpu().numpy().astype(np.float32)
        return {name: value for name, value in arrays.items() if name not in self.frozen_factors}

    def call(
        self,
        own: Mapping[str, Tensor],
        buffers: Mapping[str, Tensor],
        x: Tensor,
        kernels: AbstractContextManager[Any] | None = None,
        wrapper: nn.Module | None = None,
    ) -> Outputs:
        """Run the model with one client's weights; return logits and the output layer's inputs.

        Args:
            own: the client's trainable parameters, by name.
            buffers: its buffers, which are updated in place, and its LoRA residuals.
            x: a batch of samples, or their features if the frozen layers' outputs are cached.
            kernels: a context that replaces operators while the model runs.
            wrapper: a module that calls the model as its `model`. With either of these two, the
                features are not recorded.
        """
        if self.deep:  # `x` holds cached features.
            with kernels or nullcontext():
                return self._call_head(own, x)

        # `tensors` has the client's weights by canonical path. A factored LoRA adapter is attached
        # to its layer as a hook, and any other is merged into its weight. `buffers` has the
        # module's buffers under their paths, and each residual under its prefix `lora.PATH`.
        tensors = {path: own[name] for name, path in self.entries.items()}
        adapters = {}
        for weight_path, prefix in self.low.items():
            adapter = self._adapter(prefix, own, residual=buffers.get(prefix))
            if weight_path in self.factored:
                adapters[self._layer_of(weight_path)] = adapter
            else:
                tensors[weight_path] = adapter.merge_into(self.module.get_parameter(weight_path))

        # `state` has the tensors to substitute, by path. It lists a tied weight under each of its
        # paths, so `functional_call` need not search for them.
        state = {
            path: tensors[canonical]
            for path, canonical in self.places.items()
            if canonical in tensors
        }
        # Add the module's buffers, but not the residuals, which the adapters already include.
        lora_prefixes = self.low.values()
        state |= {path: value for path, value in buffers.items() if path not in lora_prefixes}
        module = self.module
        if wrapper is not None:  # The wrapper holds the module in its attribute `model`.
            module = wrapper
            state = {f"model.{path}": value for path, value in state.items()}
        with (
            self._record_features(wanted=wrapper is None and kernels is None) as features,
            torch.autocast(x.device.type, torch.bfloat16, enabled=self.half),
            attach_adapters(adapters),
            self.controlled_randomness(x.device, training=self._is_training),
        ):
            args, kwargs = arguments_for(self.module, self.inputs(x))
            with kernels or nullcontext():
                returned = functional_call(module, state, args, kwargs, tie_weights=False)
        logits = self.logits(returned, len(x))
        return Outputs(logits, features[-1] if features else logits)

    def _call_head(self, params: Mapping[str, Tensor], features: Tensor) -> Outputs:
        """Run only the model's output layer, with weights `params`, on cached features."""
        prefix = f"{self.head}."
        state = {path.removeprefix(prefix): params[name] for name, path in self.entries.items()}
        with torch.autocast(features.device.type, torch.bfloat16, enabled=self.half):
            returned = functional_call(self._head_module, state, (features,))
            logits = self.logits(returned, len(features))
        return Outputs(logits, features)

    @contextmanager
    def _record_features(self, wanted: bool = True) -> Iterator[list[Tensor]]:
        """Return a context that records the features entering the model's output layer, if any."""
        features: list[Tensor] = []
        if self.head is None or not wanted:
            yield features
            return
        thread = get_ident()  # Other threads may call the module meanwhile.

        def record(_: nn.Module, inputs: tuple[object, ...]) -> None:
            if inputs and isinstance(inputs[0], Tensor) and get_ident() == thread:
                features.append(inputs[0])

        hook = self._head_module.register_forward_pre_hook(record)
        try:
            yield features
        finally:
            hook.remove()

    @property
    def convolutions(self) -> list[nn.Conv2d]:
        """The two-dimensional convolutional layers that run in a forward pass."""
        if self.deep:
            return []
        return [layer for layer in self.module.modules() if isinstance(layer, nn.Conv2d)]

    @property
    def _head_module(self) -> nn.Module:
        return self.module.get_submodule(self.head or "")

    def deepen(self, x: Tensor) -> Tensor | None:
        """Enable feature caching, so that training skips the frozen layers before the head.

        Caching requires that only the output layer is trained. The caller must know that the other
        layers are stateless and treat each sample separately.

        Args:
            x: a few samples, used to check that caching preserves the output.

        Returns:
            The features of x, or None if features cannot be cached.
        """
        if self.train != "head" or self.random_in_eval:
            return None
        trained = set(self.entries.values())
        places = [path for path, canonical in self.places.items() if canonical in trained]
        if not all(path.startswith(f"{self.head}.") for path in places):
            return None  # A layer outside the head shares a trained weight, so the features change.

        # The head alone must give the same logits as the whole model. The test uses large weights,
        # because an operation after the head, such as tanh, may hardly change small logits.
        params = {}
        for name, path in self.entries.items():
            weight = self.module.get_parameter(path).detach()
            # The sine gives arbitrary values without drawing random numbers.
            params[name] = 3 * torch.arange(weight.numel()).to(weight).sin().view(weight.shape)
        try:
            with torch.no_grad():
                features = self.read(x)  # `read` runs the model and returns the head's input.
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
        self.deep = True
        # Only the head's input and output remain as activations.
        self.values = features[0].numel() + head_logits[0].numel()
        return features

    @property
    def width(self) -> int:
        """The input size of the linear head.

        Raises:
            UnsupportedModelError: the head is not linear, so it cannot be fitted in closed form.
        """
        last = self._head_module if self.head else None
        if not isinstance(last, nn.Linear) or last.bias is None:
            kind = type(last).__name__ if self.head else "unknown"
            raise UnsupportedModelError(
                f"the model's last layer is {kind}; it must be a torch.nn.Linear with a bias so "
                "that the classifier can be fitted in closed form"
            )
        return last.in_features

    def features(self, x: Tensor) -> Tensor:
        """Return the features (batch, dimension) that enter the model's output layer.

        With feature caching enabled, `x` already contains these features and is returned unchanged.
        """
        return x if self.deep else self.read(x)

    @torch.no_grad()
    def read(self, x: Tensor) -> Tensor:
        """Run the model in eval mode and return the head's input features."""
        self.set_mode(training=False, batch=len(x))
        with (
            self._record_features() as features,
            torch.autocast(x.device.type, torch.bfloat16, enabled=self.half),
            self.controlled_randomness(x.device),
        ):
            call_model(self.module, self.inputs(x))
        return features[-1].float()

    def losses(self, logits: Tensor, labels: Tensor, sizes: Sequence[int] = ()) -> Tensor:
        """Return each client's loss summed over its batch, from logits (clients, batch, classes).

        If the batches are padded, `sizes` gives their true sizes.
        """
        if self.loss is None:
            # `task.padded` returns the loss of each sample, which is zero for padding.
            loss = self.task.padded(logits.flatten(0, 1), labels.flatten(0, 1))
            return loss.view(len(labels), -1).sum(1)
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

    def state(self, payload: Payload) -> Tensors:
        """Return one client's full state dict: shared frozen tensors plus the client's weights."""
        own = {name: value[0] for name, value in payload.items()}  # Drop the client axis.
        state = dict(self.module.state_dict())
        state |= {path: own[name] for name, path in self.entries.items()}
        # LoRA adapters and their residuals are merged into the frozen weights.
        residuals = {prefix: own[name] for name, prefix in self.added.items() if name in own}
        for weight_path, prefix in self.low.items():
            adapter = self._adapter(prefix, own, residuals.get(prefix))
            state[weight_path] = adapter.merge_into(state[weight_path])
        for name, path in self.buffers.items():
            if name in own and path in state:
                state[path] = own[name].to(state[path].dtype)
        # Every path of a tied weight gets the value at its canonical path.
        tied = {path: state[canonical] for path, canonical in self.shared.items()}
        return state | tied
