"""Check a run against its data and model before any worker starts.

Most checks need only the data. An algorithm's own `check_model` hook and a warm start (a run that
begins with saved weights) also need the initial model, so a temporary worker builds it in this
process.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.config import ConfigError, RunConfig
from fedscale.config.bundled_model import check_bundled_model
from fedscale.config.exits import exit_as_error
from fedscale.core.lazy import with_float32_default
from fedscale.core.part import overrides_hook
from fedscale.core.payload import Payload
from fedscale.engine import client_actors
from fedscale.engine.errors import ClientFailedError, ComponentError
from fedscale.engine.problems import Problem, check_data, partition_data
from fedscale.engine.warm_start.loading import StartingWeights
from fedscale.store.checkpoints.state import Block

if TYPE_CHECKING:
    from fedscale.engine.worker import ClientWorker


@with_float32_default
@exit_as_error(ConfigError)
def check_model(run: RunConfig, problem: Problem) -> Any:
    """Check that the model suits the data, the run's algorithm and the weights of a warm start.

    Return the learner that the checks built for the CPU, if any.

    Raises:
        ConfigError: names the component and, for custom code, the file and line.
    """
    check_bundled_model(run)
    # `problem` holds the loaded dataset. `check_data` checks that the model accepts it. If that
    # required a learner (the object that trains and evaluates the model), it returns the learner.
    learner = check_data(run, problem)
    if run.privacy is not None:
        run.privacy._check_learner(learner)
    if run.batch_transform is not None or run.loss is not None:
        from fedscale.local.objective_trials import check_objective  # This imports PyTorch.

        check_objective(run, problem.dataset, learner)
    has_model_check = run.algorithm and overrides_hook(run.algorithm, "check_model")
    needs_initial_model = has_model_check or run.warm_start
    if not needs_initial_model:
        return learner

    try:
        worker = set_up_temporary_worker(run, problem, learner)
        # `probe` creates the initial model and `worker.algorithm`. With `dense=False`, it
        # initializes a few clients instead of all of them.
        worker.probe(dense=False)
        saved_weights = worker.context._starting_weights  # None unless this is a warm start
        if saved_weights:
            # This fails if the saved run's seed gave the model different frozen weights.
            saved_weights.check_frozen_weights()
            if saved_weights.leaves_out_state:
                saved_weights.check_trained(_cold_start(saved_weights))
        if worker.algorithm and has_model_check:
            worker.algorithm.check_model()
    except (ClientFailedError, ComponentError, ValueError) as error:
        text = str(error)
        # The message must name the algorithm whose check may have failed. `as_setting` is the
        # KEY=VALUE text that selects the algorithm.
        if run.algorithm and has_model_check and run.algorithm.as_setting not in text:
            text = f"{run.algorithm.as_setting}: {text}"
        raise ConfigError(text) from None
    return worker.learner


def set_up_temporary_worker(run: RunConfig, problem: Problem, learner: Any = None) -> ClientWorker:
    """Return a CPU worker in this process that has all clients, and reuses any given `learner`."""
    worker_class = client_actors.import_worker()
    worker = worker_class(threads=0, device="cpu")  # 0 keeps PyTorch's thread count.
    worker.reuse_learner(run, learner)
    partition, client_stats = partition_data(run, problem.dataset)
    worker.setup(run, problem, range(run.data.clients), partition, client_stats)
    return worker


def _cold_start(start: StartingWeights) -> Block:
    """Return the weights with which the saved run would have begun without a warm start."""
    run = start.run
    backbone = run.backbone
    if start.saved.settings.get("backbone.train") == "all":
        backbone = backbone.model_copy(update={"train": "all"})
    changes = {"seed": start.saved.seed, "backbone": backbone, "warm_start": None}
    cold = run.model_copy(update=changes)
    problem = replace(start.problem, saved_weights=())
    worker = client_actors.import_worker()(threads=0, device="cpu")
    worker.setup(cold, problem, range(run.data.clients), *partition_data(run, problem.dataset))
    initial = backbone.initial(worker.context.view(np.arange(1), Payload()))
    return {name: value.numpy(force=True) for name, value in initial.items()}
