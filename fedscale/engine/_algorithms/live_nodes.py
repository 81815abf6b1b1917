"""Keep a worker's gossip nodes on its device for a round, and store them when the round ends.

In gossip, a node is a client together with its own server, and a round may consist of several
exchanges of messages between the nodes. `load` reads their weights, state and optimizer state from
the client store before the first exchange, and `save` writes them back after the last one. In
between, the nodes are "live". Evaluation, checkpoints and recovery only ever see the store.

For each call of one of the user's `Algorithm` hooks, the engine gets the hook's argument from
`client` or `server`, and afterwards passes it to the `keep_*` methods, which keep what the hook has
changed. `send` and `messages` carry the nodes' messages between workers.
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
"""Each node needs memory for its weights, its message, its module and that module's gradients."""
SEEDED_EXCHANGES = 64
"""The seeds of this many exchanges are computed together."""
KEPT_VALUES = (CLIENT, SERVER, OPTIMIZERS, NODE_OPTIMIZERS)
"""The entries of the client store that a node keeps besides its model.

In this order, they hold `client.state`, `server.state`, the state of the optimizers of the hook
`client_update`, and that of the optimizers of the hook `aggregate`.
"""

_MessageFields = tuple[tuple[str, ...], np.ndarray | None, bool]
"""A message without its model: the names of the tensors that it sends, the encoded other items of
the sender's update (or None), and whether the sender has trained."""
Parcel = tuple[np.ndarray, dict[int, _MessageFields]]
"""The messages from one worker to another: a matrix with one flattened model per sender, and the
other fields of each message by the sender's ID, in the same order."""


