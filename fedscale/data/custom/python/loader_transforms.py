"""Find the batch transform that a user's training loaders apply through their `collate_fn`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.data.custom.python import objects
from fedscale.data.custom.python.object_hashes import members
from fedscale.data.custom.python.torch_loaders import has_default_collate, is_loader
from fedscale.data.custom.python.torch_mixing import mixes_samples
from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.validation_set import SplitNames
from fedscale.identity.datasets import identify_code


def has_custom_collate(value: Any) -> bool:
    """Return whether a Python object contains a loader with a `collate_fn` of its own."""
    return any(is_loader(member) and not has_default_collate(member) for member in members(value))


def mixing_function(value: Any, clients: objects.Clients | None) -> Any:
    """Return the `collate_fn` with which the training loaders in `value` mix samples, or None.

    Raises:
        BadDataError: the clients' loaders mix in different ways.
    """
    sources = [*clients.train.values()] if clients else [_training_set(value)]
    loaders = [source for source in sources if is_loader(source)]
    if not any(map(mixes_samples, loaders)):
        return None
    functions = {id(loader.collate_fn): loader.collate_fn for loader in loaders}
    hashes = {identify_code(function).code or key for key, function in functions.items()}
    if len(loaders) < len(sources) or len(hashes) > 1:
        raise BadDataError(
            "the clients' loaders mix samples in different ways, but a run has one batch "
            "transform; give all training loaders the same collate_fn"
        )
    return loaders[0].collate_fn


def _training_set(value: Any) -> Any:
    if isinstance(value, Mapping):
        by_name = {str(key): member for key, member in value.items()}
        return by_name.get(SplitNames.of(by_name).train)
    return value[0] if isinstance(value, tuple | list) and value else value
