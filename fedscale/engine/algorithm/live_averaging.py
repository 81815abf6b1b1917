"""Average the neighbours' models for gossip nodes whose `Algorithm` has no `aggregate` hook.

The nodes are "live": between the exchanges of a round, each one's model stays on the worker's
device as one flat vector. Whole vectors are averaged, unless the senders have sent different parts.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch

from fedscale.core.steps.step import Step
from fedscale.engine.algorithm.live_nodes import LiveNodes
from fedscale.engine.algorithm.node import Message, Node
from fedscale.engine.rounds.exchange import MAX_ROW_SENDERS
from fedscale.models.tf32 import tf32_scope

Senders = list[tuple[int, float]]
"""The sorted IDs and the mixing weights of the nodes from which one node receives."""


def average_messages(
    live: LiveNodes, step: Step, messages: Mapping[int, Message], senders_of: Mapping[int, Senders]
) -> None:
    """Set each node's weights to the weighted mean of its senders' models.

    Args:
        live: the worker's nodes, whose models are the rows of the matrix `live.weights`.
        step: the plan of this exchange, which has the mixing matrix.
        messages: what each node has sent, by its ID. A message's `model` is always complete, but
            only the tensors listed in its `names` count as sent.
        senders_of: each node's senders, by its ID.
    """
    sent_parts = {message.sent_names for message in messages.values()}
    if len(sent_parts) > 1:
        for node in live.nodes.values():
            _average_different_parts(node, messages, senders_of[node.id])
        return
    # With many senders per node, one matrix product is faster than adding their vectors.
    if max(map(len, senders_of.values())) > MAX_ROW_SENDERS:
        # `matrix` is (this worker's nodes, senders), and `models` is (senders, parameters).
        ids = np.array(sorted(messages))
        matrix = torch.from_numpy(step.mixing.submatrix(live.store.clients, ids))
        models = torch.stack([messages[sender].model.vector for sender in ids.tolist()])
        with tf32_scope(enabled=False):  # TF32 would round the models to three digits.
            torch.mm(matrix.to(models, non_blocking=True), models, out=live.weights)
    else:
        for receiver, senders in senders_of.items():
            terms = [(messages[sender].model, weight) for sender, weight in senders]
            live.nodes[receiver].weights.set_to_sum(terms)
    (sent_names,) = sent_parts
    if len(sent_names) < len(live.layout.names):
        _restore_unsent_tensors(live, sent_names)


def _restore_unsent_tensors(live: LiveNodes, sent_names: tuple[str, ...]) -> None:
    """Give each node its own value of the tensors that no node has sent."""
    unsent_names = set(live.layout.names).difference(sent_names)
    for node in live.nodes.values():
        # Averaging has overwritten the node's weights, but its own message still has them.
        # `entries` gives the tensors of a flat model by name.
        own = node.message.model.entries
        node.weights.write({name: own[name] for name in unsent_names})


def _average_different_parts(node: Node, messages: Mapping[int, Message], senders: Senders) -> None:
    """Average a node's senders, with its own tensors in place of those that they leave out."""
    terms = [(messages[sender], weight) for sender, weight in senders]
    for name, own in node.weights.entries.items():
        if not any(name in message.sent_names for message, _ in terms):
            continue
        mean = torch.zeros_like(own)
        for message, weight in terms:
            value = message.model.entries[name] if name in message.sent_names else own
            mean.add_(value, alpha=weight)
        own.copy_(mean)
