"""An attack acts only from its first to its last round."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.engine import client_actors, problems
from fedscale.engine.orchestrator import RoundOrchestrator, Sink

KEYS = {
    "cpus_per_worker": 1,
    "backbone.name": "linear",
    "data.clients": 4,
    "data.partition": "iid",
    "data.train_size": 40,
    "data.test_size": 20,
    "regime.participation": 1,
    "local.batch_size": 40,  # Full batches make training independent of the round's number.
    "eval_every": 1,
}
WINDOW = {"rounds": 4, "attack.first_round": 2, "attack.last_round": 3}
RING = {"graph.name": "ring", "graph.resample": False}
BACKDOOR = {"attack.name": "backdoor", "attack.scale": 2}


@pytest.mark.slow_except("fedavg-keys0-attack0")
@pytest.mark.parametrize(
    ("method", "keys", "attack"),
    [
        ("fedavg", {}, BACKDOOR),
        ("fedavg", {}, {"attack.name": "ipm"}),
        ("fedsam", {}, {"attack.name": "label_flip"}),
        ("dpsgd", RING, BACKDOOR),
        ("dpsgd", RING, {"attack.name": "alie"}),
    ],
)
def test_a_window_equals_a_clean_an_attacked_and_a_clean_run(method, keys, attack, tmp_path):
    start = {}
    for number, phase in enumerate([{"rounds": 1}, {"rounds": 2} | attack, {"rounds": 1}]):
        chained = fs.run(fs.preset(method, **KEYS | keys | phase | start))
        fs.save_model(chained, path := tmp_path / f"{number}.safetensors")
        start = {"warm_start.path": path}
    windowed, clean = (
        fs.run(fs.preset(method, **KEYS | keys | settings)).payload["head.weight"]
        for settings in (attack | WINDOW, {"rounds": 4})
    )
    np.testing.assert_allclose(windowed, chained.payload["head.weight"], atol=1e-6)
    assert not np.allclose(windowed, clean, atol=1e-4)


@pytest.mark.parametrize(("method", "keys"), [("fedavg", {"privacy.noise": 0.1}), ("dpsgd", RING)])
@pytest.mark.slow
def test_a_run_resumes_before_during_and_after_the_attack(method, keys, tmp_path):
    fs.save_model(fs.run(fs.preset(method, rounds=1, **KEYS | keys)), tmp_path / "0.safetensors")
    start = {"warm_start.path": tmp_path / "0.safetensors"} if keys is RING else {}
    run = fs.preset(method, **KEYS | keys | BACKDOOR | WINDOW | start)
    problem = problems.load_problem(run)
    for _ in range(run.rounds):
        pool = client_actors.InlinePool(1, "cpu")
        RoundOrchestrator(run, problem, problem.dataset, pool, Sink(str(tmp_path)), True).advance()
        pool.close()
    resumed = fs.load_run(tmp_path / "runs", run.run_id)
    np.testing.assert_equal(dict(resumed.payload), dict(fs.run(run).payload))


@pytest.mark.parametrize("keys", [{"rounds": 1}, {"attack.last_round": 1}])
def test_an_empty_window_is_refused(keys):
    with pytest.raises(fs.ConfigError, match="first_round=2"):
        fs.preset("fedavg", **WINDOW | keys)
