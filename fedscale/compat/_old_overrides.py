"""Translate the overrides of older releases, such as {"local.momentum": 0.9}, to current ones.

Most old keys were merely renamed, as `compat.settings` records. This module adds the keys whose
translation depends on the run, because they used to select or configure another component too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from fedscale._containers.mappings import without
from fedscale.compat import settings

if TYPE_CHECKING:
    from fedscale.config import RunConfig


_Overrides = Mapping[str, Any]


def is_legacy_key(key: str) -> bool:
    """Return whether a setting key from an older release may need translation."""
    # These keys kept their names, but used to select or configure another component as well. For
    # example, a nonzero `local.mu` selected FedProx.
    if key in ("prompts.init", "prompts.pool", "local.mu"):
        return True
    return settings.current_key(key) != key  # The setting was renamed.


def translate_overrides(overrides: _Overrides, run: RunConfig) -> dict[str, Any]:
    """Return the overrides with setting keys of older releases replaced by current ones.

    The translation depends on `run`, the configuration that the overrides will be applied to.
    """
    # The `REUSED` keys, `server.name` and `server.lr`, have both an old and a current meaning. They
    # are exempt from renaming if the current one is meant.
    exempt_keys = settings.REUSED if _means_server_optimizer(overrides, run) else ()
    # `translate_keys` renames old keys, such as `local.momentum` to `optimizer.momentum`.
    renamed = settings.translate_keys(without(overrides, *exempt_keys))
    renamed |= {key: overrides[key] for key in exempt_keys if key in overrides}
    # The remaining keys kept their names, but used to select or configure another component.
    with_prompts = _translate_prompts(renamed, run)
    with_mu = _translate_mu(with_prompts, run)
    return _translate_mixed_optimizer(with_mu, run, as_written=overrides)


def _means_server_optimizer(overrides: _Overrides, run: RunConfig) -> bool:
    """Return whether the overrides `server.name` and `server.lr` refer to the server optimizer.

    In the first release, the same keys configured the server-side distillation of one-shot methods.
    """
    # A name settles the question. `DISTILLATION` has the old names, "dense" and "coboosting", and
    # any other name is that of a server optimizer, such as "adam".
    name = overrides.get("server.name", overrides.get("server", "none"))
    if name != "none":
        return name not in settings.DISTILLATION
    # Without a name, `server.lr` belongs to the run's server optimizer if there is one.
    if run.server is not None:
        return True
    # Otherwise, it adds a server optimizer, except in the runs in which it had its old meaning.
    return not (_uses_distillation(overrides, run) or _is_one_shot(run.method))


def _uses_distillation(overrides: _Overrides, run: RunConfig) -> bool:
    """Return whether the run aggregates by distillation once the overrides have been applied."""
    # Distillation is now an aggregation rule. `run.merge.key` is the name of the run's rule.
    return overrides.get("merge.name", run.merge.key) in settings.DISTILLATION


def _is_one_shot(method: str) -> bool:
    """Return whether a method is built in and has a single round of communication."""
    from fedscale.methods import METHODS

    # A built-in method's `parts` is a dict of the components and settings that define it.
    definition = getattr(METHODS.get(method), "parts", {})
    return bool(definition.get("rounds") == 1)


def _translate_prompts(overrides: dict[str, Any], run: RunConfig) -> dict[str, Any]:
    """Return the overrides with `prompts.init` and `prompts.pool` translated."""
    if run.prompts is None:
        # `prompts.init` used to set the initialization of models without prompts too.
        if "prompts.init" in overrides:
            init = overrides["prompts.init"]
            return without(overrides, "prompts.init") | {"backbone.init": init}
        return overrides
    if "prompts.pool" not in overrides or "prompts.name" in overrides:
        return overrides
    # The pool size used to choose the kind of prompts too, and 0 meant that all prompts are used.
    if int(overrides["prompts.pool"]) == 0:
        return without(overrides, "prompts.pool") | {"prompts.name": "all"}
    if run.prompts.key == "batch_pool":  # This is already a kind of pool, and is kept.
        return overrides
    return overrides | {"prompts.name": "pool"}


def _translate_mu(overrides: dict[str, Any], run: RunConfig) -> dict[str, Any]:
    """Translate the proximal weight `local.mu`, which used to select FedProx unless it was 0."""
    if "local.mu" not in overrides or not run.trains:
        return overrides
    rule_has_mu = "mu" in type(run.local).model_fields
    user_chooses_rule = "local" in overrides or "local.name" in overrides
    if rule_has_mu or user_chooses_rule:
        return overrides
    if float(overrides["local.mu"]) != 0:
        proximal_parameters = "prompts" if run.prompts else "all"
        return overrides | {"local.name": "fedprox", "local.on": proximal_parameters}
    is_plain_training = run.local.display_name == "train"  # This is what mu=0 used to mean.
    return without(overrides, "local.mu") if is_plain_training else overrides


def _translate_mixed_optimizer(
    overrides: dict[str, Any], run: RunConfig, as_written: _Overrides
) -> dict[str, Any]:
    """Correct the translated overrides if the run's optimizer is "mixed".

    The mixed optimizer gives the clients different variants of SGD. One setting now selects it,
    where the first release needed two:

        first release                               current release
        local.optimizer=sgd local.devices=mixed     optimizer.name=mixed
        local.optimizer=sgd local.devices=same      optimizer.name=sgd

    The translation needs a correction if the user overrides just one of the two old keys.
    """
    if run.optimizer is None or run.optimizer.display_name != "mixed":
        return overrides
    if as_written.get("local.devices") == "same":
        # This leads to the second row, unless the user has also named another optimizer.
        return overrides | {"optimizer.name": overrides.get("optimizer.name", "sgd")}
    if "local.optimizer" in as_written and overrides.get("optimizer.name") == "sgd":
        # local.optimizer=sgd alone leaves the run in the first row. Its literal translation,
        # optimizer.name=sgd, would lead to the second row, so it is removed.
        return without(overrides, "optimizer.name")
    return overrides


def renaming_notes(overrides: _Overrides) -> list[str]:
    """Return "OLD is now NEW" for each renamed key, except those that are still valid keys."""
    # The `REUSED` keys, `server.name` and `server.lr`, have both an old and a current meaning.
    new_key_of = {key: settings.current_key(key) for key in overrides if key not in settings.REUSED}
    return [f"{key} is now {new_key}" for key, new_key in new_key_of.items() if key != new_key]
