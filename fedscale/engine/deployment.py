"""Extract each client's inference model from its training state, for evaluation and export.

The `ClientStore` keeps one `shared` value of each array, and `private` rows for the clients that
differ from it, which are called stateful. A `Block` is a dict of arrays with a row per client.
`Rows` also carry the client IDs, and `assemble` joins them into a block. `Moments` are the running
mean and variance of models, not optimizer state.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from functools import reduce

import numpy as np

from fedscale.engine import blocks
from fedscale.engine.context import RunContext
from fedscale.engine.hooks import call_hook
from fedscale.local.personal import current_buffers
from fedscale.metrics import Moments
from fedscale.part import has_custom_hook, overrides_hook
from fedscale.payload import BUFFERS, ROWS, Payload
from fedscale.records.state import Block, ClientStore, Rows, as_rows, assemble, broadcast
from fedscale.updates._transform import count_honest, is_faulty


def model_entries(block: Block) -> Block:
    """Select the parameters and buffers needed for inference from a dict of client arrays.

    The true lengths of padded arrays, such as each client's number of prompts, are included.
    """
    untrained = {name: rows for name, rows in block.items() if name.startswith((ROWS, BUFFERS))}
    return untrained | blocks.trained(block)


class ModelReader:
    """Builds each client's inference model from its stored parameters and algorithm state.

    Attributes:
        names: the names of the arrays on which the models depend.
        individual: whether a custom `eval_parameters` may treat equal clients differently.
    """

    def __init__(
        self,
        context: RunContext,
        store: ClientStore,
        model_of: Callable[[int], Block] | None = None,
    ) -> None:
        """Read the models from `store`, or get them from `model_of(client ID)`."""
        self.context = context
        self.store = store
        self.model_of = model_of
        # These components replace the evaluated parameters, as Ditto does with its personal model.
        self.hooks = [part for part in context.run.parts if overrides_hook(part, "eval_parameters")]
        # Such a hook may read any stored array. `store.shared` has the names of all of them.
        self.names = list(store.shared if self.hooks else model_entries(store.shared))
        self.individual = bool(model_of) or any(
            has_custom_hook(part, "eval_parameters") for part in self.hooks
        )

    @property
    def all_equal(self) -> bool:
        """Whether all of this worker's clients use the same model for inference."""
        if self.individual:
            return False
        return self.store.private.keys().isdisjoint(self.names)

    def eval_parameters(self, ids: np.ndarray, block: Block) -> Block:
        """Return the parameters with which clients `ids` are evaluated, where these need replacing.

        Some methods evaluate another model than the one they communicate, such as Ditto's personal
        model. Their `eval_parameters` methods compute it from `block`, the clients' parameters and
        state. For other methods, the result is empty.
        """
        entries = Payload()
        if self.hooks:
            # The hooks receive the clients as one object, with their arrays in `payload`.
            clients = self.context.view(ids, blocks.tensors(block, "cpu", len(ids)))
            for part in self.hooks:
                entries |= call_hook(part, "eval_parameters", clients)
            # A personal model also has its own BatchNorm statistics.
            entries = current_buffers(clients.payload) | entries
        return blocks.arrays(entries)

    def models(self, ids: np.ndarray) -> Block:
        """Return the inference models of clients `ids`, as named arrays with one row per client."""
        if self.model_of:
            rows = [as_rows(self.model_of(int(client)), client[None]) for client in ids]
            return assemble({}, ids, rows)
        block = self.store.read(ids, self.names)
        evaluated = model_entries(block | self.eval_parameters(ids, block))
        return broadcast(evaluated, len(ids))  # This repeats the rows that all clients share.

    def moments(self) -> Moments:
        """Return the mean and variance of the model tensors over non-Byzantine clients."""
        store = self.store
        stateful = store.stateful_clients(self.names)
        stateful = stateful[~is_faulty(self.context.run, stateful)]
        # The stateful clients are read lazily, in chunks that fit in memory.
        chunks = self.context.chunks(stateful, store.row_bytes)
        chunk_moments = (Moments.of(store.read(ids, self.names), len(ids)) for ids in chunks)
        # All other honest clients have the shared model, which counts once for each of them.
        stateless_count = count_honest(self.context.run, store.clients) - len(stateful)
        if stateless_count:
            shared = Moments.of({name: store.shared[name] for name in self.names}, stateless_count)
            return reduce(Moments.combine, chunk_moments, shared)
        return reduce(Moments.combine, chunk_moments)

    def distinct_models(self) -> tuple[Block, np.ndarray]:
        """Deduplicate the clients' inference models.

        Return the distinct models, stacked along the first axis, and an array with the index of
        each client's model in that stack.
        """
        store = self.store
        everyone = np.arange(len(store.clients))
        may_differ = everyone if self.individual else store.stateful_clients(self.names)
        # The other clients all have the shared model, so only the first of them is read.
        sharing = np.delete(everyone, may_differ)
        representative = sharing[:1]

        index = np.zeros(len(everyone), np.int64)
        index_by_digest: dict[bytes, int] = {}
        distinct: list[Rows] = []  # Each model has its index in place of a client ID.
        for chunk in self.context.chunks(np.union1d(may_differ, representative), store.row_bytes):
            block = self.models(chunk)
            for row, client in enumerate(chunk):
                model = {name: value[row : row + 1].copy() for name, value in block.items()}
                content = b"".join(value.tobytes() for value in model.values())
                digest = hashlib.sha256(content).digest()
                if digest not in index_by_digest:
                    index_by_digest[digest] = len(distinct)
                    distinct.append(as_rows(model, np.array([len(distinct)])))
                index[client] = index_by_digest[digest]
        index[sharing] = index[representative]
        return assemble({}, np.arange(len(distinct)), distinct), index
