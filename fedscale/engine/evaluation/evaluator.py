"""Evaluate the clients' models and their average without gathering all clients in one process.

Each worker calls `Evaluator.clients`, which returns a `GroupReport` for each group of its clients,
and a `Summary`. One worker then calls `Evaluator.population`, which combines the summaries and
scores the averaged model. `rows.evaluation_columns` turns both results into table columns.

The clients' models are evaluated in one of two ways:

- Usually, they are stacked in a `Block`, a dict of arrays with one row per client, and are
  evaluated together by `_stacked_report`.
- A run's `Algorithm`, which is a method written in ordinary PyTorch, may instead choose an
  `nn.Module` for each client. `_module_report` evaluates these one at a time.

Both ways lead to `Evaluator.report`. It has `GlobalTestEvaluator` score the models on the global
test set. With `data.local_test`, `HeldOutEvaluator` instead scores them on samples that each client
has held out from its own training data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, reduce
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms.runtime.activity import Activity
from fedscale.algorithms.runtime.backward import trainable_parameters
from fedscale.algorithms.runtime.effort import Effort
from fedscale.algorithms.runtime.entries import LOGS
from fedscale.algorithms.runtime.outcomes import Changes, Outcome, keep_largest, left_untrained
from fedscale.algorithms.runtime.values import UnsupportedValueError
from fedscale.core.part import overrides_hook
from fedscale.core.payload import Payload, find_distinct_models
from fedscale.data.partition.client_splits import client_columns
from fedscale.engine import blocks
from fedscale.engine.algorithm.metrics import AlgorithmMetrics
from fedscale.engine.algorithm.module_model import ModuleModel
from fedscale.engine.algorithm.runner import AlgorithmRunner, as_notes
from fedscale.engine.client_axis import client_row
from fedscale.engine.evaluation.deployment import ModelReader, model_entries
from fedscale.engine.evaluation.evaluation_reports import GroupReport, PopulationReport
from fedscale.engine.evaluation.global_test import GlobalTestEvaluator, choose_test_samples
from fedscale.engine.evaluation.held_out import HeldOutEvaluator
from fedscale.engine.evaluation.scoring import Models, StackedModels
from fedscale.engine.evaluation.site_metrics import SiteSamples, add_sample_means, natural_ids
from fedscale.engine.evaluation.success_rate import add_success_rate
from fedscale.local.ondemand import OnDemand
from fedscale.store.checkpoints.state import Block, Rows, as_rows, assemble, broadcast
from fedscale.tasks.generation import Generation
from fedscale.tasks.metrics import population
from fedscale.tasks.metrics.population import Moments
from fedscale.updates.transform import count_honest


@dataclass
class Summary:
    """One worker's partial evaluation results, to be combined into metrics over all clients.

    Attributes:
        moments: the mean and variance of the stored models of all of the worker's clients.
        shared_score: the score of the model if all of those clients have the same one, else None.
        substitutes: the mean and variance of the evaluated models, if the method evaluates other
            models than the stored ones, such as personal models.
        is_comparable: whether all evaluated models have the architecture of the run's model.
        prompts: the arrays in which the evaluated models are compared, usually their soft prompts.
        deployed: the classifier heads that the clients predict with, if a metric compares them.
        outcome: the evidence for warnings about an `Algorithm` that loses its training. Its dict
            `trained` says how far each tensor was from its initial value after local training, and
            its dict `evaluated` says the same for the evaluated models. For example, a bias with
            the distances 0.3 and 0 was trained, but was then evaluated with its initial value.

    `prompts` and `deployed` have one item for each group of clients. Such an item, a `Rows`, maps
    each array's name to the pair (client IDs, their rows).
    """

    moments: Moments | None = None
    shared_score: float | None = None
    substitutes: Moments | None = None
    is_comparable: bool = True
    prompts: list[Rows] = field(default_factory=list)
    deployed: list[Rows] = field(default_factory=list)
    outcome: Outcome = field(default_factory=Outcome)


class Evaluator:
    """Evaluates a worker's clients on the test samples of one round."""

    _measures_sites = True
    """Whether all metrics are also computed on each natural client's own test samples."""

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

        Args:
            reader: reads the clients' models from the worker's store.
            inputs, labels: the whole test set.
            round: the round that has just ended.
            algorithm: calls the hooks of the run's `Algorithm`, if it has one.
            uses_all_samples: whether to use the whole test set even before the final round.
            stops: whether the run stops early, which makes this round the final one.
        """
        self.reader = reader
        self.context = reader.context
        self.run = self.context.run
        self.dataset = self.context.problem.dataset
        self.all_labels = labels
        self.algorithm = algorithm
        self.round = round
        self.is_last = stops or round == self.run.total_steps
        self.personal = self.run.personalized  # In such a method, each client has its own model.

        # With `data.local_test`, `held_out` scores each client on that client's held-out samples.
        self.held_out = None
        if self.run.data.client_splits.local_test:
            self.held_out = HeldOutEvaluator(self.context, labels)
        # An algorithm evaluates separately if its hooks, such as `eval_model`, give each client a
        # model other than the global one. `module_of` is then a function from a client ID to that
        # client's module. If it is None, the clients' stacked parameters are evaluated instead.
        self.module_of = None
        if algorithm and algorithm.algorithm._evaluates_separately:
            self.module_of = algorithm.evaluation(round, self._state_of)

        use_all = self.is_last or uses_all_samples
        self.tests = choose_test_samples(self.context, round, inputs, labels, use_all)
        self._global_test = GlobalTestEvaluator(self.context, self.tests, labels)
        self.weights = self._global_test.sample_weights  # None if all samples count equally

    # The metrics of each client, which every worker computes for its own clients

    def clients(self, ids: np.ndarray) -> tuple[list[GroupReport], Summary]:
        """Evaluate the models of clients `ids` on the test samples, one group at a time.

        Return each group's per-client metrics, and the `Summary` that this worker contributes to
        the metrics over all clients.
        """
        reader = self.reader
        # The store keeps one `shared` model, and separate rows for the clients that differ from it.
        store = reader.store
        reports = []
        summary = Summary()
        if self.algorithm:
            # `outcomes.seen` is the `Outcome` that this worker has collected during training. The
            # summary gets a copy whose dict `evaluated` is empty, for this evaluation to fill.
            summary.outcome = replace(self.algorithm.outcomes.seen, evaluated={})
        # Models are ragged if they differ in size, such as in their number of soft prompts.
        is_ragged = blocks.is_ragged(store.shared)
        # `reader.all_equal` says that every client of this worker uses the shared model.
        all_equal = reader.all_equal and len(ids) > 0

        # Clients that all use the shared model form one group, for which a single row is read.
        chunks = [ids] if all_equal else self.context.chunks(ids, store.row_bytes)
        for chunk in chunks:
            read_ids = chunk[:1] if all_equal else chunk
            # `reader.names` lists the stored arrays on which the evaluated models depend.
            block = store.read(read_ids, reader.names)
            # `eval_parameters` returns the arrays that replace stored ones during evaluation, such
            # as Ditto's personal model or a closed-form classifier. Most methods have none.
            eval_overrides = reader.eval_parameters(read_ids, block)
            if self.module_of:
                reports += [self._module_report(client, summary) for client in chunk.tolist()]
            else:
                reports.append(self._group_report(chunk, block | eval_overrides, all_equal))
                self._add_models(summary, chunk, block | eval_overrides)
            # `run.head` is the component that fits the classifier. If it has a `measure` hook, that
            # hook later compares the clients' classifiers, which are in `eval_overrides`.
            if overrides_hook(self.run.head, "measure"):
                summary.deployed.append(as_rows(eval_overrides, chunk))

        if all_equal:
            summary.shared_score = float(reports[0]["score"][0])  # Every client has this score.
        elif not is_ragged and count_honest(self.run, store.clients):
            # The moments leave out Byzantine clients, so they need at least one honest client.
            summary.moments = reader.moments()
        return reports, summary

    def _add_models(self, summary: Summary, ids: np.ndarray, block: Block) -> None:
        """Add to `summary` what `population` needs to compare the evaluated models of `ids`."""
        models = model_entries(block)
        if blocks.is_ragged(models):  # These have no `Moments`, so all of their arrays are needed.
            summary.prompts.append(as_rows(models, ids))
            return
        if "prompts" in models:
            summary.prompts.append(as_rows({"prompts": models["prompts"]}, ids))
        if self.module_of or self.reader.hooks:
            moments = Moments.of(blocks.trained(models), len(ids))
            earlier = summary.substitutes
            summary.substitutes = earlier.combine(moments) if earlier else moments

    def _group_report(self, ids: np.ndarray, block: Block, all_equal: bool) -> GroupReport:
        """Return the report for a group of stacked models, with an algorithm's own metrics."""
        # `model_entries` selects the parameters and buffers, without the method's other state.
        report = self._stacked_report(ids, model_entries(block))
        if self._metrics_hook:
            report["effort"] = Effort()  # The hook `metrics` may fine-tune a model.
            report["notes"] |= self._hook_columns(ids, block, all_equal, report["effort"])
        return report

    def _stacked_report(self, ids: np.ndarray, models: Block) -> GroupReport:
        """Return the test metrics of a group of clients, evaluating identical models only once."""
        # An array with a single row is shared by all clients, so only the others can differ. For
        # the models A, B and A, `distinct_rows` is [0, 1] and `model_indices` is [0, 1, 0].
        private_arrays = {name: rows for name, rows in models.items() if len(rows) > 1}
        if private_arrays:
            distinct_rows, model_indices = find_distinct_models(private_arrays)
        else:
            distinct_rows = np.arange(1)
            model_indices = np.zeros(len(ids), int)
        client_models = broadcast(models, len(ids))
        distinct_models = {name: rows[distinct_rows] for name, rows in client_models.items()}
        payload = blocks.views(distinct_models, self.context.device)
        stacked = StackedModels(self.context.learner, payload)
        report = self.report(ids, stacked, model_indices, payload=lambda: payload)
        report["prompts"] = blocks.prompt_counts(client_models)
        return report

    def report(
        self, ids: np.ndarray, models: Models, which: np.ndarray, payload: Callable[[], Payload]
    ) -> GroupReport:
        """Return the test metrics of clients `ids`.

        Args:
            ids: the evaluated clients.
            models: their distinct models.
            which: each client's index in `models`.
            payload: returns the models' stacked parameters, for tasks that generate text.
        """
        report = self._scores(ids, models, which)
        report["answers"] = None
        columns = client_columns(self.run.data, self.context.partition, ids)
        # A task that generates text also scores each model's answers. The report keeps the answers
        # of the first client as examples.
        if hasattr(self.run.task, "score_answers"):
            self._add_answers(report, ids, which, payload())
        # If the run has a data-poisoning attack, this adds the attack's success rate to "notes".
        add_success_rate(report, self.context, ids, models, which, self.tests.rows)
        report["columns"] = columns | self._latest_logs(ids)
        return report

    def _add_answers(
        self, report: GroupReport, ids: np.ndarray, which: np.ndarray, payload: Payload
    ) -> None:
        """Add the metrics of the generated answers, by site too unless a custom task pools them."""
        task: Any = self.run.task
        learner: Any = self.context.learner
        if "own" in report and type(task).score_answers is Generation.score_answers:
            scores, examples = task._score_each_answer(learner, payload)
            question_clients = np.array([question.client for question in learner.questions], int)
            samples = SiteSamples(question_clients, natural_ids(self.context, ids), which)
            for name, values in scores.items():
                add_sample_means(report, name, values, samples)
            measures = {name: values.mean(1) for name, values in scores.items()}
        else:
            measures, examples = task.score_answers(learner, payload)
        report["notes"] |= {name: values[which] for name, values in measures.items()}
        report["answers"] = examples[which[0]]

    def _scores(self, ids: np.ndarray, models: Models, model_indices: np.ndarray) -> GroupReport:
        """Return the clients' scores and losses, on their held-out samples or on the test set."""
        if self.held_out:
            # `held_out.report` asks for the single model of the client at each position in `ids`.
            model_slices = [slice(index, index + 1) for index in model_indices.tolist()]
            return self.held_out.report(ids, lambda position: models.at(model_slices[position]))
        return self._global_test.report(ids, models, model_indices, self._measures_sites)

    def _latest_logs(self, ids: np.ndarray) -> dict[str, np.ndarray]:
        """Return what each of an algorithm's clients logged when it last trained, or NaN."""
        columns: dict[str, np.ndarray] = {}
        # The entry `LOGS` has an encoded row for each client that has logged values. `rows` returns
        # the IDs of those clients together with their rows.
        if self.algorithm and (stored := self.reader.store.rows(ids, [LOGS])):
            clients, encoded_logs = stored[LOGS]
            for client, row in zip(clients, encoded_logs, strict=True):
                for name, value in self.algorithm.codec.decode(row).items():
                    column = columns.setdefault(name, np.full(len(ids), np.nan))
                    column[ids == client] = value
        return columns

    # The modules that an `Algorithm` chooses for its clients, and its `metrics` hook

    def _module_report(self, client: int, summary: Summary) -> GroupReport:
        """Return the test metrics of the module that an algorithm chooses for one client."""
        assert self.algorithm is not None
        ids = np.array([client])
        converter = self.algorithm.models  # It converts between modules and arrays.
        model, activity = self._module_of_client(client)
        # `outcome.evaluated` collects each tensor's largest distance from its initial value in any
        # client's module. It is needed only for the final warnings and to check the modules of
        # unseen clients.
        if self.is_last or self.run.data.client_splits.unseen_clients:
            keep_largest(summary.outcome.evaluated, self._changed_tensors(model, activity))

        def as_block() -> Block:
            # `complete` converts the module to a block with one row. The text names it in errors.
            return converter.complete(model.module, "the module from eval_model")

        def payload() -> Payload:
            return blocks.views(as_block(), self.context.device)

        try:
            self._add_models(summary, ids, as_block())
        except UnsupportedValueError:  # The module has another architecture, as an ensemble does.
            summary.is_comparable = False

        # There is a single model, so the client's index among the models is 0.
        report = self.report(ids, model, which=np.zeros(1, int), payload=payload)
        report["prompts"] = blocks.prompt_counts(model_entries(self._state_of(client)))
        report["effort"] = activity.effort
        # An ensemble is a larger model, even if no backward pass trains all its members together.
        num_weights = sum(tensor.numel() for tensor in trainable_parameters(model.module).values())
        if num_weights > self.context._num_weights:
            activity.meter.count_weights(num_weights)
        # The hook may have logged several values under one name. Their mean joins the other metrics
        # in "notes", for the table of rounds. The last goes to "latest", for the table of clients.
        report["notes"] = report["notes"] | as_notes(activity.logged())
        report["latest"] = as_notes(activity.latest())
        if self._metrics_hook:
            report["notes"] |= self._metrics_hook.columns(
                ids, lambda _: model.module, activity.effort
            )
        return report

    def _module_of_client(self, client: int) -> tuple[ModuleModel, Activity]:
        """Return the module that an algorithm chooses for a client, and the hook's `Activity`.

        The activity records what the hook did besides, such as logging values or fine-tuning.
        """
        assert self.module_of and self.algorithm
        module, activity = self.module_of(client)
        # Running the module may draw random numbers, so the global generators must be restored
        # afterwards. A `hooks.session()` block does that when it ends. Outside such a block, the
        # `ModuleModel`, which scores the module, has to do it.
        model = ModuleModel(
            self.algorithm.models.factory,
            module,
            self._batch_size,
            restores_generators=not self.algorithm.hooks.is_in_session,
        )
        return model, activity

    def _changed_tensors(self, model: ModuleModel, activity: Activity) -> Changes:
        """Return how the tensors of a client's module differ from their initial values."""
        assert self.algorithm is not None
        # The initial values include those of any models that the hook has created (`new_models`).
        return self.algorithm.outcomes.changes(model.module.state_dict(), activity.new_models)

    def _state_of(self, client: int) -> Block:
        return self.reader.store.read(np.array([client]))

    @cached_property
    def _batch_size(self) -> int:
        """The number of test samples per forward pass of a module."""
        # The learner, which runs stacked models, derives it from an example model and input.
        example = blocks.views(self.context.initial_model)
        return max(1, int(self.context.learner.scored_at_once(example, self.tests.inputs[:1])))

    def _hook_columns(
        self, ids: np.ndarray, block: Block, all_equal: bool, effort: Effort
    ) -> dict[str, np.ndarray]:
        """Return the columns of an algorithm's `metrics` for the models in `block`."""
        assert self._metrics_hook is not None
        converter = self._metrics_hook.runner.models  # It converts arrays to modules.
        models = model_entries(block)

        def model_of(position: int) -> torch.nn.Module:
            """Return a module with the weights of the client `ids[position]`."""
            rows = client_row(models, position)
            # `state_dict` converts the one-row arrays, and `copy` loads them into a new module.
            return converter.copy(converter.state_dict(rows))

        # If all clients have the same model and samples, one call of the hook may serve them all.
        is_shared = all_equal and not self.held_out
        return self._metrics_hook.columns(ids, model_of, effort, is_shared=is_shared)

    @cached_property
    def _metrics_hook(self) -> AlgorithmMetrics | None:
        """The object that calls the algorithm's `metrics` hook, or None without such a hook."""
        if not (self.algorithm and overrides_hook(self.algorithm.algorithm, "metrics")):
            return None
        tests = self.tests
        held_out = self.held_out

        def samples_of(client: int) -> tuple[Tensor | OnDemand, Tensor] | None:
            """Return the inputs and labels on which a client is scored, or None if it has none."""
            if held_out is None:
                return tests.inputs, tests.labels
            return held_out.samples_of(client) if held_out.has_samples(client) else None

        return AlgorithmMetrics(
            runner=self.algorithm,
            round=self.round,
            read=self._state_of,
            samples_of=samples_of,
            batch_size=self._batch_size,
        )

    # The metrics over all clients, which one worker computes from the summaries. `population`
    # averages the models, `_mean_model_metrics` derives all results that need the average, and
    # `shared_metrics` scores it. Models of different sizes take `_ragged_metrics` instead.

    def population(self, ids: np.ndarray, summaries: Sequence[Summary]) -> PopulationReport:
        """Combine the workers' partial evaluation results into metrics over all clients.

        The metrics include the test score of the averaged model and the disagreement between the
        clients' models. `ids` lists the evaluated clients.
        """
        store = self.reader.store
        all_equal = all(summary.shared_score is not None for summary in summaries)
        shared_model = {name: store.shared[name] for name in self.reader.names}
        if blocks.is_ragged(store.shared):
            return _diagnostics(ids, summaries) | self._ragged_metrics(shared_model, all_equal)

        mean_model = shared_model
        disagreement = 0.0
        if not all_equal:
            moments = self._combined_moments(summaries, shared_model)
            mean_model = moments.mean()
            disagreement = moments.disagreement
        result = _diagnostics(ids, summaries, disagreement)
        return result | self._mean_model_metrics(mean_model, ids, summaries, all_equal)

    def _ragged_metrics(self, shared_model: Block, all_equal: bool) -> PopulationReport:
        """Return `shared_metrics` for models of different sizes, which have no average."""
        # If all clients use the shared model and were scored only on their held-out samples, the
        # shared model is scored in place of an average.
        if all_equal and self.held_out:
            model = self._stacked(
                shared_model | self.reader.eval_parameters(_first_client(), shared_model)
            )
            return self.shared_metrics(model)
        return self._empty_scores()

    def _combined_moments(self, summaries: Sequence[Summary], shared_model: Block) -> Moments:
        """Return the mean and variance of the models of all honest clients.

        The clients of a worker that reports no moments all have `shared_model`.
        """
        # `run.blocks()` has each worker's range of client IDs.
        honest_counts = (count_honest(self.run, clients) for clients in self.run.blocks())
        worker_moments = (
            summary.moments or Moments.of(shared_model, count)
            for summary, count in zip(summaries, honest_counts, strict=True)
            if count
        )
        return reduce(Moments.combine, worker_moments)

    def _mean_model_metrics(
        self, mean_model: Block, ids: np.ndarray, summaries: Sequence[Summary], all_equal: bool
    ) -> PopulationReport:
        """Return the scores of the averaged model, and the other results that need it."""
        # 1. A closed-form head measures how far the clients' classifiers are from that of the
        # averaged model, and returns {"head_error": distance}. Other heads return {}.
        # `blocks.views` converts the arrays to tensors.
        eval_overrides = self.reader.eval_parameters(_first_client(), mean_model)
        classifiers = _gather(ids, (summary.deployed for summary in summaries))
        measured = self.run.head.measure(blocks.views(classifiers), blocks.views(eval_overrides))
        result = cast(PopulationReport, dict(measured))

        # 2. After the last round, warn if an algorithm's training is missing from its models.
        # `Outcome.combine` keeps each tensor's largest distance on any worker.
        outcome = Outcome.combine(summary.outcome for summary in summaries)
        if self.algorithm and self.is_last:
            result["warnings"] = self._untrained_warnings(outcome, mean_model | eval_overrides)

        # 3. Score the averaged model.
        shared_score = summaries[0].shared_score if all_equal else None
        return result | self._mean_model_scores(mean_model, eval_overrides, outcome, shared_score)

    def _mean_model_scores(
        self, mean_model: Block, eval_overrides: Block, outcome: Outcome, shared_score: float | None
    ) -> PopulationReport:
        """Return `shared_metrics` for the averaged model, whose arrays `eval_overrides` replace.

        `shared_score` is the clients' score if they all have this same model, and otherwise None.
        """
        if self.module_of:
            # The algorithm chooses each client's module, and may never have trained the averaged
            # model. An untrained model is not scored.
            is_trained = self._is_trained(mean_model)
            model = self._stacked(mean_model | eval_overrides) if is_trained else None
            return self._module_metrics(model, outcome.evaluated)

        is_scored_on_global_test = shared_score is not None and not self.held_out
        if is_scored_on_global_test:
            return self._empty_scores() | {"averaged": shared_score}

        # Unseen clients have never trained, so a personal model such as Ditto's must not replace
        # the averaged one for them.
        only_serves_unseen_clients = self.held_out and self.personal
        if only_serves_unseen_clients:
            reader = self._reader_without_personal()
            impersonal_overrides = reader.eval_parameters(_first_client(), mean_model)
            return self.shared_metrics(self._stacked(mean_model | impersonal_overrides))
        return self.shared_metrics(self._stacked(mean_model | eval_overrides))

    def _untrained_warnings(self, outcome: Outcome, mean_model: Block) -> list[str]:
        """Return the warnings about training that an algorithm discarded or did not evaluate."""
        assert self.algorithm is not None
        checker = self.algorithm.outcomes
        # The warnings compare `outcome.trained` with `outcome.evaluated`. The latter has been
        # filled only if the clients' modules were evaluated one by one, in `_module_report`.
        # Otherwise, the averaged model stands for the evaluated models.
        if not self.module_of:
            # `changes` returns each tensor's distance from its initial value, by state dict key.
            outcome.evaluated = checker.changes(self.algorithm.models.state_dict(mean_model))
        return checker.warnings(outcome)

    def _is_trained(self, server_model: Block) -> bool:
        """Return whether an algorithm's server model has been trained enough to get a score.

        In a personalized method, a parameter that the server has never changed is one that clients
        keep private. The server's model is then incomplete, so all parameters must have changed.
        """
        has_changed = [
            not np.allclose(server_model[name], initial, rtol=1e-6, atol=0)
            for name, initial in blocks.trained(self.context.initial_model).items()
        ]
        return all(has_changed) if self.personal else any(has_changed)

    def _module_metrics(self, model: Models | None, trained_changes: Changes) -> PopulationReport:
        """Return `shared_metrics` for an algorithm that chooses each client's module.

        The unseen clients get no score if their modules are incomplete. For example, in a method
        with private heads, the training clients have trained heads, but an unseen client's module
        may still have the initial head. Its score would then say nothing about the method.

        `trained_changes` says how far each tensor of the training clients' modules is from its
        initial value.
        """
        # `shared_metrics` calls `unseen_model` for each unseen client, which fills this list.
        untrained_names: list[str] = []

        def unseen_model(client: int) -> Models:
            chosen, activity = self._module_of_client(client)
            changes = self._changed_tensors(chosen, activity)
            # These tensors have their initial value here, but not in the training clients' modules.
            untrained_names.extend(left_untrained(changes, trained_changes))
            return chosen

        result = self.shared_metrics(model, unseen_model)
        if untrained_names:
            result["unseen"] = None
        return result

    def _reader_without_personal(self) -> ModelReader:
        """Return a reader in which the local update rule does not substitute a personal model."""
        reader = ModelReader(self.context, self.reader.store)
        # `hooks` lists the components whose `eval_parameters` the reader calls.
        reader.hooks = [part for part in reader.hooks if part is not self.run.local]
        return reader

    def shared_metrics(
        self, model: Models | None, unseen_model: Callable[[int], Models] | None = None
    ) -> PopulationReport:
        """Score one model for the whole run, such as the average of the clients' models.

        Args:
            model: the model to score, or None if the run has no such model.
            unseen_model: returns the model of an unseen client, given its ID; by default `model`.
        """
        data = self.run.data
        result = PopulationReport(
            measure=self.run.task.main_measure.name, images=len(self.all_labels), averaged=None
        )
        # If clients hold out samples, two kinds of run are scored only on those: runs of a
        # personalized method, and tuning runs, which set `data.validation`.
        skips_global_test = self.held_out and (self.personal or data.validation)
        if model is not None and not skips_global_test:
            result["averaged"] = self._global_test.score(model)
        if self.held_out and data.client_splits.unseen_clients:
            result["unseen"] = None
            if unseen_model is not None:
                result["unseen"] = self.held_out.unseen_score(unseen_model)
            elif model is not None:
                result["unseen"] = self.held_out.unseen_score(lambda _: model)
        return result

    def _empty_scores(self) -> PopulationReport:
        """Return the items of `shared_metrics` with None for every score."""
        return self.shared_metrics(model=None)

    def _stacked(self, block: Block) -> StackedModels:
        payload = blocks.tensors(model_entries(block), self.context.device)
        return StackedModels(self.context.learner, payload)


def _diagnostics(
    ids: np.ndarray, summaries: Sequence[Summary], disagreement: float | None = None
) -> PopulationReport:
    """Return the columns that compare the evaluated models, if they have one architecture.

    `disagreement` is that of the stored models. Ragged models need none, because their summaries
    have all arrays, and not only the prompts.
    """
    if not all(summary.is_comparable for summary in summaries):
        return {}
    if substitutes := [summary.substitutes for summary in summaries if summary.substitutes]:
        disagreement = reduce(Moments.combine, substitutes).disagreement
    consensus = population.consensus_metrics(
        _gather(ids, (summary.prompts for summary in summaries))
    )
    result = cast(PopulationReport, consensus)
    return result if disagreement is None else result | {"disagreement": disagreement}


def _first_client() -> np.ndarray:
    """Return the array of client IDs, [0], that is passed to hooks with the averaged model.

    Hooks need a client ID for every model. The averaged model has none, so it uses ID 0.
    """
    return np.arange(1)


def _gather(ids: np.ndarray, per_worker: Iterable[list[Rows]]) -> Block:
    """Join the rows from all workers into one block with a row for each client in `ids`."""
    return assemble({}, ids, [rows for chunks in per_worker for rows in chunks])
