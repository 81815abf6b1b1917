"""The execution of a sweep's plan by Ray Tune and Optuna."""

from __future__ import annotations

import json
import logging
import tempfile
import warnings
from threading import Thread
from typing import TYPE_CHECKING, Any

from rich.console import Console

from fedscale.config import ConfigError, RunConfig, gpu_share
from fedscale.data.custom import loading
from fedscale.lazy import quick_imports
from fedscale.placement import capacity, local, sessions
from fedscale.records import files, packs, provenance, store
from fedscale.report.sequential import remember
from fedscale.sweep.interrupt import Stop
from fedscale.sweep.plan import EARLY, Plan

if TYPE_CHECKING:
    from fedscale.sweep.progress import Display
    from fedscale.sweep.search import Study


def execute(plan: Plan, console: Console, stop: Stop) -> None:
    """Run what is left of a plan, or as much as there is before it is stopped.

    Raises:
        ConfigError: data or weights are missing; the cluster cannot hold a run.
    """
    study = plan.study if plan.request.search == "optuna" else None
    left = max(0, plan.request.num_samples - len(study.told)) if study else 0
    if plan.seeds:
        remember(plan.folder, plan.seeds.within)
        plan.grid = plan.grid or plan.seeds.next()
    if plan.grid or left:
        _prepare(plan, console, stop, study, left)
    if study is not None and study.told:
        plan.found = study.findings(plan.penalty)


def _prepare(plan: Plan, console: Console, stop: Stop, study: Study | None, left: int) -> None:
    """Load what the runs share, check it, and run.

    Args:
        plan, console, stop: as of `execute`.
        study: of a search.
        left: points that it still asks for.
    """
    from fedscale.engine.problems import Problem, check, check_data, load_problem, problem_key

    Thread(target=_load).start()
    problems: dict[tuple[Any, ...], Problem] = {}
    run = plan.every
    for config in run:
        if problem_key(config) not in problems:
            problems[problem_key(config)] = load_problem(config)
        stop.check()
    for config in {(c.data, c.seed, type(c.head)): c for c in run}.values():
        check(config, problems[problem_key(config)].dataset)
    tried = {(c.data, c.backbone, c.merge.head, c.head.from_statistics, c.metric): c for c in run}
    for config in tried.values():
        check_data(config, problems[problem_key(config)])
    stop.check()
    disk = local.full_disk() if plan.address == "local" else ""
    for note in filter(None, (sessions.elsewhere(plan.address), disk)):
        console.print(note, highlight=False)
    with sessions.session(plan.address):
        _run_on_ray(plan, console, stop, study, left, problems)


def _load() -> None:
    """Import Ray Tune and what needs it; this takes a second, in which the data can be loaded."""
    _quiet()
    sessions.load()
    with quick_imports():
        import fedscale.sweep.progress
        import fedscale.sweep.tracking
        import fedscale.sweep.trial  # noqa: F401


def _run_on_ray(
    plan: Plan,
    console: Console,
    stop: Stop,
    study: Study | None,
    left: int,
    problems: dict[Any, Any],
) -> None:
    _load()
    import ray

    from fedscale.sweep.progress import Display
    from fedscale.sweep.tracking import Tracking
    from fedscale.sweep.trial import Shared

    machines = capacity.most_machines(plan.address)
    _check_shared(plan, machines)
    gpus = capacity.admit(plan.widest, plan.address, console.print)
    asked = gpu_share(plan.base.gpus_per_worker)
    if asked >= 0 and asked != float(plan.base.gpus_per_worker):
        console.print(
            f"gpus_per_worker={plan.base.gpus_per_worker}: taken as {asked:g} (1/k packs)"
        )
    stop.check()
    plan.clear(console)
    cut = plan.space and any(key.startswith("data.") for key in plan.space.axes)
    shared = Shared(
        root=plan.request.results,
        sweep=plan.sweep.name,
        metric=plan.metric,
        penalty=plan.penalty,
        gpus=gpus,
        tracked=bool(plan.request.track),
        arrays=loading.held if cut else {},
        axes=tuple(plan.sweep.axes),
        labels=plan.labels,
        problems={key: ray.put(problem.sent(machines)) for key, problem in problems.items()},
    )
    points = min(left, max(0, plan.samples - len(study.told))) if study else 0
    searched = points * len(plan.request.seeds)
    begun, usual = {**plan.ledger.begun}, searched * plan.base.total_steps
    rounds = sum(config.total_steps for config, _ in plan.grid) + usual - sum(begun.values())
    about = {"runs": plan.count, "rounds": rounds, "begun": begun, "since": provenance.now()}
    files.write_bytes(plan.folder, "_plan.json", json.dumps(about).encode())  # for `fedscale watch`
    watch = _Watch(plan, console)
    tracking = Tracking(plan.request.track, plan.request.results, plan.sweep.name, console.print)
    runs = len(plan.grid) + searched
    follows = plan.metric, plan.sweep.mode
    with tracking, Display(console, rounds, runs, *follows, watch.complete) as progress:
        progress.track = tracking.take
        stop.check()
        watch.progress = progress
        if plan.grid:
            with stop.in_order():
                _grid(plan, shared, watch)
        if study is not None and left and not stop.asked:
            watch.study = study
            with stop.in_order():
                _search(plan, shared, study, watch, left)
    plan.reasons |= progress.reasons


