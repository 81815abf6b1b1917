"""Check what `client_update` returns and count its size, and turn it into a receiver's `Update`.

An update is a dict. Its "model" is a state dict, and its other items are arbitrary values, which
are packed for transport. In gossip, an item may be addressed: `fs.To({3: a, 5: b})` sends `a` only
to client 3 and `b` only to client 5. The keys and values of such an item are called its entries.

Transforms are the privacy, compression and attack components that act on an update's model. Frozen
weights are equal for all clients, so an update only names them.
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
        model: the dense state dict of its "model".
        items: its other items, or None if it has nothing but a "model" without frozen weights.
        extra_bytes: the size of what all receivers get, less that of the dense `model`.
        links: its receivers, if they do not all get the same.
    """

    model: dict[str, Tensor]
    items: Packed | None = None
    extra_bytes: int = 0
    links: Links | None = None


def check_update(
    runner: AlgorithmRunner, client: Client, update: Mapping[Any, Any], like: Mapping[str, Tensor]
) -> CheckedUpdate:
    """Check the result of `client_update`, and separate its model from its other items.

    The model's tensors must have the shapes of the run's initial model, except that `like` has the
    current shapes of tensors that change in size, such as a set of prompts.

    Raises:
        ConfigError: the update has a mistake.
    """
    hooks = runner.hooks
    frozen = runner.models.frozen
    if isinstance(update, To):
        text = 'the hook returned an fs.To; make it an item, as in {"name": fs.To(...)}'
        raise hooks.error("client_update", text)

    # `addressed` has the `fs.To` items, as {key: {receiver: value}}.
    addressed = {
        key: _checked_entries(runner, client, key, item)
        for key, item in update.items()
        if isinstance(item, To)
    }
    model = update.get("model", {})
    if "model" in addressed:  # All receivers get the same model.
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
        engine_names = list(runner.models.factory.to_entries(checked.model))
        runner.check_transforms(client._step, update, engine_names)

    # Pack whatever the model's tensors cannot express: other items, receivers, the names of frozen
    # weights, or that the update is empty.
    needs_frozen_names = runner.has_custom_aggregate and frozen
    if others or addressed or needs_frozen_names or not update:
        items = {key: addressed.get(key, value) for key, value in others.items()}
        if "model" in update:  # The frozen weights that it names are restored for `aggregate`.
            items["model"] = {key: None for key in model if key in frozen}
        if addressed:
            items[RECEIVERS] = {key: list(entries) for key, entries in addressed.items()}
        checked.items = hooks.pack("client_update", items, "update")
        checked.extra_bytes = checked.items.size
    if addressed:  # The addressed items are counted per receiver, in `links`.
        common = {key: value for key, value in others.items() if key not in addressed}
        checked.extra_bytes = hooks.pack("client_update", common, "update").size
        has_item_for_all = len(update) > len(addressed)
        checked.links = _links(runner, client, addressed, reaches_all=has_item_for_all)
    _count_sparse(runner, checked, model)
    return checked


def _count_sparse(runner: AlgorithmRunner, update: CheckedUpdate, model: Mapping[str, Any]) -> None:
    """Count sparse tensors in "model" at their sparse size, unless a transform fills them."""
    run = runner.run
    sparse = [
        value
        for value in model.values()
        if getattr(value, "layout", torch.strided) != torch.strided
    ]
    if not sparse:
        return
    if run.compression or run.privacy or run.transform:
        return
    # The model counts at its dense size, so the saving is subtracted from the extra bytes.
    dense_bytes = FLOAT32_BYTES * sum(value.numel() for value in sparse)
    sparse_bytes = runner.hooks.pack("client_update", sparse, 'update["model"]').size
    if update.links is None:
        update.extra_bytes -= dense_bytes - sparse_bytes
    else:
        update.links.extra_bytes[update.links.has_model] -= dense_bytes - sparse_bytes


def _checked_entries(runner: AlgorithmRunner, client: Client, key: Any, item: To) -> dict[int, Any]:
    """Return the checked entries of an `fs.To` as a plain dict."""
    entries = {
        receiver.item() if hasattr(receiver, "item") else receiver: value  # An ID may be a tensor.
        for receiver, value in item.items()
    }
    if problem := _addressing_problem(runner, client, key, entries):
        raise runner.hooks.error("client_update", problem)
    if key == "model" and not entries:
        # A sender without receivers still keeps the model that it has trained. `_value` is the
        # state dict of `fs.To.fromkeys([], state)`, and otherwise None.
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
    # These are all neighbours in the graph, including any that `select` has rejected.
    neighbours = client._step._position.neighbours(client._step.mixing, client.id)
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
    """Return whether state dicts consist of the same tensors."""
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
    receivers = client._step.mixing._receivers_of(client.id).tolist()
    if not reaches_all:
        receivers = [
            receiver
            for receiver in receivers
            if any(receiver in entries for entries in addressed.values())
        ]
    other_items = [entries for key, entries in addressed.items() if key != "model"]
    sizes = []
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
    """The receiver's own copy of the items that a sender has for it, and their mixing weight."""

    sender: int
    weight: float
    items: dict[str, Any]
    staleness: int = 0


def as_updates(runner: AlgorithmRunner, arrivals: list[Arrival], receiver: int) -> list[Update]:
    """Return the argument of `aggregate`, with weights that sum to 1; a node's own comes first."""
    if not runner.run.regime.server:
        arrivals = sorted(arrivals, key=lambda arrival: arrival.sender != receiver)
    total_weight = float(np.add.reduce([arrival.weight for arrival in arrivals]))
    samples = runner.context.client_stats["samples"]
    updates = []
    for sender, weight, items, staleness in arrivals:
        # Privacy does not cover the number of samples, so the receiver does not learn it.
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
    """Return whether a node has mixed with other weights than the `given` ones.

    `applied` has the weights of each call of the default aggregation. A class that declares no
    protocol may be from an earlier release, and keeps the graph's `rho`.
    """
    # `rho` is the result column that describes how fast the graph's weights mix. It is left
    # empty if nodes use other weights.
    if runner.run.regime.server:  # There is no graph.
        return False
    if not runner.has_protocol:
        return False
    if applied:
        return any(weights != given for weights in applied)
    # A hook that mixes by itself can use the graph's weights only through `update.weight`, so look
    # for that name among those to which the algorithm's code refers.
    algorithm_class: type = type(runner.algorithm)
    return "weight" not in declarations.names(algorithm_class)
