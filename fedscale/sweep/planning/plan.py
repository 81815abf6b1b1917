"""The validated plan of a sweep: its runs, their saved results and the state of its search.

A `SweepSpec` defines an experiment, a `Request` holds the options of one invocation, and
`Plan.make` combines them. The runs come either from a grid, which is known in advance, or from a
search, in which Optuna chooses the hyperparameters of one trial after another. Both kinds of sweep
can also have reference runs, which are baselines with a label of their own.

The members of `Plan` come in four groups: building and validating the plan, describing it, reusing
or deleting saved results, and resuming a search.
"""

from __future__ import annotations

import copy
import signal
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, cast

from rich.console import Console

from fedscale.cluster import sessions
from fedscale.config import BASES, ConfigError, RunConfig
from fedscale.config.other_pythons import stored_hashes
from fedscale.identity import fingerprint, serialization
from fedscale.report.values import swept_references
from fedscale.store.io import files, lock
from fedscale.store.parquet import reading, schemas, store
from fedscale.store.reuse import rename
from fedscale.store.searches import journal, tuning
from fedscale.sweep.axes import Space
from fedscale.sweep.execution import earlier_results
from fedscale.sweep.execution.compaction import Compaction
from fedscale.sweep.execution.requeue import Attempt
from fedscale.sweep.execution.state import Progress
from fedscale.sweep.migrations import searches, set_aside
from fedscale.sweep.planning import computed_values, default_seeds, reuse, search_split
from fedscale.sweep.planning.ledger import Ledger
from fedscale.sweep.planning.metric_choice import MetricChoice
from fedscale.sweep.planning.other_keys import describe_other_keys
from fedscale.sweep.planning.request import Request
from fedscale.sweep.planning.resolving import fit_search_axes, planned_points, resolve
from fedscale.sweep.planning.spec import SweepSpec
from fedscale.sweep.planning.trial_configs import TrialConfigs
from fedscale.sweep.tuning import earlier_tuner

if TYPE_CHECKING:
    import pandas as pd

    from fedscale.sweep.search.optuna_study import Study


ABORTED = "the sweep ended early"
"""Key in `Plan.reasons` for an error that aborted the whole sweep."""


