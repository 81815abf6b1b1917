"""Evaluate the clients' models and their average without gathering all clients in one process.

Each worker calls `Evaluator.clients`, which returns per-client reports and a `Summary`. One worker
then calls `Evaluator.population` to combine the summaries. `rows.evaluation_columns` turns both
results into table columns. In a report, "score" is the task's main metric, "score_own" is that
metric on data like the client's own, and "notes" has all further metrics by name.

The clients' models are usually evaluated together, as a `Block` of arrays with a row per client. A
run's `Algorithm` (a method in ordinary PyTorch) may instead choose an `nn.Module` for each client,
which `module_of` returns. Unseen clients never train. Natural clients are those that the dataset
itself defines. Models are ragged if they differ in size, such as in their number of prompts.

The `ModelReader` gets the models from a `store`, which keeps one `shared` model and the rows of the
clients that differ from it. Its `eval_parameters` returns the parameters that replace the stored
ones in evaluation, such as Ditto's personal model or a closed-form classifier; most methods have
none. `model_entries` selects a block's parameters and buffers, without the method's other state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, reduce
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale import metrics
from fedscale.algorithms._runtime.activity import Activity
from fedscale.algorithms._runtime.declarations import has_hook
from fedscale.algorithms._runtime.entries import LOGS
from fedscale.algorithms._runtime.outcomes import Changes, Outcome, keep_largest, left_untrained
from fedscale.data._client_splits import client_columns
from fedscale.engine import blocks
from fedscale.engine._algorithms.metrics import AlgorithmMetrics
from fedscale.engine._algorithms.module_model import ModuleModel
from fedscale.engine._algorithms.runner import AlgorithmRunner, as_notes
from fedscale.engine._held_out import HeldOutEvaluator
from fedscale.engine._scoring import Models, StackedModels
from fedscale.engine._success_rate import add_success_rate
from fedscale.engine.deployment import ModelReader, model_entries
from fedscale.engine.hooks import attribute_errors
from fedscale.local.ondemand import OnDemand, select_inputs
from fedscale.metrics import Moments
from fedscale.metrics._local_scores import (
    count_local_samples,
    score_on_local_labels,
    score_on_local_samples,
)
from fedscale.models.passes import CLIENTS_PER_PASS
from fedscale.part import overrides_hook
from fedscale.payload import Payload, find_distinct_models
from fedscale.records.state import Block, Rows, as_rows, assemble, broadcast
from fedscale.updates._transform import count_honest

MAX_METRIC_LOGITS = 2**26
"""The most logits that are held at once for a custom metric."""


@dataclass(frozen=True)
class EvaluationSet:
    """The test samples of one evaluation, which are the same for all clients.

    Attributes:
        inputs: the model inputs, with one row per sample.
        labels: the prediction targets.
        classes: each sample's class, as used for non-IID partitioning.
        clients: the client that each sample belongs to, if the dataset defines clients.
        rows: the samples' positions in the test set; None if all of it is used.
    """

    inputs: Tensor | OnDemand
    labels: Tensor
    classes: np.ndarray
    clients: np.ndarray | None
    rows: np.ndarray | None = None


@dataclass
class Summary:
    """One worker's partial evaluation results, to be combined into metrics over all clients.

    Attributes:
        moments: the mean and variance of the models of all of the worker's clients.
        shared_score: the score of the shared model if all of those clients use it, otherwise None.
        prompts: the prompts of the evaluated clients.
        deployed: the evaluated clients' closed-form classifiers, if a metric compares them.
        outcome: how an algorithm's trained and evaluated models differ from the initial one.
    """

    moments: Moments | None = None
    shared_score: float | None = None
    prompts: list[Rows] = field(default_factory=list)
    deployed: list[Rows] = field(default_factory=list)
    outcome: Outcome = field(default_factory=Outcome)


class Evaluator:
    """Evaluates a worker's clients on the test samples of one round.

    `clients` and `population` evaluate stacked parameters. They build on `report` and
    `shared_metrics`, which accept any `Models`.

    Attributes:
        held_out: scores each client on its own samples under `data.local_test`; otherwise None.
        personal: whether the models are personal, so that `data.local_test` skips the global test.
        algorithm: calls the hooks of the run's `Algorithm`; None if the run has none.
        module_of: maps a client ID to the module that the algorithm chooses for it, and to the
            `Activity` of that hook call. It is None if stacked parameters are evaluated instead.
        tests: the test samples of this round.
        weights: each text's token count relative to the mean; None if all samples count equally.
    """

    def __init__(
        self,
        reader: ModelReader,
        inputs: Tensor | OnDemand,
        labels: Tensor,
        round: int,
        algorithm: AlgorithmRunner | None = None,
        *,
        uses_all_samples: bool = False,
        stops: bool = False,
    ) -> None:
        """Select the round's test samples: `data.eval_size` of them, or all in the final round.

        `stops` makes this round the final one.
        """
        self.reader = reader
        self.context = reader.context
        self.run = self.context.run
        self.dataset = self.context.problem.dataset
        self.all_labels = labels
        self.algorithm = algorithm
        self.round = round
        self.is_last = stops or round == self.run.total_steps
        self.personal = self.run.personalized

        self.held_out = None
        if self.run.data.client_splits.local_test:
            self.held_out = HeldOutEvaluator(self.context, labels)
        self.module_of = None
        if algorithm and algorithm.algorithm._evaluates_separately:
            self.module_of = algorithm.evaluation(round, self._state_of)

        self.tests = self._test_samples(inputs, labels, use_all=self.is_last or uses_all_samples)
        self.weights = None
        counts = self.run.task.targets_per_sample(self.tests.labels)
        if counts is not None:
            self.weights = (counts.double() / counts.double().mean()).numpy()

    def _test_samples(
        self, inputs: Tensor | OnDemand, labels: Tensor, use_all: bool
    ) -> EvaluationSet:
        """Return the whole test set, or this round's random sample of it."""
        classes = self.dataset.test.labels
        # The owner of each test sample is used only if the partition keeps the natural clients.
        clients = self.dataset.test.clients
        if clients is None or not self.run.data._keeps_natural_clients or clients.max() < 0:
            clients = None
        size = self.run.data.eval_size
        if use_all or not 0 < size < len(labels):
            return EvaluationSet(inputs, labels, classes, clients)

        stream = self.run.stream("evaluation", self.round)
        rows = np.sort(stream.choice(len(labels), size, replace=False))
        index = torch.from_numpy(rows)
        return EvaluationSet(
            inputs=select_inputs(inputs, index),
            labels=labels[index],
            classes=classes[rows],
            clients=None if clients is None else clients[rows],
            rows=rows,
        )

    def clients(self, ids: np.ndarray) -> tuple[list[dict[str, Any]], Summary]:
        """Evaluate the models of clients `ids` on the test samples, one group at a time.

        Return each group's per-client metrics, and the `Summary` that this worker contributes to
        the metrics over all clients.
        """
        reader = self.reader
        store = reader.store
        reports = []
        summary = Summary()
        if self.algorithm:
            # The outcome records which tensors have changed, for warnings about untrained ones.
            summary.outcome = replace(self.algorithm.outcomes.seen, evaluated={})
        is_ragged = blocks.is_ragged(store.shared)
        all_equal = reader.all_equal and len(ids) > 0

        # Clients that all use the shared model form one group, for which a single row is read.
        chunks = [ids] if all_equal else self.context.chunks(ids, store.row_bytes)
        for chunk in chunks:
            read_ids = chunk[:1] if all_equal else chunk
            block = store.read(read_ids, reader.names)
            eval_overrides = reader.eval_parameters(read_ids, block)
            if self.module_of:
                reports += [self._module_report(client, summary) for client in chunk.tolist()]
            else:
                report = self._stacked_report(chunk, model_entries(block | eval_overrides))
                report["notes"] |= self._hook_columns(chunk, block | eval_overrides, all_equal)
                reports.append(report)
            # The consensus metrics compare the prompts, and need the true lengths of padded ones.
            names = model_entries(block) if is_ragged else block.keys() & {"prompts"}
            summary.prompts.append(as_rows({name: block[name] for name in names}, chunk))
            if overrides_hook(self.run.head, "measure"):  # It compares the clients' classifiers.
                summary.deployed.append(as_rows(eval_overrides, chunk))

        if all_equal:
            summary.shared_score = float(reports[0]["score"][0])
        elif not is_ragged and count_honest(self.run, store.clients):
            summary.moments = reader.moments()
        return reports, summary

    def population(self, ids: np.ndarray, summaries: Sequence[Summary]) -> dict[str, Any]:
        """Combine the workers' partial evaluation results into metrics over all clients.

        The metrics include the test score of the averaged model and the disagreement between the
        clients' models. `ids` lists the evaluated clients.
        """
        store = self.reader.store
        one_client = np.arange(1)  # The averaged model is passed to hooks as that of client 0.
        all_equal = all(summary.shared_score is not None for summary in summaries)
        prompts = _gather(ids, (summary.prompts for summary in summaries))
        result: dict[str, Any] = metrics.consensus_metrics(prompts) | {"head_error": None}
        # The shared model is the mean, unless the clients' models turn out to differ below.
        mean = {name: store.shared[name] for name in self.reader.names}

        if blocks.is_ragged(store.shared):  # Models of different sizes have no average.
            model = None
            if all_equal and self.held_out:
                model = self._stacked(mean | self.reader.eval_parameters(one_client, mean))
            return result | self.shared_metrics(model)

        result["disagreement"] = 0.0
        if not all_equal:
            moments = self._combined_moments(summaries, shared=mean)
            mean = moments.mean()
            result["disagreement"] = moments.disagreement
        eval_overrides = self.reader.eval_parameters(one_client, mean)
        deployed = _gather(ids, (summary.deployed for summary in summaries))
        result |= self.run.head.measure(blocks.views(deployed), blocks.views(eval_overrides))

        # After the last round, an algorithm gets warnings about tensors that it left untrained.
        outcome = Outcome.combine(summary.outcome for summary in summaries)
        if self.algorithm and self.is_last:
            checker = self.algorithm.outcomes
            if not self.module_of:  # Otherwise, `_module_report` has recorded the changes.
                state = self.algorithm.models.state_dict(mean | eval_overrides)
                outcome.evaluated = checker.changes(state)
            result["warnings"] = checker.warnings(outcome)

        # Finally, the averaged model is scored on the test set and on the unseen clients.
        if self.module_of:
            model = self._stacked(mean | eval_overrides) if self._is_trained(mean) else None
            return result | self._module_metrics(model, outcome.evaluated)
        if all_equal and not self.held_out:  # The clients' score is that of the averaged model.
            return result | self.shared_metrics(None) | {"averaged": summaries[0].shared_score}
        if self.held_out and self.personal:  # Unseen clients have no personal model.
            eval_overrides = self._reader_without_personal().eval_parameters(one_client, mean)
        return result | self.shared_metrics(self._stacked(mean | eval_overrides))

    def _reader_without_personal(self) -> ModelReader:
        """Return a reader in which the local update rule does not substitute a personal model."""
        reader = ModelReader(self.context, self.reader.store)
        # `hooks` lists the components whose `eval_parameters` the reader calls.
        reader.hooks = [part for part in reader.hooks if part is not self.run.local]
        return reader

    def _combined_moments(self, summaries: Sequence[Summary], shared: Block) -> Moments:
        """Return the mean and variance of the models of all honest clients.

        The clients of a worker that reports no moments all have the `shared` model.
        """
        # `run.blocks()` has each worker's range of client IDs.
        counts = (count_honest(self.run, clients) for clients in self.run.blocks())
        parts = (
            summary.moments or Moments.of(shared, count)
            for summary, count in zip(summaries, counts, strict=True)
            if count
        )
        return reduce(Moments.combine, parts)

    def _is_trained(self, server_model: Block) -> bool:
        """Return whether an algorithm's server model has been trained enough to get a score.

        In a personalized method, an untrained layer is a private one, so the model is incomplete.
        """
        has_changed = [
            not np.allclose(server_model[name], initial, rtol=1e-6, atol=0)
            for name, initial in blocks.trained(self.context.initial_model).items()
        ]
        return all(has_changed) if self.personal else any(has_changed)

    def shared_metrics(
        self, model: Models | None, unseen_model: Callable[[int], Models] | None = None
    ) -> dict[str, Any]:
        """Return the scores on the global test set (`averaged`) and on the unseen clients.

        Args:
            model: the single global or averaged model; None if there is none.
            unseen_model: returns the model of an unseen client, given its ID; by default `model`.
        """
        task = self.run.task
        data = self.run.data
        result: dict[str, Any] = {
            "measure": task.main_measure.name,
            "images": len(self.all_labels),
            "averaged": None,
        }
        skips_global_test = self.held_out and (self.personal or data.validation)
        if model is not None and not skips_global_test:
            raw_scores, _ = model.score(self.tests.inputs, self.tests.labels)
            scores = task.final_scores(raw_scores.numpy(), self.all_labels.numpy())
            result["averaged"] = float(self._mean_score(scores)[0])
        if self.held_out and data.client_splits.unseen_clients:
            result["unseen"] = None
            if unseen_model is not None:
                result["unseen"] = self.held_out.unseen_score(unseen_model)
            elif model is not None:
                result["unseen"] = self.held_out.unseen_score(lambda _: model)
        return result

    def _module_metrics(self, model: Models | None, trained_changes: Changes) -> dict[str, Any]:
        """Return `shared_metrics` for an algorithm that chooses each client's module.

        Unseen clients have no score if they get the initial value of a tensor that the other
        clients have trained. `trained_changes` says which tensors those clients have changed.
        """
        untrained: list[str] = []

        def unseen_model(client: int) -> Models:
            chosen, activity = self._module_of_client(client)
            changes = self._changed_tensors(chosen, activity)
            untrained.extend(left_untrained(changes, trained_changes))
            return chosen

        result = self.shared_metrics(model, unseen_model)
        if untrained:
            result["unseen"] = None
        return result

    def _changed_tensors(self, model: ModuleModel, activity: Activity) -> Changes:
        """Return how the tensors of a client's module differ from their initial values."""
        assert self.algorithm is not None
        return self.algorithm.outcomes.changes(model.module.state_dict(), activity.new_models)

    def _state_of(self, client: int) -> Block:
        return self.reader.store.read(np.array([client]))

    def _module_of_client(self, client: int) -> tuple[ModuleModel, Activity]:
        """Return the module that an algorithm chooses for a client, and what else it did."""
        assert self.module_of and self.algorithm
        module, activity = self.module_of(client)
        model = ModuleModel(
            self.algorithm.models.factory,
            module,
            self._batch_size,
            restores_generators=not self.algorithm.hooks.is_in_session,  # A session restores them.
        )
        return model, activity

    @cached_property
    def _batch_size(self) -> int:
        like = blocks.views(self.context.initial_model)
        return max(1, int(self.context.learner.scored_at_once(like, self.tests.inputs[:1])))

    @cached_property
    def _metrics_hook(self) -> AlgorithmMetrics | None:
        """Calls the algorithm's `metrics`, if it has that hook."""
        if not (self.algorithm and has_hook(type(self.algorithm.algorithm), "metrics")):
            return None
        tests = self.tests
        held_out = self.held_out

        def samples_of(client: int) -> tuple[Tensor | OnDemand, Tensor] | None:
            if held_out is None:
                return tests.inputs, tests.labels
            return held_out._samples(client) if held_out.parts.held_out.sizes[client] else None

        return AlgorithmMetrics(
            runner=self.algorithm,
            round=self.round,
            read=self._state_of,
            samples_of=samples_of,
            batch_size=self._batch_size,
        )

    def _hook_columns(
        self, ids: np.ndarray, block: Block, all_equal: bool
    ) -> dict[str, np.ndarray]:
        """Return the columns of an algorithm's `metrics` for the models in `block`."""
        if self._metrics_hook is None:
            return {}
        models = self._metrics_hook.runner.models
        stacked = broadcast(model_entries(block), len(ids))

        def model_of(place: int) -> torch.nn.Module:
            rows = {name: values[place:] for name, values in stacked.items()}
            return models.copy(models.state_dict(rows))  # `state_dict` reads the first row.

        return self._metrics_hook.columns(ids, model_of, is_shared=all_equal and not self.held_out)

    def _module_report(self, client: int, summary: Summary) -> dict[str, Any]:
        """Return the test metrics of the module that an algorithm chooses for one client."""
        assert self.algorithm is not None
        ids = np.array([client])
        models = self.algorithm.models
        model, activity = self._module_of_client(client)
        if self.is_last or self.run.data.client_splits.unseen_clients:
            keep_largest(summary.outcome.evaluated, self._changed_tensors(model, activity))

        def payload() -> Payload:
            block = models.complete(model.module, "the module from eval_model")
            return blocks.views(block, self.context.device)

        report = self.report(ids, model, which=np.zeros(1, int), payload=payload)
        report["prompts"] = blocks.prompt_counts(model_entries(self._state_of(client)))
        report["effort"] = activity.effort
        report["notes"] = report["notes"] | as_notes(activity.logged())
        report["latest"] = as_notes(activity.latest())
        if self._metrics_hook:
            report["notes"] |= self._metrics_hook.columns(ids, lambda _: model.module)
        return report

    def _latest_logs(self, ids: np.ndarray) -> dict[str, np.ndarray]:
        """Return what each of an algorithm's clients logged when it last trained, or NaN."""
        columns: dict[str, np.ndarray] = {}
        if self.algorithm and (stored := self.reader.store.rows(ids, [LOGS])):
            clients, encoded_logs = stored[LOGS]
            for client, row in zip(clients, encoded_logs, strict=True):
                for name, value in self.algorithm.hooks.decode(row).items():
                    columns.setdefault(name, np.full(len(ids), np.nan))[ids == client] = value
        return columns

    def _stacked(self, block: Block) -> StackedModels:
        payload = blocks.tensors(model_entries(block), self.context.device)
        return StackedModels(self.context.learner, payload)

    def _mean_score(self, scores: np.ndarray) -> np.ndarray:
        """Average per-sample test scores for each model, weighting texts by their token counts."""
        weighted = scores if self.weights is None else scores * self.weights
        return weighted.sum(1, dtype=np.float64) / len(self.tests.labels)

    def _stacked_report(self, ids: np.ndarray, models: Block) -> dict[str, Any]:
        """Return the test metrics of a group of clients, evaluating identical models only once."""
        # An array with a single row is shared by all clients. Of the others, `distinct` indexes one
        # row per distinct model, and `which` gives each client's position in `distinct`.
        private = {name: rows for name, rows in models.items() if len(rows) > 1}
        if private:
            distinct, which = find_distinct_models(private)
        else:
            distinct = np.arange(1)
            which = np.zeros(len(ids), int)
        models = broadcast(models, len(ids))
        distinct_models = {name: rows[distinct] for name, rows in models.items()}
        payload = blocks.views(distinct_models, self.context.device)
        stacked = StackedModels(self.context.learner, payload)
        report = self.report(ids, stacked, which, payload=lambda: payload)
        return report | {"prompts": blocks.prompt_counts(models)}

    def report(
        self, ids: np.ndarray, models: Models, which: np.ndarray, payload: Callable[[], Payload]
    ) -> dict[str, Any]:
        """Return the test metrics of clients `ids`; `which` has each one's index in `models`.

        `payload` returns the models' stacked parameters, for tasks that generate text.
        """
        report = self._scores(ids, models, which) | {"answers": None}
        columns = client_columns(self.run.data, self.context.partition, ids)
        if score_answers := getattr(self.run.task, "score_answers", None):
            measures, examples = score_answers(self.context.learner, payload())
            report["notes"] |= {name: values[which] for name, values in measures.items()}
            report["answers"] = examples[which[0]]
        add_success_rate(report, self.context, ids, models, which, self.tests.rows)
        return report | {"columns": columns | self._latest_logs(ids)}

    def _scores(self, ids: np.ndarray, models: Models, which: np.ndarray) -> dict[str, Any]:
        """Return the clients' scores and losses, on their held-out samples or on the test set."""
        if self.held_out:
            model_slices = [slice(index, index + 1) for index in which.tolist()]
            return self.held_out.report(ids, lambda place: models.at(model_slices[place]))

        task = self.run.task
        raw_scores, loss, notes = self._score_with_metric(models)
        sample_scores = task.final_scores(raw_scores.numpy(), self.all_labels.numpy())
        score = self._mean_score(sample_scores)
        losses = loss.double().numpy()
        notes |= task.extra_measures(score, losses, self.dataset)
        notes |= task.pooled_measures(raw_scores.numpy())

        if self.weights is None:
            local_score = self._local_scores(ids, sample_scores, which)
        else:
            # A weighted mean is the mean of the weighted scores divided by the mean of the weights.
            local_score = self._local_scores(ids, sample_scores * self.weights, which)
            local_score /= self._local_scores(ids, self.weights[None], np.zeros_like(which))
            # The confidence interval needs per-sample values whose plain mean is `score`, so the
            # weights scale each sample's deviation from it (the delta method for a ratio).
            sample_scores = score[:, None] + (sample_scores - score[:, None]) * self.weights
        clients_per_model = np.bincount(which)
        report = {
            "score": score[which],
            "score_own": local_score,
            "score_sum_per_sample": clients_per_model @ sample_scores,
            "loss": losses[which],
            "notes": {name: values[which] for name, values in notes.items()},
        }
        if self.tests.clients is not None and (natural := self._natural_ids(ids)) is not None:
            report["weight_own"] = count_local_samples(self.tests.clients, natural, self.weights)
        return report

    def _natural_ids(self, ids: np.ndarray) -> np.ndarray | None:
        """Return the dataset's own ID of each client, or −1 for a client without samples."""
        if (origins := self.dataset.train.clients) is None:
            return None
        client_samples = self.context.partition[ids]
        return np.array(
            [origins[rows[0]] if len(rows) else -1 for rows in client_samples], np.int64
        )

    def _local_scores(self, ids: np.ndarray, scores: np.ndarray, which: np.ndarray) -> np.ndarray:
        """Return each client's score on test data that resembles its own training data.

        The client's own test samples are used if the dataset defines them. Otherwise, per-class
        scores are weighted by the client's training label distribution.
        """
        data = self.run.data
        if data.client_splits.test_client and not data.validation:  # It replaces every test set.
            return np.asarray(scores.mean(axis=1, dtype=np.float64)[which])
        if self.tests.clients is None or (natural := self._natural_ids(ids)) is None:
            label_counts = self.context.client_stats["labels"][ids]
            one_hot = np.eye(label_counts.shape[1], dtype=np.float32)[self.tests.classes]
            sums_by_class = scores @ one_hot
            return score_on_local_labels(sums_by_class[which], one_hot.sum(0), label_counts)
        return score_on_local_samples(scores, which, self.tests.clients, natural)

    def _score_with_metric(self, models: Models) -> tuple[Tensor, Tensor, dict[str, np.ndarray]]:
        """Return each model's per-sample test scores, mean test loss and custom metrics."""
        metric = self.run.metric
        task = self.run.task
        tests = self.tests
        if metric is None:
            scores, loss = models.score(tests.inputs, tests.labels)
            return scores, loss, {}

        output_size = task.outputs(self.dataset)
        logits_per_model = len(tests.labels) * output_size
        group_size = max(CLIENTS_PER_PASS, MAX_METRIC_LOGITS // logits_per_model)
        group_scores = []
        group_losses = []
        measured = []
        for start in range(0, len(models), group_size):
            stop = min(start + group_size, len(models))
            logits = torch.empty(stop - start, len(tests.labels), output_size)
            scores, loss = models.at(slice(start, stop)).score(tests.inputs, tests.labels, logits)
            group_scores.append(scores)
            group_losses.append(loss)
            with attribute_errors(metric, "measure"):
                # A custom metric receives regression targets and outputs in their original unit.
                unit = task.unit(self.dataset)
                labels = task.in_unit(tests.labels.numpy(), unit)
                outputs = task.in_unit(logits.numpy(), unit)
                measured += [metric.numbers(labels, output) for output in outputs]
        columns = {name: np.array([values[name] for values in measured]) for name in metric.columns}
        return torch.cat(group_scores), torch.cat(group_losses), columns


def _gather(ids: np.ndarray, per_worker: Iterable[list[Rows]]) -> Block:
    """Join the rows from all workers into one block with a row for each client in `ids`."""
    return assemble({}, ids, [rows for chunks in per_worker for rows in chunks])
