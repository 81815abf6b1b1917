"""Check the update that a `client_update` hook has returned, and count its bytes.

An update is a dict. Its item "model" is a state dict, and its other items are arbitrary values. In
gossip, an item may be addressed: `fs.To({3: a, 5: b})` sends `a` only to client 3 and `b` only to
client 5.

`check_update` splits an update into its model and its packed items. For example, if `state` has the
frozen weight "embed.weight", then {"model": state, "loss": 0.5, "x": fs.To({3: a})} has the items

    {
        "loss": 0.5,
        "x": {3: a},                      an addressed item, by receiver
        "model": {"embed.weight": None},  the keys of the frozen weights, which all clients have
        RECEIVERS: {"x": [3]},            the receivers of each addressed item
    }

The engine counts the bytes of every model as if it were dense. The result therefore also has a
signed correction: further items add their bytes, and sparse tensors subtract those that they save.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms.runtime import features
from fedscale.algorithms.runtime.addressing import RECEIVERS, To
from fedscale.algorithms.runtime.parties import Client
from fedscale.algorithms.runtime.values import Packed
from fedscale.core.containers.mappings import without
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.rounds.traffic import Links

FLOAT32_BYTES = 4


@dataclass(slots=True)
class CheckedUpdate:
    """A client's update, whose tensors may still share memory with its module.

    Attributes:
        model: the state dict in its item "model", with sparse tensors made dense.
        packed_items: the rest of the update, or None if the receivers get just {"model": model}.
        correction_bytes: the correction for every receiver. For example, an item of 40 bytes adds
            40, and a tensor of 400 bytes that is sent as a sparse one of 100 bytes adds −300.
        links: None unless the update has addressed items. It then lists the receivers, each with a
            further correction for what only that receiver gets.
    """

    model: dict[str, Tensor]
    packed_items: Packed | None = None
    correction_bytes: int = 0
    links: Links | None = None


def check_update(
    runner: AlgorithmRunner, client: Client, update: Mapping[Any, Any], like: Mapping[str, Tensor]
) -> CheckedUpdate:
    """Check the result of `client_update`, and separate its model from its other items.

    Each of the model's tensors must have the shape of the tensor with the same key in the state
    dict `like`, or else in the run's initial model.

    Raises:
        ConfigError: the update has a mistake.
    """
    codec = runner.codec
    frozen_weights = runner.models.frozen
    if isinstance(update, To):
        text = 'the hook returned an fs.To; make it an item, as in {"name": fs.To(...)}'
        raise runner.hooks.error("client_update", text)

    # 1. Check the addressed items. `addressed` has the form {item's key: {receiver: value}}.
    addressed = {
        key: _checked_values_by_receiver(runner, client, key, item)
        for key, item in update.items()
        if isinstance(item, To)
    }

    # 2. Find and check the model.
    if "model" in addressed:
        model_by_receiver = addressed["model"]
        if not model_by_receiver:
            # The client's own `aggregate` still needs a model, so the client addresses one to
            # itself, which costs no bytes. `fs.To.fromkeys([], state)` remembers `state` as its
            # `_value`, whereas `fs.To({})` has none.
            model_by_receiver[client.id] = update["model"]._value or client.model.state_dict()
        returned_model = next(iter(model_by_receiver.values()))  # All receivers get the same.
    else:
        returned_model = update.get("model", {})
    dense_model = codec.checked_state_dict("client_update", returned_model, like)

    # 3. Check that the run can aggregate and transform this update.
    other_items = without(update, "model")
    if other_items and not runner.has_custom_aggregate and "model" not in update:
        raise runner.hooks.error(
            "client_update",
            f'the update has {next(iter(other_items))!r} but no "model", so nothing would be '
            'aggregated; return {"model": model.state_dict()}, or define aggregate()',
        )
    if runner.has_transforms:  # These are the privacy, compression and attack components.
        # They use the engine's names for tensors, such as "head.weight" for "fc.weight".
        tensor_names = list(runner.models.factory.to_entries(dense_model))
        runner.check_transforms(client._step, update, tensor_names)

    # 4. The usual update needs no packed items, unless a custom `aggregate` must find the frozen
    # weights that the sender has included.
    is_one_model_for_all = "model" in update and not other_items and not addressed
    needs_frozen_keys = runner.has_custom_aggregate and frozen_weights
    if is_one_model_for_all and not needs_frozen_keys:
        saved_bytes = _bytes_saved_by_sparsity(runner, returned_model)
        return CheckedUpdate(dense_model, correction_bytes=-saved_bytes)

    # 5. Pack the items in the format that the module's docstring shows.
    items = {key: addressed.get(key, value) for key, value in other_items.items()}
    if "model" in update:
        items["model"] = {key: None for key in returned_model if key in frozen_weights}
    if addressed:
        items[RECEIVERS] = {key: list(by_receiver) for key, by_receiver in addressed.items()}
    packed_items = codec.pack("client_update", items, "update")

    # 6. Count the bytes. Without addressed items, every receiver gets the whole update.
    saved_bytes = _bytes_saved_by_sparsity(runner, returned_model)
    if not addressed:
        return CheckedUpdate(dense_model, packed_items, packed_items.size_bytes - saved_bytes)
    common_items = without(other_items, *addressed)
    common_bytes = codec.pack("client_update", common_items, "update").size_bytes
    has_item_for_all = len(update) > len(addressed)
    links = _links(runner, client, addressed, has_item_for_all, saved_bytes)
    return CheckedUpdate(dense_model, packed_items, common_bytes, links)


def _checked_values_by_receiver(
    runner: AlgorithmRunner, client: Client, key: Any, item: To
) -> dict[int, Any]:
    """Check the `fs.To` item `update[key]`, and return it as {receiver ID: value}."""
    by_receiver = {
        receiver.item() if hasattr(receiver, "item") else receiver: value  # An ID may be a tensor.
        for receiver, value in item.items()
    }
    if obstacle := features.obstacle(runner.run, features.TO):
        raise runner.hooks.conflict("client_update", obstacle)
    if problem := _addressing_problem(runner, client, key, by_receiver):
        raise runner.hooks.error("client_update", problem)
    return by_receiver


def _addressing_problem(
    runner: AlgorithmRunner, client: Client, key: Any, by_receiver: dict[int, Any]
) -> str:
    """Return why the values of an `fs.To` cannot be delivered, or ""."""
    if not runner.has_custom_aggregate:
        return "fs.To needs a custom aggregate(), which may call super()"
    # An item may be addressed to any neighbour in the graph, even to one that the hook `select` has
    # left out of this exchange.
    step = client._step
    graph_neighbours = step._position.neighbours(step.mixing, client.id)
    reachable = {client.id, *graph_neighbours.tolist()}
    for receiver in by_receiver:
        if receiver not in reachable:
            return (
                f"update[{key!r}] has an entry for {receiver!r:.40}, which is not a neighbour of "
                f"client {client.id}; use the IDs in client.neighbours"
            )
    if key == "model" and not _is_one_model(list(by_receiver.values())):
        return (
            'update["model"] differs by receiver; use fs.To.fromkeys(receivers, state), or '
            "send different weights under another key"
        )
    return ""


def _is_one_model(states: list[Any]) -> bool:
    """Return whether all state dicts in `states` have the same keys and equal tensors."""
    for state in states:
        first = states[0]
        if state is first:
            continue
        if not isinstance(state, Mapping) or state.keys() != first.keys():
            return False
        if not all(torch.equal(value, first[key]) for key, value in state.items()):
            return False
    return True


def _links(
    runner: AlgorithmRunner,
    client: Client,
    addressed: dict[Any, dict[int, Any]],
    has_item_for_all: bool,
    saved_bytes: int,
) -> Links:
    """Return the receivers of an update with `fs.To` items, and the correction for each of them.

    `saved_bytes` is what the model's sparse tensors save for a receiver that gets the model.
    """
    # Only the neighbours that `select` has kept for this exchange receive anything.
    selected_neighbours = client._step.mixing._receivers_of(client.id).tolist()
    receivers = selected_neighbours
    if not has_item_for_all:
        receivers = [
            neighbour
            for neighbour in selected_neighbours
            if any(neighbour in by_receiver for by_receiver in addressed.values())
        ]
    model_receivers = addressed.get("model", receivers)  # An ordinary "model" goes to all of them.
    has_model = [receiver in model_receivers for receiver in receivers]

    other_items = [by_receiver for key, by_receiver in addressed.items() if key != "model"]
    correction_bytes = []
    for index, receiver in enumerate(receivers):
        own_values = [by_receiver.get(receiver) for by_receiver in other_items]
        own_bytes = runner.codec.pack("client_update", own_values, "update").size_bytes
        correction_bytes.append(own_bytes - saved_bytes if has_model[index] else own_bytes)
    return Links(
        receivers=np.array(receivers, int),
        has_model=np.array(has_model, bool),
        extra_bytes=np.array(correction_bytes, float),
    )


def _bytes_saved_by_sparsity(runner: AlgorithmRunner, state_dict: Mapping[str, Any]) -> int:
    """Return the dense size of a state dict's sparse tensors, minus their sparse size."""
    run = runner.run
    sparse_tensors = [
        value
        for value in state_dict.values()
        if getattr(value, "layout", torch.strided) != torch.strided
    ]
    if not sparse_tensors:
        return 0
    # These components act on the dense tensors, so what they send need not be sparse.
    if run.compression or run.privacy or run.transform:
        return 0
    dense_bytes: int = FLOAT32_BYTES * sum(tensor.numel() for tensor in sparse_tensors)
    sparse_bytes = runner.codec.pack("client_update", sparse_tensors, 'update["model"]').size_bytes
    return dense_bytes - sparse_bytes