class LiveNodes:
    """The nodes of one worker.

    Attributes:
        nodes: the nodes by ID during a round, and empty between rounds.
        weights: a matrix with each node's flattened weights as one row.
        outbox: a matrix of the same shape with the model that each node sends.
        layout: says where each of the model's tensors lies in such a row.
        max_value_bytes: the largest size at which one of a node's `KEPT_VALUES` stays on the
            device. A larger value is encoded as bytes in main memory after every call of a hook.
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
        # Each node has an `nn.Module` that its hooks reuse, instead of getting a new copy per call.
        self._modules = {
            node_id: ReusedModule(runner.models, runner.setting.fixed) for node_id in store.clients
        }

    @classmethod
    def if_possible(cls, runner: AlgorithmRunner, store: ClientStore) -> LiveNodes | None:
        """Return a worker's nodes, or None if their model is too large or is not sent as it is."""
        context = runner.context
        initial = runner.models.initial  # These are a client's initial tensors, as arrays by name.
        # A `Step` describes one exchange. A placeholder suffices to learn which tensors are sent.
        sent = context.sent_entries(Step(round=1, weights=[1.0]), initial)
        # The module's tensors must be all of a client's tensors, and all must be sent.
        is_sent_whole = set(runner.models.names) == set(initial) == set(sent)
        is_float32 = all(array.dtype == np.float32 for array in initial.values())

        budget = int(MEMORY_BUDGET * devices.memory_scale(context.device))
        model_bytes = sum(array.nbytes for array in initial.values())
        # What the models leave of a node's share of the budget is divided among its kept values.
        spare_bytes = budget // len(store.clients) - MODEL_COPIES * model_bytes
        if is_sent_whole and is_float32 and spare_bytes >= 0:
            return cls(runner, store, max_value_bytes=spare_bytes // len(KEPT_VALUES))
        return None

    def load(self) -> None:
        """Read the nodes from the store."""
        ids = self.runner.context.ids
        # Hooks run inside a session, which restores the global random generators when it ends.
        # Starting a session costs as much as a small training step. A worker that has all nodes
        # need not take turns with other workers, so it keeps one session open for the whole round.
        if len(ids) == self.runner.run.data.clients:
            self._session.enter_context(self.runner.hooks.session())
        # The block maps the name of each stored entry to an array with one row per node.
        block = self.store.read(ids, copy=False)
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

        # A `KeptValue` holds an encoded row, and decodes it only when a hook needs the value.
        # The `frozen` weights are shared by all nodes, so an encoded value only refers to them.
        kept = {}
        for name in KEPT_VALUES:
            row = row_of(name)
            kept[name] = KeptValue(EMPTY if is_empty(row) else row, models.frozen, models.device)
        # `MASK` has one number per model tensor, which is 1 if the node's last message included it.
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
        # `layout.block` splits the matrix into the model's named tensors, with one row per node.
        block = self.layout.block(self.weights.cpu().numpy())
        masks = []
        for node in self.nodes.values():
            sent_names = set(node.message.names)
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
        # A changed value has one of two forms. A small one is `packed`: it has been checked, and
        # its tensors are still on the device. A large one is already encoded as a `row` of bytes.
        packed = {
            (name, node.id): kept.packed
            for node in nodes
            for name, kept in node.kept.items()
            if kept.packed is not None
        }
        for node in nodes:
            if node.logs:
                # An error message would call the value "the log". It has no frozen weights.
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
        # `step.wave` is the index of the exchange within its round. The seeds of several exchanges
        # are computed in advance, because doing so between training steps is several times slower.
        if (hook, step.wave) not in self._seeds:
            # If the nodes mix after every mini-batch, `exchanges` is the number per mini-batch.
            # Otherwise, it is the number per round, and `batches_per_round` is 0.
            wave_count = step._position.exchanges * max(1, self.runner.setting.batches_per_round)
            for wave in range(step.wave, min(wave_count, step.wave + SEEDED_EXCHANGES)):
                # `seed_round` combines the round and the wave into one number for each exchange.
                round = step.replace(wave=wave).seed_round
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
        # `client.state` is read from `_kept`. Clients and servers refuse assignments to anything
        # but `model` and `state`, so their private attributes are set through `vars`.
        vars(client)["_kept"] = kept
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
        """Keep the `state` of a party, which is a client or a server, after a hook has ended.

        Return whether the hook has used the state and left it non-empty.
        """
        # A party's `state`, `model` and `client` are cached properties. Each of them is therefore
        # in `vars(party)` only if the hook has used it.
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
        # A later step continues with the same optimizer state if the protocol asks for that
        # (`remember`) or the user does (`optimizer.carry`). `_new_moments` returns that state, or
        # {} if this call has produced none.
        is_needed = party._step.remember or self.runner.run.optimizer.carry
        if is_needed and (moments := party._new_moments()):
            packed = self.runner.hooks.pack(hook, moments, "optimizer")
            kept.keep(packed, self.max_value_bytes)

    def server_entries(self, node: Node, hook: str, server: Server) -> Mapping[str, torch.Tensor]:
        """Return the checked tensors of `server.model` after a hook, under the engine's names.

        These are the names in `layout.names`, which may differ from the keys of the state dict.
        """
        # If `server.model` is still the node's module with an unchanged structure, `entries`
        # returns its tensors, and otherwise None. `is_returned` tells it that the hook has ended.
        if entries := node.module.entries(server.model, is_returned=True):
            return entries
        state = self.runner.hooks.server_state_dict(hook, server)
        return self.runner.models.factory.to_entries(state)

    def select(self, step: Step, id: int, candidates: list[int], report: StageReport) -> np.ndarray:
        """Return the neighbours that a node's `select` chooses."""
        node = self.nodes[id]
        hooks = self.runner.hooks
        server = self.server(node, step, "select")
        chosen = hooks.choice(server, id, candidates)  # This calls `select` and checks its result.
        if "model" in vars(server):  # `select` may read the model, but must not change it.
            after = self.scratch(0)
            after.write(self.server_entries(node, "select", server))
            if not after.vector.equal(node.weights.vector):
                raise hooks.error("select", advice.CHANGED_IN_SELECT)
        has_state = self.keep_server_state("select", server)
        # This adds the hook's logs and costs to `report`.
        self.runner.record_server(server, id, report, has_state)
        return chosen

    def send(self, ids: np.ndarray) -> Parcel:
        """Encode the messages of the nodes `ids` for another worker."""
        messages = {sender: self.nodes[sender].message for sender in ids.tolist()}
        models = torch.stack([message.model.vector for message in messages.values()])
        # A message's `items` are whatever its sender's update contains besides the model.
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
                # `FlatModel.hand_out` recognizes a whole model by the identity of the tuple
                # `layout.names`, and is then faster. An equal tuple is therefore replaced by it.
                if names == layout.names:
                    names = layout.names
                items = None
                if encoded is not None:
                    # A `Message` holds its items in packed form. The other two arguments only name
                    # the hook and the value in error messages.
                    items = hooks.pack("aggregate", hooks.decode(encoded), "")
                messages[sender] = Message(FlatModel(layout, vector), names, items, is_update)
        return messages
