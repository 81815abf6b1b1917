"""When the data changes, a warm start keeps the saved model's predictions and finds leaks."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

import fedscale as fs
from fedscale.engine import problems
from fedscale.store.checkpoints import checkpoint, trained_samples

SITES = ("bern", "oslo", "rome")
KEYS = {
    "cpus_per_worker": 1,
    "backbone.name": "linear",
    "data.partition": "natural",
    "regime.participation": 1,
    "rounds": 1,
}
IID = {"data.partition": "iid", "data.clients": 2}
START = {"warm_start.path": "saved/runs", "local.lr": 1e-20}

pytestmark = pytest.mark.usefixtures("cache")


def table(seed, rows=150, sites=SITES):
    """Rows whose means, first date and missing cells depend on the seed."""
    rng = np.random.default_rng(seed)
    days = pd.to_timedelta(rng.integers(0, 900, rows), "D")
    columns = {
        "age": rng.normal(50 + seed, 9, rows).round(4),
        "dose": np.where(rng.random(rows) < 0.3, np.nan, rng.normal(seed, 1, rows).round(3)),
        "blood": rng.choice(["A", "B", "O"], rows),
        "visit": pd.Timestamp("2020-01-01") + days,
        "label": rng.choice(["ill", "unsure", "well"], rows),
        "hospital": np.resize(sites, rows),
    }
    return pd.DataFrame(columns)


def train(data, keys=(), results=None, method="fedavg"):
    source = {"data.name" if isinstance(data, str) else "data": data}
    return fs.run(fs.preset(method, **KEYS | source | dict(keys)), results=results)


def assert_same_predictions(run, saved, test):
    """Check both the model that the run returns and the loss that its workers have measured."""
    model = fs.load_model(saved)
    np.testing.assert_allclose(fs.load_model(run)(test), model(test), atol=1e-5)
    rows = problems.load_problem(run.config).dataset.test.rows
    tested = test.iloc[rows]
    labels = torch.tensor([model.classes.index(label) for label in tested["label"]])
    loss = torch.nn.functional.cross_entropy(model(tested), labels).item()
    assert run.clients["loss"].mean() == pytest.approx(loss, abs=1e-5)


@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.slow
def test_a_renamed_reordered_extended_and_converted_dataset(seed):
    rng = np.random.default_rng(seed)
    old = table(0)
    old.to_csv("may.csv", index=False)
    saved = train("may.csv", results="saved")
    trained_ages = set(old["age"][saved.config.data.load().train.rows])

    def rewritten(rows, name):
        rows = rows.sample(frac=1, random_state=rng).reset_index(drop=True)
        changed = rows[rng.permutation(rows.columns)]
        changed = changed.rename(columns=str.upper) if rng.random() < 0.5 else changed
        if seed % 3 == 0:
            return rows, changed
        if seed % 3 == 1:
            changed.to_csv(f"{name}.csv", index=False, sep=";", decimal=",")
            return rows, f"{name}.csv"
        changed.astype({column: "float32" for column in changed.select_dtypes(float)}).to_parquet(
            f"{name}.parquet"
        )
        return rows, f"{name}.parquet"

    fresh = table(seed).query(rng.choice(["label != 'ill'", "blood != 'A'", "blood == 'O'"]))
    rows, data = rewritten(fresh, "june")
    run = train(data, START)
    assert_same_predictions(run, saved, rows)
    assert "warm_start" not in run.summary["warnings"]

    kept = old.sample(rng.choice([10, 40, 150]), random_state=rng)
    rows, data = rewritten(pd.concat([kept, fresh]), "july")
    tested = rows["age"][train(data).config.data.load().test.rows]
    leaked = tested.isin(trained_ages).sum()
    try:
        message = train(data, START).summary["warnings"]
    except fs.ConfigError as error:
        message = str(error).replace("this run's ", "")
    assert (f" {leaked} of {len(tested)} test samples" in message) == (leaked > 0)
    assert ("warm_start" in message) == (leaked > 0)


@pytest.mark.slow_except("True")
@pytest.mark.parametrize("missing", [True, False])
def test_the_same_columns_get_the_saved_means(missing):
    old, new = (table(seed).drop(columns="visit") for seed in (0, 5))
    new = new if missing else new.dropna()
    saved = train(old, results="saved")
    assert_same_predictions(train(new, START), saved, new)


@pytest.mark.slow
def test_regression_keeps_the_scale_of_its_targets():
    def label(rows):  # A multiple of one column would be left out as a copy of the label.
        return rows.age * 2 + 5 * (rows.blood == "A")

    old, new, test = (table(seed).assign(label=label) for seed in (0, 30, 9))
    saved = train(old, results="saved")
    run = train((new, test), START)
    expected = fs.load_model(saved)(test).numpy()
    np.testing.assert_allclose(fs.load_model(run)(test), expected, rtol=1e-5)
    assert run.summary["rmse"] == pytest.approx(np.mean((expected - test.label) ** 2) ** 0.5, 1e-4)
    assert "warm_start" not in run.summary["warnings"]


@pytest.mark.slow
def test_images_keep_the_saved_mean_image_and_channels():
    colour = np.random.default_rng(0).integers(0, 256, (60, 9, 9, 3), np.uint8)
    labels = np.arange(60) % 2
    keys = IID | {"data.scale": "center"}
    saved = train((colour, labels), keys, "saved")
    grey = colour[..., 0] // 2
    run = train((grey, labels), keys | START)
    np.testing.assert_allclose(fs.load_model(run)(grey), fs.load_model(saved)(grey), atol=1e-5)
    assert "warm_start" not in run.summary["warnings"]
    with pytest.raises(fs.ConfigError, match="was trained on"):
        train((colour[::-1].transpose(0, 3, 1, 2) / 255, labels), keys | START)


@pytest.mark.slow
def test_what_cannot_carry_over_is_named():
    train(table(0), results="saved")
    new = table(1)
    for changed, warning in [
        (new.rename(columns={"age": "years"}), "matched by position"),
        (new.assign(weight=new.age + 1), "no input for column weight"),
        (new.replace({"O": "AB"}), "encoded as zeros: AB"),
        (new.replace({"ill": "worse"}), "other classes"),
    ]:
        assert warning in train(changed, START).summary["warnings"]
    with pytest.raises(fs.ConfigError, match="lacks column age"):
        train(new.drop(columns="age"), START)


@pytest.mark.slow
def test_clients_find_their_models_by_name():
    sites = (*SITES, "turin")
    ring = {"graph.name": "ring", "graph.resample": False}
    saved = train(table(0, sites=sites), ring, "saved", "dpsgd")
    new = table(1, sites=("aarau", *SITES))
    # The start is the result, because no round can improve the accuracy by more than 1.
    run = train(new, ring | START | {"early_stopping.min_delta": 1}, method="dpsgd")
    expected = {site: fs.load_model(saved, site)(new) for site in sites}
    expected["aarau"] = sum(expected.values()) / 4  # The model is linear.
    for site in set(new.hospital):
        np.testing.assert_allclose(fs.load_model(run, site)(new), expected[site], atol=1e-5)
    assert "average of the saved models: aarau" in run.summary["warnings"]


@pytest.mark.slow
def test_a_folder_without_the_evaluated_models_is_reported():
    train(table(0), results="saved", method="fedavg_ft")
    assert "models that were evaluated" in train(table(0), START).summary["warnings"]


def test_a_leak_is_found_through_a_chain_whose_first_run_is_gone():
    first = train((table(0), table(1)), results="saved")
    second = train((table(2), table(1)), START, "second")
    checkpoint.copy("second", "runs", "copy", second.config.run_id)
    assert len(list(Path("second/copy/_samples").iterdir())) == 2
    trained_samples.remove_unused("saved/runs", [])
    assert "is unknown" in fs.run(first.config.replace(START)).summary["warnings"]
    with pytest.raises(fs.ConfigError, match="150 of this run's 150 test samples"):
        train((table(3), table(0)), {"warm_start.path": "second/runs"})


@pytest.mark.slow
def test_private_samples_are_neither_recorded_nor_already_trained_on():
    x = np.random.default_rng(0).normal(size=(300, 3))
    private = IID | {"privacy.noise": 1}
    train((x, x.argmax(1)), private, "private")
    assert not list(Path("private").rglob("_samples"))
    train((x, x.argmax(1)), IID, "saved")
    with pytest.raises(fs.ConfigError, match="privacy budget"):
        train(((x[:99], x[:99].argmax(1)), (-x, x.argmin(1))), private | START)


@pytest.mark.slow
def test_a_leave_one_site_out_sweep_starts_a_second_one(without_ray):
    rows = table(0)
    keys = KEYS | {"data": rows, "seeds": [0], "grid": {"data.test_client": list(SITES)}}
    fs.Sweep("fedavg", name="first", **keys).run(results="saved")
    start = START | {"warm_start.path": "saved/first"}
    fs.Sweep("fedavg", name="second", **keys | start).run(results="saved")
    first, second = (
        fs.load(f"saved/{name}", "clients").groupby("data.test_client")["loss"].mean()
        for name in ("first", "second")
    )
    assert first.nunique() == 3
    np.testing.assert_allclose(first, second, atol=1e-6)
    with pytest.raises(fs.ConfigError, match="bern or oslo or rome"):
        train(rows, start)
