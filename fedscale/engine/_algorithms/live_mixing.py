"""Mix the models of a worker's live nodes on its device, or call their `aggregate`.

A live node is a gossip client whose tensors stay on the device between a round's exchanges of
messages. Every model is one flat vector (`FlatModel`), and the nodes' weights are the rows of the
matrix `live.weights`. `live.scratch(n)` is the n-th reusable buffer for such a vector, and
`live.store.clients` is the range of this worker's node IDs.

By default, `_average` gives each node the weighted mean of its senders' models. If the `Algorithm`
overrides `aggregate`, `_call_all_hooks` calls that hook once per node instead, with the node's own
`Server` object and copies of the updates that reach it. A hook that calls `super().aggregate()`
ends up in `_apply_default`.

A model's tensors have two sets of names: the engine's (`entries`) and the module's state dict keys.
`factory.to_entries` and `factory.to_state` convert between them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from fedscale.algorithms._runtime import advice
from fedscale.algorithms._runtime.activity import fetch_numbers
from fedscale.algorithms._runtime.addressing import RECEIVERS, delivered
from fedscale.algorithms._runtime.entries import NODE_OPTIMIZERS
from fedscale.algorithms._runtime.parties import Server, Update
from fedscale.algorithms._runtime.reuse import copy_all
from fedscale.algorithms._runtime.values import pack
from fedscale.engine._algorithms.live_nodes import LiveNodes
from fedscale.engine._algorithms.node import FlatModel, Message, Node
from fedscale.engine._algorithms.updates import (
    Arrival,
    as_updates,
    model_updates,
    replaces_weights,
    weights_of,
)
from fedscale.engine._exchange import MAX_ROW_SENDERS
from fedscale.engine.rows import StageReport
from fedscale.steps.mixing import Mixing
from fedscale.steps.step import Step

Senders = list[tuple[int, float]]
"""The sorted IDs and the mixing weights of the nodes from which one node receives."""
_HookCall = tuple[Server, int, bool]
"""After a call of `aggregate`: the node's server, its ID, and whether the hook has kept a state."""

# One call of `aggregate` uses these scratch buffers, in this order: the mean, the copies of the
# senders' models, and the models that `_apply_default` has to assemble.
_MEAN_BUFFER = 0
_FIRST_COPY_BUFFER = 1


