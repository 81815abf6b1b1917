"""The optional `lora` component, which configures the adapters of `backbone.train=lora`."""

from __future__ import annotations

import re
from collections.abc import Collection, Set
from typing import Annotated, Any, ClassVar

from pydantic import BeforeValidator

from fedscale.part import NotNegative, Part, Probability, RunSettings


def _join_names(value: Any) -> Any:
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
    target_modules: Annotated[str, BeforeValidator(_join_names)] = ""
    """The layers to adapt, such as `q_proj+v_proj`; empty for all except the output layer."""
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

    def select(self, layers: Collection[str]) -> list[str]:
        """Return the module paths in `layers` that match `target_modules` (all if it is empty).

        A path matches if it equals a target name or ends in `.TARGET`.

        Raises:
            ValueError: a target matches no layer.
        """
        if not self.target_modules:
            return [*layers]
        suffixes = tuple(f".{name}" for name in self.target_modules.split("+"))
        for suffix in suffixes:
            if not any(f".{path}".endswith(suffix) for path in layers):
                names = dict.fromkeys(path.rpartition(".")[2] for path in layers)
                raise ValueError(
                    f"lora.target_modules={self.target_modules}: the model has no adaptable layer "
                    f"{suffix[1:]}; choose from {', '.join(names)}, or omit the setting to adapt "
                    "all layers"
                )
        return [path for path in layers if f".{path}".endswith(suffixes)]
