"""A private run's model file has no values, statistics or hashes of the private samples."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from safetensors import safe_open

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.sweep.options import run_command

pytestmark = pytest.mark.usefixtures("cache")

FILE = "model.safetensors"
SMALL = {"backbone.name": "linear", "data.partition": "iid", "data.clients": 2, "rounds": 1}
DP_SGD = {"privacy.name": "dp_sgd", "privacy.noise": 1}
CLIENT_LEVEL = {"privacy.noise": 1, "data.partition": "natural", "data.clients": 0}
CONDITIONS = np.resize(["flu", "kuru", "cold"], 100)


def patients(seed=0, **columns):
    rng = np.random.default_rng(seed)
    numbers = {"age": rng.normal(size=100), "dose": rng.normal(size=100)}
    labels = {"label": np.resize(["ill", "well"], 100)}
    return pd.DataFrame(numbers | labels | columns)


def train(data, settings=DP_SGD, method="fedavg"):
    return fs.run(fs.preset(method, data=data, **SMALL | {"regime.participation": 1} | settings))


def metadata(path=FILE):
    with safe_open(path, "np") as file:
        return file.metadata()


@pytest.mark.parametrize("settings", [DP_SGD, CLIENT_LEVEL])
def test_the_metadata_does_not_depend_on_the_samples(settings):
    found = []
    for seed in (0, 1):
        table = patients(seed, client=np.repeat([f"Ann {seed}", f"Bob {seed}"], 50))
        run = train(table, settings)
        fs.save_model(run, FILE)
        found.append(metadata())
    assert found[0] == found[1]
    assert run.config.privacy.sha256[:12] not in str(found)
    model = fs.load_model(FILE, "Ann 1" if settings is CLIENT_LEVEL else 0)
    assert model.classes == ("ill", "well")
    np.testing.assert_array_equal(model(table), fs.load_model(run)(table))


DARK_IMAGES = np.random.default_rng(0).integers(17, size=(100, 8, 8), dtype="uint8")
IMAGES = DARK_IMAGES * 15, np.arange(100) % 2
TIMES = 1.7e9 + np.random.default_rng(0).uniform(0, 50, 100)
REVEALING = {
    "rounded mean of column time": (patients(time=TIMES), {"data.scale": "none"}),
    "rounded means of large": ((TIMES[:, None] + [0, 1], IMAGES[1]), {"data.scale": "none"}),
    "categories of column condition": (patients(condition=CONDITIONS), {}),
    "earliest date in column born": (
        patients(born=pd.to_datetime(np.resize(["1950-01-02", "1960-03-04", "1970-05-06"], 100))),
        {"data.scale": "none"},
    ),
    "means and standard deviations": (patients(income=np.arange(100) % 7 * 1e4), {}),
    "targets' mean": (patients(label=np.linspace(0.5, 7, 100) ** 2), {}),
    "rare class": (patients(label=["kuru", *np.resize(["flu", "cold"], 99)]), {}),
    "mean image": (IMAGES, {"data.scale": "center"}),
    "range of the pixels": ((DARK_IMAGES, IMAGES[1]), {}),
}


@pytest.mark.parametrize("statistic", REVEALING)
def test_statistics_are_saved_only_if_declared_public(statistic):
    data, settings = REVEALING[statistic]
    run = train(data, DP_SGD | settings)
    with pytest.raises(fs.ConfigError, match=f"{statistic}.*public_statistics=True"):
        fs.save_model(run, FILE)
    assert not Path(FILE).exists()

    fs.save_model(run, FILE, public_statistics=True)
    samples = data[0] if isinstance(data, tuple) else data
    np.testing.assert_array_equal(fs.load_model(FILE)(samples), fs.load_model(run)(samples))
    assert run.config.data.sha256[:12] not in str(metadata())


def test_other_runs_keep_their_statistics():
    table = patients(condition=CONDITIONS)
    for settings in ({}, {"privacy.noise": 0}):
        run = train(table, settings)
        fs.save_model(run, FILE)
        assert "kuru" in metadata()["samples"] and metadata()["config"] == run.config.json_text()
    public = fs.run(fs.preset("fedavg", **SMALL | DP_SGD | {"data.scale": "center"}))
    fs.save_model(public, FILE)
    assert "mean_image" in metadata()["samples"]
    fs.save_model(train(IMAGES), FILE)


def test_a_missing_value_is_not_filled_with_a_made_up_mean():
    table = patients()
    table.loc[:5, "age"] = np.nan
    run = train(table)
    fs.save_model(run, FILE)
    with pytest.raises(ValueError, match="column age has missing values"):
        fs.load_model(FILE)(table)
    other = patients(1)
    other.loc[:5, "dose"] = np.nan
    continued = train(other, {"warm_start.path": FILE})
    assert fs.load_model(continued)(table).isfinite().all()
    fs.save_model(run, FILE, public_statistics=True)
    np.testing.assert_array_equal(fs.load_model(FILE)(table), fs.load_model(run)(table))


def test_personal_models_are_covered_only_by_sample_level_privacy():
    table = patients(client=np.repeat(["oslo", "bergen"], 50))
    personal = CLIENT_LEVEL | {"backbone.name": "mlp"}
    with pytest.raises(fs.ConfigError, match="personal models"):
        fs.save_model(train(table, personal, "fedper"), FILE)
    run = train(table, personal | DP_SGD | {"merge.head": "local"})
    fs.save_model(run, FILE)
    expected = fs.load_model(run, "oslo")(table)
    np.testing.assert_array_equal(fs.load_model(FILE, "oslo")(table), expected)


def test_statistics_from_a_warm_start_are_public_unless_its_run_was_private():
    def table(seed):
        labels = np.random.default_rng(seed + 9).normal(size=100)
        return patients(seed, label=labels, condition=np.resize(["flu", "cold", "flu"], 100))

    for name, settings in {"public": {}, "private": DP_SGD}.items():
        source = fs.preset("fedavg", data=table(0), **SMALL | settings)
        fs.run(source, results=name)
        start = {"warm_start.path": f"{name}/runs", "warm_start.run": source.run_id}
        run = train(table(1), DP_SGD | start)
        if settings:
            with pytest.raises(fs.ConfigError, match="targets' mean"):
                fs.save_model(run, FILE)
        fs.save_model(run, FILE, public_statistics=bool(settings))
        assert source.run_id not in str(metadata())
        assert not any(name in metadata()["samples"] for name in run.samples["names"])


def test_a_seeded_run_on_own_data_is_saved_with_a_warning(caplog):
    fs.save_model(train(patients()), FILE)
    assert "not private" not in caplog.text
    fs.save_model(train(patients(), DP_SGD | {"privacy.randomness": "seed"}), FILE)
    assert "follows from its seed, so the model is not private" in caplog.text


def test_the_command_refuses_before_it_trains(capsys):
    patients(condition=CONDITIONS).to_csv("patients.csv", index=False)
    settings = [f"{key}={value}" for key, value in (SMALL | DP_SGD).items()]
    command = ["run", "fedavg", "data.name=patients.csv", *settings, "--save-model", FILE]
    assert run_command(cli, [*command, "--results", "results"]) == 2
    assert "--public-statistics" in capsys.readouterr().err
    assert not list(Path().rglob("*.parquet"))
    assert run_command(cli, [*command, "--public-statistics"]) == 0
    assert "kuru" in metadata()["samples"]


def test_an_unclassified_field_is_not_saved():
    run = train(patients())
    run.samples["median"] = 3.5
    with pytest.raises(fs.ConfigError, match="unknown field median"):
        fs.save_model(run, FILE)
