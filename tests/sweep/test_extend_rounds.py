"""Increasing `rounds` resumes a completed run, with the same result as training from scratch."""

import pandas as pd
import pytest

from fedscale.store.parquet import packs, reading
from fedscale.sweep.planning.ledger import Ledger
from tests.support.tiny_run import config, finish, orchestrator, same, untimed

pytestmark = pytest.mark.usefixtures("small_transformers")


def ready(root, runs, done=None):
    done = reading.completed_run_ids(root, "tiny") if done is None else done
    return Ledger(str(root), "tiny", False).ready(runs, done)


@pytest.mark.slow_except("True")
@pytest.mark.parametrize("packed", [True, False])
def test_longer_run_resumes_from_the_shorter_one(tmp_path, packed):
    short, long = config(rounds=2, eval_every=1), config(rounds=4, eval_every=1)
    finish(orchestrator(config(rounds=1, eval_every=1), str(tmp_path)))
    finish(orchestrator(short, str(tmp_path)))
    if packed:
        packs.pack(tmp_path, "tiny")
    assert ready(tmp_path, [long]) == packed  # only compacted runs can be extended
    run = orchestrator(long, str(tmp_path), resume=True)
    assert run.committed == (2 if packed else 0)
    from_scratch = finish(orchestrator(long))
    assert same(finish(run).payload(), from_scratch.payload())
    note = short.run_id
    assert (note in reading.load(tmp_path / "tiny", "runs", {"rounds": 4})["warnings"][0]) == packed
    for table in ("rounds", "clients"):
        actual = reading.load(tmp_path / "tiny", table, {"run_id": long.run_id})
        expected = untimed(pd.DataFrame(from_scratch.tables[table]))
        expected = expected.where(expected.notna(), float("nan"))
        pd.testing.assert_frame_equal(actual[expected.columns], expected, check_dtype=False)
    assert reading.completed_run_ids(tmp_path, "tiny") >= {short.run_id, long.run_id}


@pytest.mark.slow_except("dfrost")
@pytest.mark.parametrize("method", ["dfrost", "fedavg", "ditto"])
def test_a_test_subsample_gives_the_rows_of_a_fresh_run(tmp_path, method):
    keys = {"data.train_size": 80, "data.test_size": 40, "data.eval_size": 10, "eval_every": 1}
    if method != "dfrost":
        keys |= {"backbone.name": "mlp", "data.clients": 4}
    short, long = (config(method, keys, rounds=rounds) for rounds in (2, 3))
    finish(orchestrator(short, str(tmp_path)))
    packs.pack(tmp_path, "tiny")
    assert ready(tmp_path, [long]) == 1
    orchestrator(long, str(tmp_path), resume=True)  # This attempt is interrupted.
    finish(orchestrator(long, str(tmp_path), resume=True))
    finish(orchestrator(long, str(tmp_path / "fresh")))
    for table in ("rounds", "clients"):
        extended, fresh = (
            untimed(reading.load(root / "tiny", table, {"run_id": long.run_id}))
            for root in (tmp_path, tmp_path / "fresh")
        )
        pd.testing.assert_frame_equal(extended, fresh, check_exact=True, check_categorical=False)


@pytest.mark.slow
def test_interrupted_extension_resumes(tmp_path):
    finish(orchestrator(config(rounds=2, eval_every=1), str(tmp_path)))
    packs.pack(tmp_path, "tiny")
    long = config(rounds=5, eval_every=1)
    assert ready(tmp_path, [long]) == 1
    orchestrator(long, str(tmp_path), resume=True).advance()
    packs.pack(tmp_path, "tiny")
    assert ready(tmp_path, [long]) == 0
    run = orchestrator(long, str(tmp_path), resume=True)
    assert run.committed == 3
    assert same(finish(run).payload(), finish(orchestrator(long)).payload())


@pytest.mark.slow_except("change0")
@pytest.mark.parametrize(
    "change",
    [
        {"seed": 1},
        {"merge.epsilon": 0.5},
        {"rounds": 1},
    ],
)
def test_run_with_other_settings_starts_from_scratch(tmp_path, change):
    finish(orchestrator(config(rounds=2), str(tmp_path)))
    packs.pack(tmp_path, "tiny")
    assert ready(tmp_path, [config(**{"rounds": 4, **change})]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "keys", "reason"),
    [
        ("fedavg", {"eval_every": 3}, "eval_every=3"),
        ("fedavg", {"data.eval_size": 10, "early_stopping.patience": 9}, "data.eval_size"),
        ("lg_fedavg", {}, "lg_fedavg depends on the number of rounds"),
        ("ccvr", {}, "ccvr depends on the number of rounds"),
    ],
)
def test_rounds_that_a_fresh_run_lacks_are_not_inherited(tmp_path, method, keys, reason):
    keys = {"eval_every": 1, "backbone.name": "mlp", "data.clients": 4, **keys}
    keys |= {"data.train_size": 40, "data.test_size": 20}
    short, long = (config(method, keys, rounds=n) for n in (2, 4))
    finish(orchestrator(short, str(tmp_path)))
    packs.pack(tmp_path, "tiny")
    ledger = Ledger(str(tmp_path), "tiny", False)
    assert ledger.ready([long], {short.run_id}) == 0
    assert [reason in text for text in ledger.restarts] == [True]
    assert reading.completed_run_ids(tmp_path, "tiny") == {short.run_id}


@pytest.mark.slow
def test_custom_model_run_can_be_extended(tmp_path):
    keys = {"backbone.name": "timm:test_resnet", "backbone.weights": "random"}
    keys |= {"data.train_size": 40, "data.test_size": 20, "data.clients": 4, "eval_every": 1}
    short, long = (config("fedavg", keys, rounds=rounds) for rounds in (1, 2))
    finish(orchestrator(short, str(tmp_path)))
    packs.pack(tmp_path, "tiny")
    assert ready(tmp_path, [long]) == 1
    run = orchestrator(long, str(tmp_path), resume=True)
    assert run.committed == 1 and same(finish(run).payload(), finish(orchestrator(long)).payload())


def test_run_with_a_final_server_step_starts_from_scratch(tmp_path):
    keys = {"data.train_size": 40, "data.test_size": 20, "data.clients": 4}
    finish(orchestrator(config("fedopal", keys, rounds=1), str(tmp_path)))
    packs.pack(tmp_path, "tiny")
    again = config("fedopal", {**keys, "regime.restat": True}, rounds=2)
    assert ready(tmp_path, [again]) == 0
