"""Score the clients' models on the validation samples that early stopping holds out.

The ordinary `Evaluator` does the work, on a copy of the run's context in which these samples take
the place of the test samples. A worker creates a `Validator` for a round and calls `monitored`.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch

from fedscale.core.payload import Payload
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.context import RunContext
from fedscale.engine.evaluation.deployment import ModelReader
from fedscale.engine.evaluation.evaluation_reports import GroupReport
from fedscale.engine.evaluation.evaluator import Evaluator
from fedscale.engine.evaluation.held_out import HeldOutEvaluator
from fedscale.engine.evaluation.scoring import Models
from fedscale.engine.evaluation.validation_samples import monitored_values, without_test_samples
from fedscale.store.checkpoints.state import ClientStore


class Validator(Evaluator):
    """An evaluator for which the validation samples replace the global and local test sets.

    Each client is scored on its own validation samples if the models are personal or the run has
    local test sets (`data.local_test`). Otherwise, it is scored on the samples of all clients.
    """

    _measures_sites = False

    def __init__(
        self, context: RunContext, store: ClientStore, round: int, algorithm: AlgorithmRunner | None
    ) -> None:
        """Prepare to score the clients' models, which `store` holds, after the given round."""
        run = context.run
        context = without_test_samples(context)
        dataset = context.problem.dataset
        pooled = dataset.test  # In this context, these are the validation samples of all clients.
        uses_own_samples = run.personalized or run.data.client_splits.local_test

        # The cache lasts for the whole run, so `context.inputs` preprocesses the samples only once.
        if "validation inputs" not in context.cache:
            # If clients are scored on their own samples, `held_out` below loads those. `Evaluator`
            # then needs only one pooled sample, from which it chooses a batch size.
            count = 1 if uses_own_samples else len(pooled)
            context.cache["validation inputs"] = context.inputs(pooled, np.arange(count))
        inputs = context.cache["validation inputs"]
        labels = torch.as_tensor(run.task.targets(pooled, dataset))
        reader = ModelReader(context, store)
        # `uses_all_samples` turns off the random subset of `data.eval_size` samples.
        super().__init__(reader, inputs, labels, round, algorithm, uses_all_samples=True)

        # If `held_out` is set, `Evaluator` lets it score each client on that client's own samples.
        self.held_out = HeldOutEvaluator(context, labels) if uses_own_samples else None
        # This keeps `Evaluator` from calling an algorithm's `metrics`, which is only for test sets.
        self._metrics_hook = None

    def report(
        self, ids: np.ndarray, models: Models, which: np.ndarray, payload: Callable[[], Payload]
    ) -> GroupReport:
        """Return the scores, losses and custom metrics of one group of clients.

        `Evaluator.clients` calls this method for each group. The override leaves out what only the
        test results need, such as generated text.

        Args:
            ids: the IDs of the group's clients.
            models: their distinct models.
            which: each client's index in `models`.
            payload: unused; the base class generates text with the parameters that it returns.
        """
        return self._scores(ids, models, which)

    def monitored(self, ids: np.ndarray) -> np.ndarray:
        """Return the metric that early stopping monitors for the clients `ids`, as (3, clients).

        The rows have each client's value, its loss, and its weight in the mean over clients.
        """
        parts = [np.empty((3, 0))]  # The empty array is the result if there are no clients.
        reports, _ = self.clients(ids)  # the result of `report` for each group of clients
        for report in reports:
            values = monitored_values(self.context, report)
            # Clients that are scored on their own samples are weighted by their number of samples
            # or tokens. Otherwise, the report has no "weight", and all clients count equally.
            weights = report.get("weight", np.ones(len(values)))
            parts.append(np.stack([values, report["loss"], weights]))
        return np.concatenate(parts, axis=1)
