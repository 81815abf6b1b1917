"""Say for `--dry-run` whether an algorithm's clients train on the batched loop, and why not."""

from __future__ import annotations

import numpy as np

from fedscale.algorithms.runtime.entries import CLIENT
from fedscale.algorithms.runtime.values import EMPTY
from fedscale.config import RunConfig
from fedscale.config.exits import exit_as_error
from fedscale.core.lazy import with_float32_default
from fedscale.core.steps.waves import count_clients, uniform_step
from fedscale.engine import blocks
from fedscale.engine.algorithm import batched_training
from fedscale.engine.algorithm.batched_loss import NeedsPlainLoopError
from fedscale.engine.algorithm.live_gossip import is_plain_gossip
from fedscale.engine.errors import ClientFailedError
from fedscale.engine.preflight import set_up_temporary_worker
from fedscale.engine.problems import Problem
from fedscale.local.poisson import uses_dp_sgd


def describe_training_path(run: RunConfig, problem: Problem) -> str:
    """Return how the clients of a run with an `Algorithm` train, as a phrase."""
    if uses_dp_sgd(run):
        return "batched (clients train together with DP-SGD)"
    if batched_training.is_always_batched(run):
        return f"batched (clients train as with {run.local.as_setting} alone)"
    reason = batched_training.configuration_obstacle(run) or _obstacle_in_trial(run, problem)
    return f"one client at a time ({reason})" if reason else "batched (clients train together)"


@with_float32_default
@exit_as_error(ClientFailedError)
def _obstacle_in_trial(run: RunConfig, problem: Problem) -> str:
    """Build the model on the CPU and try one step on the batched loop; return why that fails."""
    worker = set_up_temporary_worker(run, problem)
    client_id = int(worker.context.client_stats["samples"].argmax())
    worker.probe(dense=False)
    vars(worker.context)["cached_data"] = None  # Only the one client's samples are loaded.
    runner = worker.algorithm
    assert runner is not None

    ids = np.array([client_id])
    one_batch = count_clients(run.data.clients, ids)
    step = uniform_step(round=1, clients=run.data.clients, ids=ids)
    # The optimizer's state is kept between mini-batches, and within a cycle of rounds.
    mixes_every_batch = runner.environment.batches_per_round > 0
    step = step.replace(step_limits=one_batch, remember=mixes_every_batch or run.regime.cycles)
    has_live_nodes = mixes_every_batch and not run.regime.server and is_plain_gossip(run)
    if reason := batched_training.obstacle(runner, step, has_live_nodes):
        return reason
    initial = runner.models.initial
    weights = runner.models.state_dict(initial)
    client, _, _ = runner.client(step, client_id, "client_update", {CLIENT: EMPTY}, weights, None)
    start = blocks.views(initial)
    if runner.local_update:
        start |= run.local.initial(worker.context.view(ids, start))
    try:
        with runner.hooks.session():
            batched_training.train_together(runner, step, [client], start)
    except NeedsPlainLoopError as error:
        return str(error)
    return ""
