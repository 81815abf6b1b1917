"""The optional `lora` component, which configures the adapters of `backbone.train=lora`.

The fields of the class `LoRA` are the user's settings. Most of this module selects the layers that
`lora.target_modules` names, in the same way as Hugging Face's PEFT library. A target is a layer
name or a regular expression, and a path is a module's dotted name, such as "layers.0.attn.q_proj".
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Sequence, Set
from typing import Annotated, Any, ClassVar, NamedTuple

from pydantic import BeforeValidator

from fedscale.core.part import NotNegative, Part, Probability, RunSettings
from fedscale.models.lora_targets import PATTERN_SYNTAX

ALL_LINEAR = "all-linear"
_EXPERT_LAYERS = ("gate_proj", "up_proj", "down_proj", "w1", "w2", "w3")
"""The names by which PEFT selects the fused weights of a mixture of experts."""
_ALWAYS_ALLOWED_RANK = 1024
"""Ranks up to this one are accepted even if they exceed every layer's full rank, as PEFT allows."""


def check_rank(rank: int, shapes: Iterable[Sequence[int]]) -> None:
    """Raise a ValueError if a LoRA rank is far too large for weights of the given shapes."""
    # A weight of shape (out, in, …) is a matrix with `out` rows and all other axes as its columns.
    # Its rank is at most the smaller side, and `full_rank` is the highest such bound of any weight.
    full_rank = max((min(shape[0], math.prod(shape[1:])) for shape in shapes), default=1)
    if rank > max(full_rank, _ALWAYS_ALLOWED_RANK):
        raise ValueError(
            f"backbone.rank={rank}: no adapted layer has a rank above {full_rank:,}, so a larger "
            f"adapter only takes memory; use a rank of at most {full_rank:,}"
        )


def _matches(target: str, path: str) -> bool:
    """Return whether a name or a regular expression selects a module, as in PEFT."""
    # `PATTERN_SYNTAX` finds characters, such as * or |, that only a regular expression can contain.
    if PATTERN_SYNTAX.search(target):
        return bool(re.fullmatch(target, path))
    # With the dots, a name matches only whole components: "proj" does not select "attn.q_proj".
    return f".{path}".endswith(f".{target}")


def _normalize_targets(value: Any) -> Any:
    """Return a regular expression unchanged, and layer names sorted and joined with "+"."""
    if isinstance(value, str) and PATTERN_SYNTAX.search(value):
        try:
            return re.compile(value).pattern
        except re.error as error:
            raise ValueError(
                f"this regular expression is invalid ({error}); correct it, or join layer names "
                "with +"
            ) from None
    if isinstance(value, list | tuple | set):
        names = [str(name) for name in value]
        if PATTERN_SYNTAX.search(" ".join(names)):
            raise ValueError(
                "a list holds only layer names; give a regular expression as one string"
            )
    else:
        names = re.split(r"[+,\s]+", str(value))
    return "+".join(sorted(set(names) - {""}))


class _PeftLayer(NamedTuple):
    """How PEFT sees a module that it can adapt."""

    names: list[str]
    """The paths by which a target can select the module."""
    adapted_path: str
    """The path of the layer that receives the adapter."""
    is_linear: bool
    """Whether `all-linear` selects the module, unless it is the output layer."""


def _as_peft_layer(path: str, module: Any) -> _PeftLayer | None:
    """Describe the `nn.Module` at `path`, or return None if it has no weight to adapt."""
    matrix_names = {
        name for name, value in module.named_parameters(recurse=False) if value.ndim > 1
    }
    # `Conv1D` is the linear layer of GPT-2 in `transformers`.
    class_names = {base.__name__ for base in type(module).__mro__}
    is_linear = bool(class_names & {"Linear", "Conv1D"}) and "weight" in matrix_names
    if "MultiheadAttention" in class_names:
        # A target selects this module as a whole. It counts as adapted if its output projection is.
        return _PeftLayer([path], f"{path}.out_proj", is_linear)
    if path.endswith("experts") and matrix_names:
        # This mixture of experts has fused the weights of its experts into a few tensors. PEFT
        # still selects them by the names of the separate layers that they replace.
        return _PeftLayer([f"{path}.{name}" for name in _EXPERT_LAYERS], path, is_linear=True)
    if "weight" in matrix_names:
        return _PeftLayer([path], path, is_linear)
    return None


