"""Keep a worker's gossip nodes on its device for a round, and store them when the round ends.

Gossip has no central server, so each client aggregates its neighbours' messages itself. Such a
client is called a node. The hooks of the user's `Algorithm` see it as a `Client` when it trains,
and as a `Server` when it aggregates.

A round may consist of many exchanges, in each of which the nodes train, send and aggregate once.
Between rounds, the nodes are in the worker's client store, which evaluation and checkpoints read.
During a round they are "live". `LiveNodes` holds them, and the engine uses it in this order:

1. `load` moves the nodes from the store to the device.
2. Each exchange has three stages:
   - Training: `client` builds the argument of a node's hook `client_update`. After the engine has
     called that hook, `keep_state` and `keep_optimizer_states` keep what it has changed.
   - Sending: `send` encodes messages for other workers, and `messages` decodes theirs.
   - Aggregation: `server` builds the argument of a node's hook `aggregate`. After that hook, the
     `keep_*` methods keep the node's state, and `server_entries` returns its new weights.
3. `save` writes the nodes back to the store.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from functools import partial

import numpy as np
import torch

from fedscale.algorithms.runtime import advice
from fedscale.algorithms.runtime.entries import (
    CLIENT,
    LOGS,
    MASK,
    NODE_OPTIMIZERS,
    OPTIMIZERS,
    SERVER,
)
from fedscale.algorithms.runtime.hook_errors import not_finite_error
from fedscale.algorithms.runtime.parties import Client, Party, Server
from fedscale.algorithms.runtime.reuse import ReusedModule
from fedscale.algorithms.runtime.values import EMPTY, KeptValue, encode_packed, is_empty, pack
from fedscale.core.steps.step import Step
from fedscale.engine import blocks, devices
from fedscale.engine.algorithm.live_batching import NodeGroup
from fedscale.engine.algorithm.node import FlatLayout, FlatModel, Message, Node
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.algorithm.server_hooks import record_server_hook
from fedscale.engine.device_store import DeviceStore
from fedscale.engine.rows import StageReport
from fedscale.store.checkpoints.state import Block, as_rows

MEMORY_BUDGET = 2**31
"""The bytes that a worker's live nodes may take; on a GPU, this scales with its memory."""
MODEL_COPIES = 4
"""Each node needs memory for its weights, its message, its module and that module's gradients."""
SEEDED_EXCHANGES = 64
"""The seeds of this many exchanges are computed together."""
KEPT_VALUES = (CLIENT, SERVER, OPTIMIZERS, NODE_OPTIMIZERS)
"""The entries of the client store that a node keeps besides its model.

In this order, they hold `client.state`, `server.state`, the state of the optimizers of the hook
`client_update`, and that of the optimizers of the hook `aggregate`.
"""

_MessageFields = tuple[tuple[str, ...], np.ndarray | None, bool]
"""The three fields of a message besides its model.

1. The names of the model's tensors that the message includes.
2. The items of the sender's update besides "model", encoded as bytes, or None if it has none.
3. Whether the sender has trained in this exchange.
"""
Parcel = tuple[np.ndarray, dict[int, _MessageFields]]
"""The messages from one worker to another.

The matrix has each sender's flattened model as one row. The dict maps each sender's ID to the other
fields of its message, and has the same order as the rows.
"""


