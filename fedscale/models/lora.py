"""The optional `lora` component, which configures the adapters of `backbone.train=lora`."""

from __future__ import annotations

import re
from collections.abc import Collection, Set
from typing import Annotated, Any, ClassVar

from pydantic import BeforeValidator

from fedscale.part import NotNegative, Part, Probability, RunSettings

ALL_LINEAR = "all-linear"
_PATTERN_SYNTAX = re.compile(r"[*?|()\[\]\\^$]|\.\+")
"""Matches what a regular expression can contain, but a list of module names cannot."""


def _normalize_targets(value: Any) -> Any:
    if isinstance(value, str) and _PATTERN_SYNTAX.search(value):
        try:
            return re.compile(value).pattern
        except re.error as error:
            raise ValueError(
                f"this regular expression is invalid ({error}); correct it, or join layer names "
                "with +"
            ) from None
    if isinstance(value, list | tuple | set) and _PATTERN_SYNTAX.search(" ".join(map(str, value))):
        raise ValueError("a list holds only layer names; give a regular expression as one string")
    names = value if isinstance(value, list | tuple | set) else re.split(r"[+,\s]+", str(value))
    return "+".join(sorted({*map(str, names)} - {""}))


class LoRA(Part):
    """Options of LoRA adapters, as in PEFT's `LoraConfig`. The rank is `backbone.rank`."""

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
        if self.freeze_a and run.merge is not None and run.merge.key == "products":
            raise ValueError(
                "lora.freeze_a=True: merge.name=products is unnecessary, because averaging the "
                "LoRA B matrices is already exact when A is frozen; use merge.name=mean"
            )

    def scale(self, rank: int) -> float:
        """Return the LoRA scaling factor alpha / rank, which is 1 if alpha is unset."""
        return (self.alpha or rank) / rank

    def select(self, layers: Collection[str], linear: Collection[str] | None = None) -> list[str]:
        """Return the module paths in `layers` that match `target_modules` (all if it is empty).

        As in PEFT, a regular expression must match the whole path, and a name must equal the path
        or its end. `linear` holds the paths that `all-linear` selects; by default, all of them.

        Raises:
            ValueError: a target matches no layer.
        """
        targets = self.target_modules
        if not targets:
            return [*layers]
        if targets == ALL_LINEAR:
            matches = {targets: {*(layers if linear is None else linear)}}
        elif _PATTERN_SYNTAX.search(targets):
            matches = {targets: {path for path in layers if re.fullmatch(targets, path)}}
        else:
            matches = {
                name: {path for path in layers if f".{path}".endswith(f".{name}")}
                for name in targets.split("+")
            }
        for target, paths in matches.items():
            if not paths:
                names = ", ".join(dict.fromkeys(path.rpartition(".")[2] for path in layers))
                if _PATTERN_SYNTAX.search(target):
                    names += f" (patterns must match whole paths, such as {next(iter(layers), '')})"
                raise ValueError(
                    f"lora.target_modules={targets}: the model has no adaptable layer {target}; "
                    f"choose from {names}, or omit the setting to adapt all layers"
                )
        return [path for path in layers if any(path in paths for paths in matches.values())]