class LoRA(Part):
    """Options of LoRA adapters, as in PEFT's `LoraConfig`. The rank is `backbone.rank`."""

    # `slot` and `key` let the setting `lora.name=standard` select this class. `needs` restricts it
    # to backbones that have LoRA adapters.
    slot: ClassVar[str] = "lora"
    key: ClassVar[str] = "standard"
    needs: ClassVar[Set[str]] = frozenset({"lora"})

    alpha: NotNegative = 0.0
    """The adapter's output is multiplied by alpha / rank; 0 uses alpha = rank."""
    dropout: Probability = 0.0
    """Dropout probability for the adapter's input."""
    target_modules: Annotated[str, BeforeValidator(_normalize_targets)] = ""
    """The layers to adapt: names such as `q_proj+v_proj`, a regular expression, or `all-linear`.
    Empty adapts all except the output layer."""
    freeze_a: bool = False
    """FFA-LoRA (Sun et al. 2024): keep the random matrix A fixed, and train and send only B."""

    def check(self, run: RunSettings) -> None:
        """Reject the combination of `lora.freeze_a=True` and `merge.name=products`.

        When all clients share a frozen A, averaging B already equals averaging the products B·A.
        """
        # `run.merge` is the aggregation rule, if the run has one, and `key` is its name.
        if self.freeze_a and run.merge is not None and run.merge.key == "products":
            raise ValueError(
                "lora.freeze_a=True: merge.name=products is unnecessary, because averaging the "
                "LoRA B matrices is already exact when A is frozen; use merge.name=mean"
            )

    def scale(self, rank: int) -> float:
        """Return the LoRA scaling factor alpha / rank, which is 1 if alpha is unset."""
        return (self.alpha or rank) / rank

    @property
    def _targets(self) -> list[str]:
        """The regular expression or the names in `target_modules`."""
        targets = self.target_modules
        if PATTERN_SYNTAX.search(targets):
            return [targets]
        return [name for name in targets.split("+") if name]

    def _check_covered(self, model: Any, covered: Collection[str]) -> None:
        """Raise a ValueError if PEFT would adapt a layer of the `nn.Module` that fedscale misses.

        The backbones call this method, so that the same targets never silently train fewer layers
        than in PEFT. `covered` holds the paths of the layers that fedscale adapts, trains in full
        or never runs.
        """
        # Models of `transformers` have this method, which returns their output layer.
        head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
        for path, module in model.named_modules():
            layer = _as_peft_layer(path, module)
            if layer is None:
                continue
            if self.target_modules == ALL_LINEAR:
                selected = layer.is_linear and module is not head
            else:
                selected = any(
                    _matches(target, name) for target in self._targets for name in layer.names
                )
            if selected and layer.adapted_path not in covered:
                raise ValueError(
                    f"lora.target_modules={self.target_modules}: PEFT would also adapt "
                    f"{layer.adapted_path}, but fedscale would not; leave that layer out of the "
                    "targets, or, if it is a standard layer, unfreeze it and name it"
                )

    def select(self, layers: Collection[str], linear: Collection[str] | None = None) -> list[str]:
        """Return the module paths in `layers` that match `target_modules` (all if it is empty).

        As in PEFT, a regular expression must match the whole path, and a name must equal the path
        or its end. `linear` holds the paths that `all-linear` selects; by default, all of them.

        Raises:
            ValueError: a target matches no layer.
        """
        setting = self.target_modules
        if not setting:
            return [*layers]
        if setting == ALL_LINEAR:
            paths_by_target = {setting: set(layers if linear is None else linear)}
        else:
            paths_by_target = {
                target: {path for path in layers if _matches(target, path)}
                for target in self._targets
            }
        for target, paths in paths_by_target.items():
            if not paths:
                # The message offers the last component of each path, such as "q_proj".
                names = ", ".join(dict.fromkeys(path.rpartition(".")[2] for path in layers))
                if PATTERN_SYNTAX.search(target):
                    names += f" (patterns must match whole paths, such as {next(iter(layers), '')})"
                raise ValueError(
                    f"lora.target_modules={setting}: the model has no adaptable layer {target}; "
                    f"choose from {names}, or omit the setting to adapt all layers"
                )
        return [path for path in layers if any(path in paths for paths in paths_by_target.values())]