class _InProgress[Value]:
    """An attribute of `Plan` that stands for the attribute of the same name in its `progress`."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, plan: Plan | None, owner: type) -> Value:
        return cast(Value, self if plan is None else getattr(plan.progress, self._name))

    def __set__(self, plan: Plan, value: Value) -> None:
        # For an omitted argument, a dataclass assigns this descriptor itself.
        if not isinstance(value, _InProgress):
            setattr(plan.progress, self._name, value)


@dataclass
class Plan:
    """What was requested for one results folder. Whatever changes later is in `progress`.

    Attributes:
        base: The configuration of the grid's first point, or the base of a search's first method.
        space: The search space; None for a grid.
        address: The address of the Ray cluster, or "local".
        notes: Warnings and hints to print before the runs start.
        attempt: The state that the sweep shares with its other attempts if Slurm requeues its job.
    """

    sweep: SweepSpec
    request: Request
    base: RunConfig
    space: Space | None
    address: str
    grid: _InProgress[list[tuple[RunConfig, str]]] = _InProgress()
    run_ids: _InProgress[set[str]] = _InProgress()
    labels: _InProgress[dict[str, str]] = _InProgress()
    started: _InProgress[set[str]] = _InProgress()
    planned: _InProgress[int] = _InProgress()
    reasons: _InProgress[dict[str, str]] = _InProgress()
    findings: _InProgress[list[str]] = _InProgress()
    notes: tuple[str, ...] = ()
    done: _InProgress[frozenset[str]] = _InProgress()
    full_grid: _InProgress[tuple[tuple[RunConfig, str], ...]] = _InProgress()
    untested: _InProgress[list[str]] = _InProgress()
    attempt: Attempt = field(default_factory=Attempt)
    _reports_other_runs = True
    """Whether the sweep's report also shows saved runs that are not planned.

    The code that reproduces a paper sets it to False on its plan, because a paper's report shows
    only the planned runs.
    """
    _listing_error = ""
    """Why planning could not list the folder. Not every use of a plan needs the store."""

    @cached_property
    def progress(self) -> Progress:
        """The runs that are known, reused and started. The plan offers their fields too."""
        return Progress(grid=[])

    def __copy__(self) -> Plan:
        """Return a shallow copy, whose attributes can be assigned without changing this plan."""
        return self._replace(progress=copy.copy(self.progress))

    def _replace(self, **attributes: object) -> Plan:
        """Return a plan with other `attributes`, which otherwise shares this one's progress."""
        other = object.__new__(type(self))
        vars(other).update(vars(self) | attributes)
        return other

    def _for_this_attempt(self) -> Plan:
        """Return the plan for this execution of a Slurm job, which applies `--fresh` only once."""
        run_ids = self.run_ids or [self.base.run_id]  # A search has not chosen its runs yet.
        attempt = Attempt.of(self.folder, self.request, run_ids)
        return self._replace(attempt=attempt, request=attempt.adjust(self.request))

    @staticmethod
    def make(sweep: SweepSpec, request: Request) -> Plan:
        """Build and validate the configurations of a sweep's runs, without starting any of them.

        Raises:
            ConfigError: A configuration is invalid or does not fit on this machine.
        """
        request = _with_absolute_results(request)
        # With `--scale paper`, a sweep may have other values for its swept settings.
        sweep = sweep._at_scale(request.scale)
        sweep.check(request)
        sweep = copy.copy(sweep)
        # Tuned and untuned runs never share a folder, so a request that switches tuning on or off
        # renames the sweep.
        if bool(request.tune) != bool(sweep.tune):
            sweep.name += "-tuned" if request.tune else "-untuned"

        folder = files.join(request.results, sweep.name)
        listing_error = ""
        default_notes: list[str] = []
        seed_notes: list[str] = []
        if request.search == "grid":  # The values of a search are part of its identity.
            try:
                if not request._states_seeds:
                    seeds = default_seeds.of_sweep(folder, request, sweep.methods)
                    if seeds != request.seeds:
                        listed = ",".join(map(str, seeds))
                        seed_notes.append(f"using the seeds of this sweep's stored runs: {listed}")
                    request = replace(request, seeds=seeds)
                sweep.axes = computed_values.as_stored(sweep, request, folder)
            except files.StoreError as error:
                listing_error = str(error)
        if request.tune and not listing_error:
            request, default_notes = earlier_tuner.keep(sweep, request)
        # Custom code is hashed only once for all run IDs.
        with fingerprint.cache_fingerprints(), stored_hashes(folder):
            if request.search != "grid":
                fit_search_axes(sweep, request)
                default_notes = search_split.hold_out_validation_data(sweep, request)
            # A `Point` is a method together with the values of its swept settings.
            points = planned_points(sweep, request)
            base, grid, notes, space, swept_references = resolve(sweep, request, points)
            address = sessions.resolve(request.address)
            plan = Plan(sweep, request, base=base, space=space, address=address, grid=grid)
            plan._metric_choice.check()
            plan.notes = (*notes, *seed_notes, *default_notes, *plan._metric_choice.notes())
            if _must_fit_this_machine(request):
                plan._preflight()
            plan._check_serializable()
        plan.set_grid(grid)
        plan.progress.swept_references = swept_references
        plan._listing_error = listing_error
        return plan

    def set_grid(self, grid: list[tuple[RunConfig, str]]) -> None:
        """Replace the sweep's planned runs with the (configuration, label) pairs in `grid`.

        The label is a baseline's display name, and "" for all other runs.
        """
        self.progress.set_grid(grid)

    def _preflight(self) -> None:
        """Raise ConfigError if a run needs more CPUs or GPUs than this machine has."""
        # One run is checked for each distinct layout of clients, workers and resources.
        layouts: dict[tuple[Any, ...], RunConfig] = {}
        for run in self.every:
            layout = (
                run.data.clients,
                run.workers,
                run.clients_per_worker,
                run.cpus,
                run.gpus_per_worker,
            )
            layouts.setdefault(layout, run)
        for run in layouts.values():
            sessions.preflight(run, self.address)

    def _check_serializable(self) -> None:
        """Raise ConfigError if a custom component cannot be serialized for the workers."""
        may_use_other_machines = self.address != "local"
        # Runs with equal components are checked only once.
        for components in dict.fromkeys(config.parts for config in self.every):
            serialization.check_serializable(components, far=may_use_other_machines)

    @property
    def _grid_runs(self) -> list[RunConfig]:
        """The configurations in `grid`, without their labels."""
        return [config for config, _label in self.grid]

    @property
    def every(self) -> list[RunConfig]:
        """Configurations that represent the work still to do, for validation and for estimates.

        These are the runs in `grid`, which omits the completed ones after `skip_completed`. The
        trials of a search are not known in advance, so examples from its space stand in for them.
        If no work is left, the list holds only `base`, so that it is never empty.
        """
        search_examples = self.space.examples() if self.space else []
        remaining_runs = [*search_examples, *self._grid_runs]
        return remaining_runs or [self.base]

    @cached_property
    def _metric_choice(self) -> MetricChoice:
        return MetricChoice(self)

    @cached_property
    def objective(self) -> str:
        """The result column by which tables rank the runs, or "" for the task's score."""
        return self._metric_choice.choose_objective()

    @cached_property
    def metric(self) -> str:
        """The result column that tuning and searches optimize, such as "accuracy_mean".

        It is "" if the user chose none and the runs' tasks have different primary metrics.
        """
        return self._metric_choice.choose_metric()

    @property
    def mode(self) -> str:
        """Whether the sweep looks for the highest ("max") or lowest ("min") value of its metric."""
        return self._metric_choice.mode

    @property
    def ranking(self) -> str:
        """`objective` and `mode` in the form that reports take, such as "loss:min", or else ""."""
        if objectives := self._metric_choice.two_objectives:
            return ",".join(f"{column}:{mode}" for column, mode in objectives.items())
        return f"{self.objective}:{self.mode}" if self.objective else ""

    @property
    def folder(self) -> str:
        """The folder or URI of this sweep's results."""
        return files.join(self.request.results, self.sweep.name)

    @cached_property
    def widest(self) -> RunConfig:
        """The configuration of the planned run that needs the most worker processes."""
        # Each worker has one block of clients.
        return max(self.every, key=lambda run: len(run.blocks()) if run.uses_ray else 0)

    # Suppose that a sweep with 3 seeds has a search of 20 trials and one baseline. Then `samples`
    # is 20, `searched` is 60, the field `planned` is 3, and `count` is 63.

    @cached_property
    def samples(self) -> int:
        """Number of search trials (samples, in Ray Tune's terms), at most the size of the space."""
        return self.space.size(self.request.num_samples) if self.space else 0

    @property
    def searched(self) -> int:
        """Number of runs in the search, which has one run per trial and seed."""
        return self.samples * len(self.request.seeds)

    @property
    def count(self) -> int:
        """The total number of runs in the sweep, including those whose saved results are reused."""
        return self.planned + self.searched

    def check_storage(self) -> None:
        """Raise ConfigError if the sweep cannot save its results in its folder.

        The folder must be writable, and an untuned sweep must not use the folder of a tuned one.
        """
        try:
            if self._listing_error and "://" in self.folder:  # Another timeout would take as long.
                raise files.StoreError(self._listing_error)
            files.check_writable(self.folder)
        except files.StoreError as error:
            raise ConfigError(
                f"results={files.display_path(self.request.results)}: {error}; choose a writable "
                "folder or URI for the results"
            ) from None
        # `tuning.NAME` is "_tuning.json", the file in which a tuned sweep saves its best values.
        if not self.request.tune and files.read_bytes(self.folder, tuning.NAME):
            raise ConfigError(
                f"sweep={self.sweep.name!r}: this folder holds a tuned comparison (results of a "
                "sweep run with --tune); add --tune or choose another name for this sweep"
            )

    @contextmanager
    def only_writer(self) -> Iterator[None]:
        """Lock the sweep's results folder against other writers during a `with` block.

        Raises:
            ConfigError: Another sweep holds the lock.
        """
        components = [component for config in self.every for component in config.parts]
        # Pinning keeps the hashes of custom code, and so the run IDs, fixed while the sweep runs.
        with fingerprint.pin_fingerprints(components), ExitStack() as stack:
            try:
                stack.enter_context(lock.hold_lock(self.folder, self._on_lock_lost))
            except lock.SweepLockedError as error:
                results_path = files.display_path(self.request.results)
                raise ConfigError(f"results={results_path}: {error}") from None
            yield

    def _on_lock_lost(self) -> None:
        """Stop the sweep gracefully because another process has locked its results folder."""
        # The ledger normally combines the small result files of finished runs into larger ones.
        # This flag stops it from doing so in a folder that now belongs to the other process.
        self.ledger.lost = True
        self.progress.reasons["stopped"] = "another sweep has taken over the results folder"
        # The sweep stops as it does after Ctrl-C. This method runs in the lock's background thread,
        # so it sends the signal to the main thread, which alone handles signals.
        main_thread = threading.main_thread().ident
        if main_thread is not None:
            signal.pthread_kill(main_thread, signal.SIGINT)

    @cached_property
    def ledger(self) -> Ledger:
        """The `Ledger` that prepares this sweep's saved results and checkpoints for resuming."""
        request = self.request
        return Ledger(
            request.results, self.sweep.name, fresh=request.fresh, fresh_since=request.fresh_since
        )

    @cached_property
    def _compaction(self) -> Compaction:
        return Compaction(self.ledger)

    def recorded(self) -> pd.DataFrame:
        """Return a table with one row per saved run of this sweep; it is empty if reading fails."""
        try:
            return reading.load(self.folder, "runs")
        except files.StoreError:
            return schemas.SCHEMAS["runs"].empty_table().to_pandas()

    @cached_property
    def _num_finished_trials(self) -> int:
        """The number of search trials that a dry run finds finished."""
        if not self.space or self.request.fresh or not journal.read(self.folder):
            return 0
        return min(self.samples, len(self._load_study().told))

    @property
    def _num_remaining_trial_runs(self) -> int:
        """The number of runs that a search has yet to train."""
        if not self.space:
            return 0
        num_finished = self._num_finished_trials if self.request.dry_run else len(self.study.told)
        return max(0, self.samples - num_finished) * len(self.request.seeds)

    def _without_stored(self, runs: Sequence[RunConfig]) -> list[RunConfig]:
        """Return those of `runs` that this sweep can neither reuse nor copy, for a dry run."""
        if self.request.fresh:
            return list(runs)
        done = self.ledger._completed()
        missing = [run for run in runs if run.run_id not in done]
        copyable = self.ledger._copyable(missing)
        return [run for run in missing if run.run_id not in copyable]

    def skip_completed(self, console: Console) -> None:
        """Remove runs that already have complete results from the list of runs to execute.

        Print how many results are reused, and update their saved labels to match this sweep.
        """
        if not self.request.fresh:
            self.progress.done = self.ledger._completed()
            missing = [config for config, _ in self.grid if config.run_id not in self.done]
            self.progress.done |= earlier_results.copy_from_other_sweeps(
                self.ledger, missing, self.labels, self.request, console
            )
        for line in self.drop_invalidated():
            console.print(line, highlight=False)
        if self.space:
            self.study  # noqa: B018 (Resuming the search adds its finished runs to `run_ids`.)
        planned_runs = self.every  # The completed runs are removed from `grid` only below.
        saved_runs = self.recorded()
        earlier_results.prefer_planned_versions(self.folder, planned_runs, saved_runs)
        reused_ids = self.done & self.run_ids
        num_runs = max(self.count, len(self.run_ids))  # A stored search may have more trials.
        earlier_results.report_reused(
            reused_ids, num_runs, self.folder, self.request, saved_runs, console
        )
        self._relabel_reused(saved_runs, console)
        self._declare_swept_references()

        self.progress.grid = [
            (config, label) for config, label in self.grid if config.run_id not in self.done
        ]
        for line in reuse.describe_code_changes(self.grid, saved_runs):
            console.print(line)
        for line in describe_other_keys(planned_runs, saved_runs):
            console.print(line)
        # Warn if the report will also show earlier runs with other settings. The report of a tuned
        # sweep does not, because it shows only the configurations that tuning selected.
        if self._reports_other_runs and not self.request.tune:
            shown_runs = saved_runs[~saved_runs["run_id"].isin(self.progress.other_rounds)]
            for line in reuse.describe_other_settings(planned_runs, self.sweep.axes, shown_runs):
                console.print(line)

    @property
    def _writes(self) -> bool:
        """Whether the command trains, and so may replace stored results."""
        return self.request.train and not self.request.dry_run

    def drop_invalidated(self) -> list[str]:
        """Restart a search that has invalidated runs; say which runs are not reused, and why."""
        causes = self.ledger.causes(self.run_ids)
        if self.space and self.ledger.invalidated:
            study = self._load_study()
            run_ids = (run.run_id for point in study.points for run in self.runs(point))
            if of_trials := self.ledger.causes(run_ids):
                searches.restart(study, self.folder, writes=self._writes)
                if self._writes:
                    self.ledger.set_aside(of_trials)
                self.study = study
                self._num_finished_trials = 0
                causes |= of_trials
        return set_aside.describe(causes, self.folder, trains=self.request.train)

    def _declare_swept_references(self) -> None:
        """Tell the reports which of the labelled runs are also points of the grid."""
        cases = self.progress.swept_references
        swept = {run_id: cases[label] for run_id, label in self.labels.items() if label in cases}
        swept_references.add(self.folder, swept, even_if_empty=bool(self.sweep.references))

    def _relabel_reused(self, saved_runs: pd.DataFrame, console: Console) -> None:
        """Give reused runs this sweep's label and case (scenario name), if they had others."""
        complete = [(config, label) for config, label in self.grid if config.run_id in self.done]
        # A point of an earlier command's grid stays one, although it now gets a label.
        is_swept = saved_runs["label"].eq("") & saved_runs["method"].isin(self.sweep.methods)
        swept = saved_runs[is_swept & saved_runs["run_id"].isin(list(self.labels))]
        cases = swept.reindex(columns=["case"])["case"].astype(object).fillna("")
        swept_references.add(self.folder, dict(zip(swept["run_id"], cases, strict=True)))
        if new_names := reuse.find_relabelled_runs(complete, saved_runs):
            rename(self.request.results, self.sweep.name, new_names)
            console.print(f"{len(new_names)} of them were updated with their new case or label")

    def clear(self, console: Console) -> None:
        """Prepare the saved results of the planned runs, before those runs start.

        Partial results that cannot resume are deleted, so validate the sweep first. With `--fresh`,
        completed runs are marked as outdated.
        """
        runs = self._grid_runs
        restarts_search = self.request.fresh and self.space is not None
        if restarts_search:
            runs += self._discard_saved_search()
        # `ledger.ready` finds the checkpoints from which runs can resume, and deletes the results
        # of the other runs. It also lets a run of, say, 100 rounds continue a completed run of 50
        # rounds with the same settings, and returns the number of runs that do so.
        self._compaction.wait()
        self._outdate_other_versions()
        num_extended = self.ledger.ready(runs, self.done)
        earlier_results.report_extended(num_extended, self.ledger.restarts, console)
        self.progress.started |= {run.run_id for run in runs}

    def _outdate_other_versions(self) -> None:
        """Apply `--fresh` to the stored runs that later seeds or a later command would reuse."""
        self.ledger.outdate(self.progress.outdated_versions)
        self.progress.outdated_versions = set()

    def _discard_saved_search(self) -> list[RunConfig]:
        """Delete the log of the search that `--fresh` replaces, and return its trials' runs."""
        # `study.replaced` has the hyperparameter values of each saved trial, and `self.runs` builds
        # one run per seed from them.
        runs = [run for values in self.study.replaced for run in self.runs(values)]
        self.study.forget()  # This deletes the log.
        return runs

    # The remaining methods serve a search. Their argument `point` is not a `Point` of the grid, but
    # a dict with the hyperparameter values of one trial, such as {"local.lr": 0.03}.

    def prepare(self, point: Mapping[str, Any]) -> list[RunConfig]:
        """Return one run per seed for the hyperparameters in `point`, ready to start or resume.

        Repeating the call for a point is safe, even while its trial is running.
        """
        return self.prepare_runs(self.runs(point))

    def prepare_runs(self, runs: list[RunConfig]) -> list[RunConfig]:
        """Add a search trial's runs to the sweep and return them, ready to start or resume.

        Partial results from an earlier attempt are deleted unless they have a usable checkpoint.
        """
        for run in runs:
            self._compaction.release(run.run_id)
        if unprepared := self._unprepared(runs):
            self.ledger.ready(unprepared, self.done)
        self.progress.started |= {run.run_id for run in runs}
        self.progress.run_ids |= {run.run_id for run in runs}
        return runs

    def _rounds_left(self, run: RunConfig) -> int:
        """Return the number of rounds that a prepared run has yet to train."""
        if run.run_id in self.done:
            return 0
        return run.total_steps - self.ledger.begun.get(run.run_id, 0)

    def _unprepared(self, runs: list[RunConfig]) -> list[RunConfig]:
        """Return those of `runs` that are neither complete nor prepared to start."""
        return [
            run for run in runs if run.run_id not in self.started and run.run_id not in self.done
        ]

    def runs(self, point: Mapping[str, Any]) -> list[RunConfig]:
        """Return one run configuration per seed for the hyperparameter values in `point`."""
        assert self.space is not None
        return [self.space.run(point, seed) for seed in self.request.seeds]

    @cached_property
    def study(self) -> Study:
        """The sweep's Optuna search, resumed from its saved event log if there is one.

        Raises:
            StoreError: The log is damaged or was written by an incompatible Optuna version.
        """
        study = self._load_study()
        # `told` maps the numbers of the finished trials to their scores. Only a resumed search has
        # any at this point. Their runs are added to the plan, and any stored status that a crash
        # has left out of date is corrected. This happens only once, since the property is cached.
        if study.told:
            self.restore_search_runs(study, self.runs, self.recorded())
        return study

    def _load_study(self) -> Study:
        """Replay the saved search without changing the results folder."""
        from fedscale.sweep.search.optuna_study import Study, startup_trials
        from fedscale.sweep.tuning.pareto_study import ParetoStudy

        space = self.space
        assert space is not None
        make_study: Callable[..., Study] = Study
        if objectives := self._metric_choice.two_objectives:
            make_study = partial(ParetoStudy, objectives, self.runs)
        return make_study(
            place=self.folder,
            space=space.distributions(),
            mode=self.mode,
            seed=self.request.seeds[0],
            about=self._search_identity(space),  # selects the saved search that may resume
            fresh=self.request.fresh,
            applies=space.applies,  # says whether a trial uses a given hyperparameter
            prune=self.request.prune,
            rounds=self.base.total_steps,
            startup=startup_trials(self.request.num_samples),  # the initial random trials
        )

    def _search_identity(self, space: Space) -> dict[str, Any]:
        """Return the settings outside the search space that a saved search must have to resume."""
        # `content` returns the settings of a configuration that affect its results.
        identity: dict[str, Any] = {
            "metric": self.metric,
            "seeds": list(self.request.seeds),
            **self.base.content(),
        }
        # Each method has a base configuration. That of the first, `self.base`, is included above.
        for method, base in list(space.bases.items())[1:]:
            identity |= {f"{method}: {key}": value for key, value in base.content().items()}
        # A search can also choose among custom components or datasets, which the space knows only
        # by name. Their content hashes go under "chosen", so that editing one starts a new search.
        content_hashes = {
            str(value)
            for slot in BASES
            for run in space._candidate_runs(slot)
            for key, value in run.flat().items()
            if key.endswith((".code", ".sha256")) and value
        }
        already_included = {str(value) for value in identity.values()}
        if new_hashes := sorted(content_hashes - already_included):
            identity["chosen"] = new_hashes
        return identity | TrialConfigs(self.sweep, self.request).identity(space.examples())

    def restore_search_runs(
        self,
        study: Study,
        runs_of: Callable[[Mapping[str, Any]], list[RunConfig]],
        runs: pd.DataFrame,
    ) -> None:
        """Add the IDs of runs from already finished trials to the plan when a search resumes.

        Pruned runs that a crash left with the status "running" are marked as pruned.

        Args:
            study: The resumed search.
            runs_of: A function that returns one configuration per seed for a point.
            runs: The table of saved runs, from `recorded`.
        """
        saved_ids = set(runs["run_id"])
        running_ids = set(runs.loc[runs["status"] == "running", "run_id"])
        for number in study.told:  # the numbers of the finished trials
            trial_run_ids = [run.run_id for run in runs_of(study.points[number])]
            if number in study.pruned:
                trial_run_ids = trial_run_ids[:1]  # A pruned trial ran only its first seed.
                for run_id in running_ids.intersection(trial_run_ids):
                    reason = study.pruning_reason(number)
                    store.set_status(
                        self.request.results, self.sweep.name, run_id, "pruned", reason
                    )
            # Another search in the same folder may have deleted some of the trial's runs.
            self.progress.run_ids |= set(trial_run_ids) & saved_ids

    def failed_points(self) -> set[int]:
        """Return the indices of the search trials that have a failed or diverged run."""
        runs = self.recorded()
        failed = set(runs.loc[runs["status"].isin(["failed", "diverged"]), "run_id"])
        if not failed:  # Building the runs of every trial takes time.
            return set()
        study = self.study
        return {
            number
            for number in study.told
            if any(run.run_id in failed for run in self.runs(study.points[number]))
        }


def _with_absolute_results(request: Request) -> Request:
    """Return the request with its results folder as an absolute path or a URI."""
    # `--shared-path` says that all machines of a cluster see the folder. A file:// URI implies it.
    is_shared = request.shared_path or request.results.startswith("file://")
    try:
        results = files.absolute_path(request.results)
        return replace(request, results=results, shared_path=is_shared)
    except files.StoreError as error:
        raise ConfigError(f"results={files.display_path(request.results)}: {error}") from None


def _must_fit_this_machine(request: Request) -> bool:
    """Return whether the runs' CPUs and GPUs must be available now."""
    if not request.train or request.download:  # The sweep only reports results or fetches data.
        return False
    may_plan_for_cluster = request.dry_run and request.address == "auto"
    return not may_plan_for_cluster
