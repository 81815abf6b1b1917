"""Carry an update from the sender's `client_update` hook to the receiver's `aggregate` hook.

An update is a dict. Its item "model" is a state dict, and its other items are arbitrary values. In
gossip, an item may be addressed: `fs.To({3: a, 5: b})` sends `a` only to client 3 and `b` only to
client 5.

On the sender's side, `check_update` validates the update and counts its bytes. On the receiver's
side, `as_updates` builds the list that `aggregate` gets. The argument `runner` is the object that
calls the algorithm's hooks and knows the run's settings.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms._runtime import declarations, features
from fedscale.algorithms._runtime.addressing import RECEIVERS, To
from fedscale.algorithms._runtime.parties import Client, Update
from fedscale.algorithms._runtime.values import Packed
from fedscale.engine._algorithms.runner import AlgorithmRunner
from fedscale.engine.traffic import Links

FLOAT32_BYTES = 4


@dataclass(slots=True)
class CheckedUpdate:
    """A client's update, whose tensors may still share memory with its module.

    Attributes:
        model: the state dict in its item "model", with sparse tensors made dense.
        items: everything else in the update, packed for transport. It is None if `model` alone
            describes the update.
        extra_bytes: the bytes to add to the dense size of `model`, for every receiver. For example,
            a further item of 40 bytes adds 40, and a tensor of 400 bytes that is sent as a sparse
            one of 100 bytes adds −300.
        links: what each receiver gets, if the update has addressed items.
    """

    model: dict[str, Tensor]
    items: Packed | None = None
    extra_bytes: int = 0
    links: Links | None = None


def check_update(
    runner: AlgorithmRunner, client: Client, update: Mapping[Any, Any], like: Mapping[str, Tensor]
) -> CheckedUpdate:
    """Check the result of `client_update`, and separate its model from its other items.

    Each of the model's tensors must have the shape that it has in the run's initial model. The
    exceptions are tensors that change in size, such as a set of prompts. Each of those must be
    shaped like the tensor with the same key in `like`.

    Raises:
        ConfigError: the update has a mistake.
    """
    hooks = runner.hooks
    frozen = runner.models.frozen  # The weights that are never trained, by state dict key
    if isinstance(update, To):
        text = 'the hook returned an fs.To; make it an item, as in {"name": fs.To(...)}'
        raise hooks.error("client_update", text)

    # Check the addressed items. `addressed` has the form {item's key: {receiver: value}}.
    addressed = {
        key: _checked_entries(runner, client, key, item)
        for key, item in update.items()
        if isinstance(item, To)
    }
    model = update.get("model", {})
    if "model" in addressed:  # All of its receivers get the same state dict, so take the first.
        model = next(iter(addressed["model"].values()))
    # `hooks.weights` checks the model's names and shapes, and makes sparse tensors dense.
    checked = CheckedUpdate(hooks.weights("client_update", {"model": model}, like))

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

    # A receiver assumes that the update is just {"model": checked.model} unless `checked.items`
    # says otherwise. That assumption is wrong if the update has other or addressed items, if it is
    # empty, or if a custom `aggregate` must also get the frozen weights that the sender included.
    aggregate_needs_frozen = runner.has_custom_aggregate and frozen
    is_empty = not update
    if others or addressed or is_empty or aggregate_needs_frozen:
        # For example, the update {"model": state, "loss": 0.5, "x": fs.To({3: a})} gives these
        # items if the key "embed.weight" of `state` is frozen:
        #     {"loss": 0.5, "x": {3: a}, "model": {"embed.weight": None}, RECEIVERS: {"x": [3]}}
        items = {key: addressed.get(key, value) for key, value in others.items()}
        if "model" in update:
            # The trained weights travel in `checked.model`. Every receiver already has the frozen
            # weights, so it needs only their keys to complete the state dict.
            items["model"] = {key: None for key in model if key in frozen}
        if addressed:
            # `addressing.delivered` reads this entry to give each receiver only its own values.
            items[RECEIVERS] = {key: list(entries) for key, entries in addressed.items()}
        # `hooks.pack` checks that a value can be sent. The result's `size` is in bytes.
        checked.items = hooks.pack("client_update", items, "update")

    # Count the bytes of the items besides the model.
    if addressed:
        # The ordinary items go to every receiver, so their size is a single number. The addressed
        # items have a size for each receiver, which `links` holds.
        ordinary = {key: value for key, value in others.items() if key not in addressed}
        checked.extra_bytes = hooks.pack("client_update", ordinary, "update").size
        has_item_for_all = len(update) > len(addressed)
        checked.links = _links(runner, client, addressed, reaches_all=has_item_for_all)
    elif checked.items is not None:  # Every receiver gets all items.
        checked.extra_bytes = checked.items.size
    _count_sparse(runner, checked, model)
    return checked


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
        # The client's own `aggregate` still needs the model, so the client addresses it to itself,
        # which costs no bytes. `fs.To.fromkeys([], state)` has no entries, but remembers `state` in
        # `_value`. After a plain `fs.To({})`, that is None, and the client's current model is used.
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
    # left out of this exchange. `neighbours` returns all of them.
    step = client._step  # This is the plan of the current exchange, with its `mixing` weights.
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
    # Only the neighbours that mix with this client in the current exchange receive anything. An
    # entry for a neighbour that `select` has left out is allowed, but costs no bytes.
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


class Arrival(NamedTuple):
    """One sender's update as it reaches one receiver.

    Attributes:
        sender: the ID of the client that has sent the update.
        weight: the sender's mixing weight.
        items: the receiver's own copy of the update's dict, including any "model".
        staleness: in an asynchronous run, the server updates since the sender got its model.
    """

    sender: int
    weight: float
    items: dict[str, Any]
    staleness: int = 0


def as_updates(runner: AlgorithmRunner, arrivals: list[Arrival], receiver: int) -> list[Update]:
    """Return the list of updates that `aggregate` gets, with weights that sum to 1."""
    if not runner.run.regime.server:  # In gossip, the receiver's own update comes first.
        arrivals = sorted(arrivals, key=lambda arrival: arrival.sender != receiver)
    total_weight = float(np.add.reduce([arrival.weight for arrival in arrivals]))
    samples = runner.context.client_stats["samples"]
    updates = []
    for sender, weight, items, staleness in arrivals:
        # With privacy, everything that is sent must be protected. The number of samples is not
        # protected, so the receiver gets 1 instead.
        num_samples = 1 if runner.protects_whole_message else int(samples[sender])
        updates.append(Update(items, sender, num_samples, weight / total_weight, staleness))
    return updates


def model_updates(updates: list[Update]) -> list[Update]:
    """Return the updates that the default aggregation uses, in the order in which it adds them."""
    if not all(isinstance(update, Update) for update in updates):
        raise TypeError("super().aggregate() needs the received updates; change them in place")
    with_model = [update for update in updates if "model" in update]
    return sorted(with_model, key=lambda update: update.client_id)


def weights_of(updates: list[Update]) -> dict[int, float]:
    """Return the weight of each sender."""
    return {update.client_id: update.weight for update in updates}


def replaces_weights(
    runner: AlgorithmRunner, given: dict[int, float], applied: list[dict[int, float]]
) -> bool:
    """Return whether a gossip client's `aggregate` hook has replaced the graph's mixing weights.

    If it has, the results omit the column `rho`, which says how fast the graph's weights mix.

    Args:
        runner: the object that has called the hook.
        given: the weight of each sender in the updates that the hook received.
        applied: the weight of each sender in each of the hook's calls of `super().aggregate()`.
    """
    if runner.run.regime.server:  # There is no graph.
        return False
    # Only an algorithm that declares its protocol, as in `protocol = "gossip"`, is judged. One that
    # declares none may have been written for an earlier release, so its results keep `rho`.
    if not runner.has_protocol:
        return False
    if applied:
        # The hook has called `super().aggregate()`, but it may first have left out some updates or
        # changed their weights.
        return any(weights != given for weights in applied)
    # The hook has mixed the models by itself, so the weights that it used cannot be observed. It
    # can learn the graph's weights only from `update.weight`. If the word "weight" is not among the
    # names in the algorithm's code, it has therefore used weights of its own.
    algorithm_class: type = type(runner.algorithm)
    names_in_code = declarations.names(algorithm_class)
    return "weight" not in names_in_code
