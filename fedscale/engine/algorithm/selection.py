"""Let an `Algorithm` choose the clients or neighbours of an exchange with its `select` hook.

An exchange is one pass of training, sending and aggregating, and a `Step` is its plan: the active
clients and the mixing weights. The choice becomes a new `Step`, so training, bytes and simulated
time follow from it.

`selected_step` and its two helpers run in the orchestrator, the process that coordinates the run.
They start the functions that take a `worker` on the workers, which store the clients' state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedscale.core.steps.mixing import Mixing, SparseVector
from fedscale.core.steps.step import Step
from fedscale.engine.errors import error_context
from fedscale.engine.rows import StageReport
from fedscale.store.checkpoints.state import Block, as_rows

if TYPE_CHECKING:
    from scipy.sparse import csr_array

    from fedscale.engine.rounds.stages import Future, Workers
    from fedscale.engine.worker import ClientWorker

RECENT_REPORTS = 8
"""The number of reports per worker that are checked for errors, enough for one exchange."""


def selected_step(workers: Workers, step: Step, reports: list[Future]) -> Step:
    """Wait for the algorithm's choice, and return the plan of the exchange that follows from it.

    `reports` has a future for the report of each earlier call on a worker. A report holds the
    call's logs. The calls that this function starts append theirs.
    """
    algorithm = workers.run.algorithm
    has_select_hook = algorithm is not None and algorithm._selects
    if not (has_select_hook and step.train):
        return step
    # `pool.get` waits for a future, and raises the error of a failed call. Waiting here reports an
    # earlier failure itself, instead of an error in `select` that only follows from it.
    num_workers = len(workers.layout)
    for report in reports[-RECENT_REPORTS * num_workers :]:
        workers.pool.get(report)
    if workers.run.regime.server:
        return _with_chosen_clients(workers, step, reports)
    return _with_chosen_neighbours(workers, step, reports)


def _with_chosen_neighbours(workers: Workers, step: Step, reports: list[Future]) -> Step:
    """Return the step without the links that the nodes reject; the other weights are rescaled."""
    from scipy.sparse import csr_array, diags_array

    pool = workers.pool
    # The weights are either a sparse `matrix` with one row per receiver and one column per sender,
    # or a single `row` that all receivers share, which is expanded here.
    matrix = step.mixing.matrix if step.mixing.row is None else csr_array(step.mixing.toarray())
    masks = []
    # `layout` has the range of client IDs that each worker stores.
    for worker_index, ids in enumerate(workers.layout):
        rows = matrix[ids.start : ids.stop]
        # `pool.call` starts the function on that worker, and returns a future for each result.
        mask, report = pool.call(worker_index, choose_neighbours, step, rows, returns=2)
        masks.append(mask)
        reports.append(report)

    # Together, the masks have one element per stored weight, in the order of `matrix.data`.
    chosen_links = matrix.copy()
    chosen_links.data *= np.concatenate([pool.get(mask) for mask in masks])
    # A node whose row is now zero gets the weight 1 for itself, so that it keeps its model.
    has_no_weights = chosen_links.sum(axis=1) == 0
    links = chosen_links + diags_array(has_no_weights.astype(float))
    weights = Mixing.of(diags_array(1 / links.sum(axis=1)) @ links)  # Each row sums to 1 again.
    # `client.neighbours` reads `_position.graph`, so it still lists the links before the choice.
    position = step._position._replace(graph=step.mixing)
    return step.replace(weights=weights, _position=position)


def _with_chosen_clients(workers: Workers, step: Step, reports: list[Future]) -> Step:
    """Return the step with only the clients that the server chooses; their weights are rescaled."""
    chosen, server_state, report = workers.pool.call(0, choose_clients, step, returns=3)
    ids = workers.pool.get(chosen)
    # `select` ran on worker 0 and may have changed the server's state, which every worker needs.
    reports += [report, *workers.call_all(share, server_state)]

    assert step.mixing.row is not None  # With a server, all clients share one row of weights.
    weights = step.mixing.row.at(ids)
    # A `SparseVector(size, ids, values)` has one element per client, which is 0 except at `ids`.
    # `step.cohort` is such a vector, and marks the active clients.
    num_clients = step.cohort.size
    return step.replace(
        weights=Mixing(row=SparseVector(num_clients, ids, weights / weights.sum())),
        active=SparseVector(num_clients, ids, np.ones(len(ids), bool)),
        messages=SparseVector(num_clients, ids, np.ones(len(ids), np.int64)),  # one upload each
    )


def _call_select(
    worker: ClientWorker, step: Step, chooser_id: int, candidates: np.ndarray, report: StageReport
) -> tuple[np.ndarray, Block]:
    """Call `select` on the candidates with samples; return its choice and the state it changed.

    In gossip, every node acts as the server of its neighbours, and `chooser_id` is the node that
    chooses. For a central server, `chooser_id` is 0. The changed state is a `Block`, a dict of
    arrays by name.
    """
    # These modules import torch, which only the workers need.
    from fedscale.algorithms.runtime import advice
    from fedscale.engine.algorithm.server_hooks import finish_server_hook

    runner = worker.algorithm  # The runner calls the algorithm's hooks on this worker.
    assert runner is not None
    has_samples = worker.context.client_stats["samples"][candidates] > 0
    candidates = candidates[has_samples]
    if not len(candidates):
        return candidates, {}
    # A worker may keep its nodes' state on the device between the exchanges of a round. The hook
    # then changes that state directly, so there is nothing to write back to `worker.state`.
    live_nodes = worker.nodes
    if live_nodes is not None and live_nodes.nodes:
        return live_nodes.select(step, chooser_id, candidates.tolist(), report), {}

    stored_state = worker.state.read(np.array([chooser_id]))
    server = runner.server(step, stored_state, hook="select", node=chooser_id)
    with runner.counting_operations(server):  # The operations may count as simulated time.
        chosen = runner.hooks.call_select(server, chooser_id, candidates.tolist())
    # `select` may read the model, but must not change it.
    if runner.codec.changed_server_tensors("select", server, before=stored_state):
        raise runner.hooks.error("select", advice.CHANGED_IN_SELECT)
    # This adds the hook's logs to `report`, and returns the state that the hook has changed.
    changed_state = finish_server_hook(runner, "select", server, chooser_id, report)
    return chosen, changed_state


def choose_clients(worker: ClientWorker, step: Step) -> tuple[np.ndarray, Block, StageReport]:
    """Return the clients that a central server chooses, its changed state, and its logs."""
    report = StageReport()
    # `error_context` adds the round and the clients to the message of any error.
    with error_context(f"round {step.round}", step.cohort.ids):
        chosen, state = _call_select(worker, step, 0, step.cohort.ids, report)
    return chosen, state, report


def share(worker: ClientWorker, block: Block) -> None:
    """Give a worker the changed state of the central server."""
    worker.state.share(block)


def choose_neighbours(
    worker: ClientWorker, step: Step, rows: csr_array
) -> tuple[np.ndarray, StageReport]:
    """Let each of a worker's nodes choose whom it receives from; return a mask and the logs.

    `rows` has the nodes' rows of the mixing matrix. The mask has one element per weight in
    `rows.data`, and is True for the chosen senders and for a node's own weight.
    """
    assert worker.algorithm is not None
    report = StageReport()
    is_kept = np.ones(len(rows.data), bool)
    # A session restores the global random generators once at its end, not after every hook call.
    with worker.algorithm.hooks.session():
        for row, node_id in enumerate(worker.context.clients):
            if not worker.context.client_stats["samples"][node_id]:
                continue  # A node without samples cannot judge its neighbours.
            # In CSR format, this slice selects the row's weights in `rows.data`, and their column
            # numbers in `rows.indices`.
            links = slice(rows.indptr[row], rows.indptr[row + 1])
            senders = rows.indices[links]
            is_self = senders == node_id
            with error_context(f"round {step.round}", [node_id]):
                chosen, state = _call_select(worker, step, node_id, senders[~is_self], report)
            # `as_rows` labels each array with the node's ID, so that only its state is replaced.
            worker.state.write(as_rows(state, np.array([node_id])))
            is_kept[links] = np.isin(senders, chosen) | is_self
    return is_kept, report
