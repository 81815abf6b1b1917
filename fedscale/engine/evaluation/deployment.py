"""Extract each client's inference model from its training state, for evaluation and export.

A client's state is a set of named arrays: its parameters and buffers, and whatever its algorithm
keeps between rounds. `ModelReader` reads that state and returns only the model that the client
predicts with. Both are passed as a `Block`, a dict of arrays whose first axis runs over clients.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from functools import reduce

import numpy as np

from fedscale.core.part import has_custom_hook, overrides_hook
from fedscale.core.payload import BUFFERS, ROWS, Payload
from fedscale.engine import blocks
from fedscale.engine.context import RunContext
from fedscale.engine.hooks.calls import call_hook
from fedscale.heads.warnings import collect_warnings
from fedscale.local.personal import current_buffers
from fedscale.store.checkpoints.state import Block, ClientStore, Rows, as_rows, assemble, broadcast
from fedscale.tasks.metrics.population import Moments
from fedscale.updates.transform import count_honest, is_faulty


def model_entries(block: Block) -> Block:
    """Select the parameters and buffers needed for inference from a dict of client arrays."""
    # The names of buffers start with `BUFFERS`. Those that start with `ROWS` hold the true lengths
    # of zero-padded arrays, such as each client's number of prompts.
    untrained = {name: rows for name, rows in block.items() if name.startswith((ROWS, BUFFERS))}
    trainable = blocks.trained(block)  # This leaves out the buffers and the algorithm's state.
    return untrained | trainable


class ModelReader:
    """Builds each client's inference model from its stored parameters and algorithm state.

    Attributes:
        hooks: the run's components that override the hook `eval_parameters`. With it, a method
            evaluates another model than the one that it sends, such as Ditto's personal model.
        names: the names of the stored arrays on which the models depend.
        individual: whether clients with identical stored arrays may still get different models.
    """

    def __init__(
        self,
        context: RunContext,
        store: ClientStore,
        model_of: Callable[[int], Block] | None = None,
    ) -> None:
        """Create a reader of the clients in `store`.

        Args:
            context: the run's configuration and the worker's data.
            store: the clients' state. `store.shared` has one common value of every array, and
                `store.private` has, by array name, the rows of the clients with their own value.
            model_of: a function that returns one client's model, given its ID. It is passed for
                algorithms that build their own models, and replaces reading them from `store`.
        """
        self.context = context
        self.store = store
        self.model_of = model_of
        self.hooks = [part for part in context.run.parts if overrides_hook(part, "eval_parameters")]
        if self.hooks:  # A hook may read any stored array.
            self.names = list(store.shared)
        else:
            self.names = list(model_entries(store.shared))
        # The built-in hooks give equal models to clients with equal arrays. `model_of` and the
        # custom hooks, which are written by users, may also depend on a client's ID or data.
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
        """Return the arrays that replace those of `block` when the clients `ids` are evaluated.

        `block` has the stored state of these clients. Without any `hooks`, the result is empty.
        """
        entries = Payload()  # a dict of tensors
        if self.hooks:
            # A hook receives the clients as one object, with their state as tensors in `payload`.
            clients = self.context.view(ids, blocks.tensors(block, "cpu", len(ids)))
            with collect_warnings(self.context.warnings):
                for part in self.hooks:
                    entries |= call_hook(part, "eval_parameters", clients)
            # `current_buffers` returns the buffers of the clients' personal models, if they have
            # any, such as BatchNorm statistics. The hooks' own results take precedence.
            entries = current_buffers(clients.payload) | entries
        return blocks.arrays(entries)  # This converts the tensors back to NumPy arrays.

    def models(self, ids: np.ndarray) -> Block:
        """Return the inference models of clients `ids`, as named arrays with one row per client."""
        if self.model_of:
            # `as_rows` tags a model's arrays with its client's ID, given as an array of length 1.
            # `assemble` stacks the tagged models in the order of `ids`.
            rows = [as_rows(self.model_of(int(client)), client[None]) for client in ids]
            return assemble(shared={}, ids=ids, sources=rows)
        block = self.store.read(ids, self.names)
        evaluated = model_entries(block | self.eval_parameters(ids, block))
        # An array that all these clients share has a single row, which `broadcast` repeats.
        return broadcast(evaluated, len(ids))

    def moments(self) -> Moments:
        """Return the mean and variance of the model tensors over the honest clients.

        `Moments.of(arrays, count)` computes them for `count` clients, and `Moments.combine` merges
        the results of two groups.
        """
        store = self.store
        # A client is stateful if it has its own value of one of the arrays.
        stateful_ids = store.stateful_clients(self.names)
        honest_stateful_ids = stateful_ids[~is_faulty(self.context.run, stateful_ids)]
        # The stateful clients are read lazily, in chunks that fit in memory.
        chunks = self.context.chunks(honest_stateful_ids, store.row_bytes)
        chunk_moments = (Moments.of(store.read(ids, self.names), len(ids)) for ids in chunks)
        # All other honest clients have the shared model, which counts once for each of them.
        stateless_count = count_honest(self.context.run, store.clients) - len(honest_stateful_ids)
        if stateless_count:
            shared_moments = Moments.of(
                {name: store.shared[name] for name in self.names}, stateless_count
            )
            return reduce(Moments.combine, chunk_moments, shared_moments)
        return reduce(Moments.combine, chunk_moments)

    def distinct_models(self) -> tuple[Block, np.ndarray]:
        """Deduplicate the clients' inference models.

        Return the distinct models, stacked along the first axis, and an array with the index of
        each client's model in that stack. For the models A, B, A, these are [A, B] and [0, 1, 0].
        The store must hold all clients of the run, so that their IDs start at 0.
        """
        store = self.store
        everyone = np.arange(len(store.clients))
        may_differ = everyone if self.individual else store.stateful_clients(self.names)
        # The other clients, if any, all have the shared model, so only the first of them is read.
        sharing = np.delete(everyone, may_differ)
        representative = sharing[:1]
        clients_to_read = np.union1d(may_differ, representative)

        index_by_client = np.zeros(len(everyone), np.int64)
        index_by_digest: dict[bytes, int] = {}
        distinct: list[Rows] = []
        for chunk in self.context.chunks(clients_to_read, store.row_bytes):
            block = self.models(chunk)
            for row, client in enumerate(chunk):
                model = {name: value[row : row + 1].copy() for name, value in block.items()}
                content = b"".join(value.tobytes() for value in model.values())
                digest = hashlib.sha256(content).digest()
                if digest not in index_by_digest:
                    new_index = len(distinct)
                    index_by_digest[digest] = new_index
                    # The model is tagged with its index, by which `assemble` stacks it below.
                    distinct.append(as_rows(model, np.array([new_index])))
                index_by_client[client] = index_by_digest[digest]
        # The clients that were not read have the same model as their representative.
        index_by_client[sharing] = index_by_client[representative]
        stacked = assemble(shared={}, ids=np.arange(len(distinct)), sources=distinct)
        return stacked, index_by_client
