"""Keep a worker's gossip nodes on its device for a round, and store them when the round ends.

Weights, state and optimizer state are read from the client store before the first exchange and
written back after the last one, so evaluation, checkpoints and recovery do not know of live nodes.

A round consists of several exchanges of messages here, and `step.wave` is the index of the current
one. A node is a client together with its own server, and either of them is a party. In the store, a
node has its model's tensors and these encoded entries: CLIENT and SERVER (the parties' `state`),
OPTIMIZERS and NODE_OPTIMIZERS (the optimizer state, or moments, of `client_update` and of
`aggregate`), LOGS, and MASK, which marks the tensors that it sent last.

Between `load` and `save`, the engine gets the arguments of each hook from `client` and `server`,
and passes them to the `keep_*` methods afterwards. `send` and `messages` carry messages between
workers.

A party's `state`, `model` and `client` are cached properties, so `vars(party)` shows which of them
a hook has used. A party refuses other assignments, so its private attributes are set through `vars`
too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from functools import partial

import numpy as np
import torch

from fedscale.algorithms._runtime import advice
from fedscale.algorithms._runtime.entries import (
    CLIENT,
    LOGS,
    MASK,
    NODE_OPTIMIZERS,
    OPTIMIZERS,
    SERVER,
)
from fedscale.algorithms._runtime.parties import Client, Party, Server
from fedscale.algorithms._runtime.reuse import ReusedModule
from fedscale.algorithms._runtime.values import EMPTY, KeptValue, encode_packed, is_empty, pack
from fedscale.engine import blocks, devices
from fedscale.engine._algorithms.node import FlatLayout, FlatModel, Message, Node
from fedscale.engine._algorithms.runner import AlgorithmRunner
from fedscale.engine.rows import StageReport
from fedscale.records.state import Block, ClientStore, as_rows
from fedscale.steps.step import Step

MEMORY_BUDGET = 2**31
"""The bytes that a worker's live nodes may take; on a GPU, this scales with its memory."""
MODEL_COPIES = 4
"""A node's weights, its message, its module and that module's gradients."""
SEEDED_EXCHANGES = 64
"""The seeds of this many exchanges are computed together."""
KEPT_VALUES = (CLIENT, SERVER, OPTIMIZERS, NODE_OPTIMIZERS)
"""The entries of the client store that a node keeps besides its model."""

Parcel = tuple[np.ndarray, dict[int, tuple[tuple[str, ...], np.ndarray | None, bool]]]
"""Messages between workers: their models as rows, and by sender, the `names`, the encoded `items`
and `is_update` of its `Message`."""


