"""Users can state splits and groups, and a run says where a drawn split falls short."""

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fedscale as fs
from fedscale.data.custom.tables import frame
from fedscale.data.partition.groups import hold_out_groups, with_every_class
from fedscale.data.show import PartitionSummary

pytestmark = pytest.mark.usefixtures("cache")
MARKS = np.array(["train", "Test ", "train", "val", "train"] * 12)
PATIENT, VISIT = np.divmod(np.arange(600), 15)


def table(labels, **columns):
    features = np.random.default_rng(0).normal(size=(len(labels), 2))
    return pd.DataFrame(features).add_prefix("f").assign(label=labels, **columns)


def configure(data, **keys):
    source = {"data.name": data} if isinstance(data, str) else {"data": data}
    keys = {f"data.{k}": v for k, v in ({"partition": "iid", "clients": 2} | keys).items()}
    return fs.preset("fedavg", **source, **keys, **{"backbone.name": "linear"}).data


def summary(data, **keys):
    data = configure(data, **keys)
    return "\n".join([*PartitionSummary.of(data, 0).lines(), *data.dataset_metadata.notes])


def write_images(folder, names):
    """Give each image its number as its brightness."""
    for number, name in enumerate(names):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 4), number).save(folder / name)


def first_values(split):
    return split.images[0][split.rows].reshape(len(split), -1)[:, 0].astype(int)


@pytest.mark.parametrize(
    "form", ["frame", "pair", "arrays", "clients", "files", "images", "layout"]
)
def test_a_named_column_divides_every_form_of_data(form, tmp_path):
    rows = table(np.arange(60) % 2, fold=MARKS).assign(f0=np.arange(60) * 1.001)
    folder = tmp_path / "data"
    folder.mkdir()
    if form == "files":
        rows[:30].to_csv(folder / "a.csv", index=False)
        rows[30:].to_csv(folder / "b.csv", index=False)
    if form in ("images", "layout"):
        names = [f"images/{number:02}.png" for number in range(60)]
        write_images(folder, names)
        rows.assign(file=names).to_csv(folder / "labels.csv", index=False)
    data = {
        "frame": rows.astype({"fold": "category"}),
        "pair": (rows.drop(columns="label"), rows.label),
        "arrays": {"x": rows[["f0", "f1"]].to_numpy(), "y": rows.label.to_numpy(), "fold": MARKS},
        "clients": {"a": rows[:30], "b": rows[30:]},
    }.get(form, str(folder))
    keys = {"layout": "images/*"} if form == "layout" else {}
    assert "the splits come from column fold" in summary(data, **keys)
    for mark, more in [("Test ", {}), ("val", {"use_validation": True, "validation": 0.2})]:
        dataset = configure(data, split_column="Fold", **keys, **more).load()
        assert list(first_values(dataset.test)) == list(np.flatnonzero(mark == MARKS))
        assert list(first_values(dataset.train)) == list(np.flatnonzero(MARKS == "train"))
        assert dataset.train.images[0].shape[1:] in [(2,), (4, 4, 3)]


def test_a_split_column_that_cannot_apply_is_refused():
    rows = table(np.arange(60) % 2, fold=MARKS)
    for data, cause in [
        (rows.drop(columns="fold"), "no column matches 'fold'"),
        (rows.assign(fold=np.arange(60) % 3), "set data.folds=3"),
        (rows.assign(fold="train"), "marks no test rows"),
        (rows.assign(split=MARKS), "data.exclude_columns=split"),
        ((rows[:30], rows[30:]), "already has a separate test set"),
    ]:
        with pytest.raises(fs.ConfigError, match=cause):
            configure(data, split_column="fold")
    assert configure(rows.assign(split=MARKS), split_column="split").dataset_metadata.test == 12
    assert "the splits come" not in summary(rows.assign(fold=["train", "bus", "car"] * 20))


