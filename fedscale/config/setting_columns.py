"""Announce all built-in settings as columns of a sweep's `runs` table.

pandas takes a folder's columns from its first file, of which a merge keeps only one copy's. That
file must therefore also have the settings that only the other copy may use.
"""

from __future__ import annotations

from functools import cache

from fedscale.config.settings import choices
from fedscale.config.slots import BASES
from fedscale.core.keys import selector_key
from fedscale.store.io import files
from fedscale.store.parquet import placeholders

_ALGORITHM_SETTINGS = {
    bool: """adaptive average_iterates lite nesterov own_best_round refit_before_eval restart_lr
        second_order""",
    float: """alpha batch_size beta clusters components density digest_epochs downloads embedding
        eps1 eps2 epsilon eta exchanges fedavg_fraction finetune_epochs finetune_lr fraction gamma
        head_epochs hidden inner_steps lam layers levels lr mixing_decay mixing_lr mu peers
        personal_lr pretrain_epochs prune_rate prune_round q ratio rho sample_fraction samples
        shrinkage sigma steps tau temperature validation""",
}
"""The settings of the built-in algorithms, whose modules would import PyTorch."""


@cache
def setting_types() -> dict[str, type]:
    """Return the type of every built-in component's settings, by dotted key."""
    types: dict[str, type] = {}
    for slot, base in BASES.items():
        types |= {selector_key(slot): str, f"{slot}.code": str}
        for component in (base, *choices(base).values()):
            for name, field in component.model_fields.items():
                types[f"{slot}.{name}"] = type(field.default)
    for kind, names in _ALGORITHM_SETTINGS.items():
        types |= {f"algorithm.{name}": kind for name in names.split()}
    return types


def announce(folder: files.Place) -> None:
    """Add the settings to the schema that external Parquet readers see."""
    placeholders.add_settings(folder, setting_types())
