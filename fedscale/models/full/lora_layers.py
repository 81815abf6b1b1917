"""Adds the LoRA parameters `lora_A` and `lora_B` to the layers of a single client's module.

An adapter takes effect in one of two ways. Usually, a forward hook adds scale·B(A(x)) to its
layer's output (`apply_factors`). Where that is impossible, as for a tied weight, or slower, a
parametrization replaces the weight W with W + scale·B·A instead (`MergedLoRA`).
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from fedscale.core.containers.mappings import without
from fedscale.models.full.adapters import Adapter
from fedscale.models.full.network import Network
from fedscale.models.full.paths import layer_path
from fedscale.models.lora import LoRA
from fedscale.models.modules import FrozenParameter


def add_factors(
    owner: nn.Module, weight: Tensor, rank: int, options: LoRA, frozen_a: Tensor | None
) -> None:
    """Give `owner` new LoRA factors for a weight of shape (outputs, inputs, …).

    A is random, or `frozen_a` if that is given, and B is zero.
    """
    if frozen_a is None:
        fan_in = weight[0].numel()
        bound = fan_in**-0.5  # As in `nn.Linear`
        a = torch.empty(rank, *weight.shape[1:]).uniform_(-bound, bound)
        owner.lora_A = nn.Parameter(a.to(weight.device))
    else:
        owner.lora_A = FrozenParameter(frozen_a, requires_grad=False)
    owner.lora_B = nn.Parameter(torch.zeros(len(weight), rank, device=weight.device))
    # `_adapter` reads these two plain attributes.
    vars(owner).update(lora_scale=options.scale(rank), lora_dropout=options.dropout)
    # The residual is a full-size weight update that aggregation with `merge.name=products` leaves.
    # It stays None in other runs.
    owner.register_buffer("lora_residual", None, persistent=False)
    owner.register_load_state_dict_pre_hook(_load_residual)


def apply_factors(layer: nn.Module) -> None:
    """Make a layer with LoRA factors add scale·B(A(x)) to its output."""
    layer.register_forward_hook(_add_output, prepend=True, with_kwargs=True)


def add_adapters(module: nn.Module, network: Network) -> None:
    """Give a new module the LoRA adapters of a run's `network`, which says what clients train."""
    for path, prefix in network._lora_prefixes.items():
        weight = module.get_parameter(path)
        frozen_a = network.frozen_factors.get(f"{prefix}.a")  # None if A is trained
        if path in network.factored:  # The weight's layer applies A and B in turn.
            layer = module.get_submodule(layer_path(path))
            add_factors(layer, weight, network.rank, network.lora, frozen_a)
            apply_factors(layer)
        else:
            merged = MergedLoRA()
            add_factors(merged, weight, network.rank, network.lora, frozen_a)
            # All paths of a tied weight get the same adapter.
            for place, canonical in network._parameter_slots.items():
                if canonical == path:
                    merged.attach(module, place)


def tensor_paths(network: Network) -> dict[str, str]:
    """Map the names in a client's state to the paths of these tensors in a module with adapters.

    For example, `lora.fc.weight.a` maps to `fc.lora_A`. Frozen factors are left out.
    """
    paths = network._trained_paths | network._buffer_paths
    for weight_path, prefix in network._lora_prefixes.items():
        layer, dot, attribute = weight_path.rpartition(".")
        owner = layer + dot  # This is "" for a weight of the top-level module.
        if weight_path not in network.factored:
            owner += f"parametrizations.{attribute}.0."  # Where PyTorch keeps the `MergedLoRA`
        paths[f"{prefix}.a"] = f"{owner}lora_A"
        paths[f"{prefix}.b"] = f"{owner}lora_B"
    return without(paths, *network.frozen_factors)


class MergedLoRA(nn.Module):
    """A parametrization that adds scale·B·A to a weight that is tied or is used directly."""

    def attach(self, module: nn.Module, weight: str) -> None:
        """Register this parametrization for the parameter of `module` that is named `weight`."""
        path, _, name = weight.rpartition(".")
        # `unsafe` skips PyTorch's check that `forward` keeps the weight's shape and dtype.
        parametrize.register_parametrization(module.get_submodule(path), name, self, unsafe=True)

    def forward(self, weight: Tensor) -> Tensor:
        """Return the adapted weight, in float32 even under autocast."""
        with torch.autocast(weight.device.type, enabled=False):
            return _adapter(self).merge_into(weight)


def _adapter(owner: Any) -> Adapter:
    """Return the adapter that `add_factors` gave to a module."""
    return Adapter(
        a=owner.lora_A,
        b=owner.lora_B,
        residual=owner.lora_residual,
        scale=owner.lora_scale,
        dropout=owner.lora_dropout if owner.training else 0.0,
    )


def _add_output(
    layer: nn.Module, args: tuple[Tensor, ...], kwargs: dict[str, Tensor], output: Tensor
) -> Tensor:
    """The forward hook that returns a layer's `output` plus scale·B(A(x))."""
    adapter = _adapter(layer)
    x = args[0] if args else kwargs["input"]
    if x.is_floating_point():
        x = x.to(adapter.a.dtype)  # The adapter computes in its own dtype, as in PEFT.
    # `add_output` has the signature of a forward hook too, and gets the converted input.
    return adapter.add_output(layer, args=(x,), kwargs={}, output=output).to(output.dtype)


def _load_residual(owner: Any, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """Load the residual, which `load_state_dict` does not expect because it is not persistent."""
    owner.lora_residual = state.pop(f"{prefix}lora_residual", owner.lora_residual)
