"""Choose the defaults that depend on a run's other components.

Such a default does not count as stated, so a run that is derived from this one chooses it again.
A stored run states all of its settings, and therefore keeps the values that it had. Where a rule
makes no difference, it gives the class's own default, so that the run's ID does not depend on it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from fedscale.config.batch_norm import may_train_batch_norm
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


def with_run_defaults(parts: _Parts) -> dict[str, Any]:
    """Return the components with the defaults that suit this run, where the user has set none."""
    suited = dict(parts)
    for key, rule in _RULES.items():
        slot, _, name = key.partition(".")
        part = suited.get(slot)
        if part is None or not _is_open(part, name):
            continue
        value = rule(parts)
        if value != vars(part)[name]:
            suited[slot] = part.model_copy()
            # `model_copy(update=...)` would record the setting as stated.
            vars(suited[slot])[name] = value
    return suited


def _is_open(part: Part, name: str) -> bool:
    """Return whether a component has this built-in setting, and nobody has given it a value."""
    declarer = declaring_class(type(part), name)
    is_built_in = declarer is not None and is_builtin_class(declarer)
    return is_built_in and name not in part.model_fields_set


def _restarts_rate(parts: _Parts) -> bool:
    """A rate that has decayed by the last round would barely fine-tune."""
    local = parts["local"]
    decays = local.lr_schedule != "constant" or local.decay < 1
    return bool(decays and not parts["algorithm"].finetune_lr)


def _refits_personal_models(parts: _Parts) -> bool:
    """The personal model of a client that has missed rounds is outdated."""
    everyone_trains = "all clients" in parts["regime"].offers and parts.get("devices") is None
    return not everyone_trains


def _chooses_own_round(parts: _Parts) -> bool:
    return parts.get("early_stopping") is not None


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


def _prompt_start(parts: _Parts) -> object:
    """On CLIP, prompts from noise drift too far apart for a head that sums the clients' features.

    The measurements are in docs/results/fedopal.md.
    """
    prompts = parts["prompts"]
    is_clip = parts["backbone"].display_name == ClipB16.key
    tunes_image_prompts = prompts.held and not isinstance(prompts, Text)
    if is_clip and tunes_image_prompts and parts["head"].display_name == "ridge":
        return "patches"
    return prompts.start


def _pools_variance(parts: _Parts) -> bool:
    """The R² of a fold with a single patient, for example, would be far too low."""
    is_r2 = type(parts["task"]).scores is Regression.scores
    return is_r2 and has_narrow_folds(parts["data"])


_RULES: dict[str, Callable[[_Parts], object]] = {
    "algorithm.own_best_round": _chooses_own_round,
    "algorithm.refit_before_eval": _refits_personal_models,
    "algorithm.restart_lr": _restarts_rate,
    "early_stopping.tie_break": _tie_break,
    "local.drop_tiny_batch": _drops_tiny_batch,
    "merge.tau": _clipping_radius,
    "prompts.start": _prompt_start,
    "task.pooled_variance": _pools_variance,
}
KEYS = tuple(_RULES)
"""The settings whose defaults depend on the run."""
