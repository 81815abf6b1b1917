"""A sweep, its dry run and a single run of each of its points agree on what they accept."""

import itertools
import os

import numpy as np
import pytest
from hypothesis import HealthCheck, event, example, given, settings
from hypothesis import strategies as st

import fedscale as fs
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.sweep import tune_runner
from fedscale.sweep.estimates import duration
from fedscale.sweep.planning.plan import Plan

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
    max_examples=int(os.environ.get("FEDSCALE_TEST_EXAMPLES", "5")),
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
    monkeypatch.setattr("fedscale.models.pretrained.hub.cached_path", lambda *_: None)
    monkeypatch.setattr("fedscale.models.pretrained.hub.download_size", lambda *_: 1)
    model = {"backbone.name": "timm:vit_tiny_patch16_224", "data.name": "images.npz"}
    sweep = fs.Sweep("fedbn", overrides={**FIXED, **model, "data.clients": 4}, seeds=1)
    with pytest.raises(fs.ConfigError, match="BatchNorm"):
        sweep.run(dry_run=True)


def test_a_search_checks_each_listed_value(checks_only):
    fixed = {**FIXED, "data.name": "table.csv", "data.clients": 4, "backbone.name": "mlp"}
    grid = {"backbone.batch_norm": [True, False]}
    assert not is_accepted(fs.Sweep("fedbn", grid=grid, overrides=fixed, search=2).run)


KNOWN = {
    "local.lr": [0.03, 0.3],
    "local.batch_size": [5, 7],
    "data.alpha": [0.7, 7.0],
    "merge.name": ["median", "trimmed_mean"],
    "merge.fraction": [0.15, 0.3],
    "optimizer.momentum": [0.25, 0.75],
    "optimizer.rho": [0.02, 0.2],
    "graph.name": ["ring", "complete"],
    "server.name": ["adam", "yogi"],
    "algorithm.own_key": [1, 2],
}
UNKNOWN = {key: [1, 2] for key in ("data.dirichlet_alpha", "local.lrr", "merge.boost", "lr")}
TYPED = KNOWN | UNKNOWN
FORMS = ["dotted", "values", "nested", "parameters", "under a name", "whole"]
GRID_RUNS = {"", "a", "b"}  # The grid does not apply to the reference "r".
PLACES = ["grid", "cases", "references", "offline"]
ENTRIES = st.tuples(
    st.sampled_from([*KNOWN] * 3 + [*UNKNOWN]), st.sampled_from(PLACES), st.sampled_from(FORMS)
)


def add_axis(grid, key, form):
    slot, _, name = key.partition(".")
    values = TYPED[key]
    if form == "values":
        grid[key] = {"values": values}
    elif not name or form == "dotted" or slot in grid:
        grid[key] = values
    elif form == "whole" and name == "name":
        grid[slot] = values
    elif form == "parameters":
        grid[slot] = {"parameters": {name: {"values": values}}}
    elif form == "under a name" and slot == "merge":
        grid[slot] = {"trimmed_mean": {name: values}}
    else:
        grid[slot] = {name: values}


def definition(entries):
    """Return a sweep's arguments, and each typed value with the names of its runs."""
    options = {"grid": {}, "cases": {}, "references": {}, "offline": {}}
    typed = []
    for key, place, form in entries:
        first, second = TYPED[key]
        written = key.removesuffix(".name") if form == "whole" else key
        if place == "grid":
            add_axis(options["grid"], key, form)
            typed += [(key, first, GRID_RUNS), (key, second, GRID_RUNS)]
        elif place == "cases":
            options["cases"].setdefault("a", {})[written] = first
            options["cases"].setdefault("b", {})[written] = second
            typed += [(key, first, {"a"}), (key, second, {"b"})]
        elif place == "references":
            options["references"].setdefault("r", ("fedprox", {}))[1][written] = second
            typed.append((key, second, {"r"}))
        else:
            options["offline"][written] = first
            is_replaced = any(key == other and at != place for other, at, _ in entries)
            typed += [] if is_replaced else [(key, first, GRID_RUNS | {"r"})]
    return options, typed


@pytest.mark.slow
@settings(
    max_examples=30 * int(os.environ.get("FEDSCALE_TEST_EXAMPLES", "5")),
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
@given(
    st.lists(st.sampled_from(["fedavg", "fedprox", "dpsgd"]), min_size=1, max_size=2, unique=True),
    st.lists(ENTRIES, min_size=1, max_size=3, unique_by=lambda entry: entry[:2]),
)
@example(["fedavg"], [("data.dirichlet_alpha", "cases", "dotted")])
@example(["fedavg"], [("merge.fraction", "grid", "under a name")])
@example(["fedavg"], [("optimizer.rho", "references", "dotted")])
@example(["fedavg"], [("merge.name", "offline", "dotted"), ("merge.name", "grid", "whole")])
@example(["fedavg"], [("local.lr", "cases", "dotted"), ("local.lr", "grid", "nested")])
def test_every_typed_value_reaches_a_run_or_is_reported(methods, entries):
    options, typed = definition(entries)
    try:
        sweep = fs.Sweep(methods, seeds=1, overrides={"data.partition": "dirichlet"}, **options)
        plan = Plan.make(sweep, sweep._request())
    except fs.ConfigError:
        event("refused")
        return
    event("planned")
    assert not any(key in UNKNOWN for key, _, _ in entries)
    runs = [(run.flat(), label or run.case) for run, label in plan.grid]
    swept = plan.progress.swept_references  # A reference may also be a point of the grid.
    runs += [(flat, swept[name]) for flat, name in runs if name in swept]
    for key, value, names in typed:
        receivers = [flat for flat, name in runs if name in names]
        having = [flat[key] for flat in receivers if key in flat]
        if having:
            assert value in having
            assert len(names) > 1 or set(having) == {value}
        else:
            ignored = {note.partition(" does not apply")[0] for note in plan.notes}
            assert ignored & {key, key.removesuffix(".name")}
