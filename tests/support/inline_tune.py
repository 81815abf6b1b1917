"""Run a sweep's trials one after another in the test's process, without starting Ray.

Starting Ray and importing PyTorch in its processes takes about 20 seconds per sweep. Tests of
planning, resuming, results and reports do not need that: here the sweep's own trainable, searcher,
scheduler and stopper run unchanged, and only Ray's side of them is replaced. Tests of processes,
signals, placement and parallel trials use Ray itself.
"""

from contextlib import contextmanager, nullcontext
from itertools import count, islice
from types import SimpleNamespace

import pytest

from fedscale.cluster import capacity, output, sessions
from fedscale.core import machine
from fedscale.engine import client_actors
from fedscale.report.figures.canvas import titled_figure
from fedscale.sweep import tune_runner
from fedscale.sweep.output import summary


class InlineTuner:
    """Stands in for `ray.tune.Tuner` on a cluster with room for one trial."""

    def __init__(self, trainable, tune_config, run_config):
        self.kind, self.parameters = trainable
        self.options, self.stopper = tune_config, run_config.stop

    def suggestions(self):
        """Yield each trial's ID and configuration."""
        searcher, limit = self.options.search_alg, self.options.num_samples
        for trial_id in islice(map(str, count()), None if limit < 0 else limit):
            config = searcher.suggest(trial_id)
            assert config is not None, "the searcher waits although no trial is running"
            if config == searcher.FINISHED:
                return
            yield trial_id, config

    def fit(self):
        from ray import cloudpickle

        actor = None
        try:
            for trial_id, config in self.suggestions():
                cloudpickle.dumps((config, self.parameters))  # Ray must be able to send them.
                if actor is None:
                    actor = self.kind.__new__(self.kind)
                    actor.setup(config, **self.parameters)
                else:
                    assert actor.reset_config(config)
                self.train(actor, trial_id, config)
        finally:
            if actor is not None:
                actor.cleanup()

    def train(self, actor, trial_id, config):
        """Step through a trial until it is done or the scheduler stops it."""
        failures = SimpleNamespace(num_failures=0)
        trial = SimpleNamespace(trial_id=trial_id, config=config, run_metadata=failures)
        searcher, scheduler = self.options.search_alg, self.options.scheduler
        while True:
            result = actor.step() | {"config": config}
            assert not self.stopper(trial_id, result)
            if result["done"] or scheduler.on_trial_result(None, trial, result) == "STOP":
                break
        searcher.on_trial_complete(trial_id, result)


def workers_in_this_process(config, *_):
    pool = client_actors.InlinePool(config.cpus, "cpu")
    worker_class = client_actors.import_worker()
    pool.workers += [worker_class(config.cpus, "cpu") for _ in config.blocks()[1:]]
    return pool


@contextmanager
def without_rendering():
    """Draw figures, but leave their files empty. Layout and rendering take most of their time."""
    from matplotlib.figure import Figure

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Figure, "savefig", lambda *_, **__: None)
        yield


@contextmanager
def without_figures():
    from fedscale.report import build

    draw_figure = build.draw_figure

    def empty_figure(options):
        return titled_figure("", options.page)

    def draw_empty_figure(root, name, _, options):
        return draw_figure(root, name, lambda: empty_figure(options), options)

    with without_rendering(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(build, "draw_figure", draw_empty_figure)
        patch.setattr(build, "rounds_curve", lambda *_, options, **__: empty_figure(options))
        yield


@contextmanager
def without_table():
    """Omit a sweep's report, which takes longer than a tiny sweep's training."""
    from fedscale.report import dispatch

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dispatch, "report_of", lambda *_: lambda results, name: [])
        yield


def run_inline(patch, figures=False, table=True):
    """Make sweeps and their workers run in this process until `patch` is undone.

    Without `figures`, a sweep's final report draws nothing, and leaves its figures' files empty.
    Without `table`, it has neither a table nor remarks, which take longer than a tiny sweep's runs.
    """
    tune_runner.import_tune()
    import ray
    from ray import tune

    node = capacity.Machine(machine.cpu_count(), 0)
    patch.setenv("RAY_ADDRESS", "local")  # Ignore a cluster that runs on this machine.
    patch.setattr(sessions, "session", lambda address: nullcontext())
    patch.setattr(capacity, "live_nodes", lambda: [node])
    patch.setattr(output, "ignore_write_errors", lambda: None)
    patch.setattr(ray, "put", lambda value: value)
    patch.setattr(ray, "get", lambda value: value)
    patch.setattr(client_actors, "make_pool", workers_in_this_process)
    patch.setattr(tune, "with_parameters", lambda kind, **parameters: (kind, parameters))
    patch.setattr(tune, "with_resources", lambda trainable, resources: trainable)
    patch.setattr(tune, "Tuner", InlineTuner)
    if not table:
        patch.setattr(summary, "_print_findings", without_table()(summary._print_findings))
        patch.setattr(summary, "_remarks_on_results", lambda plan: [])
    elif not figures:
        patch.setattr(summary, "_print_findings", without_figures()(summary._print_findings))


@contextmanager
def inline_tune(**options):
    """Apply `run_inline` inside the `with` block."""
    with pytest.MonkeyPatch.context() as patch:
        run_inline(patch, **options)
        yield
