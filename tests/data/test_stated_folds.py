"""A column can state the folds, as in scikit-learn's `PredefinedSplit`."""

import numpy as np
import pytest
from sklearn.metrics import r2_score
from sklearn.model_selection import PredefinedSplit

import fedscale as fs
from tests.data.test_stated_and_achieved_splits import configure, summary, table, write_images

pytestmark = pytest.mark.usefixtures("cache")
FOLDS = np.random.default_rng(0).integers(3, size=60)
LABELS = np.arange(60) % 2


def assert_predefined(data, numbers, column="fold"):
    for fold, (train, test) in enumerate(PredefinedSplit(numbers).split()):
        dataset = configure(data, split_column=column, folds=3, fold=fold).load()
        assert dataset.train.rows.tolist() == train.tolist()
        assert dataset.test.rows.tolist() == test.tolist()
        assert dataset.train.images[0].shape[1:] in [(2,), (4, 4, 3)]


@pytest.mark.parametrize("form", ["frame", "arrays", "csv", "parquet", "images"])
def test_every_form_of_data_can_state_its_folds(form, tmp_path):
    rows = table(LABELS, fold=FOLDS)
    data = rows
    if form == "arrays":
        data = {"x": rows[["f0", "f1"]].to_numpy(), "y": LABELS, "fold": FOLDS}
    elif form == "images":
        data = str(tmp_path / "scans")
        names = [f"images/{number:02}.png" for number in range(60)]
        write_images(tmp_path / "scans", names)
        rows.assign(file=names).to_csv(f"{data}/labels.csv", index=False)
    elif form != "frame":
        data = str(tmp_path / f"rows.{form}")
        getattr(rows, f"to_{form}")(data, index=False)
    assert_predefined(data, FOLDS)
    assert "the folds come from column fold" in summary(data, folds=3)


@pytest.mark.parametrize(
    ("names", "column"),
    [([1, 2, 3], "split"), ([0.0, 1.0, 2.0], "fold"), (["cv2", "cv10", "CV11"], "part")],
)
def test_folds_are_counted_in_the_order_of_their_names(names, column, tmp_path):
    table(LABELS, **{column: np.array(names)[FOLDS]}).to_csv(tmp_path / "a.csv", index=False)
    assert_predefined(str(tmp_path / "a.csv"), FOLDS, column)


def test_rows_can_always_train_or_be_held_out():
    numbers = np.where(np.arange(60) < 10, -1, FOLDS)
    assert_predefined(table(LABELS, fold=numbers), numbers)
    marks = np.where(np.arange(60) < 10, "test", FOLDS.astype(str))
    assert_predefined(table(LABELS, fold=marks), FOLDS[10:])


def test_other_folds_give_another_hash():
    first, second = (
        configure(table(LABELS, fold=numbers), split_column="fold", folds=3).sha256
        for numbers in (FOLDS, FOLDS[::-1])
    )
    assert first != second


def test_folds_that_do_not_fit_are_refused():
    for numbers, folds, cause in [
        (FOLDS, 5, "names 3 folds .*set data.folds=3"),
        (np.where(np.arange(60) < 2, np.nan, FOLDS), 3, "2 rows have no fold"),
    ]:
        with pytest.raises(fs.ConfigError, match=cause):
            configure(table(LABELS, fold=numbers), split_column="fold", folds=folds)


def test_groups_that_the_stated_folds_divide_are_reported():
    rows = table(LABELS, fold=FOLDS, patient=np.arange(60) // 5)
    dataset = configure(rows, split_column="fold", folds=3, group_by="patient").load()
    assert "share their group" in " ".join(dataset._overlap_warnings)


def test_other_columns_are_ordinary_features():
    rows = table(LABELS, skin_fold=FOLDS, fold=np.linspace(0, 1, 60))
    assert "number folds" not in summary(rows)
    assert "number folds" not in summary(table(LABELS, fold=FOLDS), keep_columns="fold")
    marked = table(LABELS, part=np.where(FOLDS, "train", "test"))
    assert len(configure(marked, split_column="part", folds=2).load().test) < (FOLDS > 0).sum()


def test_groups_that_differ_only_in_case_are_reported():
    rows = table(LABELS, patient=[f"P{number // 5:03}" for number in range(60)])
    assert "differ only in case" not in summary(rows, group_by="patient")
    rows.loc[0, "patient"] = "p000"
    assert "'P000', 'p000' are different groups" in summary(rows, group_by="patient")


@pytest.mark.slow
def test_leaving_one_patient_out_gives_the_pooled_r2(tmp_path):
    patient = np.repeat([0, 1, 2], [10, 20, 30])
    rows = table(patient, patient=patient)
    rows["f0"] = patient + 0.02 * rows["f0"]
    rows["label"] = 50 + 10 * rows["f0"] + 0.2 * rows["f1"] ** 2
    keys = {"data.folds": 3, "data.partition": "iid", "data.clients": 2, "rounds": 1}
    keys |= {"backbone.name": "linear", "metric.name": "sklearn.metrics:mean_absolute_error"}
    predictions = np.empty(60)
    for fold in range(3):
        config = fs.preset("fedavg", data=rows, **keys, **{"data.group_by": "patient"})
        run = fs.run(config.replace({"data.fold": fold}), results=tmp_path)
        tested = run.config.data.load().test.rows
        model = fs.load_model(tmp_path / "runs", run=run.config.run_id)
        predictions[tested] = model(rows.iloc[tested]).flatten()
    table_of_means = fs.compare(tmp_path, values="r2_pooled")
    expected = r2_score(rows["label"], predictions)
    assert table_of_means.to_frame().to_numpy().item() == pytest.approx(expected, abs=1e-4)
    assert fs.compare(tmp_path).to_frame().to_numpy().item() == pytest.approx(expected, abs=1e-4)
    with pytest.raises(fs.ConfigError, match=r"seed 0, fold 0\).*seed 0, fold 2\)"):
        fs.load_model(tmp_path / "runs")
    shuffled = fs.run(fs.preset("fedavg", data=rows, **keys, **{"data.group_by": "none"})).summary
    assert "r2_pooled" not in shuffled