class LiveNodes:
    """The nodes of one worker.

    Attributes:
        nodes: the nodes by ID during a round, and empty between rounds.
        weights, outbox: their weights, and the models of their messages, as the rows of a matrix.
        max_value_bytes: a node's state that is larger is encoded in main memory after every call.
    """

    weights: torch.Tensor
    outbox: torch.Tensor

    def __init__(self, runner: AlgorithmRunner, store: ClientStore, max_value_bytes: int) -> None:
        self.runner = runner
        self.store = store
        self.max_value_bytes = max_value_bytes
        self.layout = FlatLayout(runner.models)
        self.nodes: dict[int, Node] = {}
        self._session = ExitStack()
        self._seeds: dict[tuple[str, int], list[int]] = {}
        self._scratch: list[FlatModel] = []
        self._modules = {
            node_id: ReusedModule(runner.models, runner.setting.fixed) for node_id in store.clients
        }

    @classmethod
    def if_possible(cls, runner: AlgorithmRunner, store: ClientStore) -> LiveNodes | None:
        """Return a worker's nodes, or None if their model is too large or is not sent as it is."""
        context = runner.context
        initial = runner.models.initial
        # A placeholder for the first round's plan reveals which tensors clients send.
        sent = context.sent_entries(Step(round=1, weights=[1.0]), initial)
        # The module's tensors must be all of a client's tensors, and all must be sent.
        is_sent_whole = set(runner.models.names) == set(initial) == set(sent)
        is_float32 = all(array.dtype == np.float32 for array in initial.values())

        budget = int(MEMORY_BUDGET * devices.memory_scale(context.device))
        model_bytes = sum(array.nbytes for array in initial.values())
        spare_bytes = budget // len(store.clients) - MODEL_COPIES * model_bytes
        if is_sent_whole and is_float32 and spare_bytes >= 0:
            return cls(runner, store, max_value_bytes=spare_bytes // len(KEPT_VALUES))
        return None

    def load(self) -> None:
        """Read the nodes from the store."""
        ids = self.runner.context.ids
        # A session restores the global random generators once at its end, not after every hook.
        # Starting one costs as much as a small step, so a worker that has all nodes, and need not
        # take turns with others, has one for the whole round.
        if len(ids) == self.runner.run.data.clients:
            self._session.enter_context(self.runner.hooks.session())
        block = self.store.read(ids, copy=False)
        self.weights = self.layout.matrix(block, len(ids))
        self.outbox = torch.zeros_like(self.weights)  # An idle node's row must be finite too.
        for place, node_id in enumerate(ids.tolist()):
            self.nodes[node_id] = self._load_node(block, place, node_id)

    def _load_node(self, block: Block, place: int, node_id: int) -> Node:
        layout = self.layout
        models = self.runner.models

        def row_of(name: str) -> np.ndarray:
            # `EMPTY` is the encoding of no value. A single row belongs to all nodes.
            rows = block.get(name, EMPTY)
            row: np.ndarray = rows[place if len(rows) > 1 else 0]
            return row

        kept = {}
        for name in KEPT_VALUES:
            row = row_of(name)
            kept[name] = KeptValue(EMPTY if is_empty(row) else row, models.frozen, models.device)
        flags = zip(layout.names, row_of(MASK).tolist(), strict=True)
        sent_names = tuple(name for name, is_sent in flags if is_sent)
        module = self._modules[node_id]
        module.parameter_groups.clear()  # This cache has the last round's learning rates.
        return Node(
            id=node_id,
            weights=FlatModel(layout, self.weights[place]),
            message=Message(FlatModel(layout, self.outbox[place]), sent_names),
            module=module,
            kept=kept,
        )

    def save(self) -> None:
        """Write all that the round has changed to the store."""
        block = self.layout.block(self.weights.cpu().numpy())
        masks = []
        for node in self.nodes.values():
            sent_names = set(node.message.names)
            masks.append([name in sent_names for name in self.layout.names])
        block[MASK] = np.array(masks, np.float32)
        self.store.write(as_rows(block, self.runner.context.ids))

        rows = self._encoded_values()
        for name in (*KEPT_VALUES, LOGS):
            if owners := [node_id for node_id in self.nodes if (name, node_id) in rows]:
                stacked = blocks.stack([rows[name, node_id] for node_id in owners])
                self.store.write({name: (np.array(owners), stacked)})
        self.release()

    def _encoded_values(self) -> dict[tuple[str, int], np.ndarray]:
        """Return the nodes' changed state and logs as rows, by entry name and node ID."""
        nodes = self.nodes.values()
        # A changed value is either `packed`, with its tensors still on the device, or was too large
        # and is already encoded as a `row` of bytes.
        packed = {
            (name, node.id): kept.packed
            for node in nodes
            for name, kept in node.kept.items()
            if kept.packed is not None
        }
        for node in nodes:
            if node.logs:
                packed[LOGS, node.id] = pack(node.logs, "the log", {})
        # One call encodes all values, which keeps the number of transfers from a GPU small.
        rows = dict(zip(packed, encode_packed(list(packed.values())), strict=True))
        for node in nodes:
            for name, kept in node.kept.items():
                if kept.is_encoded:
                    rows[name, node.id] = kept.row
        return rows

    def release(self) -> None:
        """End the round, also after an error."""
        self._session.close()
        self.nodes = {}
        self._seeds = {}
        self._scratch = []
        self.weights = self.outbox = torch.empty(0)

    def seeds(self, hook: str, step: Step) -> list[int]:
        """Return the seed of each node's call of a hook in this exchange."""
        if (hook, step.wave) not in self._seeds:
            # The seeds of the next exchanges are computed in advance, because doing so between
            # two steps of training takes several times as long.
            # If nodes mix after every mini-batch, `exchanges` counts per batch, else per round.
            wave_count = step._position.exchanges * max(1, self.runner.setting.batches_per_round)
            for wave in range(step.wave, min(wave_count, step.wave + SEEDED_EXCHANGES)):
                round = step.replace(wave=wave).seed_round  # a distinct number for each exchange
                self._seeds[hook, wave] = self.runner.hooks.seeds(hook, round, self.store.clients)
        return self._seeds.pop((hook, step.wave))

    def scratch(self, place: int) -> FlatModel:
        """Return the model-sized buffer number `place`, which the next hook call may overwrite."""
        while len(self._scratch) <= place:
            self._scratch.append(FlatModel(self.layout, torch.empty_like(self.weights[0])))
        return self._scratch[place]

    def client(self, node: Node, step: Step, hook: str) -> Client:
        """Return the client of a node, with its live state."""
        kept = node.kept[CLIENT]
        get_weights = node.weights.views.copy  # It returns a state dict of views of the weights.
        client = Client(self.runner.setting, step, node.id, hook, kept.row, get_weights)
        vars(client)["_kept"] = kept  # `client.state` is read from it.
        return client

    def server(self, node: Node, step: Step, hook: str) -> Server:
        """Return the server of a node, with its live state and module."""
        kept = node.kept[SERVER]
        get_weights = node.weights.views.copy
        server = Server(self.runner.setting, step, kept.row, get_weights)
        vars(server).update(_kept=kept, _module=node.module)
        # `server.client` calls this function when a hook first reads it.
        vars(server)["_node"] = partial(self.client, node, step, hook)
        return server

    def keep_state(self, hook: str, party: Party) -> bool:
        """Keep a party's `state` after a hook; return whether the hook has used and filled it."""
        if "state" not in vars(party):
            return False
        assert party._kept is not None
        party._kept.keep(self.runner.hooks.packed_state(hook, party), self.max_value_bytes)
        return bool(party.state)

    def keep_server_state(self, hook: str, server: Server) -> bool:
        """Call `keep_state` for a server and for its client; return whether either has a state."""
        has_state = self.keep_state(hook, server)
        if "client" in vars(server):
            has_state |= self.keep_state(hook, server.client)
        return has_state

    def keep_moments(self, hook: str, party: Party, kept: KeptValue) -> None:
        """Keep the state of a party's optimizers, if it lasts beyond this exchange."""
        # With the plan's flag `remember` or the user's setting `carry`, a later step continues with
        # the same optimizer state.
        is_needed = party._step.remember or self.runner.run.optimizer.carry
        if is_needed and (moments := party._new_moments()):
            packed = self.runner.hooks.pack(hook, moments, "optimizer")
            kept.keep(packed, self.max_value_bytes)

    def server_entries(self, node: Node, hook: str, server: Server) -> Mapping[str, torch.Tensor]:
        """Return the checked tensors of `server.model` after a hook, under the engine's names."""
        # If the hook has left the structure of the node's module unchanged, it needs no check.
        if entries := node.module.entries(server.model, is_returned=True):
            return entries
        state = self.runner.hooks.server_state_dict(hook, server)
        return self.runner.models.factory.to_entries(state)

    def select(self, step: Step, id: int, candidates: list[int], report: StageReport) -> np.ndarray:
        """Return the neighbours that a node's `select` chooses."""
        node = self.nodes[id]
        hooks = self.runner.hooks
        server = self.server(node, step, "select")
        chosen = hooks.choice(server, id, candidates)
        if "model" in vars(server):  # `select` may read the model, but must not change it.
            after = self.scratch(0)
            after.write(self.server_entries(node, "select", server))
            if not after.vector.equal(node.weights.vector):
                raise hooks.error("select", advice.CHANGED_IN_SELECT)
        has_state = self.keep_server_state("select", server)
        self.runner.record_server(server, id, report, has_state)
        return chosen

    def send(self, ids: np.ndarray) -> Parcel:
        """Encode the messages of the nodes `ids` for another worker."""
        messages = {sender: self.nodes[sender].message for sender in ids.tolist()}
        models = torch.stack([message.model.vector for message in messages.values()])
        items = {
            sender: message.items
            for sender, message in messages.items()
            if message.items is not None
        }
        encoded = dict(zip(items, encode_packed(list(items.values())), strict=True))
        fields = {
            sender: (message.names, encoded.get(sender), message.is_update)
            for sender, message in messages.items()
        }
        return models.cpu().numpy(), fields

    def messages(self, parcels: Iterable[Parcel]) -> dict[int, Message]:
        """Return the messages of this worker's nodes and those in `parcels`, by sender."""
        hooks = self.runner.hooks
        layout = self.layout
        messages = {sender: node.message for sender, node in self.nodes.items()}
        for models, fields in parcels:
            vectors = torch.tensor(models).to(layout.models.device, non_blocking=True)
            for vector, sender in zip(vectors, fields, strict=True):
                names, encoded, is_update = fields[sender]
                # `FlatModel.hand_out` has a fast path for `names is layout.names`.
                if names == layout.names:
                    names = layout.names
                items = None
                if encoded is not None:  # the update's items besides the model
                    items = hooks.pack("aggregate", hooks.decode(encoded), "")
                messages[sender] = Message(FlatModel(layout, vector), names, items, is_update)
        return messages
