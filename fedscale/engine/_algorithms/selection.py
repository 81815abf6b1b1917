"""Let an `Algorithm` choose the clients or neighbours of an exchange with its `select` hook.

An exchange is one pass of training, sending and aggregating, and a `Step` is its plan: the active
clients (`cohort`) and the mixing weights. These are a sparse matrix with one row per receiver
(`mixing.matrix`), or a single row that all receivers share (`mixing.row`). The choice becomes a new
`Step`, so training, bytes and simulated time follow from it.

`selected_step` runs in the orchestrator, and the functions that take a `worker` run on the workers.
`workers.layout` has the range of client IDs that each worker stores. `pool.call` starts a function
on the worker with a given index and returns a future for each of its results, and `pool.get` waits
for one. Each call's report, which has its logs, is appended to `reports`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedscale.engine.errors import error_context
from fedscale.engine.rows import StageReport
from fedscale.records.state import Block, as_rows
from fedscale.steps.mixing import Mixing, SparseVector
from fedscale.steps.step import Step

if TYPE_CHECKING:
    from scipy.sparse import csr_array

    from fedscale.engine._stages import Future, Workers
    from fedscale.engine.worker import ClientWorker

RECENT_REPORTS = 8
"""The number of reports per worker that are checked for errors, enough for one exchange."""


def selected_step(workers: Workers, step: Step, reports: list[Future]) -> Step:
    """Return the plan of an exchange after the algorithm's choice, for which this call waits."""
    algorithm = workers.run.algorithm
    has_select_hook = algorithm is not None and algorithm._selects
    if not (has_select_hook and step.train):
        return step
    # If an earlier call has failed, waiting for its report raises that error. Otherwise, `select`
    # could fail first, with an error that only follows from it.
    for report in reports[-RECENT_REPORTS * len(workers.layout) :]:
        workers.pool.get(report)
    if workers.run.regime.server:
        return _with_chosen_clients(workers, step, reports)
    return _with_chosen_neighbours(workers, step, reports)


def _with_chosen_neighbours(workers: Workers, step: Step, reports: list[Future]) -> Step:
    """Return the step without the links that the nodes reject; the other weights are rescaled."""
    from scipy.sparse import csr_array, diags_array

    pool = workers.pool
    matrix = step.mixing.matrix if step.mixing.row is None else csr_array(step.mixing.toarray())
    kept_links = []
    for index, ids in enumerate(workers.layout):
        rows = matrix[ids.start : ids.stop]
        kept, report = pool.call(index, choose_neighbours, step, rows, returns=2)
        kept_links.append(kept)
        reports.append(report)

    # The workers' masks have one element per stored weight, in the order of `matrix.data`.
    matrix = matrix.copy()
    matrix.data *= np.concatenate([pool.get(kept) for kept in kept_links])
    has_no_weights = matrix.sum(axis=1) == 0
    matrix = matrix + diags_array(has_no_weights.astype(float))  # Such a node keeps its model.
    weights = Mixing.of(diags_array(1 / matrix.sum(axis=1)) @ matrix)
    # `_position.graph` keeps the weights before the choice, so that nodes know all neighbours.
    return step.replace(weights=weights, _position=step._position._replace(graph=step.mixing))


def _with_chosen_clients(workers: Workers, step: Step, reports: list[Future]) -> Step:
    """Return the step with only the clients that the server chooses; their weights are rescaled."""
    chosen, server_state, report = workers.pool.call(0, choose_clients, step, returns=3)
    ids = workers.pool.get(chosen)
    # `select` ran on worker 0 and may have changed the server's state, which every worker needs.
    reports += [report, *workers.call_all(share, server_state)]

    assert step.mixing.row is not None
    # `SparseVector(size, ids, values)` has one element per client, which is 0 except at `ids`.
    population = step.cohort.size
    weights = step.mixing.row.at(ids)
    return step.replace(
        weights=Mixing(row=SparseVector(population, ids, weights / weights.sum())),
        active=SparseVector(population, ids, np.ones(len(ids), bool)),
        messages=SparseVector(population, ids, np.ones(len(ids), np.int64)),
    )


def _call_select(
    worker: ClientWorker, step: Step, id: int, candidates: np.ndarray, report: StageReport
) -> tuple[np.ndarray, Block]:
    """Call `select` on the candidates with samples; return its choice and the state it changed.

    The hook takes a `Server`. In gossip, each node has its own, and `id` is the node. For a central
    server, `id` is 0. A `Block` maps the names of state arrays to their values.
    """
    runner = worker.algorithm
    assert runner is not None
    has_samples = worker.context.client_stats["samples"][candidates] > 0
    candidates = candidates[has_samples]
    if not len(candidates):
        return candidates, {}
    # During some rounds, the nodes are loaded: their state stays on the device, where the hook
    # changes it directly, so there is nothing to write back to `worker.state`.
    live = worker.nodes
    if live is not None and live.nodes:
        return live.select(step, id, candidates.tolist(), report), {}

    block = worker.state.read(np.array([id]))
    server = runner.server(step, block, "select", id)
    with runner.counting_operations(server):  # The operations may count as simulated time.
        chosen = runner.hooks.choice(server, id, candidates.tolist())
    if runner.hooks.changed_model("select", server, block):
        from fedscale.algorithms._runtime import advice  # This imports torch.

        raise runner.hooks.error("select", advice.CHANGED_IN_SELECT)
    changed_state = runner.finish("select", server, id, report)
    return chosen, changed_state


def choose_clients(worker: ClientWorker, step: Step) -> tuple[np.ndarray, Block, StageReport]:
    """Return the clients that a central server chooses, its changed state, and its logs."""
    report = StageReport()
    with error_context(f"round {step.round}", step.cohort.ids):
        chosen, state = _call_select(worker, step, 0, step.cohort.ids, report)
    return chosen, state, report


def share(worker: ClientWorker, block: Block) -> None:
    """Give a worker the changed state of the central server."""
    worker.state.share(block)


def choose_neighbours(
    worker: ClientWorker, step: Step, rows: csr_array
) -> tuple[np.ndarray, StageReport]:
    """Return which weights in a worker's `rows` of the mixing matrix remain, and the logs."""
    assert worker.algorithm is not None
    report = StageReport()
    kept = np.ones(len(rows.data), bool)
    with worker.algorithm.hooks.session():
        for row, node_id in enumerate(worker.context.clients):
            if not worker.context.client_stats["samples"][node_id]:
                continue  # A node without samples cannot judge its neighbours.
            links = slice(rows.indptr[row], rows.indptr[row + 1])  # The row's part of `rows.data`
            senders = rows.indices[links]
            is_self = senders == node_id
            with error_context(f"round {step.round}", [node_id]):
                chosen, state = _call_select(worker, step, node_id, senders[~is_self], report)
            worker.state.write(as_rows(state, np.array([node_id])))
            kept[links] = np.isin(senders, chosen) | is_self
    return kept, report
