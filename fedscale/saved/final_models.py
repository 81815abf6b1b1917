"""Turn the clients' state at the end of a run into the models with which they were evaluated.

For most methods, a client's model is part of its state. An algorithm may instead build it in its
hook `eval_model`, for example by fine-tuning on the client's samples.
"""

from __future__ import annotations

import numpy as np

from fedscale.algorithms.runtime.values import UnsupportedValueError
from fedscale.config import ConfigError
from fedscale.engine.api import Run
from fedscale.engine.evaluation.deployment import ModelReader
from fedscale.engine.problems import load_problem, partition_data
from fedscale.engine.worker import ClientWorker
from fedscale.saved.stand_in import worker_without_data
from fedscale.store.checkpoints import weight_averages
from fedscale.store.checkpoints.state import ClientStore, PopulationPayload


def model_reader(run: Run) -> tuple[ClientWorker, ModelReader]:
    """Return a worker that has rebuilt the run's learner, and a reader of the clients' models.

    The reader turns the clients' final state into the models with which they were evaluated.
    """
    algorithm = run.config.algorithm
    # `run.payload` has the final state of all clients, and `store` reads it by client ID.
    store = weight_averages.evaluated(PopulationPayload.of(run.payload).store)
    # Some algorithms build a separate model for each client, such as a personalized one.
    if algorithm is not None and algorithm._evaluates_separately:
        return _reader_from_eval_model(run, store)
    worker = worker_without_data(run.config, run.samples, "cpu", run.client_stats)
    return worker, ModelReader(worker.context, store)


def _reader_from_eval_model(run: Run, store: ClientStore) -> tuple[ClientWorker, ModelReader]:
    """Return a worker, and a reader that gets each client's model from the `eval_model` hook.

    The hook may use the client's samples, so the worker loads the run's real data.
    """
    config = run.config
    # The worker goes through the same two steps as before training, `setup` and `probe`.
    worker = ClientWorker(0, "cpu")
    problem = load_problem(config, input_format=run.samples)
    partition, client_stats = partition_data(config, problem.dataset)
    worker.setup(config, problem, store.clients, partition, client_stats)  # It builds the learner.
    worker.probe(dense=False)  # It creates the initial weights and the runner.
    # The runner is the object that calls the hooks of the run's algorithm.
    runner = worker.algorithm
    assert runner is not None
    last_round = int(run.summary["round"])
    # `evaluate(client)` reads the client's state from `store` and calls `eval_model` for it. It
    # returns the module, together with a record of what else the hook did.
    evaluate = runner.evaluation(last_round, read=lambda client: store.read(np.array([client])))

    def model_of(client: int) -> dict[str, np.ndarray]:
        try:
            module = evaluate(client)[0]
            # `complete` copies the module's state to arrays; `name` is for its error messages.
            return runner.models.complete(module, name="its module")
        except UnsupportedValueError:
            raise ConfigError(
                f"client={client}: the module from eval_model has another architecture than the "
                "run's model, so it cannot be saved or loaded; rebuild it from "
                "Run.client_state() and Run.server_state()"
            ) from None

    return worker, ModelReader(worker.context, store, model_of)


def can_read_alone(reader: ModelReader, client: int) -> bool:
    """Return whether `reader` can build this client's model without those of the other clients."""
    if client not in reader.store.clients:
        return False
    # Only a reader from `_reader_from_eval_model` has `model_of`, which builds one model at a time.
    if reader.model_of:
        return True
    # Any other reader sets `individual` if the user's own `eval_parameters` hook computes the
    # models. That hook receives groups of clients, so its result may depend on the other clients.
    has_custom_group_hook = reader.individual
    return not has_custom_group_hook
