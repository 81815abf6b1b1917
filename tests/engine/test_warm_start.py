"""A run starts from the weights of a saved run, which its ID depends on."""

import shutil

import numpy as np
import pytest

import fedscale as fs
from fedscale.sweep import tune_runner
from tests.support.corrections import faults

RNG = np.random.default_rng(0)
X = RNG.normal(size=(180, 5)).astype(np.float32)
Y = X[:, :3].argmax(1)
KEYS = {
    "cpus_per_worker": 1,
    "data": ((X[:120], Y[:120]), (X[120:], Y[120:])),
    "backbone.name": "mlp",
    "backbone.width": 4,
    "data.clients": 4,
    "data.partition": "iid",
    "regime.participation": 1,
    "local.batch_size": 120,  # Full batches make training independent of the round's number.
    "rounds": 2,
}
RING = {"graph.name": "ring", "graph.resample": False}
FROZEN = {"local.lr": 1e-20, "rounds": 1}
START = {"warm_start.path": "saved/runs"}

pytestmark = pytest.mark.usefixtures("cache")


def config(method="fedavg", keys=()):
    return fs.preset(method, **KEYS | dict(keys))


def save(method="fedavg", keys=()):
    return fs.run(config(method, keys), results="saved")


def outputs(run):
    return np.stack([fs.load_model(run, client)(X) for client in range(2)])


@pytest.mark.parametrize(
    ("method", "keys"),
    [("fedavg", {"backbone.batch_norm": True}), ("dpsgd", RING), ("fedsam", {}), ("dfedsam", RING)],
)
@pytest.mark.slow_except("fedavg-keys0")
def test_two_runs_in_a_row_equal_one_long_run(method, keys):
    first = save(method, keys)
    second = fs.run(config(method, keys | START))
    whole = fs.run(config(method, keys | {"rounds": 4}))
    np.testing.assert_allclose(outputs(second), outputs(whole), atol=1e-5)
    assert not np.allclose(outputs(second), outputs(first), atol=1e-3)
    assert "warm_start" not in second.summary["warnings"]


@pytest.mark.slow
def test_another_method_and_partition_start_from_the_honest_clients_average():
    first = save("dpsgd", RING | {"attack.name": "gaussian", "attack.placement": "last"})
    second = fs.run(config("ditto", START | FROZEN | {"data.clients": 6}))
    copies = [name for name in second.payload if name.endswith("head.weight")]
    assert len(copies) == 2  # The personal models start from the saved weights too.
    for name in copies:
        expected = first.payload["head.weight"][:3].mean(0)
        np.testing.assert_allclose(second.payload[name][5], expected, atol=1e-6)
    assert "their average" in second.summary["warnings"]


@pytest.mark.slow
def test_an_initialize_that_overwrites_the_saved_weights_is_reported():
    class Scaling(fs.Algorithm):
        factor: float = 1

        def initialize(self, server):
            fs.output_layer(server.model).weight.data.mul_(self.factor)

    save()
    for factor in (0, 1):
        run = fs.run(config(Scaling, START | FROZEN | {"algorithm.factor": factor}))
        assert ("changes the saved weights" in run.summary["warnings"]) == (factor == 0)


@pytest.mark.slow
def test_the_id_depends_on_the_weights_and_not_on_their_location():
    fs.save_model(save("dpsgd", RING), "model.safetensors")
    started = config(keys=START)
    shutil.move("saved", "moved")
    for path in ("moved/runs", "model.safetensors"):
        assert config(keys={"warm_start.path": path}).run_id == started.run_id != config().run_id
    assert fs.config.from_json(started.json_text()).run_id == started.run_id
    save(keys={"rounds": 1})
    assert config(keys=START).run_id != started.run_id
    with pytest.raises(fs.ConfigError, match="weights have changed"):
        fs.run(started)


@pytest.mark.slow
def test_seeds_are_paired_and_start_from_the_best_round():
    runs = [save(keys={"seed": seed, "early_stopping.min_delta": 1}) for seed in (1, 2)]
    for seed, source in ((1, 0), (2, 1), (7, 1)):
        run = fs.run(config(keys=START | FROZEN | {"seed": seed}))
        np.testing.assert_allclose(outputs(run), outputs(runs[source]), atol=1e-6)
        assert ("not independent" in run.summary["warnings"]) == (seed == 7)


@pytest.mark.slow
def test_privacy_treats_other_data_as_public():
    save(keys={"data": (X + 1, Y)})
    private = {"privacy.noise": 1}
    summary = fs.run(config(keys=START | private)).summary
    assert summary["privacy_epsilon"] == fs.run(config(keys=private)).summary["privacy_epsilon"]
    assert "as public" in summary["warnings"]


