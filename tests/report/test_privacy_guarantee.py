"""Captions state the whole privacy guarantee, and tables mark runs that spend less than it."""

import pandas as pd
import pytest

import fedscale as fs
from fedscale.report.notes import guarantee as notes_guarantee
from tests.support import tabular
from tests.support.tiny_run import finish

DP = {"privacy.name": "dp_sgd", "privacy.epsilon": 3.75, "privacy.delta": 0.00125}


def phrase(*runs):
    defaults = {"name": "dp_sgd", "epsilon": 0, "noise": 0, "delta": 1e-5, "clip": 1}
    rows = [{f"privacy.{key}": value for key, value in (defaults | run).items()} for run in runs]
    table = pd.DataFrame(rows).assign(run_id=list("abcd")[: len(runs)])
    table["warnings"] = [run.get("warnings", "") for run in runs]
    rounds = table.assign(privacy_epsilon=[run.get("spent", float("nan")) for run in runs])
    return notes_guarantee.phrase(table, rounds)


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ([{"epsilon": 2, "spent": 1.999}, {"epsilon": 0.5}], "; ε = 0.5 or 2; δ = 1e-05; clip"),
        ([{"noise": 1.5, "spent": 4.2001}], "; ε ≤ 4.21 at noise multiplier 1.5;"),
        ([{"epsilon": 0.5, "spent": 0.7213}], "; ε ≤ 0.722;"),
        ([{"epsilon": 1}, {"name": "none"}], "accountant) in some runs"),
        ([{"epsilon": 1}, {}], ") or clipping without noise (no privacy guarantee)"),
        ([{"name": "adaptive", "epsilon": 1}], "one client; ε = 1; δ = 1e-05; initial clip norm"),
        ([{"name": "a.py:B", "spent": 3, "warnings": "comes from the spent() of"}], "unverified"),
    ],
)
def test_the_phrase_never_claims_more_than_the_runs_have(runs, expected):
    assert expected in phrase(*runs)


def test_runs_without_privacy_get_no_phrase():
    assert phrase({"name": "none"}) == ""


@pytest.mark.slow
def test_exports_state_the_guarantee(tmp_path):
    for method, share in ("fedavg", 0.25), ("dpsgd", 1):
        keys = DP | {"regime.participation": share, "privacy.clip": 0.3, "rounds": 8}
        finish(tabular.start(tabular.config(method, **keys), tmp_path))
    table = fs.compare(tmp_path)
    guarantee = "one training sample; ε = 3.75; δ = 0.00125; clip norm 0.3; Rényi DP accountant"
    assert guarantee in table.to_markdown()
    assert r"$\delta$ = 0.00125" in table.to_latex()
    table.save("table")
    assert guarantee in (tmp_path / "paper/table.csv").read_text(encoding="utf-8")
    spent = fs.load(tmp_path / "tiny", "final")["privacy_epsilon"]
    assert len(spent) == 2 and spent.between(3.74, 3.75).all()
