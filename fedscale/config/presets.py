"""A method at a scale, as a run."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from typing import Any

from fedscale.compat.decorators import backward_compatible
from fedscale.config.run import BASES, RunConfig, build
from fedscale.config.settings import ConfigError, combine
from fedscale.config.slots import DEFAULTS
from fedscale.methods import METHODS, SCALES
from fedscale.models.base import Frozen
from fedscale.models.full.custom import Own
from fedscale.part import Part


def scales(method: str = "dfrost") -> tuple[str, ...]:
    """Return the names of the scales that a method has; `dfrost` has all."""
    return tuple(SCALES[METHODS[method].family])


def check_method(method: str) -> None:
    """Refuse what is no method, and name the one that is spelled alike.

    Raises:
        ConfigError: says what is allowed.
    """
    if method not in METHODS:
        if "," in method:
            raise ConfigError(
                f"method={method}: one run has one method; type fedscale sweep {method}"
            )
        near = difflib.get_close_matches(method, METHODS, n=1)
        plain = re.sub(r"[\W_]", "", method.lower())  # D-FROST
        near = [name for name in METHODS if name.replace("_", "") == plain] or near
        hint = f"did you mean {near[0]}? " if near else ""
        raise ConfigError(f"method={method}: unknown; {hint}allowed: {', '.join(METHODS)}")


@backward_compatible("calls.preset")
def preset(
    method: str,
    scale: str = "offline",
    overrides: Mapping[str, Any] | None = None,
    spare: list[str] | None = None,
    **more: Any,
) -> RunConfig:
    """Return a method's configuration at a scale, with changes by (dotted) key, or whole parts.

    Example: `preset("dfrost", rounds=6, **{"merge.epsilon": 0.1})`, or with a part of your own
    `preset("dpsgd_pt", merge=Trimmed(trim=0.2))`. A part keeps the settings that it leaves open and
    shares with the preset's.

    Args:
        method: a name in `methods.METHODS`.
        scale: "offline", "paper" or "pretrained".
        overrides: key → value, or slot → part.
        spare: takes the keys of settings that this method does not have; None = they are refused.
        more: further overrides.

    Raises:
        ConfigError: unknown method, scale or key, or a value that is not allowed.
    """
    changes = {**(overrides or {}), **more}
    for key in ("method", "scale"):
        if key in changes:
            raise ConfigError(
                f"{key}={changes[key]}: not a setting that can be changed; the {key} is chosen as "
                f"such (here {method if key == 'method' else scale})"
            )
    check_method(method)
    if scale not in scales():
        raise ConfigError(f"scale={scale}: unknown; allowed: {', '.join(scales())}")
    if scale not in scales(method):
        raise ConfigError(
            f"scale={scale}: {method} trains whole networks, not a published one's prompts or "
            f"head; allowed: {', '.join(scales(method))}"
        )
    chosen = METHODS[method]
    values: dict[str, Any] = {"backbone": DEFAULTS["backbone"]}
    for layer in (SCALES[chosen.family][scale], chosen.parts, chosen.at.get(scale, {})):
        for key, value in layer.items():
            values[key] = combine(values.get(key), value) if key in BASES else value
    typed = {key: values.pop(key) for key in [*values] if "." in key}
    kept = {key: value for key, value in typed.items() if _holds(key, values, typed, changes)}
    run = build({**values, "method": method, "scale": scale}, {**kept, **changes}, spare)
    asked = "train" in run.backbone.model_fields_set
    if isinstance(values["backbone"], Frozen) and run.prompts is None and not asked:
        also = ", or backbone.train=all, head or lora" if isinstance(run.backbone, Own) else ""
        raise ConfigError(
            f"{run.backbone.as_setting}: takes no prompts, which {method} trains; "
            f"allowed: a vision transformer of the package or of timm{also}"
        )
    return run


def _holds(
    key: str, parts: Mapping[str, Any], typed: Mapping[str, Any], changes: Mapping[str, Any]
) -> bool:
    """Whether what a method says of its part, by a key, holds for the one that a user asks for."""
    slot, _, name = key.partition(".")
    selector = f"{slot}.{BASES[slot].selector}"
    if isinstance(part := changes.get(slot), Part):
        is_same = selector not in typed and type(part) is type(parts[slot])
        return is_same and name not in part.model_fields_set
    usual = typed.get(selector, parts[slot].display_name)
    return slot not in changes and changes.get(selector, usual) == usual
