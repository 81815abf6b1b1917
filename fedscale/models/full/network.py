"""Split a torch.nn.Module into per-client and shared tensors, and call it functionally.

The per-client tensors are kept in a dictionary called the payload.

The payload contains:

- `head.NAME`: parameters of the output layer; `body.NAME`: parameters of all other layers.
- `lora.NAME.a` (r, …) and `lora.NAME.b` (out, r): a frozen weight W acts as W + b·a (Hu et al.
  2021, arXiv:2106.09685). a starts random and b starts at 0.
- `sent.buffers.NAME`: buffers that change during training.
- `sent.buffers.lora.NAME`: the residual that aggregation added to a frozen weight. It is named
  `sent.buffers.alike.lora.NAME` if it is the same for all clients.

All other tensors stay in the module and are shared by all clients. In this package, a tensor's
`name` is usually its key in the payload, and its `path` its place in the module, such as `fc.bias`.

A `Network` is used in three phases:

1. Its constructor runs trial passes to find the head and the tensors that each client needs.
   `configure_lora` then selects the adapted layers, and `deepen` may enable feature caching.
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
    """Raise an UnsupportedModelError unless a model's prediction has the expected `shape`."""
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
    """Map the path of every parameter attribute in a module to the parameter's canonical name.

    Tied weights have several paths, which `shared` maps to the same name. Unlike `shared`, the
    result has only one path for the parameters of a layer that is registered several times.
    """
    slots = {}
    for prefix, layer in module.named_modules():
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

    Attributes:
        module: the model, which holds the frozen tensors.
        train: the setting `backbone.train`: "all", "head" or "lora".
        mode: whether the module is training and whether BatchNorm updates its statistics.
        entries: maps payload names to parameter names.
        low: maps each LoRA-adapted weight to its payload prefix, `lora.NAME`.
        factored: the adapted weights whose layer applies a and b in turn; the others get W + b·a.
        frozen_factors: the matrices a, if they are not trained.
        buffers: maps payload names to buffer names.
        added: maps the payload name of each LoRA residual to its `lora.NAME` prefix.
        shared: maps every parameter name to its canonical name, which differs for tied weights.
        places: like `shared`, but with one path for a layer that is registered several times.
        head: the name of the output layer, or None if there is none.
        shape: the shape of the model's prediction for one sample.
        foreground_only: whether it has one logit per pixel for the two classes of a binary mask.
        values: the number of activations per sample.
        widest: the number of those in the largest layer.
        num_features: the size per sample of the head's input or, without one, of the output.
        half: whether to use bfloat16 autocast.
        task: defines the default loss.
        loss: the module's custom loss, or None.
        deep: whether inputs are cached features, so that only the head runs.
        batch_norms: maps each BatchNorm layer to whether training updates its statistics.
        spoils: whether the module modifies its input in place.
        dropout_in_eval: whether the module applies dropout even in eval mode.
        random_in_eval: whether it draws other random numbers from PyTorch in eval mode.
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

        `mask_shape` is (H, W) for segmentation, and `unpack` restores a batch's several inputs.
        `stateless` declares that a forward pass changes nothing but normalization statistics.

        Raises:
            UnsupportedModelError: the module does not support this kind of training.
        """
        self.module = module
        self.train = train
        self.rank = rank
        self.task = task
        self.shape = (classes, *mask_shape)
        self.unpack = unpack
        self.loss = getattr(module, "loss", None)
        self.batch_norms = _batch_norms(module)
        self.spoils = True  # Assume that it modifies its input until `_trace_layers` has checked.
        self.foreground_only = False
        self.mode: tuple[bool, bool] | None = None
        self.half = False
        self.deep = False  # `deepen` sets it once the inputs are cached features.

        # The trial passes below may change these tensors; `_mutable_buffers` restores them.
        untrained = dict(module.named_buffers()) if stateless else _untrained_tensors(module)
        initial = {path: value.detach().clone() for path, value in untrained.items()}

        # The first pass, in eval mode, finds the head. If it advances the random number generator,
        # a second pass without dropout shows whether dropout or other code has drawn the numbers.
        with preserve_rng_state(x.device):
            before = rng_state(x.device)
            self.head, self.values = self._trace_layers(x)
            after = rng_state(x.device)
        without_dropout = before if after == before else self._rng_state_without_dropout(x)
        self.dropout_in_eval = without_dropout != after  # Disabling dropout changed the draws.
        self.random_in_eval = without_dropout != before  # Some draws remain without dropout.

        if self.head is None and train != "all":
            raise UnsupportedModelError(
                f"backbone.train={train}: the model has no identifiable output layer; end it with "
                "nn.Linear or use backbone.train=all"
            )
        self._assign_parameters()
        with preserve_rng_state(x.device):
            self.buffers = self._mutable_buffers(x, initial, stateless)
        module.requires_grad_(False)  # noqa: FBT003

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

    def _assign_parameters(self) -> None:
        """Decide which parameters clients train or adapt, and name their payload entries."""
        module = self.module
        # A tied weight's canonical path is the first one under which the module lists it.
        canonical = {id(value): path for path, value in reversed(list(module.named_parameters()))}
        everywhere = module.named_parameters(remove_duplicate=False)
        self.shared = {path: canonical[id(value)] for path, value in everywhere}
        self.places = _parameter_slots(module, self.shared)

        head_prefix = f"{self.head}." if self.head else ""
        head = {}
        body = {}
        self.low: dict[str, str] = {}  # The weights with low-rank adapters: path → `lora.PATH`
        for path, parameter in module.named_parameters():
            if not parameter.requires_grad:
                continue
            if self.head is not None and path.startswith(head_prefix):
                head[f"head.{path.removeprefix(head_prefix)}"] = path
            elif self.train == "all":
                body[f"body.{path}"] = path
            elif self.train == "lora" and parameter.ndim > 1 and path.endswith("weight"):
                self.low[path] = f"lora.{path}"
        self.entries = body | head
        # A residual is a full-size update that aggregation has added to a frozen weight. `added`
        # maps both of its possible payload names to the prefix of that weight's LoRA factors.
        self.added = {
            f"{section}.{prefix}": prefix
            for section in (BUFFERS, f"{BUFFERS}.alike")
            for prefix in self.low.values()
        }

        # `configure_lora` sets these, and narrows `low` to the target layers.
        self.lora = LoRA()
        self.factored: set[str] = set()
        self.frozen_factors: Tensors = {}

    def configure_lora(self, options: LoRA, seed: int, x: Tensor) -> None:
        """Select the LoRA target layers and decide how each one applies its adapter.

        Where possible, a layer applies the two low-rank factors in turn instead of merging them
        into its weight.

        Raises:
            UnsupportedModelError: a target is unknown or does not support dropout.
        """
        if self.train != "lora":
            return
        layers = {_layer_path(weight): self._layer_of(weight) for weight in self.low}
        linear = [path for path, layer in layers.items() if isinstance(layer, nn.Linear)]
        try:
            targets = options.select(layers, linear)
            weights = [weight for weight in self.low if _layer_path(weight) in targets]
            _check_rank(self.rank, (self.module.get_parameter(weight).shape for weight in weights))
        except ValueError as error:
            raise UnsupportedModelError(str(error)) from None
        self.low = {weight: self.low[weight] for weight in weights}

        # The layers are tested with the factors that the clients will start from, which
        # `Stacked.initial` draws from the same random stream.
        initial = self.held(self.module, seeds.stream(seed, "weights", round=1, client=0))
        params = {name: torch.as_tensor(value, device=x.device) for name, value in initial.items()}
        self._find_factored_layers(params, x)
        # In a convolution with narrow groups, such as a depthwise one, merging the factors into the
        # weight is cheaper. With dropout it must stay factored, as merged adapters cannot apply it.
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

    def _check_lora_targets(self) -> None:
        """Raise a ValueError if PEFT would adapt a layer that is neither adapted nor trained."""
        covered = {*self.low, *self.entries.values()}
        layers = {
            _layer_path(path) for path, canonical in self.shared.items() if canonical in covered
        }
        self.lora._check_covered(self.module, layers)

    @torch.no_grad()
    def _find_factored_layers(self, params: Tensors, x: Tensor) -> None:
        """Find the LoRA layers that can compute W·x + B(A(x)) instead of forming W + B·A.

        Their weights' names go into `self.factored`, which is left empty if the logits for `x`
        would change.
        """
        # B starts at zero, which would hide any difference, so it gets arbitrary small values.
        params = dict(params)
        for prefix in self.low.values():
            b = params[f"{prefix}.b"]
            params[f"{prefix}.b"] = 0.05 * torch.arange(b.numel()).to(b).cos().view_as(b)

        # A forward hook applies the factors, so the model must call the layer and not only read its
        # weight. The temporary hooks below record which of the suitable layers are called.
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
        """Return the adapter whose factors have the payload prefix `prefix`, `lora.NAME`."""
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

        Return the output layer's name and the number of activation values per sample. Also set
        `spoils`, `widest` and `num_features`.
        """
        outputs: list[tuple[str, Any]] = []
        input_sizes: dict[str | None, int] = {}

        def record(name: str, _: nn.Module, inputs: tuple[object, ...], output: object) -> None:
            outputs.append((name, output))
            if inputs and isinstance(inputs[0], Tensor):
                input_sizes[name] = inputs[0].numel() // len(x)

        hooks = [
            layer.register_forward_hook(partial(record, name))
            for name, layer in self.module.named_modules()
            if name and is_layer(layer)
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
        self.widest = max(1, max(sizes, default=0) // len(x))
        head = output_layer_name(outputs, returned, prediction)
        self.num_features = input_sizes.get(head, prediction[0].numel())
        return head, max(1, sum(sizes) // len(x))

    def _first_prediction(self, returned: Any, count: int) -> Any:
        """Return the prediction among the outputs, and note if a binary mask gets one channel."""
        classes, *mask_shape = self.shape
        is_binary_mask = classes == 2 and bool(mask_shape)
        if not is_binary_mask:
            return select_prediction(returned, self.shape)
        one_channel = (1, *mask_shape)
        try:
            prediction = select_prediction(returned, self.shape)
        except UnsupportedModelError:
            prediction = select_prediction(returned, one_channel)
        # A single channel holds the logit of the foreground; `logits` adds that of the background.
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
            return logits.float()  # They already have both channels.
        if logits.shape[1:] != self.shape:  # The model may squeeze a batch of one.
            if count < 0:  # The caller has not given the number of samples.
                logits = logits.reshape(-1, *self.shape)
            else:
                logits = logits.reshape(count, -1, *self.shape[1:])
        if self.foreground_only:
            logits = torch.cat([torch.zeros_like(logits), logits], dim=1)
        return logits.float()

    def inputs(self, x: Tensor) -> Any:
        """Return the model's input or inputs for a batch; they are copies if it modifies them."""
        if self.spoils:
            x = x.clone()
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
        dropout = NoDropout() if self.dropout_in_eval and in_eval_mode else nullcontext()
        needs_seed = self.random_in_eval and not training
        with dropout, preserve_rng_state(device, needed=needs_seed):
            if needs_seed:
                seed_rng(0, device)
            yield

    def _mutable_buffers(self, x: Tensor, initial: Tensors, stateless: bool) -> dict[str, str]:
        """Return the buffers and frozen parameters that training may modify, and reset them.

        These are the ones that differ from `initial` after a trial step, the statistics of
        normalization layers in training mode, and those that the model's code writes to. The result
        maps their payload names to their paths.
        """
        module = self.module
        written = set() if stateless else set(written_tensors(module))
        self.set_mode(training=True, batch=len(x))
        with torch.set_grad_enabled(not stateless):
            returned = call_model(module, self.inputs(x.clone()))
            logits = select_prediction(returned, self.shape)
            _check_logits(logits, (len(x), *self.shape), in_mode=" in training mode")
            # Backward hooks may write to buffers too.
            if logits.requires_grad and any(layer._backward_hooks for layer in module.modules()):
                logits.sum().backward()
                module.zero_grad()
        for path, layer in module.named_modules():
            if layer in self.batch_norms and layer.training and layer.track_running_stats:
                written |= {name for name, _ in layer.named_buffers(path, recurse=False)}

        changed = {}
        for path, before in initial.items():
            value = _tensor_at(module, path)
            if value is None or value.shape != before.shape:  # A cache, which is built on demand.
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
        update_stats = training and self.train == "all" and batch > 1
        return training, update_stats

    def _apply_mode(
        self, module: nn.Module, norms: Mapping[nn.Module, bool], mode: tuple[bool, bool]
    ) -> None:
        training, update_stats = mode
        module.train(training and self.train != "head")
        for norm, trainable in norms.items():
            norm.train(update_stats and trainable and norm.training)  # The model may freeze it.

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

        # A LoRA adapter is either attached to its layer as a hook or merged into the weight.
        tensors = {path: own[name] for name, path in self.entries.items()}
        adapters = {}
        for weight_path, prefix in self.low.items():
            adapter = self._adapter(prefix, own, residual=buffers.get(prefix))
            if weight_path in self.factored:
                adapters[self._layer_of(weight_path)] = adapter
            else:
                tensors[weight_path] = adapter.merge_into(self.module.get_parameter(weight_path))

        # A tied weight goes to each of its places, so `functional_call` need not search for them.
        state = {
            path: tensors[canonical]
            for path, canonical in self.places.items()
            if canonical in tensors
        }
        # `buffers` has the module's buffers by path, and the residuals by their LoRA prefix. The
        # adapters above already include the residuals.
        lora_prefixes = self.low.values()
        state |= {path: value for path, value in buffers.items() if path not in lora_prefixes}
        module = self.module
        if wrapper is not None:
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
            return None  # The head's weight is tied to another layer, which changes with it.

        # The head alone must give the model's logits. Large weights reveal any operation that
        # follows the head.
        params = {}
        for name, path in self.entries.items():
            weight = self.module.get_parameter(path).detach()
            # The values are arbitrary, but need no random generator.
            params[name] = 3 * torch.arange(weight.numel()).to(weight).sin().view(weight.shape)
        try:
            with torch.no_grad():
                features = self.read(x)
                repeated = self.read(x)
                first_alone = self.read(x[:1])
                model_logits = self.call(params, buffers={}, x=x).logits
                head_logits = self._call_head(params, features).logits
        except Exception:  # The head cannot run alone, for example if called by keyword.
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
            # This is the loss of each sample, which is zero for padding.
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
        tied = {path: state[canonical] for path, canonical in self.shared.items()}
        return state | tied