class LiveNodes:
    """The nodes of one worker.

    Attributes:
        nodes: the nodes by ID during a round, and empty between rounds.
        weights: a matrix with each node's flattened weights as one row.
        outbox: a matrix of the same shape with the model that each node sends.
        groups: the nodes that train together on the batched loop in this round.
        layout: says where each of the model's tensors lies in such a row.
        max_value_bytes: the largest size at which one of a node's `KEPT_VALUES` stays on the
            device. A larger value is encoded as bytes in main memory after every call of a hook.
    """

    weights: torch.Tensor
    outbox: torch.Tensor

    def __init__(self, runner: AlgorithmRunner, store: DeviceStore, max_value_bytes: int) -> None:
        self.runner = runner
        self.store = store
        self.max_value_bytes = max_value_bytes
        self.layout = FlatLayout(runner.models)
        self.nodes: dict[int, Node] = {}
        self.groups: list[NodeGroup] | None = None  # The round's first exchange forms them.
        self.unchecked_total: torch.Tensor | None = None
        """The sum of the weights that `aggregate` has left on a GPU, until the host reads it."""
        self._session = ExitStack()  # `load` may open a context in it, which `release` closes.
        self._seeds: dict[tuple[str, int], list[int]] = {}  # the cache of the method `seeds`
        self._scratch: list[FlatModel] = []  # the buffers of the method `scratch`
        # Every call of a hook is promised a new `nn.Module`, but building one is slow. Each node's
        # `ReusedModule` therefore hands out the same module again, with the call's weights copied
        # into it. It builds a new one only if a hook has changed more than the weights.
        # `environment.fixed` names the parameters that the hook `initialize` has frozen.
        self._modules = {
            node_id: ReusedModule(runner.models, runner.environment.fixed)
            for node_id in store.clients
        }

    @classmethod
    def if_possible(cls, runner: AlgorithmRunner, store: DeviceStore) -> LiveNodes | None:
        """Return a worker's nodes, or None if their model is too large or is not sent as it is."""
        context = runner.context
        initial = runner.models.initial  # These are a client's initial tensors, as arrays by name.
        # `sent_entries` selects the names of the tensors that clients send. It requires a `Step`,
        # the plan of an exchange. A placeholder with a single client is enough for that.
        placeholder_step = Step(round=1, weights=[1.0])
        sent_names = context.sent_entries(placeholder_step, initial)
        # A client must have no tensors besides those of its module, and must send all of them.
        is_sent_whole = set(runner.models.names) == set(initial) == set(sent_names)
        is_float32 = all(array.dtype == np.float32 for array in initial.values())

        budget_bytes = int(MEMORY_BUDGET * devices.memory_scale(context.device))
        model_bytes = sum(array.nbytes for array in initial.values())
        # What the models leave of a node's share of the budget is divided among its kept values.
        spare_bytes = budget_bytes // len(store.clients) - MODEL_COPIES * model_bytes
        if is_sent_whole and is_float32 and spare_bytes >= 0:
            return cls(runner, store, max_value_bytes=spare_bytes // len(KEPT_VALUES))
        return None

    def load(self) -> None:
        """Read the nodes from the store."""
        ids = self.runner.context.ids
        # Hooks run inside `with hooks.session():`, which observes them and finally restores the
        # global random generators. Opening a session costs as much as a small training step, but
        # opening one inside another is free. If this worker has all nodes, no other worker runs
        # hooks during the round, so an outer session can stay open until `release`.
        has_all_nodes = len(ids) == self.runner.run.data.clients
        if has_all_nodes:
            self._session.enter_context(self.runner.hooks.session())
        # The block maps the name of each stored entry to an array with one row per node.
        block = self.store.load(ids, copy=False)
        self.weights = self.layout.matrix(block, len(ids))
        self.outbox = torch.zeros_like(self.weights)  # An idle node's row must be finite too.
        for place, node_id in enumerate(ids.tolist()):
            self.nodes[node_id] = self._load_node(block, place, node_id)

    def _load_node(self, block: Block, place: int, node_id: int) -> Node:
        """Return the node that has the row `place` in `block`, `weights` and `outbox`."""
        layout = self.layout
        models = self.runner.models

        def row_of(name: str) -> np.ndarray:
            # A missing entry is read as `EMPTY`, which encodes the absence of a value. If an entry
            # has only a single row, all nodes share it.
            rows = block.get(name, EMPTY)
            row: np.ndarray = rows[place if len(rows) > 1 else 0]
            return row

        # The store holds a value such as `client.state` encoded as a row of bytes. A `KeptValue`
        # holds one such value during the round. Its method `value` returns the current value, and
        # its method `keep` replaces it. At first it has only the row, which it decodes on demand.
        # That requires the frozen weights, because the row refers to them instead of copying them.
        kept = {}
        for name in KEPT_VALUES:
            row = row_of(name)
            kept[name] = KeptValue(EMPTY if is_empty(row) else row, models.frozen, models.device)
        # A node that does not train sends the same tensors as in its last message. The entry `MASK`
        # records them with one number per model tensor, which is 1 if that message included it.
        flags = zip(layout.names, row_of(MASK).tolist(), strict=True)
        sent_names = tuple(name for name, is_sent in flags if is_sent)
        module = self._modules[node_id]
        # The module caches its optimizers' parameter groups, with the last round's learning rates.
        module.parameter_groups.clear()
        # A `FlatModel` wraps one row of a matrix without copying it, and has views of its tensors.
        return Node(
            id=node_id,
            weights=FlatModel(layout, self.weights[place]),
            message=Message(FlatModel(layout, self.outbox[place]), sent_names),
            module=module,
            kept=kept,
        )

    def save(self) -> None:
        """Write all that the round has changed to the store."""
        # `layout.entries` splits the matrix into the model's named tensors, with one row per node.
        block = blocks.storable(self.layout.entries(self.weights))
        masks = []
        for node in self.nodes.values():
            sent_names = set(node.message.sent_names)
            masks.append([name in sent_names for name in self.layout.names])
        block[MASK] = np.array(masks, np.float32)
        self.store.write(as_rows(block, self.runner.context.ids))

        # The other entries, including the values that hooks have logged, are written only for the
        # nodes that have changed them. `blocks.stack` pads the encoded rows to the same length.
        rows = self._encoded_values()
        for name in (*KEPT_VALUES, LOGS):
            if owners := [node_id for node_id in self.nodes if (name, node_id) in rows]:
                stacked = blocks.stack([rows[name, node_id] for node_id in owners])
                self.store.write({name: (np.array(owners), stacked)})
        self.release()

    def _encoded_values(self) -> dict[tuple[str, int], np.ndarray]:
        """Return the nodes' changed state and logs as rows, by entry name and node ID."""
        nodes = self.nodes.values()
        # First collect the values that still have to be encoded. They are "packed": they have been
        # checked and their tensors listed, but those tensors are still on the device. A `KeptValue`
        # has such a value in `packed` if it was replaced in this round by a small value.
        packed = {
            (name, node.id): kept.packed
            for node in nodes
            for name, kept in node.kept.items()
            if kept.packed is not None
        }
        for node in nodes:
            if node.logs:
                # The other arguments are the value's name in errors, and its frozen weights (none).
                packed[LOGS, node.id] = pack(node.logs, "the log", {})
        # One call encodes all values that cannot stay on a GPU, which needs only few transfers.
        held = {key: self.store.hold(*key, value) for key, value in packed.items()}
        rows = {key: reference for key, reference in held.items() if reference is not None}
        unheld = {key: value for key, value in packed.items() if key not in rows}
        rows |= zip(unheld, encode_packed(list(unheld.values())), strict=True)

        # If the new value was larger than `max_value_bytes`, the `KeptValue` has already encoded it
        # as its `row`, and has set `has_new_row`. All remaining values are unchanged.
        for node in nodes:
            for name, kept in node.kept.items():
                if kept.has_new_row:
                    rows[name, node.id] = kept.row
        return rows

    def release(self) -> None:
        """End the round, also after an error."""
        self._session.close()
        self.nodes = {}
        self.groups = None
        self.unchecked_total = None
        self._seeds = {}
        self._scratch = []
        self.weights = self.outbox = torch.empty(0)

    def check_aggregated(self, total: float, round: int) -> None:
        """Raise an error unless the weights, whose sum is `total`, are finite after `aggregate`."""
        # A sum that is not finite may be an overflow, so the weights are then tested one by one.
        if not math.isfinite(total) and not self.weights.isfinite().all():
            raise not_finite_error(self.runner.algorithm, "aggregate", round)

    def seeds(self, hook: str, step: Step) -> list[int]:
        """Return the seed of each node's call of a hook in this exchange."""
        # The seeds of several exchanges are computed in advance, because doing so between training
        # steps is several times slower.
        current_exchange = step.wave  # This is the index of the exchange within its round, from 0.
        if (hook, current_exchange) not in self._seeds:
            # The algorithm asks for a number of exchanges, which normally run once per round. If
            # the nodes mix after every mini-batch, they are repeated `batches_per_round` times.
            # That attribute is 0 otherwise.
            exchanges = step._position.exchanges
            repetitions = max(1, self.runner.environment.batches_per_round)
            exchanges_per_round = exchanges * repetitions
            stop = min(exchanges_per_round, current_exchange + SEEDED_EXCHANGES)
            for index in range(current_exchange, stop):
                # `seed_round` combines the round and the index into one number for each exchange.
                seed_round = step.replace(wave=index).seed_round
                node_seeds = self.runner.hooks.seeds_for(hook, seed_round, self.store.clients)
                self._seeds[hook, index] = node_seeds
        return self._seeds.pop((hook, current_exchange))

    def scratch(self, place: int) -> FlatModel:
        """Return the model-sized buffer number `place`, which the next hook call may overwrite."""
        while len(self._scratch) <= place:
            self._scratch.append(FlatModel(self.layout, torch.empty_like(self.weights[0])))
        return self._scratch[place]

    def client(self, node: Node, step: Step, hook: str) -> Client:
        """Return the `Client` that a hook receives for this node."""
        state = node.kept[CLIENT]
        # A client builds its model only if the hook reads it, so it gets a function.
        get_weights = node.weights.state_dict.copy
        client = Client(
            self.runner.environment, step, node.id, hook, state=state.row, weights=get_weights
        )
        # `state.row` may be outdated, so `client.state` takes its value from the `KeptValue`. A
        # party refuses to have attributes set, so the assignment goes through `vars`.
        vars(client)["_live_state"] = state
        return client

    def server(self, node: Node, step: Step, hook: str) -> Server:
        """Return the `Server` that a hook receives for this node. It is built like a `client`."""
        state = node.kept[SERVER]
        get_weights = node.weights.state_dict.copy
        server = Server(self.runner.environment, step, state=state.row, weights=get_weights)
        vars(server).update(_live_state=state, _reused_module=node.module)
        vars(server)["_create_client"] = partial(self.client, node, step, hook)
        return server

    def keep_state(self, hook: str, party: Party) -> bool:
        """Keep the `state` of a party, which is a client or a server, after a hook has ended.

        Return whether the hook has used the state and left it non-empty.
        """
        # A party's `state`, `model` and `client` are cached properties. Each of them is therefore
        # in `vars(party)` only if the hook has used it.
        has_used_state = "state" in vars(party)
        if not has_used_state:
            return False
        assert party._live_state is not None
        party._live_state.keep(self.runner.codec.pack_state(hook, party), self.max_value_bytes)
        return bool(party.state)

    def keep_server_state(self, hook: str, server: Server) -> bool:
        """Call `keep_state` for a server and for its client; return whether either has a state."""
        has_state = self.keep_state(hook, server)
        has_used_client = "client" in vars(server)
        if has_used_client:
            has_state |= self.keep_state(hook, server.client)
        return has_state

    def keep_optimizer_states(self, hook: str, party: Party, kept: KeptValue) -> None:
        """Store the state of a party's optimizers, such as their momentum, in `kept` if needed."""
        # `party._step` is the plan of the current exchange, whose flag `remember` says that the
        # next exchange continues with the optimizers' state. With the setting `optimizer.carry`,
        # the user asks to keep that state between rounds too.
        is_needed = party._step.remember or self.runner.run.optimizer.carry
        if not is_needed:
            return
        states = party._updated_optimizer_states()
        if states:
            packed = self.runner.codec.pack(hook, states, "optimizer")
            kept.keep(packed, self.max_value_bytes)

    def server_entries(self, node: Node, hook: str, server: Server) -> Mapping[str, torch.Tensor]:
        """Return the checked tensors of `server.model` after a hook, under the engine's names.

        These are the names in `layout.names`, which may differ from the keys of the state dict.
        """
        # Usually, `server.model` is still the node's reused module, and the hook has changed only
        # its weights. `entries` then returns these weights, and otherwise None.
        if entries := node.module.entries(server.model, has_call_ended=True):
            return entries
        # The hook may have replaced the module or changed its structure. `server_state_dict`
        # validates it, and `to_entries` converts the state dict's keys to the engine's names.
        state = self.runner.codec.server_state_dict(hook, server)
        return self.runner.models.factory.to_entries(state)

    def select(self, step: Step, id: int, candidates: list[int], report: StageReport) -> np.ndarray:
        """Return the neighbours that a node's `select` chooses."""
        node = self.nodes[id]
        hooks = self.runner.hooks
        server = self.server(node, step, "select")
        chosen = hooks.call_select(server, id, candidates)
        has_used_model = "model" in vars(server)
        if has_used_model:  # `select` may read the model, but must not change it.
            after = self.scratch(0)
            after.write(self.server_entries(node, "select", server))
            if not after.vector.equal(node.weights.vector):
                raise hooks.error("select", advice.CHANGED_IN_SELECT)
        has_state = self.keep_server_state("select", server)
        # This adds the hook's logs and costs to `report`.
        record_server_hook(self.runner, server, id, report, has_state)
        return chosen

    def send(self, ids: np.ndarray) -> Parcel:
        """Encode the messages of the nodes `ids` for another worker."""
        messages = {sender: self.nodes[sender].message for sender in ids.tolist()}
        models = torch.stack([message.model.vector for message in messages.values()])
        items = {
            sender: message.packed_items
            for sender, message in messages.items()
            if message.packed_items is not None
        }
        encoded = dict(zip(items, encode_packed(list(items.values())), strict=True))
        fields = {
            sender: (message.sent_names, encoded.get(sender), message.has_trained)
            for sender, message in messages.items()
        }
        return models.cpu().numpy(), fields

    def messages(self, parcels: Iterable[Parcel]) -> dict[int, Message]:
        """Return the messages of this worker's nodes and those in `parcels`, by sender."""
        codec = self.runner.codec
        layout = self.layout
        messages = {sender: node.message for sender, node in self.nodes.items()}
        for models, fields in parcels:
            vectors = torch.tensor(models).to(layout.models.device, non_blocking=True)
            for vector, sender in zip(vectors, fields, strict=True):
                names, encoded, has_trained = fields[sender]
                # The code that copies a message for a hook recognizes a whole model quickly by the
                # test `names is layout.names`. A tuple from another worker is equal but not
                # identical, so it is replaced by this worker's own tuple.
                if names == layout.names:
                    names = layout.names
                items = None
                if encoded is not None:
                    # The messages of this worker's own nodes hold their items in packed form, with
                    # the tensors on the device. Received bytes are converted to the same form. The
                    # two strings name the hook and the value in errors.
                    items = codec.pack("aggregate", codec.decode(encoded), "")
                messages[sender] = Message(FlatModel(layout, vector), names, items, has_trained)
        return messages