class _Watch:
    """What happens to the records while runs start and end."""

    study: Study
    progress: Display

    def __init__(self, plan: Plan, console: Console) -> None:
        self.plan, self.console = plan, console
        self.over: set[str] = set()

    def complete(self, run_id: str) -> None:
        """Pack the records of complete runs, a hundred at a time.

        The others are packed at the end: a search may suggest the same point again.
        """
        self.over.add(run_id)
        if len(self.over) >= packs.SIZE:
            self.plan.ledger.pack(self.console, self.over)
            self.over.clear()

    def prepare(self, point: dict[str, Any]) -> list[RunConfig]:
        """Make a suggestion's runs ready to start; return them."""
        usual, begun = self.plan.base.total_steps, self.plan.ledger.begun
        ready = self.plan.done | self.plan.started
        runs = self.plan.prepare(point)
        new = [run for run in runs if run.run_id not in ready]
        left = sum(run.total_steps - begun.get(run.run_id, 0) for run in new)
        self.progress.expect(left - usual * len(runs))
        return runs

    def more_seeds(self) -> list[RunConfig]:
        """Make the next runs of points that are not decided ready to start; return them."""
        plan = self.plan
        assert plan.seeds
        workers = capacity.fitting(capacity.machines_here(), plan.widest.cpus, 0)
        plan.grid = plan.seeds.next(workers // len(plan.widest.blocks()))
        plan.clear(self.console)
        runs = [config for config, _ in plan.grid]
        self.progress.expect(sum(run.total_steps for run in runs), len(runs))
        return runs

    def pruned(self, number: int, result: dict[str, Any]) -> None:
        """Record a run that was ended early, and leave out the point's other seeds."""
        where = self.plan.request.results, self.plan.sweep.name
        store.end(*where, result["run_id"], "pruned", self.study.why(number))
        every = self.plan.runs(self.study.points[number])
        self.plan.run_ids -= {other.run_id for other in every[1:]}
        left = sum(run.total_steps for run in every) - self.study.reached(number)
        # It is packed at the end: the same point may be suggested again, and goes on then.
        self.progress.pruned(result["called"], len(every) - 1, left)


def _trainable(plan: Plan, shared: Any) -> Any:
    from ray import tune

    from fedscale.sweep.trial import Trial, resources

    return tune.with_resources(
        tune.with_parameters(Trial, shared=shared), resources(plan.widest, shared.gpus)
    )


def _fit(plan: Plan, trainable: Any, kind: str, **how: Any) -> None:
    """Let Tune run; what ends it early becomes a reason of the plan's."""
    from ray import tune
    from ray.tune import TuneError

    from fedscale.engine.worker_group import LOSSES
    from fedscale.sweep.progress import ShowProgress, Silent
    from fedscale.sweep.running import in_notebook

    # Tune's own files, which nothing here reads, must lie where every node sees them. With one
    # node that is any folder, and a disk full of records then stops no trial.
    shared = "://" in plan.request.results or plan.request.shared_path
    with tempfile.TemporaryDirectory(prefix="fedscale-tune-") as scratch:
        system, folder = files.locate(plan.folder if shared else scratch)
        param_space = how.pop("param_space", None)
        tuner = tune.Tuner(
            trainable,
            param_space=param_space,
            tune_config=tune.TuneConfig(reuse_actors=True, **how),
            run_config=tune.RunConfig(
                name=f"_tune-{kind}",
                storage_path=folder,
                storage_filesystem=system if "://" in plan.request.results else None,
                callbacks=[ShowProgress()],
                verbose=0,
                progress_reporter=Silent() if in_notebook() else None,
                failure_config=tune.FailureConfig(max_failures=LOSSES),
            ),
        )
        try:
            tuner.fit()
        except (TuneError, files.StoreError, OSError, EOFError) as error:
            plan.reasons[EARLY] = files.one_line(error.__cause__ or error) or type(error).__name__


def _grid(plan: Plan, shared: Any, watch: _Watch) -> None:
    from ray import tune

    if plan.seeds:
        from fedscale.sweep.stages import Stages

        stages = Stages([config for config, _ in plan.grid], watch.more_seeds)
        _fit(plan, _trainable(plan, shared), "seeds", search_alg=stages, num_samples=-1)
        return
    space = {"runs": tune.grid_search([[config] for config, _ in plan.grid])}
    _fit(plan, _trainable(plan, shared), "grid", param_space=space)


def _search(plan: Plan, shared: Any, study: Study, watch: _Watch, left: int) -> None:
    """Search with Optuna until there are num_samples results."""
    from fedscale.sweep.pruning import Pruning
    from fedscale.sweep.search import Suggestions

    suggestions = Suggestions(study, plan.sweep.mode, watch.prepare)
    _fit(
        plan,
        _trainable(plan, shared),
        "search",
        search_alg=suggestions,
        scheduler=Pruning(suggestions, watch.pruned) if plan.request.prune else None,
        metric="score",
        mode=plan.sweep.mode,
        num_samples=left,
    )


def _check_shared(plan: Plan, nodes: int) -> None:
    if nodes > 1 and "://" not in plan.request.results and not plan.request.shared_path:
        raise ConfigError(
            f"results={files.shown(plan.request.results)}: a folder of this machine, but the "
            f"cluster may have {nodes} nodes; allowed: a URI (s3://…, gs://…), or --shared-path if "
            "all nodes share the disk"
        )


def _quiet() -> None:
    """Keep from the terminal what a user cannot act on."""
    logging.getLogger("ray").setLevel(logging.ERROR)
    # Tracebacks of trials; their reasons are told at the end.
    for name in ("ray.tune", "ray.train"):
        logging.getLogger(name).setLevel(logging.CRITICAL)
    warnings.filterwarnings("ignore", module=r"ray\..*")
