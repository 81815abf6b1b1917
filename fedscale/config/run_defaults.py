"""Choose the defaults that depend on a run's other components.

Such a default does not count as stated, so a run that is derived from this one chooses it again.
A stored run states all of its settings, and therefore keeps the values that it had. Where a rule
makes no difference, it gives the class's own default, so that the run's ID does not depend on it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from fedscale.config.batch_norm import may_train_batch_norm
from fedscale.config.client_fit import with_client_fit
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import Part, declaring_class
from fedscale.data.partition.narrow_folds import has_narrow_folds
from fedscale.local.epochs import largest_tiny_batch
from fedscale.merge.robust import CenteredClip
from fedscale.models.base import ClipB16
from fedscale.models.prompted.text import Text
from fedscale.tasks.regression import Regression

_Parts = Mapping[str, Any]
"""A run's components by slot."""
_HOOK = "_run_defaults"
"""An algorithm's optional method, which takes the components and returns defaults by name."""


def with_run_defaults(parts: _Parts) -> dict[str, Any]:
    """Return the components with the defaults that suit this run, where the user has set none."""
    suited = {**parts, "data": with_client_fit(parts)}
    for key, value in run_defaults(parts).items():
        slot, _, name = key.partition(".")
        part = suited[slot]
        if name not in part.model_fields_set and value != vars(part)[name]:
            suited[slot] = part.model_copy()
            # `model_copy(update=...)` would record the setting as stated.
            vars(suited[slot])[name] = value
    return suited


def run_defaults(parts: _Parts) -> dict[str, object]:
    """Return the defaults that depend on the run by key, whether or not the user has set them."""
    defaults = {key: rule(parts) for key, rule in _RULES.items() if _is_built_in(parts, key)}
    if algorithm := parts.get("algorithm"):
        defaults |= _declared_defaults(algorithm, parts)
    return {key: value for key, value in defaults.items() if value is not None}


def _is_built_in(parts: _Parts, key: str) -> bool:
    """Return whether the run has a setting, and no custom class has declared it anew."""
    slot, _, name = key.partition(".")
    declarer = declaring_class(type(parts[slot]), name) if parts.get(slot) is not None else None
    return declarer is not None and is_builtin_class(declarer)


def _declared_defaults(algorithm: Part, parts: _Parts) -> dict[str, object]:
    """Return the defaults that a method's file declares, so that a copy of that file keeps them."""
    kind = type(algorithm)
    owner = next((base for base in kind.__mro__ if _HOOK in vars(base)), None)
    defaults = getattr(algorithm, _HOOK)(parts) if owner else {}
    return {
        f"algorithm.{name}": value
        for name, value in defaults.items()
        if declaring_class(kind, name) is owner
    }


def _tie_break(parts: _Parts) -> str:
    return "earliest" if parts["early_stopping"].monitor == "loss" else "loss"


def _drops_tiny_batch(parts: _Parts) -> bool:
    local = parts["local"]
    if local.drop_last or not largest_tiny_batch(local.batch_size):
        return False
    return may_train_batch_norm(parts["backbone"])


def _clipping_radius(parts: _Parts) -> object:
    """Gossip clips the differences between whole models, for which no fixed radius suits all."""
    merge = parts["merge"]
    # A subclass with its own `aggregate` may not know that 0 stands for an adaptive radius.
    can_adapt = getattr(type(merge), "aggregate", None) is CenteredClip.aggregate
    if can_adapt and not parts["regime"].server:
        return 0.0
    return type(merge).model_fields["tau"].default


def _prompt_start(parts: _Parts) -> str | None:
    """On CLIP, prompts from noise drift too far apart for a head that sums the clients' features.

    The measurements are in docs/results/fedopal.md. Otherwise, `Prompts.suited` has chosen.
    """
    prompts = parts["prompts"]
    is_clip = parts["backbone"].display_name == ClipB16.key
    tunes_image_prompts = prompts.held and not isinstance(prompts, Text)
    has_ridge_head = parts.get("head") is not None and parts["head"].display_name == "ridge"
    return "patches" if is_clip and tunes_image_prompts and has_ridge_head else None


def _pools_variance(parts: _Parts) -> bool:
    """The R² of a fold with a single patient, for example, would be far too low."""
    is_r2 = type(parts["task"]).scores is Regression.scores
    return is_r2 and has_narrow_folds(parts["data"])


_RULES: dict[str, Callable[[_Parts], object]] = {
    "early_stopping.tie_break": _tie_break,
    "local.drop_tiny_batch": _drops_tiny_batch,
    "merge.tau": _clipping_radius,
    "prompts.start": _prompt_start,
    "task.pooled_variance": _pools_variance,
}
"""The rule of each setting. It returns None to leave the setting as it is."""
