"""Run the stages of a sweep as Ray Tune experiments, and keep the workers from one to the next.

A stage is a set of trials: a grid or a search. With `--tune`, for example, a stage of validation
trials is followed by a stage of test runs. The stages come from a generator, which can prepare the
next stage only after the trials of the previous one have ended.

Tune ends its processes with its experiment, and each new process spends seconds on imports. A stage
therefore joins the running experiment if it can. Tune takes all trials of an experiment from a
single searcher, so `_Relay` acts as that searcher, and switches from one stage to the next.
`run_stages` starts a new experiment for each stage that has not joined one.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import ray
from ray import tune
from ray.tune.search import Searcher

from fedscale.cluster import capacity, output, ray_internals
from fedscale.cluster.deaths import surviving_memory_kills, take_last_output
from fedscale.cluster.node_check import node_check
from fedscale.cluster.unattended import NO_TERMINAL
from fedscale.config import RunConfig
from fedscale.core.signals import deferred_interrupt
from fedscale.engine.diagnosis import Diagnosis
from fedscale.store import activity
from fedscale.store.io import files, logs
from fedscale.store.parquet import store
from fedscale.store.searches.trials import VALIDATION
from fedscale.sweep.execution import backlog, steering
from fedscale.sweep.execution.dispatcher import Dispatcher
from fedscale.sweep.execution.interrupt import StopHandler
from fedscale.sweep.execution.nodes import Nodes
from fedscale.sweep.execution.outcomes import Outcome
from fedscale.sweep.execution.result import TrialResult
from fedscale.sweep.execution.retries import Retries, blamed
from fedscale.sweep.execution.shared_problems import SearchedProblems
from fedscale.sweep.execution.watchdog import Watchdog
from fedscale.sweep.output.progress import Display, ShowProgress, SilentReporter, last_error
from fedscale.sweep.trial import Failure, Trial, TrialContext, placement, trial_result

if TYPE_CHECKING:
    from ray.tune.experiment import Trial as TuneTrial

NO_NODES_S = capacity.GROWTH_S
"""A sweep stops after it has had no usable nodes for this long."""
NO_SPOT_NODES_S = 2 * 3600.0
"""The limit while an autoscaler waits for spot capacity, and no unusable node costs money."""


@dataclass(frozen=True)
class Stage:
    """The trials of a grid or a search, and what Ray Tune needs to run them.

    Attributes:
        dispatcher: The source of the runs, each of which is one Tune trial.
        context: The settings and data that all trials read.
        resources: The placement group of one trial.
        tune_options: Further arguments of `tune.TuneConfig`.
        parallel_trials: The number of trials that fit on the cluster now.
        address: The cluster's address, or "local".
        examples: Runs that have all the components of this stage's runs.
        fits: Returns whether a run fits on the given nodes.
        describe_shortage: Says what a run lacks on the given nodes.
        tell: Prints a line.
        on_abort: Receives the reason if the experiment fails as a whole.
        is_followed: Whether the next stage may join this one's experiment. It may be set only
            if Ray stays connected after this stage.
        max_silence: The seconds without progress after which an attempt fails, or None.
        outdated_attempts: For each run that replaces stored results, their last attempt's ID.
    """

    dispatcher: Dispatcher
    context: TrialContext
    resources: tune.PlacementGroupFactory
    tune_options: dict[str, Any]
    parallel_trials: int
    address: str
    examples: Sequence[RunConfig]
    fits: Callable[[Sequence[capacity.Machine]], bool]
    describe_shortage: Callable[[Sequence[capacity.Machine]], str]
    tell: Callable[[str], None]
    on_abort: Callable[[str], None]
    is_followed: bool = False
    max_silence: float | None = None
    outdated_attempts: Mapping[str, str] = field(default_factory=dict)

    def can_join(self, first: Stage) -> bool:
        """Return whether this stage's trials fit the experiment that was started for `first`."""
        limit = "max_concurrent_trials"
        has_same_resources = self.resources == first.resources
        return has_same_resources and self.tune_options[limit] == first.tune_options[limit]


Stages = Generator[Stage]