@pytest.mark.parametrize(
    ("both", "keys", "cause"),
    [
        ({}, {"backbone.width": 5}, "in the saved model, but"),
        ({}, {"privacy.noise": 1}, "same data"),
        ({}, {"data.local_test": 0.2}, "test samples"),
        ({"data.local_test": 0.2}, {"seed": 1}, "saved run's seed=0"),
        ({"backbone.train": "head"}, {"seed": 1}, "frozen weights"),
        ({}, {"warm_start.run": "fedprox"}, "no completed run matches"),
        ({}, {"warm_start.path": "absent.safetensors"}, "does not exist"),
        ({}, {"warm_start.path": "absent"}, "warm_start.path=absent"),
    ],
)
@pytest.mark.slow
def test_unsuitable_weights_are_refused_before_starting(both, keys, cause, tmp_path):
    save(keys=both | {"rounds": 1})
    with pytest.raises(fs.ConfigError, match=cause):
        fs.run(config(keys=both | START | keys), results="new")
    assert not (tmp_path / "new").exists()


@pytest.mark.slow
def test_without_sample_hashes_the_settings_reveal_a_leak():
    keys = {"data.local_test": 0.2}
    fs.save_model(fs.run(config(keys=keys)), "model.safetensors")
    keys |= {"warm_start.path": "model.safetensors"}
    with pytest.raises(fs.ConfigError, match="seed=0, so it may"):
        fs.run(config(keys=keys | {"seed": 1}))
    assert "is unknown" in save(keys=keys).summary["warnings"]
    assert "is unknown" in fs.run(config(keys=keys | START)).summary["warnings"]


@pytest.mark.parametrize("head", [b"", b"PK\x03\x04" * 2, b"\x02" + bytes(7) + b"{}"])
def test_a_huge_file_is_refused_without_being_read(head, monkeypatch):
    with open("huge.safetensors", "wb") as file:
        file.write(head)
        file.truncate(30 * 10**9)  # The file is sparse.
    monkeypatch.delattr("fedscale.store.io.files.get")
    with pytest.raises(fs.ConfigError, match="not a complete fedscale model"):
        config(keys={"warm_start.path": "huge.safetensors"})


@pytest.mark.slow
def test_a_warm_start_of_an_earlier_release_is_not_reused_silently():
    plain = save().config
    started = save(keys=START).config
    assert "warm start" in faults(started, "0.7.0") and not faults(started, "0.8.0")
    assert not faults(plain, "0.7.0")


@pytest.mark.slow
def test_load_model_selects_a_run_of_a_sweep():
    runs = [save("dpsgd", RING | {"seed": seed}) for seed in (0, 1)]
    for run, choice in zip(
        runs, [{"run": "dpsgd", "seed": 0}, {"run": runs[1].config.run_id}], strict=True
    ):
        np.testing.assert_array_equal(fs.load_model("saved/runs", 1, **choice)(X), outputs(run)[1])
    for choice, cause in [
        ({}, "2 completed"),
        ({"seed": 2}, "0 completed"),
        ({"run": "x"}, "dpsgd"),
    ]:
        with pytest.raises(fs.ConfigError, match=cause):
            fs.load_model("saved/runs", **choice)
    with pytest.raises(fs.ConfigError, match="need a sweep"):
        fs.load_model(runs[0], seed=1)


@pytest.mark.slow
def test_a_choice_among_runs_is_never_guessed():
    save()
    chosen = save("fedlc").config.run_id
    with pytest.raises(fs.ConfigError, match=chosen):
        config(keys=START)
    ids = {config(keys=START | {"warm_start.run": name}).run_id for name in ("fedlc", chosen)}
    assert len(ids) == 1


@pytest.mark.slow
def test_trials_need_no_access_to_the_saved_run(without_ray, monkeypatch):
    save()
    tuned = fs.Sweep("fedavg", name="tuned", seeds=[0, 1], tune=2, **KEYS | START)
    tuned.run(results="new")
    assert tuned.table()["runs"].tolist() == [2]
    assert fs.load("new/tuned-validation", "runs")["warnings"].str.contains("optimistic").all()

    expected = fs.run(config(keys=START))
    load_problems = tune_runner.load_problems

    def load_and_remove(*arguments):
        loaded = load_problems(*arguments)
        shutil.rmtree("saved")
        return loaded

    monkeypatch.setattr(tune_runner, "load_problems", load_and_remove)
    fs.Sweep("fedavg", name="grid", seeds=[0], **KEYS | START).run(results="other")
    run = fs.load_run("other/grid", expected.config.run_id)
    np.testing.assert_array_equal(outputs(run), outputs(expected))
