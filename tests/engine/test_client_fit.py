"""Means and scales leave out the samples that clients hold out."""

import json

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.engine import problems
from fedscale.store.history import inputs

pytestmark = pytest.mark.usefixtures("cache")

SMALL = {"backbone.name": "linear", "data.partition": "iid", "data.clients": 3, "rounds": 2}
LOCAL_TEST = {"data.local_test": 0.3}
STOPPING = {"early_stopping.patience": 1}
UNSEEN = LOCAL_TEST | {"data.unseen_clients": 1}
FILE = "model.safetensors"


def table(is_regression=True, has_gaps=True, size=50.0):
    rng = np.random.default_rng(0)
    rows = pd.DataFrame({name: size * rng.normal(size=150) for name in ("a", "b")})
    rows["label"] = rng.normal(9, 3, 150) if is_regression else rng.choice(["x", "y"], 150)
    if has_gaps:
        rows.loc[rng.random(150) < 0.2, "b"] = np.nan
    return rows


def config(data, settings, **more):
    return fs.preset("fedavg", data=data, **SMALL | settings | more)


def trained_rows(run):
    """Return the positions of the rows that clients train on, and the run's features."""
    dataset = problems.load_problem(run).dataset
    parts, _ = problems.partition_data(run, dataset)
    return dataset.train.at(parts.indices).rows, dataset.train.images[0]


@pytest.mark.parametrize("settings", [LOCAL_TEST, STOPPING, UNSEEN | STOPPING])
def test_the_statistics_are_those_of_the_trained_rows(settings):
    rows = table()
    for seed in (0, 1):
        run = fs.run(config(rows, settings, seed=seed))
        positions, features = trained_rows(run.config)
        trained = rows.iloc[positions]
        filled = trained.fillna(trained.mean())
        assert len(trained) < 120
        columns = json.loads(run.samples["preprocessing"])["columns"]
        assert columns[1]["mean"] == pytest.approx(trained["b"].mean(), rel=1e-5)
        assert features[rows["b"].isna(), 1] == pytest.approx(trained["b"].mean(), rel=1e-5)
        scale = run.samples["scale"]
        assert scale["mean"] == pytest.approx(filled[["a", "b"]].mean().tolist(), rel=1e-5)
        assert scale["std"] == pytest.approx(filled[["a", "b"]].std(ddof=0).tolist(), rel=1e-5)
        labels = trained["label"]
        assert list(run.samples["unit"]) == pytest.approx([labels.mean(), labels.std(ddof=0)])


def test_the_mean_image_is_that_of_the_trained_images():
    images = np.random.default_rng(0).integers(256, size=(60, 8, 8, 3), dtype="uint8")
    run = config((images, np.arange(60) % 2), LOCAL_TEST | {"data.scale": "center"})
    positions, _ = trained_rows(run)
    mean_image = problems.load_problem(run).dataset._mean_image
    np.testing.assert_allclose(mean_image, images[positions].mean(axis=0), rtol=1e-6)


def test_only_runs_with_such_statistics_are_marked():
    plain = table(is_regression=False, has_gaps=False, size=1)
    unmarked = [
        config(table(), {}),
        config(plain, LOCAL_TEST | STOPPING),
        fs.preset("fedavg", **SMALL | LOCAL_TEST | {"data.scale": "center"}),
        fs.preset("fedavg", **LOCAL_TEST | {"data.name": "synthetic", "backbone.name": "linear"}),
        config(table(), STOPPING).replace({"early_stopping": None}),
    ]
    assert not any(run.data.split_sha256 for run in unmarked)
    marked = [
        config(plain, STOPPING | {"data.scale": "standard"}),
        config(table(is_regression=False, size=1), LOCAL_TEST),
        config(table(has_gaps=False), LOCAL_TEST | {"data.scale": "none"}),
    ]
    assert all(run.data.split_sha256 for run in marked)


def test_runs_share_their_data_only_with_the_same_held_out_samples():
    run = config(table(), STOPPING)
    key = problems.problem_key(run)
    assert problems.problem_key(run.replace({"local.lr": 0.123})) == key
    for change in ({"seed": 1}, {"data.clients": 4}, {"early_stopping.fraction": 0.33}):
        assert problems.problem_key(run.replace(change)) != key


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_a_sweep_gives_each_seed_the_results_of_a_single_run():
    table().to_csv("rows.csv", index=False)
    settings = SMALL | LOCAL_TEST | {"data.name": "rows.csv"}
    fs.Sweep("fedavg", overrides=settings, seeds=2, name="s").run(address="local", workers=0)
    losses = fs.load("results/s", "final").set_index("seed")["loss"]
    for seed in (0, 1):
        single = fs.run(fs.preset("fedavg", seed=seed, **settings))
        assert losses[seed] == pytest.approx(single.rounds["loss"].iloc[-1])


def test_a_warm_start_fits_only_the_targets_of_a_new_head():
    rows = table()
    source = fs.run(config(rows.assign(a=rows["a"] + 1)[::-1][:100], {}))
    fs.save_model(source, FILE)
    start = LOCAL_TEST | {"warm_start.path": FILE}
    assert not config(rows, start).data.split_sha256
    run = config(rows, start | {"warm_start.head": "new"})
    described = problems.describe_dataset(run, problems.load_problem(run))
    positions, _ = trained_rows(run)
    assert described["scale"] == source.samples["scale"]
    assert described["unit"][0] == pytest.approx(rows["label"].iloc[positions].mean())


def test_an_impossible_partition_is_still_refused():
    with pytest.raises(fs.ConfigError, match="clients"):
        fs.run(config(table(), LOCAL_TEST | {"data.clients": 100}))


def test_the_mark_is_not_taken_for_a_version_of_validation_files():
    settings = config(table(), LOCAL_TEST).flat() | {"data.name": "sites", "data.layout": "*"}
    assert [version.slot for version in inputs.of_settings(settings)] == [inputs.DATA]