def run_stages(first: Stage, later_stages: Stages, stop: StopHandler) -> None:
    """Run the trials of the stage `first`, and then those of each of the `later_stages`."""
    nodes = Nodes(first.fits, first.tell)
    with ExitStack() as stack:
        if first.address != "local":
            folder = files.join(first.context.root, first.context.sweep)
            problems = first.context.problems.values()
            check = stack.enter_context(node_check(folder, first.examples, problems))
            nodes.admit(check, is_autoscaled=bool(capacity.autoscaler_nodes(first.address)))
        stage: Stage | None = first
        while stage is not None:
            relay = _Relay(stage, later_stages, stop, nodes)
            # `stop.requested` says that Ctrl-C or a termination signal has arrived.
            while relay.needs_experiment and not stop.requested:
                _run_experiment(relay, stop)  # This runs `stage` and every stage that joins it.
            if relay.error is not None:
                raise relay.error
            # A stage that could not join comes next. Otherwise, the generator prepares another.
            stage = relay.postponed_stage or next(later_stages, None)


class _Relay(Searcher):
    """A searcher that passes on the trials of a stage, and then those of the stage that joins it.

    Attributes:
        stage: The stage whose trials are running.
        postponed_stage: The next stage, if it is prepared but needs an experiment of its own.
        error: What ends the whole sweep: an error in the preparation of the next stage, or one
            that a run has reported as fatal, such as an unusable GPU.
        needs_experiment: Whether the stage needs its first experiment, or a new one. Tune cannot
            move a waiting trial, so it is restarted if all trials wait for nodes that are gone.
    """

    def __init__(self, stage: Stage, later_stages: Stages, stop: StopHandler, nodes: Nodes) -> None:
        super().__init__()
        self.nodes = nodes
        self._begin(stage)
        self.needs_experiment = True
        self._refreshed_at = time.monotonic()
        self._without_nodes_since: float | None = None
        self.later_stages = later_stages
        self.stop = stop
        self.postponed_stage: Stage | None = None
        self.error: BaseException | None = None
        self.extra_config: dict[str, Any] = {}
        """The items that are added to each trial's configuration; see `_join_next_stage`."""

    def _begin(self, stage: Stage) -> None:
        self.stage = stage
        self.nodes.fits = stage.fits
        self.retries = Retries(stage.dispatcher, self.nodes, is_local=stage.address == "local")
        self.watchdog = Watchdog(self.nodes, stage.max_silence, stage.context.title)
        num_nodes = capacity.max_node_count(stage.address)
        self._problems = SearchedProblems(stage.context.problems, num_nodes)

    def __getstate__(self) -> dict[str, Any]:
        """Return an empty state for Ray Tune to pickle; sweeps resume from their saved results."""
        return {}

    def set_search_properties(self, *_: Any, **__: Any) -> bool:
        """Return True to accept Ray Tune's metric and mode, which the proposers do not need."""
        return True

    def suggest(self, trial_id: str) -> Any:
        """Return the next trial's configuration, None to wait, or FINISHED."""
        if self.error is not None or self.retries.stop_reason:
            return self.FINISHED
        run = self.retries.start(trial_id)
        if run is not None:
            return {
                "run": run,
                "avoided": self.retries.place(trial_id),
                "restarted": self.retries.has_lost_process(trial_id),
                "known_result": self.retries.known_result(trial_id),
                "problem": self._problems.reference(run),
                "outdated_attempt": self.stage.outdated_attempts.get(run.run_id),
                **self.extra_config,
            }
        if not self.stage.dispatcher.is_idle:
            return None
        if self._join_next_stage():
            return self.suggest(trial_id)
        return self.FINISHED

    def _join_next_stage(self) -> bool:
        """Let the generator prepare the next stage; return whether it joins this experiment."""
        if not self.stage.is_followed or self.stop.requested:
            return False
        try:
            # No trial is running, so Ctrl-C may raise KeyboardInterrupt at once.
            with self.stop.immediate():
                stage = next(self.later_stages, None)
        except BaseException as error:
            # If the error reached Tune, Tune would skip its clean-up or report a failure of its
            # own. `run_stages` raises it instead, after the experiment has ended.
            self.error = error
            return False
        if stage is None or not stage.can_join(self.stage):
            self.postponed_stage = stage  # `run_stages` starts an experiment for it, if any.
            return False
        self._begin(stage)
        # All trials of the experiment are bound to the context of its first stage. A `Trial`
        # uses this Ray reference instead if it finds one in its configuration.
        self.extra_config = {"shared": ray.put(stage.context)}
        return True

    def on_trial_complete(  # type: ignore[override]
        self, trial_id: str, result: TrialResult | None = None, error: bool = False
    ) -> None:
        """Pass on the end of a trial."""
        self.watchdog.remove(trial_id)
        self.retries.finish(trial_id, None if error else result)

    def watch(self, trial: TuneTrial) -> None:
        """Begin to watch a trial that has been queued."""
        self.watchdog.add(trial)

    def observe(self, trial_id: str, result: TrialResult) -> None:
        """Show a new error at once, and any result after which the run is not tried again."""
        will_retry = self.retries.observe(trial_id, result)
        if result["outcome"] is Outcome.RESULT:
            self.watchdog.note_result(trial_id)
        else:
            self._show_error(result, will_retry)
        if not will_retry:
            self.error = self.error or result["fatal"]
            ShowProgress()(trial_id, result)
        if not will_retry and result["outcome"] is Outcome.EXCEPTION:
            for trial in self.watchdog.waiting_trials():
                trial.config["known_result"] = self.retries.known_result(trial.trial_id)

    def _show_error(self, result: TrialResult, will_retry: bool) -> None:
        is_storage_error = result["outcome"] is Outcome.STORAGE_ERROR
        if is_storage_error or result["fatal"] or NO_TERMINAL in result["reason"]:
            return  # These errors have messages of their own.
        place = "" if self.stage.address == "local" else f" on {self.nodes.names(blamed(result))}"
        plan = ", and is tried again" if will_retry else ""
        line = f"{result['title']} failed{place}{plan}: {result['reason']}"
        self.retries.errors.show(result["signature"], line)

    def handles_death(self, trial: TuneTrial) -> bool:
        """Return whether the trial's run will be repeated, or has been reported as failed."""
        self.nodes.refresh()
        processes, hang = self.watchdog.note_death(trial.trial_id)
        # The trial's own process comes first. Its workers have ended with it.
        own_output, *worker_outputs = take_last_output(processes) or [""]
        self._log(trial, "".join([*worker_outputs, own_output]))
        if hang:
            self._fail(trial, hang.outcome, hang.node_ids, hang.reason, hang.log)
            return True
        death = last_error(trial, own_output)
        node_id = processes[0].node_id if processes else ""
        if self.retries.lose(trial.trial_id, node_id, death.lacked_memory):
            self._note_restart(trial, death.cause)
            return True
        node_ids = self.retries.crashed_nodes(trial.trial_id)
        if node_ids:
            reason = f"its process died in every attempt, most recently with: {death.cause}"
            self._fail(trial, Outcome.CRASH, node_ids, reason, lacked_memory=death.lacked_memory)
        return bool(node_ids)

    def _note_restart(self, trial: TuneTrial, cause: str) -> None:
        """Say why a run is restarted: in its log, and once for each kind of cause."""
        run = trial.config["run"]
        line = f"{self.stage.context.title(run)} is restarted; its process died with: {cause}"
        self._log(trial, f"{line}\n")
        kind = cause.partition(" (")[0]  # The details differ from one death to the next.
        self.retries.errors.show(kind, line)

    def _log(self, trial: TuneTrial, text: str) -> None:
        """Append any text to the log of a trial's run, unless the store fails."""
        context = self.stage.context
        run = trial.config["run"]
        if text:
            with suppress(files.StoreError):
                logs.append(files.join(context.root, context.sweep), run.run_id, text)

    def _fail(
        self,
        trial: TuneTrial,
        outcome: Outcome,
        node_ids: Sequence[str],
        reason: str,
        log: str = "",
        lacked_memory: bool = False,
    ) -> None:
        """Store and report the failure of an attempt whose process can no longer do so."""
        context = self.stage.context
        run = trial.config["run"]
        self._log(trial, f"{log}{reason}\n")
        with suppress(files.StoreError):  # The attempt may have stored nothing yet.
            store.set_status(context.root, context.sweep, run.run_id, "failed", reason)
        signature = f"{outcome.name} {run.run_id}"
        diagnosis = Diagnosis(tuple(node_ids), signature, lacked_memory=lacked_memory)
        failure = Failure(outcome, reason, diagnosis)
        rounds_before = cast(TrialResult, trial.last_result).get("reached", 0)
        self.observe(trial.trial_id, trial_result(context, run, failure, rounds_before, node_ids))

    def must_stop(self) -> bool:
        """Look at the cluster every few seconds, and return whether the experiment must end."""
        is_due = time.monotonic() - self._refreshed_at > backlog.REFRESH_S
        if ray_internals.has_own_raylet_died():
            self.retries.stop_reason = "Ray's node on this machine has died; check its free memory"
        elif is_due:
            self._refreshed_at = time.monotonic()
            self._watch_nodes()
            self.watchdog.check()
            if Display.active is not None:
                Display.active.log_overview(self._describe_running)
        return self.error is not None or self.needs_experiment or bool(self.retries.stop_reason)

    def _describe_running(self) -> list[str]:
        context = self.stage.context
        folder = files.join(context.root, context.sweep)
        return steering.describe_running(folder, self.retries.started_runs, context.title)

    def report_training(self) -> None:
        """Tell `fedscale watch` that runs train, and in which folder if they are tuning trials."""
        name = self.stage.context.sweep
        activity.report("training", f"tuning in {name}" if name.endswith(VALIDATION) else "")

    def _watch_nodes(self) -> None:
        self.nodes.refresh()
        if self.nodes.has_room(self.nodes.excluded):
            self._without_nodes_since = None
            self.report_training()
            self.needs_experiment = self.retries.is_stuck
            return
        cause = self.nodes.describe_excluded()
        awaits_capacity = not cause and capacity.autoscaler_nodes(self.stage.address)
        minutes = (NO_SPOT_NODES_S if awaits_capacity else NO_NODES_S) / 60
        shortage = self.stage.describe_shortage(self.nodes.usable)
        line = f"too few usable nodes are left; waiting up to {minutes:g} minutes: {shortage}"
        activity.report("waiting", f"{line}; {cause}" if cause else line)
        if self._without_nodes_since is None:
            self._without_nodes_since = time.monotonic()
            self.stage.tell(line)
        elif time.monotonic() - self._without_nodes_since > 60 * minutes:
            remedy = cause or "`ray status` on the head node lists the lost ones"
            self.retries.stop_reason = (
                f"too few nodes were usable for {minutes:g} minutes; {remedy}"
            )

    def save(self, checkpoint_path: str) -> None:
        """Do nothing when Ray Tune checkpoints; sweeps resume from their saved results."""

    def restore(self, checkpoint_path: str) -> None:
        """Ignore Tune's checkpoint; sweeps resume from their saved results."""


