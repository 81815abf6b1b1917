"""Clients that diverge or fail: their runs are recorded so, and the sweep and the search go on."""

import json
import sys

import pytest

import fedscale
from fedscale.report.report import compare_report
from fedscale.sweep import Request, Sweep, running
from fedscale.sweep.plan import Plan
from tests.support.tiny_run import KEYS, config

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

SMALL = {**KEYS, "rounds": 2, "eval_every": 1}
WILD = {"optimizer.name": "sgd", "local.lr": 1e30}


def request(place, overrides=SMALL, **changes):
    return Request(
        address="local", results=str(place), workers=1, seeds=(0,), overrides=overrides, **changes
    )


class Faulty(fedscale.Local):
    """Client 5 cannot train."""

    def train(self, me):
        if 5 in me.ids and me.step.active[5]:
            raise IndexError("Target 10000 is out of bounds")
        return super().train(me)


def test_a_sweep_counts_bad_clients_and_goes_on(tmp_path, capsys):
    sweep = Sweep(
        name="bad",
        methods=("dpsgd_pt",),
        cases={"faulty": {"local": Faulty()}, "wild": WILD, "good": {}},
        report=compare_report("case"),
    )
    known = config("dpsgd_pt").flat()
    keys = {key: value for key, value in SMALL.items() if key in known}
    assert running.run(Plan.make(sweep, request(tmp_path, keys))) == 1
    runs = fedscale.load(tmp_path / "bad", "runs").set_index("case")
    assert runs["status"].to_dict() == {"faulty": "failed", "wild": "diverged", "good": "completed"}
    assert "round 1, client 5, local.name=" in runs.loc["faulty", "reason"]
    assert "IndexError: Target 10000 is out of bounds" in runs.loc["faulty", "reason"]
    assert "round 1, client 0: loss" in runs.loc["wild", "reason"]
    said = capsys.readouterr().out
    assert "1 failed" in said and "1 diverged" in said
    for case in ("faulty", "wild"):
        assert runs.loc[case, "reason"] in said


@pytest.mark.parametrize("mode", ["max", "min"])
def test_a_search_is_told_a_finite_penalty(tmp_path, mode):
    penalty = {"max": 0.0, "min": 1e3}[mode]
    sweep = Sweep(
        name="penal",
        methods=("pfpt_dec",),
        grid={"local.lr": (1e-3, 1e30), "merge.limit": (4, 500)},
        overrides={"optimizer.name": "sgd"},
        report=lambda results, name: [],
        metric="accuracy_mean" if mode == "max" else "loss",
        mode=mode,
        penalty=penalty,
    )
    known = config("pfpt_dec").flat()
    keys = {key: value for key, value in SMALL.items() if key in known}
    asked = request(tmp_path, keys, search="optuna", num_samples=8)
    running.run(Plan.make(sweep, asked))
    runs = fedscale.load(tmp_path / "penal", "runs").set_index(["local.lr", "merge.limit"])
    events = json.loads((tmp_path / "penal" / "_search.json").read_text())[-1]["events"]
    points = {n: tuple(value.values()) for kind, n, value in events if kind == "ask"}
    told = {n: value for kind, n, value in events if kind == "tell"}
    assert len(told) == 8 and set(runs["status"]) == {"completed", "diverged", "failed"}
    for number, value in told.items():
        done = runs.loc[points[number], "status"] == "completed"
        assert (value != penalty) if done else (value == penalty)
        assert abs(value) < sys.float_info.max