def test_image_folders_state_their_groups(tmp_path):
    folder = tmp_path / "scans"
    write_images(folder, [f"s{n // 30}/c{n % 2}/p{n // 3 % 10}_{n}.png" for n in range(60)])
    layout = "{client}/{label}/{group}_*"
    assert "add {group}" in summary(str(folder), layout="{client}/{label}/*", group_by="none")
    for count, keys in [(10, {}), (10, {"folds": 5}), (20, {"group_by": "client+group"})]:
        dataset = configure(str(folder), layout=layout, **keys).load()
        train, test = (first_values(split) // 3 % count for split in (dataset.train, dataset.test))
        assert len(test) == 12 and set(train).isdisjoint(test)
        assert f"{count} groups of" in summary(str(folder), layout=layout, **keys)
    table([0, 1] * 9).to_csv(folder / "p1.csv")
    with pytest.raises(fs.ConfigError, match="only images and texts"):
        configure(str(folder), layout="{group}.csv")


def rare_class(seed):
    ill = np.random.default_rng(seed).choice(40, 4, replace=False)
    return (np.isin(PATIENT, ill) & (VISIT >= 10)) * 1


def test_only_a_split_that_lacks_a_class_changes():
    outcomes = set()
    for labels in map(rare_class, range(40)):
        drawn = hold_out_groups(PATIENT, labels, 0.2)
        repaired = with_every_class(drawn, PATIENT, labels)
        was_right = labels[drawn].any() and labels[~drawn].any()
        assert labels[repaired].any() and labels[~repaired].any()
        assert repaired.sum() == drawn.sum() and (repaired == drawn).all() == was_right
        assert set(PATIENT[repaired]).isdisjoint(PATIENT[~repaired])
        outcomes.add(was_right)
    assert len(outcomes) == 2


def test_a_repaired_split_has_every_class_and_another_hash(tmp_path):
    outcomes = set()
    for seed in range(6):
        path = str(tmp_path / f"{seed}.csv")
        labels = rare_class(seed)
        table(labels, patient=PATIENT).to_csv(path, index=False)
        final, trial = (configure(path, group_by="patient", validation=v) for v in (0, 0.2))
        assert final.load().test.labels.any() and trial.load().test.labels.any()
        test_was_right = labels[hold_out_groups(PATIENT, labels, 0.2)].any()
        assert (final.sha256 == configure(path, group_by="none").sha256) == test_was_right
        train = final.load().train
        was_right = train.labels[hold_out_groups(train._groups, train.labels, 0.2)].any()
        assert bool(trial.split_sha256) != was_right
        outcomes |= {("test", test_was_right), ("validation", was_right)}
    assert len(outcomes) == 4


@pytest.mark.parametrize("keys", [{}, {"folds": 3}, {"validation": 0.2}, {"local_test": 0.1}])
def test_a_class_of_one_group_is_reported(keys):
    rows = table((PATIENT == 1) * 1, patient=PATIENT)
    assert "has no sample of class 1" in summary(rows, group_by="patient", **keys)


@pytest.mark.parametrize(
    "keys", [{"partition": "labels_per_client", "labels_per_client": 1}, {"partition": "dirichlet"}]
)
def test_groups_that_weaken_label_skew_are_reported(keys):
    for labels, is_mixed in [((PATIENT + VISIT) % 2, True), (PATIENT % 2, False)]:
        text = summary(table(labels, patient=PATIENT), group_by="patient", **keys)
        assert ("weakens label skew" in text) == is_mixed


@pytest.mark.slow
def test_tables_mark_a_test_set_with_one_class():
    data = configure(table((PATIENT == 1) * 1, patient=PATIENT), group_by="patient")
    keys = {"backbone.name": "linear", "rounds": 1, "cpus_per_worker": 1}
    fs.run(fs.preset("fedavg", data=data, **keys), results="results")
    assert "The test set has a single class" in fs.compare("results").to_markdown()


def test_one_hot_features_beyond_the_memory_are_refused(monkeypatch):
    monkeypatch.setattr(frame, "_LARGE_ENCODING_BYTES", 1000)
    monkeypatch.setattr(frame, "process_memory", lambda: 100_000)
    with pytest.raises(fs.ConfigError, match="40 one-hot features of 600 rows"):
        configure(table(VISIT % 2, ward=[f"w{number}" for number in PATIENT]))
