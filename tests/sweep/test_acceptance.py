"""A sweep, its dry run and a single run of each of its points agree on what they accept."""

import itertools
import os

import numpy as np
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

import fedscale as fs
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.sweep import duration, tune_runner

VALUES = {
    "data.name": ["table.csv", "images.npz"],
    "data.clients": [3, 4, 7, 70],
    "backbone.name": ["linear", "mlp", "cnn"],
    "backbone.batch_norm": [False, True],
    "graph.name": ["ring", "complete", "regular"],
    "graph.degree": [2, 3, 4],
}
METHODS = ["fedavg", "dpsgd", "fedbn", "scaffold"]
FIXED = {"rounds": 1, "data.partition": "iid"}


class AcceptedError(BaseException):
    """Ends a command that has passed its checks, and would now train."""


def accept(*_, **__):
    raise AcceptedError


def is_accepted(command, *arguments, **options):
    try:
        command(*arguments, **options)
    except fs.ConfigError:
        return False
    except AcceptedError:
        pass
    return True


def run_alone(method, overrides):
    fs.run(fs.preset(method, overrides=overrides, spare=[], cpus_per_worker=1))


def has_unused_key(methods, points):
    """Return whether all points ignore one of their keys, for which a single run is refused too."""
    ignored = []
    for method, point in itertools.product(methods, points):
        ignored.append([])
        fs.preset(method, overrides=point, spare=ignored[-1])
    return bool(set.intersection(*map(set, ignored)))


@pytest.fixture
def checks_only(monkeypatch, cache):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(80, 4))
    np.savetxt("table.csv", np.c_[x, x[:, 0] > 0], "%g", ",", header="a,b,c,d,label", comments="")
    np.savez("images.npz", x=rng.integers(0, 256, (80, 8, 8, 3), np.uint8), y=np.arange(80) % 2)
    monkeypatch.setattr(duration, "BUDGET", 8.0)
    monkeypatch.setattr(duration, "preview", accept)
    monkeypatch.setattr(tune_runner, "_tune_session", accept)
    monkeypatch.setattr(RoundOrchestrator, "advance", accept)


def axis(key):
    return st.lists(st.sampled_from(VALUES[key]), min_size=1, max_size=2, unique=True)


GRIDS = st.fixed_dictionaries(
    {key: axis(key) for key in ("data.name", "data.clients")},
    optional={key: axis(key) for key in VALUES if not key.startswith("data.")},
)
TABLE = {"data.name": ["table.csv"], "data.clients": [4]}


@settings(
    max_examples=int(os.environ.get("FEDSCALE_TEST_EXAMPLES", "15")),
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
@given(st.lists(st.sampled_from(METHODS), min_size=1, max_size=2, unique=True), GRIDS)
@example(["fedavg"], {**TABLE, "backbone.name": ["linear", "mlp"]})
@example(["dpsgd"], {**TABLE, "backbone.name": ["mlp"], "graph.name": ["ring", "complete"]})
@example(["dpsgd"], {**TABLE, "backbone.name": ["mlp"], "data.clients": [3], "graph.degree": [2]})
@example(["fedbn"], {**TABLE, "backbone.name": ["mlp"], "backbone.batch_norm": [True, False]})
def test_a_sweep_its_dry_run_and_its_runs_agree(checks_only, methods, grid):
    combinations = itertools.product(*grid.values())
    points = [{**FIXED, **dict(zip(grid, values, strict=True))} for values in combinations]
    expected = all(is_accepted(run_alone, *run) for run in itertools.product(methods, points))
    expected = expected and not has_unused_key(methods, points)

    axes = {key: values for key, values in grid.items() if len(values) > 1}
    fixed = {**FIXED, **{key: values[0] for key, values in grid.items() if key not in axes}}
    sweep = fs.Sweep(methods, grid=axes, overrides=fixed, seeds=1)
    assert is_accepted(sweep.run, address="local") == expected
    assert is_accepted(sweep.run, address="local", dry_run=True) == expected

    # A search checks only examples in advance, so it may accept more, but never less.
    axes["local.lr"] = fs.Axis(low=0.01, high=1)
    search = fs.Sweep(methods, grid=axes, overrides=fixed, seeds=1, search=2)
    is_search_accepted = is_accepted(search.run, address="local")
    assert is_search_accepted >= expected
    assert is_accepted(search.run, address="local", dry_run=True) == is_search_accepted


@pytest.mark.slow
def test_a_dry_run_checks_a_model_whose_weights_are_not_downloaded(checks_only, monkeypatch):
    monkeypatch.setattr("fedscale.models.hub.cached_path", lambda *_: None)
    monkeypatch.setattr("fedscale.models.hub.download_size", lambda *_: 1)
    model = {"backbone.name": "timm:vit_tiny_patch16_224", "data.name": "images.npz"}
    sweep = fs.Sweep("fedbn", overrides={**FIXED, **model, "data.clients": 4}, seeds=1)
    with pytest.raises(fs.ConfigError, match="BatchNorm"):
        sweep.run(dry_run=True)


def test_a_search_checks_each_listed_value(checks_only):
    fixed = {**FIXED, "data.name": "table.csv", "data.clients": 4, "backbone.name": "mlp"}
    grid = {"backbone.batch_norm": [True, False]}
    assert not is_accepted(fs.Sweep("fedbn", grid=grid, overrides=fixed, search=2).run)
