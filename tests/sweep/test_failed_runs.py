"""Runs that diverge or fail are recorded as such, and the sweep or search continues."""

import numpy as np
import pytest

import fedscale
from fedscale.report import declare
from fedscale.store.searches import journal
from fedscale.sweep import Request, Sweep
from fedscale.sweep.execution import running
from fedscale.sweep.planning.plan import Plan
from tests.support.tiny_run import KEYS, config

SMALL = {**KEYS, "rounds": 2, "eval_every": 1}
DIVERGING = {"optimizer.name": "sgd", "local.lr": 1e30}


def request(results, overrides=SMALL, **changes):
    return Request(
        address="local", results=str(results), workers=1, seeds=(0,), overrides=overrides, **changes
    )


class Faulty(fedscale.Local):
    """Client 5 cannot train."""

    def train(self, me):
        if 5 in me.ids and me.step.active[5]:
            raise IndexError("Target 10000 is out of bounds")
        return super().train(me)


@pytest.mark.usefixtures("without_ray", "small_transformers")
@pytest.mark.slow
def test_sweep_records_failed_and_diverged_runs_and_continues(tmp_path, capsys):
    sweep = Sweep(
        name="bad",
        methods=("dpsgd_pt",),
        cases={"faulty": {"local": Faulty()}, "wild": DIVERGING, "good": {}},
        report=declare("case"),
    )
    known = config("dpsgd_pt").flat()
    keys = {key: value for key, value in SMALL.items() if key in known}
    assert running.run(Plan.make(sweep, request(tmp_path, keys))) == 1
    runs = fedscale.load(tmp_path / "bad", "runs").set_index("case")
    assert runs["status"].to_dict() == {"faulty": "failed", "wild": "diverged", "good": "completed"}
    assert "round 1, client 5" in runs.loc["faulty", "reason"]
    assert "IndexError: Target 10000 is out of bounds" in runs.loc["faulty", "reason"]
    assert "round 1, client 0: loss" in runs.loc["wild", "reason"]
    stdout = capsys.readouterr().out
    assert "1 failed" in stdout and "1 diverged" in stdout
    for case in ("faulty", "wild"):
        assert runs.loc[case, "reason"] in stdout


class FailsAtOneRate(fedscale.Local):
    def train(self, me):
        if self.lr == 0.02:
            raise ValueError("unsupported learning rate")
        return super().train(me)


@pytest.mark.slow
@pytest.mark.parametrize("penalty", [None, 0.0])
@pytest.mark.usefixtures("without_ray")
def test_search_minimizes_rmse_and_never_picks_a_failed_run(cache, capsys, penalty):
    """An explicit penalty of 0 is better than every real RMSE, and still must not win."""
    x = np.random.default_rng(0).normal(size=(200, 4)).astype(np.float32)
    np.savez("prices.npz", x=x, y=x @ [3, -2, 1, 0.5])
    data = {"data.name": "prices.npz", "data.clients": 2, "data.partition": "iid"}
    sweep = Sweep(
        "fedavg",
        name="rmse",
        grid={"local.lr": (1e-5, 0.02, 0.03, 1e30)},
        overrides={**data, "backbone.name": "mlp", "rounds": 3, "local": FailsAtOneRate()},
        metric="rmse",
        penalty=penalty,
        search=8,
        seeds=1,
    )
    sweep.run(address="local", workers=0)
    statuses = sweep.runs.sort_values("local.lr")["status"].tolist()
    assert statuses == ["completed", "failed", "completed", "diverged"]
    errors = sweep.rounds.query("round == 3")["rmse"].dropna()
    stdout = capsys.readouterr().out
    assert f"best of the search: local.lr=0.03 (rmse {errors.min():.4f})" in stdout
    assert "failed and ranked last: 2 of 4" in stdout
    events = journal.read("results/rmse")[-1]["events"]
    results = [value for kind, _, value in events if kind != "ask"]
    assert len(results) == 4 and results.count(penalty) == 2


@pytest.mark.usefixtures("cache", "without_ray")
def test_a_dead_local_node_ends_the_sweep_with_a_command_to_resume(monkeypatch, capsys):
    from tests.support import inline_tune, small_sweeps

    monkeypatch.setattr("fedscale.cluster.ray_internals.has_own_raylet_died", lambda: True)
    monkeypatch.setattr(inline_tune.InlineTuner, "fit", lambda tuner: tuner.stopper.stop_all())
    assert small_sweeps.sweep("fedavg rounds=1 --seeds 0") == 1
    output = capsys.readouterr().out
    assert "Ray's node on this machine has died" in output and "resume with:" in output
