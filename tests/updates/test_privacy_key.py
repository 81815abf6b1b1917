"""On the user's own data, noise and secret sampling come from a key that results never hold."""

import json
import pickle
import random
import stat

import numpy as np
import pytest
import torch
from scipy import stats

import fedscale as fs
from fedscale.config import from_json
from fedscale.config.rerun import command_for
from fedscale.core import privacy_key, seeds
from fedscale.data import stored_runs
from fedscale.models.seeding import fill_generators
from fedscale.store.history import provenance
from fedscale.sweep.execution.continuation import why_restart
from fedscale.sweep.planning import inheritance
from tests.support import tabular
from tests.support.tiny_run import finish

KEY, OTHER_KEY = "a1" * 32, "b2" * 32
X = np.random.default_rng(0).normal(size=(120, 4)).astype("float32")
Y = np.arange(120) % 2
SMALL = {"backbone.name": "linear", "data.partition": "iid", "data.clients": 6, "rounds": 3}
NOISE = {"privacy.noise": 1.0, "regime.participation": 1}


class GlobalNoise(fs.Privacy):
    def sample_noise(self, like, rng):
        return torch.randn_like(like)

    def spent(self, run, round):
        return 1.0


MECHANISMS = {
    "DP-SGD": {"privacy.name": "dp_sgd"},
    "central": {"privacy.name": "gaussian"},
    "adaptive": {"privacy.name": "adaptive"},
    "local": {"privacy.mode": "local"},
    "custom central": {"privacy.name": GlobalNoise},
    "custom local": {"privacy.name": GlobalNoise, "privacy.mode": "local"},
}


@pytest.fixture(autouse=True)
def key(monkeypatch, cache):
    monkeypatch.setenv(privacy_key.VARIABLE, KEY)


def config(settings=NOISE, labels=Y):
    data = (X[:96], labels[:96]), (X[96:], labels[96:])
    return fs.preset("fedavg", data=data, **SMALL | settings)


def weights(run):
    return run.payload["head.weight"][0].ravel()


@pytest.mark.parametrize("name", MECHANISMS)
def test_only_the_owner_of_the_key_can_repeat_a_run(name, monkeypatch):
    settings = NOISE | MECHANISMS[name]
    first, again = fs.run(config(settings)), fs.run(config(settings))
    np.testing.assert_array_equal(weights(first), weights(again))
    seeded = fs.run(config(settings | {"privacy.randomness": "seed"}))
    monkeypatch.setenv(privacy_key.VARIABLE, OTHER_KEY)
    for other in (fs.run(config(settings)), seeded):
        assert other.config.run_id != first.config.run_id
        assert np.abs(weights(other) - weights(first)).max() > 1e-3


@pytest.mark.parametrize("name", ["DP-SGD", "central"])
def test_runs_that_differ_in_anything_share_no_noise(name):
    loud = NOISE | MECHANISMS[name] | {"privacy.noise": 1e4}
    neighbour = np.r_[1 - Y[0], Y[1:]]
    first = weights(fs.run(config(loud)))
    for other in (config(loud, neighbour), config(loud | {"privacy.delta": 1e-6})):
        difference = weights(fs.run(other)) - first
        assert np.linalg.norm(difference) > 0.3 * np.linalg.norm(first)


@pytest.mark.parametrize("name", MECHANISMS)
def test_a_resumed_run_with_two_workers_equals_an_undisturbed_one(name):
    settings = NOISE | MECHANISMS[name] | {"regime.participation": 0.5, "eval_every": 1}
    run = config(settings | {"workers": 2})
    tabular.start(run, "results").advance()
    resumed = finish(tabular.start(run, "results", resume=True))
    assert len(resumed.tables["rounds"]) == 2
    expected = finish(tabular.start(run)).payload()
    tabular.assert_close(resumed.payload(), expected, tolerance=0)
    tabular.assert_close(finish(tabular.start(config(settings))).payload(), expected)


