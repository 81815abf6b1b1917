"""Check the update that a `client_update` hook has returned, and count its bytes.

An update is a dict. Its item "model" is a state dict, and its other items are arbitrary values. In
gossip, an item may be addressed: `fs.To({3: a, 5: b})` sends `a` only to client 3 and `b` only to
client 5.

`check_update` is the entry point. Its argument `runner` is the object that calls the algorithm's
hooks and knows the run's settings.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms._runtime import features
from fedscale.algorithms._runtime.addressing import RECEIVERS, To
from fedscale.algorithms._runtime.parties import Client
from fedscale.algorithms._runtime.values import Packed
from fedscale.engine._algorithms.runner import AlgorithmRunner
from fedscale.engine.traffic import Links

FLOAT32_BYTES = 4


@dataclass(slots=True)
class CheckedUpdate:
    """A client's update, whose tensors may still share memory with its module.

    Attributes:
        model: the state dict in its item "model", with sparse tensors made dense.
        items: everything else in the update, packed for transport. If it is None, the receiver
            gets just {"model": model}.
        extra_bytes: the bytes to add to the dense size of `model`, for every receiver. For example,
            a further item of 40 bytes adds 40, and a tensor of 400 bytes that is sent as a sparse
            one of 100 bytes adds −300.
        links: None unless the update has addressed items. It then lists the receivers, with the
            bytes that each one gets in addition to `extra_bytes`. For example, in the update
            {"loss": x, "y": fs.To({3: a})}, `x` counts in `extra_bytes`, and `a` in `links`.
    """

    model: dict[str, Tensor]
    items: Packed | None = None
    extra_bytes: int = 0
    links: Links | None = None


def check_update(
    runner: AlgorithmRunner, client: Client, update: Mapping[Any, Any], like: Mapping[str, Tensor]
) -> CheckedUpdate:
    """Check the result of `client_update`, and separate its model from its other items.

    Each of the model's tensors must have the shape of the tensor with the same key in the state
    dict `like`, or else in the run's initial model. For example, if a server has grown its 10
    prompts to 12, then `like` has these 12 prompts, and the update must have 12 too.

    Raises:
        ConfigError: the update has a mistake.
    """
    hooks = runner.hooks
    frozen = runner.models.frozen  # The weights that are never trained, by state dict key
    if isinstance(update, To):
        text = 'the hook returned an fs.To; make it an item, as in {"name": fs.To(...)}'
        raise hooks.error("client_update", text)

    # 1. Check the addressed items. `addressed` has the form {item's key: {receiver: value}}.
    addressed = {
        key: _checked_entries(runner, client, key, item)
        for key, item in update.items()
        if isinstance(item, To)
    }

    # 2. Check the model.
    model = update.get("model", {})
    if "model" in addressed:  # All of its receivers get the same state dict, so take the first.
        model = next(iter(addressed["model"].values()))
    # `hooks.weights` takes an update, and returns its "model" after checking the keys and shapes
    # and making sparse tensors dense.
    checked = CheckedUpdate(hooks.weights("client_update", {"model": model}, like))

    # 3. Check that the run can aggregate and transform this update.
    others = {key: value for key, value in update.items() if key != "model"}
    if others and not runner.has_custom_aggregate and "model" not in update:
        raise hooks.error(
            "client_update",
            f'the update has {next(iter(others))!r} but no "model", so nothing would be '
            'aggregated; return {"model": model.state_dict()}, or define aggregate()',
        )
    if runner.has_transforms:
        # Transforms are the privacy, compression and attack components that act on updates.
        # `check_transforms` raises an error if one of them cannot handle this update. It needs the
        # engine's names for the model's tensors, such as "head.weight" for "fc.weight".
        engine_names = list(runner.models.factory.to_entries(checked.model))
        runner.check_transforms(client._step, update, engine_names)

    # 4. Pack the items. The usual update, {"model": state}, has none. Besides an update with other
    # or addressed items, two more cases need them:
    # - The engine does not send frozen weights, but a custom `aggregate` must find those that the
    #   sender has included.
    # - An empty update must arrive without the key "model".
    aggregate_needs_frozen = runner.has_custom_aggregate and frozen
    is_empty = not update
    if others or addressed or is_empty or aggregate_needs_frozen:
        # As an example, take the update {"model": state, "loss": 0.5, "x": fs.To({3: a})}.
        # Each `fs.To` becomes a plain dict, which gives {"loss": 0.5, "x": {3: a}}.
        items = {key: addressed.get(key, value) for key, value in others.items()}
        if "model" in update:
            # Every receiver already has the frozen weights, so only their keys are sent. If `state`
            # has the frozen weight "embed.weight", this adds "model": {"embed.weight": None}.
            items["model"] = {key: None for key in model if key in frozen}
        if addressed:
            # This adds RECEIVERS: {"x": [3]}, from which the engine later learns that the item "x"
            # is addressed, and that only client 3 gets a value of it.
            items[RECEIVERS] = {key: list(entries) for key, entries in addressed.items()}
        # `hooks.pack` checks that a value can be sent, and measures it without copying its tensors.
        # The result's `size` is in bytes. The two strings name the hook and the value in errors.
        checked.items = hooks.pack("client_update", items, "update")

    # 5. Count the bytes by which the update differs from the dense model.
    if addressed:
        # `checked.items` has the values of all receivers, so its size would be too large. The
        # ordinary items are measured here, and `_links` measures the others for each receiver.
        ordinary = {key: value for key, value in others.items() if key not in addressed}
        checked.extra_bytes = hooks.pack("client_update", ordinary, "update").size
        has_item_for_all = len(update) > len(addressed)
        checked.links = _links(runner, client, addressed, reaches_all=has_item_for_all)
    elif checked.items is not None:  # Every receiver gets all items.
        checked.extra_bytes = checked.items.size
    _count_sparse(runner, checked, model)
    return checked


def _checked_entries(runner: AlgorithmRunner, client: Client, key: Any, item: To) -> dict[int, Any]:
    """Check the `fs.To` item `update[key]`, and return its entries as {receiver ID: value}."""
    entries = {
        receiver.item() if hasattr(receiver, "item") else receiver: value  # An ID may be a tensor.
        for receiver, value in item.items()
    }
    if problem := _addressing_problem(runner, client, key, entries):
        raise runner.hooks.error("client_update", problem)
    sends_model_to_nobody = key == "model" and not entries
    if sends_model_to_nobody:
        # The client's own `aggregate` still needs a model, so the client addresses one to itself,
        # which costs no bytes. The hook may have written the empty item in two ways:
        # - `fs.To.fromkeys([], state)` remembers `state` in its attribute `_value`.
        # - `fs.To({})` leaves `_value` at None, so the client's current weights are used.
        entries[client.id] = item._value or client.model.state_dict()
    return entries


def _addressing_problem(
    runner: AlgorithmRunner, client: Client, key: Any, entries: dict[int, Any]
) -> str:
    """Return why the entries of an `fs.To` cannot be delivered, or ""."""
    if obstacle := features.obstacle(runner.run, features.TO):  # The run's settings forbid `fs.To`.
        return obstacle
    if not runner.has_custom_aggregate:
        return "fs.To needs a custom aggregate(), which may call super()"
    # An item may be addressed to any neighbour in the graph, even to one that the hook `select` has
    # left out of this exchange. `step.mixing`, the exchange's mixing matrix, lacks the links to
    # those neighbours. `step._position` also knows the whole graph, so its result includes them.
    step = client._step  # This is the plan of the current exchange.
    neighbours = step._position.neighbours(step.mixing, client.id)
    reachable = {client.id, *neighbours.tolist()}
    for receiver in entries:
        if receiver not in reachable:
            return (
                f"update[{key!r}] has an entry for {receiver!r:.40}, which is not a neighbour of "
                f"client {client.id}; use the IDs in client.neighbours"
            )
    if key == "model" and not _is_one_model(list(entries.values())):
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
    runner: AlgorithmRunner, client: Client, addressed: dict[Any, dict[int, Any]], reaches_all: bool
) -> Links:
    """Return what each receiver of an update with `fs.To` items gets.

    `reaches_all` means that the update also has an ordinary item, which every neighbour gets.
    """
    # `_receivers_of` returns the other clients that aggregate this client's update in the current
    # exchange. It omits the neighbours that `select` has left out, so their entries cost no bytes.
    receivers = client._step.mixing._receivers_of(client.id).tolist()
    if not reaches_all:
        receivers = [
            receiver
            for receiver in receivers
            if any(receiver in entries for entries in addressed.values())
        ]
    other_items = [entries for key, entries in addressed.items() if key != "model"]
    sizes = []  # For each receiver, the bytes of its own values in `other_items`
    for receiver in receivers:
        values = [entries.get(receiver) for entries in other_items]
        sizes.append(runner.hooks.pack("client_update", values, "update").size)
    model_receivers = addressed.get("model", receivers)  # An ordinary "model" goes to all of them.
    return Links(
        receivers=np.array(receivers, int),
        has_model=np.array([receiver in model_receivers for receiver in receivers], bool),
        extra_bytes=np.array(sizes, float),
    )


def _count_sparse(runner: AlgorithmRunner, update: CheckedUpdate, model: Mapping[str, Any]) -> None:
    """Subtract from the update's size the bytes that the sparse tensors in `model` save.

    `model` is the state dict as the hook returned it. The engine counts it at its dense size.
    """
    run = runner.run
    sparse = [
        value
        for value in model.values()
        if getattr(value, "layout", torch.strided) != torch.strided
    ]
    if not sparse:
        return
    # These components act on the dense tensors, so what they send need not be sparse.
    if run.compression or run.privacy or run.transform:
        return
    dense_bytes = FLOAT32_BYTES * sum(value.numel() for value in sparse)
    sparse_bytes = runner.hooks.pack("client_update", sparse, 'update["model"]').size
    saved_bytes = dense_bytes - sparse_bytes
    if update.links is None:
        update.extra_bytes -= saved_bytes
    else:  # Only the receivers that get the model save these bytes.
        update.links.extra_bytes[update.links.has_model] -= saved_bytes
