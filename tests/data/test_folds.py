"""Folds divide the rows exactly, and a fold's test rows do not influence its training."""

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.impute import SimpleImputer
from sklearn.model_selection import StratifiedKFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import fedscale as fs
from fedscale.data.partition.client_splits import partition_clients
from fedscale.data.partition.fold_assignment import assign_folds
from fedscale.engine.problems import problem_key

pytestmark = pytest.mark.usefixtures("cache")
KEYS = {"backbone.name": "linear", "data.partition": "iid", "data.clients": 2, "data.folds": 3}


def table(size=90):
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(size=(size, 3))).add_prefix("f")
    return rows.assign(label=rng.integers(0, 3, size))


def configure(data, **keys):
    source = {"data.name": data} if isinstance(data, str) else {"data": data}
    return fs.preset("fedavg", **source | KEYS | {f"data.{k}": v for k, v in keys.items()})


def inputs(split):
    return np.concatenate([values for _, values in split.groups(np.arange(len(split)))])


@settings(max_examples=60, deadline=None)
@given(
    rows=st.lists(st.tuples(st.integers(0, 3), st.integers(0, 2), st.integers(0, 30)), min_size=1),
    copies=st.integers(1, 6),
    folds=st.integers(2, 6),
    has_groups=st.booleans(),
)
def test_folds_are_filled_evenly_with_whole_groups(rows, copies, folds, has_groups):
    labels, sites, groups = np.array(rows * copies).T
    numbers = assign_folds(folds, labels, sites, groups if has_groups else None)
    assert set(numbers) <= set(range(folds))
    assert len(set(numbers)) == min(folds, len(set(groups)) if has_groups else len(labels))
    if has_groups:
        assert len(set(zip(groups, numbers, strict=True))) == len(set(groups))
        return
    for strata in (sites, 4 * sites + labels):
        for stratum in set(strata):
            assert np.ptp(np.bincount(numbers[strata == stratum], minlength=folds)) <= 1


@settings(max_examples=6, deadline=None)
@given(seed=st.integers(0, 1000), folds=st.integers(2, 4))
def test_every_row_is_tested_once_and_no_group_crosses_a_split(seed, folds):
    rng = np.random.default_rng(seed)
    patients = rng.integers(0, 60, 150)
    rows = table(150).assign(patient=patients, hospital=rng.integers(0, 2, 150))
    run = configure(rows, folds=folds, group_by="patient", partition=["iid", "natural"][seed % 2])
    tested = []
    for fold in range(folds):
        test = run.replace({"data.fold": fold}).data.load().test.rows
        trial = run.replace({"data.fold": fold, "data.validation": 0.2}).data
        dataset = trial.load()
        parts = partition_clients(trial, dataset.train, seed, validation=0.2)
        splits = [dataset.train.rows[each.indices] for each in (parts, parts.validation)]
        splits += [dataset.test.rows, test]
        assert sorted(np.concatenate(splits)) == list(rows.index)
        assert sum(len(set(patients[split])) for split in splits) == len(set(patients))
        tested.extend(test)
    assert sorted(tested) == list(rows.index)


def test_a_rare_class_reaches_every_fold():
    units, position = np.divmod(np.arange(500), 10)
    is_rare = (position == 9) & (units % 10 == 3)
    for sites, groups in [(units, None), (None, units), (units // 10, units)]:
        assert sorted(assign_folds(5, is_rare * 1, sites, groups)[is_rare]) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("is_file", [False, True])
def test_folds_equal_a_scikit_learn_pipeline(is_file, tmp_path):
    rows = table()
    rows.loc[::4, "f1"] = np.nan
    features = rows.filter(like="f").to_numpy()
    rows.insert(0, "ward", ["a", "b"] * 45)
    rows.to_csv(tmp_path / "rows.csv", index=False)
    splitter = StratifiedKFold(3, shuffle=True, random_state=0)
    runs = [configure(str(tmp_path / "rows.csv") if is_file else rows, fold=n) for n in range(3)]
    for run, (train, test) in zip(runs, splitter.split(rows, rows.label), strict=True):
        dataset = run.data.load()
        pipeline = make_pipeline(SimpleImputer(), StandardScaler()).fit(features[train])
        for split, indices in [(dataset.train, train), (dataset.test, test)]:
            expected = pipeline.transform(features[indices])
            np.testing.assert_allclose(inputs(split)[:, 2:], expected, atol=1e-5)
    assert len({run.run_id for run in runs}) == len(set(map(problem_key, runs))) == 3
    assert len({run.data.sha256 for run in runs}) == 1


def test_test_rows_do_not_change_the_saved_model():
    rows = table()
    rows.loc[::4, "f1"] = np.nan
    changed = rows.copy()
    changed.loc[configure(rows, fold=1).data.load().test.rows, ["f0", "f1"]] *= 1000
    runs = [fs.run(configure(each, fold=1).replace({"rounds": 1})) for each in (rows, changed)]
    np.testing.assert_array_equal(*(fs.load_model(run)(rows) for run in runs))


def test_a_stated_test_set_stays_out_of_the_folds():
    data = configure(table().assign(split=["train"] * 60 + ["test"] * 30)).data
    assert (len(data.load().train), len(data.load().test)) == (40, 20)
    assert "30 test samples are not used" in data.dataset_metadata.warnings[0]


def test_built_in_images_have_folds():
    tests = [configure("fashion", train_size=60, fold=n).data.load().test for n in range(3)]
    assert sorted(np.concatenate([test.rows for test in tests])) == list(range(60))


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"folds": 5, "group_by": "patient"}, r"more folds than groups \(4\)"),
        ({"folds": 91, "group_by": "none"}, r"more folds than samples \(90\)"),
        ({"group_by": "person"}, "no column matches 'person'"),
        ({"folds": 1}, "at least 2"),
        ({"fold": 3}, "from 0 to 2"),
        ({"folds": 0, "fold": 1}, "add data.folds"),
        ({"local_test": 0.2}, "only one of the two"),
    ],
)
def test_impossible_folds_get_one_line(keys, cause):
    with pytest.raises(fs.ConfigError, match=cause) as caught:
        configure(table().assign(patient=np.arange(90) % 4), **keys)
    assert "\n" not in str(caught.value)


def test_a_custom_partition_keeps_its_own_settings_of_these_names():
    class Own(fs.Data):
        folds: int = 2
        fold: int = 7

    assert len(Own(name="fashion", train_size=60, test_size=10).load().train) == 60