class _Stopper(tune.Stopper):
    """Passes every result to the relay, and ends an experiment that cannot continue."""

    def __init__(self, relay: _Relay) -> None:
        self._relay = relay

    def __call__(self, trial_id: str, result: TrialResult) -> bool:  # type: ignore[override]
        """Pass on a result, and return False to let the trial continue."""
        self._relay.observe(trial_id, result)
        return False

    def stop_all(self) -> bool:
        """Return whether Ray Tune is to stop all trials."""
        return self._relay.must_stop()


def _run_experiment(relay: _Relay, stop: StopHandler) -> None:
    """Run one Ray Tune experiment; if it aborts, keep the error for the final report."""
    first = relay.stage  # `relay.stage` changes when a later stage joins.
    first.tune_options["scheduler"]._supervisor = relay
    relay.needs_experiment = False
    relay.retries.requeue()
    relay.watchdog.clear()
    relay.report_training()
    with (
        stop.graceful(),  # A signal lets Tune shut its trials down instead of raising at once.
        # Tune may queue enough trials to fill the cluster; by default, it queues only one.
        backlog.pending_trials(first.parallel_trials),
        surviving_memory_kills(),
        _scratch_folder() as scratch,
    ):
        trainable = tune.with_parameters(Trial, shared=first.context, _check=relay.nodes.check)
        tuner = tune.Tuner(
            tune.with_resources(trainable, partial(placement, first.resources)),
            tune_config=tune.TuneConfig(
                search_alg=relay,
                num_samples=-1,  # Retries make the number of trials unknown.
                reuse_actors=True,
                trial_dirname_creator=_folder_name,
                **first.tune_options,
            ),
            run_config=tune.RunConfig(
                name="sweep",
                storage_path=scratch,
                # Tune shows every result to its stopper, which updates the display.
                stop=_Stopper(relay),
                # Runs write their own checkpoints to the results folder.
                checkpoint_config=tune.CheckpointConfig(checkpoint_at_end=False),
                verbose=0,
                progress_reporter=SilentReporter() if output.in_notebook() else None,
                failure_config=tune.FailureConfig(max_failures=0),  # `Retries` repeats the runs.
            ),
        )
        try:
            tuner.fit()
        except (tune.TuneError, files.StoreError, OSError, EOFError) as error:
            reason = files.one_line(error.__cause__ or error) or type(error).__name__
            relay.stage.on_abort(reason)
    if relay.retries.stop_reason:
        relay.stage.on_abort(relay.retries.stop_reason)


@contextmanager
def _scratch_folder() -> Iterator[str]:
    """Provide a folder for Tune's own files, which nothing reads and only this process writes."""
    folder = tempfile.TemporaryDirectory(prefix="fedscale-tune-")
    try:
        with ray_internals.synchronous_snapshots():
            yield folder.name
    finally:
        with deferred_interrupt():
            folder.cleanup()


def _folder_name(trial: TuneTrial) -> str:
    return str(trial.trial_id)