class LiveMixing:
    """The aggregation of one exchange; `messages` has those of all senders, by ID."""

    def __init__(
        self, live: LiveNodes, step: Step, messages: Mapping[int, Message], report: StageReport
    ) -> None:
        self.live = live
        self.runner = live.runner
        self.models = live.runner.models
        self.step = step
        self.messages = messages
        self.report = report
        self.senders = _senders_by_receiver(step.mixing, live.store.clients)
        self._unpacked: dict[int, dict[Any, Any]] = {}
        """The items of the messages besides their models, by sender."""
        self._copies: dict[int, FlatModel] = {}
        """The current receiver's copies of the models, by sender."""

    def run(self) -> None:
        """Give every node its new weights."""
        if self.runner.has_custom_aggregate:
            self._call_all_hooks()
        else:
            self._average()

    def _average(self) -> None:
        """Set each node's weights to the weighted mean of its senders' models."""
        live = self.live
        messages = self.messages
        # With many senders per node, one matrix product is faster than adding their vectors.
        if max(map(len, self.senders.values())) > MAX_ROW_SENDERS:
            ids = np.array(sorted(messages))
            matrix = torch.from_numpy(self.step.mixing.submatrix(live.store.clients, ids))
            models = torch.stack([messages[sender].model.vector for sender in ids.tolist()])
            torch.mm(matrix.to(models, non_blocking=True), models, out=live.weights)
        else:
            for receiver, senders in self.senders.items():
                terms = [(messages[sender].model, weight) for sender, weight in senders]
                live.nodes[receiver].weights.set_to_sum(terms)
        self._restore_unsent_tensors()

    def _restore_unsent_tensors(self) -> None:
        """Give each node its own value of the tensors that none of its senders has sent."""
        messages = self.messages
        tensor_count = len(self.live.layout.names)
        for receiver, senders in self.senders.items():
            if all(len(messages[sender].names) < tensor_count for sender, _ in senders):
                sent = {name for sender, _ in senders for name in messages[sender].names}
                own = messages[receiver].model.entries
                unsent = {name: value for name, value in own.items() if name not in sent}
                self.live.nodes[receiver].weights.write(unsent)

    def _call_all_hooks(self) -> None:
        """Call `aggregate` for each node that receives an update, and record what it reports."""
        live = self.live
        hooks = self.runner.hooks
        calls: list[_HookCall] = []
        with hooks.session():
            seeds = live.seeds("aggregate", self.step)
            for node, seed in zip(live.nodes.values(), seeds, strict=True):
                if updates := self._updates(node):
                    # Comparing models waits for a GPU, so only the first node does it, and only in
                    # the first mini-batch. `batch` is 0 unless nodes mix after every mini-batch.
                    warns_if_unchanged = not calls and self.step._position.batch <= 1
                    calls.append(self._call_hook(node, updates, seed, warns_if_unchanged))
            hooks.check_shared_values("aggregate")  # No hook may change the algorithm object.

        # The losses and logs of all hook calls are copied from the GPU with a single wait.
        fetch_numbers([server._activity for server, _, _ in calls])
        for server, node_id, has_state in calls:
            self.runner.record_server(server, node_id, self.report, has_state)
        # The sum is the faster test, but it can overflow although all weights are finite.
        if not math.isfinite(live.weights.sum()) and not live.weights.isfinite().all():
            raise hooks.not_finite("aggregate", self.step.round)

    def _updates(self, node: Node) -> list[Update]:
        """Return new copies of the updates that reach a node."""
        arrivals = []
        self._copies = {}
        for sender, weight in self.senders[node.id]:
            message = self.messages[sender]
            items = self._delivered_items(sender, node.id) if message.is_update else None
            if items is None:
                continue
            if "model" in items:
                copy = self.live.scratch(_FIRST_COPY_BUFFER + len(self._copies))
                self._copies[sender] = copy
                # `hand_out` fills the buffer, and returns the sent tensors as a state dict.
                state = copy.hand_out(message.model, message.names)
                if frozen_keys := items["model"]:
                    state = self.models.with_frozen(state, frozen_keys)
                items["model"] = state
            arrivals.append(Arrival(sender, weight, items))
        return as_updates(self.runner, arrivals, node.id)

    def _delivered_items(self, sender: int, receiver: int) -> dict[Any, Any] | None:
        """Return a copy of the update's items that reach a receiver, or None if none does.

        The item "model" only names the frozen weights; the other tensors are in `Message.model`.
        """
        packed = self.messages[sender].items
        if packed is None:  # The update has nothing but a model.
            return {"model": {}}
        frozen = self.models.frozen
        if sender not in self._unpacked:
            self._unpacked[sender] = packed.unpack(frozen)
        if RECEIVERS in self._unpacked[sender]:  # `fs.To` addresses items to some receivers.
            part = delivered(self._unpacked[sender], receiver, sender == receiver)
            if part is None:
                return None
            packed = pack(part, "update", frozen)
        items: dict[Any, Any] = packed.copy().unpack(frozen)
        return items

    def _call_hook(
        self, node: Node, updates: list[Update], seed: int, warns_if_unchanged: bool
    ) -> _HookCall:
        """Call a node's `aggregate`, and keep the model and the state that the hook leaves."""
        live = self.live
        runner = self.runner
        server = live.server(node, self.step, "aggregate")
        has_models = any(update.get("model") for update in updates)
        # Mixing weights by sender: the graph's, and those of each call of `super().aggregate()`.
        graph_weights = weights_of(updates)
        applied_weights: list[dict[int, float]] = []

        def default_aggregate(chosen: list[Update]) -> None:
            self._apply_default(node, server, model_updates(chosen))
            applied_weights.append(weights_of(chosen))

        # `super().aggregate()` calls `_aggregate`, and `_moments` is the state of the optimizers
        # that the hook has created in earlier calls.
        moments = node.kept[NODE_OPTIMIZERS]
        vars(server).update(_aggregate=default_aggregate, _moments=moments.value())
        runner.hooks.call_among_many("aggregate", server, seed, updates)

        # Report whether the hook has mixed with other weights than the graph's. Of several
        # exchanges, those without models need not mix at all.
        if has_models or self.step._position.exchanges == 1:
            self.report.has_own_weights |= replaces_weights(runner, graph_weights, applied_weights)

        has_state = live.keep_server_state("aggregate", server)
        live.keep_moments("aggregate", server, moments)

        # The hook has worked on `server.model`, so `node.weights` still holds the old model.
        before = node.weights.vector.clone() if warns_if_unchanged and has_models else None
        if "model" in vars(server):  # This cached property exists only if the hook has used it.
            node.weights.write(live.server_entries(node, "aggregate", server))
        if before is not None and not has_state and self._ignored_its_senders(node, before):
            runner.context.warnings.add(advice.UNCHANGED_SERVER)
        del vars(server)["_aggregate"]  # It forms a reference cycle.
        return server, node.id, has_state

    def _ignored_its_senders(self, node: Node, before: torch.Tensor) -> bool:
        """Return whether a node has kept its model, although it has received other ones."""
        if not node.weights.vector.equal(before):
            return False
        messages = (self.messages[sender] for sender, _ in self.senders[node.id])
        received = (message.model.vector for message in messages if message.is_update)
        return not all(torch.allclose(vector, before) for vector in received)

    def _apply_default(self, node: Node, server: Server, updates: list[Update]) -> None:
        """Load the weighted mean of the updates' models into `server.model`."""
        factory = self.models.factory
        # These are the module's own tensors, unless the hook has changed its structure.
        module_tensors = node.module.entries(server.model)
        own = module_tensors or factory.to_entries(
            self.runner.hooks.server_state_dict("aggregate", server)
        )
        total_weight = sum([float(update.weight) for update in updates])
        terms: list[tuple[FlatModel, float]] = []
        names: set[str] = set()  # the tensors that at least one update contains
        for update in updates:
            model = self._copies.get(update.client_id)
            if model is not None and model.holds(update["model"]):
                names.update(own)  # The update is still the whole copy that `_updates` has made.
            else:  # The model is partial, or the hook has replaced some of its tensors.
                state = self.models.checked(update["model"], 'update["model"]', {})
                sent = factory.to_entries(state)
                names.update(sent)
                model = self.live.scratch(_FIRST_COPY_BUFFER + len(self._copies) + len(terms))
                model.write(own | sent)  # The node's own tensors fill the update's gaps.
            weight = float(update.weight) / total_weight if total_weight else math.nan
            terms.append((model, weight))
        if not names:
            return

        mean = self.live.scratch(_MEAN_BUFFER)
        mean.set_to_sum(terms)
        if module_tensors:
            targets = [module_tensors[name] for name in names]
            copy_all(targets, [mean.entries[name] for name in names])
        else:
            state = factory.to_state({name: mean.entries[name] for name in names})
            server.model.load_state_dict(state, strict=False)


def _senders_by_receiver(mixing: Mixing, receivers: range) -> dict[int, Senders]:
    if mixing.row is not None:  # All receivers share this one row of the mixing matrix.
        senders = list(zip(mixing.row.ids.tolist(), mixing.row.values.tolist(), strict=True))
        return dict.fromkeys(receivers, senders)
    # Converting all rows of the CSR matrix at once is faster than slicing it for each receiver.
    matrix = mixing.matrix
    starts = matrix.indptr[receivers.start : receivers.stop + 1]
    span = slice(starts[0], starts[-1])
    links = list(zip(matrix.indices[span].tolist(), matrix.data[span].tolist(), strict=True))
    offsets = (starts - starts[0]).tolist()
    return {
        receiver: links[offsets[place] : offsets[place + 1]]
        for place, receiver in enumerate(receivers)
    }
