"""Aggregate the models that a worker's gossip nodes have received in one exchange of messages.

A round of gossip may have several exchanges. Between them, the nodes (clients) are "live": their
models stay on the worker's device, each as one flat vector, which is called a `FlatModel`.

By default, `average_messages` gives each node the weighted mean of its senders' models. If the
user's `Algorithm` overrides `aggregate`, `_call_all_hooks` calls that hook once per node instead.
Each node then acts as its own server, and one call has these steps:

1. `_copy_updates` copies the updates that reach the node.
2. `_call_hook` passes them to the hook, which works on `server.model`, an ordinary `nn.Module`.
3. If the hook calls `super().aggregate()`, `_apply_default` loads their mean into that module.
4. `_call_hook` copies the module's tensors back into the node's flat vector, `node.weights`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch

from fedscale.algorithms.runtime import advice
from fedscale.algorithms.runtime.activity import fetch_numbers
from fedscale.algorithms.runtime.addressing import RECEIVERS, delivered
from fedscale.algorithms.runtime.entries import NODE_OPTIMIZERS
from fedscale.algorithms.runtime.parties import Server, Update
from fedscale.algorithms.runtime.values import pack
from fedscale.core.steps.mixing import Mixing
from fedscale.core.steps.step import Step
from fedscale.core.torch_internals import copy_all
from fedscale.engine.algorithm.arrivals import Arrival, MixingWeights, as_updates, model_updates
from fedscale.engine.algorithm.live_averaging import Senders, average_messages
from fedscale.engine.algorithm.live_nodes import LiveNodes
from fedscale.engine.algorithm.node import FlatModel, Message, Node
from fedscale.engine.algorithm.server_hooks import record_server_hook
from fedscale.engine.rows import StageReport

_HookCall = tuple[Server, int, bool]
"""A finished call of `aggregate`: (the node's server, its ID, whether it now holds a state)."""

# To avoid allocating models, this module works in reusable `FlatModel` buffers. `live.scratch(n)`
# returns the buffer with the number n. During a call of `aggregate` with three senders, they hold:
#
#     buffer 0        the mean of the updates, which `_apply_default` computes
#     buffers 1 to 3  the copies of the senders' models, which `_copy_updates` makes for the hook
#     buffers 4 to 6  a spare buffer per update, in which `_apply_default` can rebuild its model
_MEAN_BUFFER = 0
_FIRST_COPY_BUFFER = 1


class LiveMixing:
    """The aggregation of one exchange for all nodes of a worker."""

    def __init__(
        self, live: LiveNodes, step: Step, messages: Mapping[int, Message], report: StageReport
    ) -> None:
        """Prepare the aggregation.

        Args:
            live: the worker's nodes. Their models are the rows of the matrix `live.weights`, and
                `live.nodes[id].weights` is the `FlatModel` of one row.
            step: the plan of this exchange, which has the mixing matrix.
            messages: what each node has sent, by its ID. A message's `model` is always complete,
                but only the tensors listed in its `sent_names` count as sent.
            report: collects the logs and costs for the round's results.
        """
        self.live = live
        self.runner = live.runner
        self.models = live.runner.models
        self.step = step
        self.messages = messages
        self.report = report
        # `live.store.clients` is the range of the IDs of this worker's nodes.
        self.senders = _senders_by_receiver(step.mixing, live.store.clients)
        self._unpacked_items: dict[int, dict[Any, Any]] = {}
        """A cache of each sender's `Message.packed_items`, unpacked into a dict."""
        self._model_copies: dict[int, FlatModel] = {}
        """The copies of the senders' models that the current call of `aggregate` has, by sender."""

    def run(self) -> None:
        """Give every node its new weights."""
        if self.runner.has_custom_aggregate:
            self._call_all_hooks()
        else:
            average_messages(self.live, self.step, self.messages, self.senders)

    def _call_all_hooks(self) -> None:
        """Call `aggregate` for each node that receives an update, and record what it reports."""
        live = self.live
        hooks = self.runner.hooks
        calls: list[_HookCall] = []
        # Nodes may mix after every mini-batch, and `batch` then counts from 1. Otherwise, it is 0.
        is_first_batch = self.step._position.batch <= 1
        with hooks.session():  # The session restores the global random generators at its end.
            seeds = live.seeds("aggregate", self.step)
            for node, seed in zip(live.nodes.values(), seeds, strict=True):
                if updates := self._copy_updates(node):
                    # A hook that leaves the model unchanged gets a warning. The comparison waits
                    # for the GPU, so only the first call in the first mini-batch makes it.
                    warns_if_unchanged = not calls and is_first_batch
                    calls.append(self._call_hook(node, updates, seed, warns_if_unchanged))
            # This raises an error if a hook has changed the algorithm object or a frozen weight.
            hooks.check_shared_values("aggregate")

        # A server's `_activity` has the losses and logged values of its hook call. Those of all
        # calls are copied from the GPU together, and are then added to the report.
        fetch_numbers([server._activity for server, _, _ in calls])
        for server, node_id, has_state in calls:
            record_server_hook(self.runner, server, node_id, self.report, has_state)
        total = live.weights.sum()
        if total.is_cuda and not self.step._position.is_last:
            live.unchecked_total = total  # The next exchange reads it together with its losses.
        else:
            live.check_aggregated(float(total), self.step.round)

    def _copy_updates(self, node: Node) -> list[Update]:
        """Return new copies of the updates that reach a node.

        An update is the dict that a sender's `client_update` has returned, such as
        {"model": state_dict, "steps": 5}. It travels in two parts. The trained tensors of the state
        dict are in `message.model`, and the rest is in `message.packed_items`. This method joins
        them.
        """
        arrivals = []
        self._model_copies = {}
        for sender, weight in self.senders[node.id]:
            message = self.messages[sender]
            if not message.has_trained:
                continue
            items = self._delivered_items(sender, node.id)
            if items is None:  # The sender has addressed its whole update to other nodes.
                continue
            if "model" in items:
                # The hook gets views of a copy of the sender's model, in the next free buffer.
                buffer = self.live.scratch(_FIRST_COPY_BUFFER + len(self._model_copies))
                self._model_copies[sender] = buffer
                state = buffer.load_and_view(message.model, message.sent_names)
                # Every node has the same frozen (never trained) weights, so the message has only
                # their keys, as in {"embed.weight": None}. `with_frozen` adds their tensors.
                frozen_keys = items["model"]
                if frozen_keys:
                    state = self.models.with_frozen(state, frozen_keys)
                items["model"] = state  # The complete state dict replaces the placeholder.
            arrivals.append(Arrival(sender, weight, items))
        # `as_updates` normalizes the weights to a sum of 1, and puts the node's own update first.
        return as_updates(self.runner, arrivals, node.id)

    def _delivered_items(self, sender: int, receiver: int) -> dict[Any, Any] | None:
        """Copy the items of a sender's update that reach a receiver; return None if none do.

        In the result, the item "model" is only a placeholder, which `_copy_updates` replaces. For
        the update {"model": state_dict, "steps": 5}, the result is {"model": {}, "steps": 5}.
        """
        packed = self.messages[sender].packed_items
        if packed is None:  # The update has nothing but a model.
            return {"model": {}}

        # Packed items refer to frozen weights without containing them, so `pack` and `unpack` need
        # these weights. The sender's items are unpacked here only to see whom they are for.
        frozen = self.models.frozen
        if sender not in self._unpacked_items:
            self._unpacked_items[sender] = packed.unpack(frozen)
        all_items = self._unpacked_items[sender]

        # An item may be addressed: `fs.To({3: a, 5: b})` sends `a` only to node 3 and `b` only to
        # node 5. `delivered` then selects this receiver's part, which is packed to be copied below.
        has_addressed_items = RECEIVERS in all_items
        if has_addressed_items:
            selected = delivered(all_items, receiver, is_sender=sender == receiver)
            if selected is None:
                return None
            packed = pack(selected, "update", frozen)  # Error messages would call it "update".

        # The receiver's hook may change the items in place, so it gets its own copy.
        items: dict[Any, Any] = packed.copy().unpack(frozen)
        return items

    def _call_hook(
        self, node: Node, updates: list[Update], seed: int, warns_if_unchanged: bool
    ) -> _HookCall:
        """Call a node's `aggregate`, and keep the model and the state that the hook leaves.

        The hook is called as `aggregate(server, updates)`, with a temporary `server` object that
        represents the node. Whatever the hook changes in it is then copied back into the node.
        """
        live = self.live
        runner = self.runner
        # When the hook first reads `server.model`, it gets the node's reusable `nn.Module`, loaded
        # with a copy of `node.weights`. The hook therefore never changes `node.weights` itself.
        server = live.server(node, self.step, "aggregate")

        # The hook may change the updates in place, so these facts are noted before it runs.
        has_models = any(update.get("model") for update in updates)
        mixing_weights = MixingWeights(updates)

        # This function runs whenever the hook calls `super().aggregate(server, chosen)`.
        def default_aggregate(chosen: list[Update]) -> None:
            # `model_updates` keeps the updates that have a "model", and sorts them by sender.
            self._apply_default(node, server, model_updates(chosen))
            mixing_weights.record_default_aggregation(chosen)

        # A hook may create optimizers, whose state the node keeps between calls.
        kept_optimizer_states = node.kept[NODE_OPTIMIZERS]

        # Give the server that function and that state, and call the hook. A server forbids ordinary
        # assignments to these attributes, so they are set through `vars`.
        vars(server).update(
            _aggregate=default_aggregate, _optimizer_states=kept_optimizer_states.value()
        )
        runner.hooks.call_in_session("aggregate", server, seed, updates)

        # The run's results include the graph's mixing rate, which is meaningless if a hook mixes
        # with weights of its own. `were_replaced` detects that. The test is skipped for an
        # exchange without models, provided that the round has other exchanges in which to mix.
        is_only_exchange = self.step._position.exchanges == 1
        if has_models or is_only_exchange:
            self.report.has_own_weights |= mixing_weights.were_replaced(runner)

        # Copy `server.state` and the optimizers' new state back into the node. `has_state` is true
        # if the hook has used a state and left it non-empty.
        has_state = live.keep_server_state("aggregate", server)
        live.keep_optimizer_states("aggregate", server, kept_optimizer_states)

        # Copy `server.model` back into the node. The old weights are saved only if the warning
        # below needs them.
        may_warn = warns_if_unchanged and has_models
        old_weights = node.weights.vector.clone() if may_warn else None
        has_used_model = "model" in vars(server)  # A cached property is there only once it is read.
        if has_used_model:
            # `server_entries` checks the module and returns its tensors by name.
            node.weights.write(live.server_entries(node, "aggregate", server))

        # Warn if the hook has stored its result neither in the state nor in the model.
        if (
            old_weights is not None
            and not has_state
            and self._ignored_its_senders(node, old_weights)
        ):
            runner.context.warnings.add(advice.UNCHANGED_SERVER)
        del vars(server)["_aggregate"]  # It refers to `server`, and so forms a reference cycle.
        return server, node.id, has_state

    def _ignored_its_senders(self, node: Node, before: torch.Tensor) -> bool:
        """Return whether a node's model is still `before`, although it has received other ones."""
        if not node.weights.vector.equal(before):
            return False
        messages = (self.messages[sender] for sender, _ in self.senders[node.id])
        received = (message.model.vector for message in messages if message.has_trained)
        return not all(torch.allclose(vector, before) for vector in received)

    def _apply_default(self, node: Node, server: Server, updates: list[Update]) -> None:
        """Load the weighted mean of the updates' models into `server.model`.

        An update may be partial, which means that it lacks some of the model's tensors. The node's
        own tensors then fill its gaps, and a tensor that no update contains stays as it is.
        """
        # This method works with the tensor names of a flat model, which may differ from the keys of
        # a state dict, such as "head.weight" for "fc.weight". `factory.to_entries` renames a state
        # dict's tensors to the former, and `factory.to_state` renames them back.
        factory = self.models.factory

        # 1. Get the node's own tensors, which are those of `server.model`. If that is still the
        # node's reusable module, `entries` returns them directly. It returns None if the hook has
        # replaced the module or changed its structure, which requires the slower state dict.
        module_tensors = node.module.entries(server.model)
        if module_tensors:
            own_tensors = module_tensors
        else:
            own_weights = self.runner.codec.server_state_dict("aggregate", server)
            own_tensors = factory.to_entries(own_weights)

        # 2. Turn each update into a term of the mean: a whole flat model and its normalized weight.
        total_weight = sum([float(update.weight) for update in updates])
        terms: list[tuple[FlatModel, float]] = []
        sent_names: set[str] = set()  # the tensors that at least one update contains
        for update in updates:
            # `_copy_updates` has built the update's state dict from views of this buffer.
            buffer = self._model_copies.get(update.client_id)
            if buffer is not None and buffer.is_viewed_by(update["model"]):
                model = buffer
                sent_names.update(own_tensors)  # The update contains every tensor.
            else:
                # The update is partial, or the hook has replaced some of its tensors, so the model
                # is rebuilt in a spare buffer. `checked` rejects unknown keys and wrong shapes. Its
                # argument `like` lists the tensors that may have a new shape, and here none may.
                sent_weights = self.models.checked(update["model"], 'update["model"]', like={})
                sent_tensors = factory.to_entries(sent_weights)
                sent_names.update(sent_tensors)
                first_spare_buffer = _FIRST_COPY_BUFFER + len(self._model_copies)
                model = self.live.scratch(first_spare_buffer + len(terms))
                model.write(own_tensors | sent_tensors)
            # If the hook has made the weights sum to 0, the mean is undefined and becomes NaN.
            # `_call_all_hooks` raises an error if such values end up in the node's weights.
            weight = float(update.weight) / total_weight if total_weight else math.nan
            terms.append((model, weight))
        if not sent_names:
            return

        # 3. Compute the mean, and load the sent tensors from it into `server.model`.
        mean = self.live.scratch(_MEAN_BUFFER)
        mean.set_to_sum(terms)
        if module_tensors:  # These share the module's memory, so copying into them changes it.
            targets = [module_tensors[name] for name in sent_names]
            copy_all(targets, [mean.entries[name] for name in sent_names])
        else:
            mean_state = factory.to_state({name: mean.entries[name] for name in sent_names})
            server.model.load_state_dict(mean_state, strict=False)


def _senders_by_receiver(mixing: Mixing, receivers: range) -> dict[int, Senders]:
    """Return the non-zero entries of each receiver's row of the mixing matrix."""
    if mixing.row is not None:  # All receivers share this one row of the mixing matrix.
        senders = list(zip(mixing.row.ids.tolist(), mixing.row.values.tolist(), strict=True))
        return dict.fromkeys(receivers, senders)
    # Converting all rows of the CSR matrix at once is faster than slicing it for each receiver.
    # For example, receivers with the `indptr` values [5, 7, 10] occupy the span 5:10 of the CSR
    # arrays. Their offsets are [0, 2, 5], so they get `links[0:2]` and `links[2:5]`.
    matrix = mixing.matrix
    starts = matrix.indptr[receivers.start : receivers.stop + 1]
    span = slice(starts[0], starts[-1])
    links = list(zip(matrix.indices[span].tolist(), matrix.data[span].tolist(), strict=True))
    offsets = (starts - starts[0]).tolist()
    return {
        receiver: links[offsets[place] : offsets[place + 1]]
        for place, receiver in enumerate(receivers)
    }