def test_central_privacy_samples_its_clients_with_the_key(monkeypatch):
    settings = NOISE | {"regime.participation": 0.5, "rounds": 12, "eval_every": 12}

    def steps(more):
        return fs.run(config(settings | more)).rounds["gradient_steps"].tolist()

    first, seeded = steps({}), steps({"privacy.randomness": "seed"})
    assert first == steps({}) != seeded
    monkeypatch.setenv(privacy_key.VARIABLE, OTHER_KEY)
    assert steps({}) not in (first, seeded)


def test_dp_sgd_draws_its_batches_with_the_key(monkeypatch):
    settings = NOISE | {"privacy.name": "dp_sgd", "local.batch_size": 4}
    first = fs.run(config(settings)).rounds["gradient_samples"].tolist()
    monkeypatch.setenv(privacy_key.VARIABLE, OTHER_KEY)
    assert fs.run(config(settings)).rounds["gradient_samples"].tolist() != first


def test_a_warm_start_uses_the_key(monkeypatch):
    settings = NOISE | {"privacy.name": "dp_sgd"}
    fs.save_model(fs.run(config(settings, 1 - Y)), "first.safetensors")
    settings |= {"warm_start.path": "first.safetensors"}
    first = weights(fs.run(config(settings)))
    monkeypatch.setenv(privacy_key.VARIABLE, OTHER_KEY)
    assert np.abs(weights(fs.run(config(settings))) - first).max() > 1e-3


def test_every_bit_of_the_seed_reaches_the_generators():
    def draws(bit):
        rng = seeds.component_stream(seeds.SecretSeed(1 << bit), "noise")
        with fill_generators(rng):
            return rng.random(), torch.rand(2).sum().item(), np.random.random(), random.random()

    assert draws(0) == draws(0)
    for generator in zip(*map(draws, range(256)), strict=True):
        assert len(set(generator)) == 256
    with fill_generators(np.random.default_rng(0)):
        assert stats.kstest(torch.randn(5000).numpy(), "norm").pvalue > 0.01
    assert "123" not in f"{seeds.SecretSeed(123)} {seeds.SecretSeed(123)!r}"


@pytest.mark.parametrize("name", ["fashion", "synthetic"])
def test_built_in_datasets_need_no_key(name, monkeypatch):
    monkeypatch.setenv(privacy_key.VARIABLE, "unusable")
    public = fs.preset("fedavg", **{"data.name": name, "backbone.name": "linear"} | NOISE)
    assert public.privacy.sha256 == ""
    assert public.run_id == public.replace({"privacy.randomness": "seed"}).run_id
    monkeypatch.setenv(privacy_key.VARIABLE, KEY)
    assert public.replace({"privacy.randomness": "key"}).privacy.sha256
    assert public.replace({"data": (X, Y), "data.partition": "iid"}).privacy.sha256


def test_a_stored_run_opens_with_the_noise_that_it_had():
    seeded = config(NOISE | {"privacy.randomness": "seed"})
    stored = json.loads(seeded.json_text())
    del stored["privacy"]["randomness"], stored["privacy"]["sha256"]
    with stored_runs.restoring():
        opened = from_json(json.dumps(stored))
    assert (opened.run_id, opened.privacy.randomness) == (seeded.run_id, "seed")
    assert from_json(json.dumps(stored)).run_id == config().run_id


def test_a_run_never_trains_with_another_key(monkeypatch):
    planned = config()
    assert bytes.fromhex(KEY) not in pickle.dumps(planned)
    fs.run(planned, results="results")
    monkeypatch.setenv(privacy_key.VARIABLE, OTHER_KEY)
    loaded = fs.load_run("results/runs", planned.run_id)
    assert loaded.config.run_id == planned.run_id
    assert fs.load_model(loaded)(X).shape == (120, 2)
    with pytest.raises(fs.ConfigError, match="another privacy key"):
        fs.run(loaded.config)
    assert loaded.config.replace({"privacy.sha256": ""}).run_id == config().run_id
    assert "secret noise" in why_restart(planned, 2)


@pytest.mark.usefixtures("without_ray")
def test_a_sweep_says_that_another_key_replaces_its_runs(monkeypatch, capsys):
    np.savez("data.npz", x=X, y=Y)
    # The latest run counts, and these sweeps can start within one second.
    minutes = iter(range(10, 60))
    monkeypatch.setattr(provenance, "now", lambda: f"2030-01-01T00:{next(minutes)}:00+00:00")

    def sweep(seeds, more=None):
        settings = SMALL | NOISE | {"data.name": "data.npz"} | (more or {})
        sweep = fs.Sweep("fedavg", name="main", overrides=settings, seeds=seeds)
        sweep.run(address="local", workers=0, results="results")
        return capsys.readouterr().out

    sweep((0,), {"privacy.randomness": "seed"})
    assert "1 stored run(s) have noise that anyone can reproduce" in sweep((0, 1))
    monkeypatch.setenv(privacy_key.VARIABLE, OTHER_KEY)
    output = sweep((1,))
    assert "1 stored run(s) used another privacy key" in output and "privacy.sha256" not in output
    runs = fs.load("results/main", "runs").sort_values("seed")
    hashes = [privacy_key.fingerprint(bytes.fromhex(key)) for key in (KEY, OTHER_KEY)]
    assert runs["privacy.sha256"].tolist() == hashes


def test_the_key_is_created_once_for_its_owner_alone(monkeypatch, tmp_path):
    monkeypatch.delenv(privacy_key.VARIABLE)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    config({})
    config({"privacy.noise": 0})
    assert not (tmp_path / "config").exists()
    first = config()
    (file,) = (tmp_path / "config" / "fedscale").iterdir()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert config().run_id == first.run_id
    monkeypatch.setenv(privacy_key.VARIABLE, file.read_text())
    assert config().run_id == first.run_id


@pytest.mark.parametrize("text", ["", "my-password-1", "a1" * 31, "zz" * 32])
def test_a_guessable_key_is_refused_without_printing_it(text, monkeypatch):
    monkeypatch.setenv(privacy_key.VARIABLE, text)
    with pytest.raises(fs.ConfigError, match="64 random hexadecimal digits") as error:
        config()
    assert not text or text not in str(error.value)


def test_an_unusable_configuration_folder_is_one_line(monkeypatch, tmp_path):
    monkeypatch.delenv(privacy_key.VARIABLE)
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "file"))
    with pytest.raises(fs.ConfigError, match="cannot be read or created"):
        config()


@pytest.mark.parametrize(
    "settings",
    [
        *({"privacy.name": name} for name in ("dp_sgd", "gaussian", "adaptive")),
        {"privacy.epsilon": 0},
    ],
)
def test_a_mechanism_without_noise_needs_a_typed_zero(settings):
    with pytest.raises(fs.ConfigError, match=r"would add no noise.*privacy\.noise=0"):
        fs.run(config(settings))
    run = fs.run(config(settings | {"privacy.noise": 0}))
    assert "guarantee" not in run.summary["warnings"]
    assert config(settings).replace({"privacy.epsilon": 1}).privacy.epsilon == 1


@pytest.mark.usefixtures("without_ray")
def test_a_sweep_with_one_run_without_noise_is_refused_before_training(tmp_path):
    grid = {"privacy.epsilon": (0, 1)}
    sweep = fs.Sweep("fedavg", name="main", grid=grid, overrides=SMALL, seeds=1)
    with pytest.raises(fs.ConfigError, match="would add no noise"):
        sweep.run(address="local", workers=0, results="results")
    assert not list(tmp_path.rglob("rounds*.parquet"))


def test_a_printed_command_keeps_the_typed_zero():
    assert "privacy.noise=0" in command_for(fs.preset("fedavg", **{"privacy.noise": 0}))


def test_a_tuned_winner_passes_on_only_the_privacy_settings_that_mattered():
    def inherited(settings):
        winner = fs.preset("fedavg", **{"privacy.name": "dp_sgd", "privacy.epsilon": 2} | settings)
        return inheritance.differences(winner.flat(), fs.preset("fedavg").flat(), (), {})

    assert not inherited({"regime.participation": 1}).keys() & {
        "privacy.noise",
        "privacy.calibration",
    }
    assert inherited({"privacy.calibration": "all_rounds"})["privacy.calibration"] == "all_rounds"
