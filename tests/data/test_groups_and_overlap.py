"""No group crosses a split, planted overlaps are reported, and mere repeats are not refused."""

from itertools import combinations

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.data.catalogue import Split
from fedscale.data.checks.overlap import overlap
from fedscale.data.checks.run_overlap import overlap_warnings
from fedscale.data.checks.sample_hashes import sorted_hashes
from fedscale.data.partition.client_splits import partition_clients, public_rows
from fedscale.data.partition.groups import hold_out_per_client
from fedscale.data.partition.partitioning import Partition
from fedscale.report.notes.overlap import _caveats

pytestmark = pytest.mark.usefixtures("cache")
KEYS = {"backbone.name": "linear", "data.partition": "iid", "data.clients": 3, "rounds": 1}
KEYS |= {"regime.participation": 1, "cpus_per_worker": 1}
STOPPING = {"early_stopping.patience": 0}


def table(rng, size):
    rows = pd.DataFrame(rng.normal(size=(size, 8))).add_prefix("f")
    return rows.assign(label=np.arange(size) % 2)


def divide(data, keys):
    run = fs.preset("fedavg", data=data, **KEYS | keys)
    dataset = run.data.load()
    parts = partition_clients(run.data, dataset.train, 0, 0.2 if run.early_stopping else 0)
    return run.data, dataset, parts


def warnings(data, keys):
    _, dataset, parts = divide(data, keys)
    return overlap_warnings(dataset, parts, "data.validation" in keys)


@pytest.mark.parametrize("seed", range(12))
def test_no_group_crosses_a_split(seed):
    rng = np.random.default_rng(seed)
    patients = rng.permutation(np.repeat(np.arange(90), rng.integers(1, 8, 90)))
    rows = table(rng, len(patients)).assign(patient=patients if seed % 2 else patients.astype(str))
    rows["hospital"] = rng.integers(0, 3, len(rows))  # A patient may visit several.
    keys = STOPPING | {"data.group_by": "patient", "data.public": 20}
    keys["data.partition"] = ["iid", "natural", "dirichlet"][seed % 3]
    keys |= {"data.local_test": 0.2 * (seed % 2), "data.validation": 0.2 * (seed // 6)}
    data, dataset, parts = divide(rows, keys)
    in_train = [parts.indices, parts.held_out.indices, parts.validation.indices]
    in_train.append(public_rows(data, dataset.train, 0))
    splits = [dataset.test.rows, *(dataset.train.rows[indices] for indices in in_train)]
    left_out = np.setdiff1d(rows.index, np.concatenate(splits))
    assert bool(len(left_out)) == bool(data.validation)
    assert len(parts.validation.indices) and bool(len(parts.held_out.indices)) == bool(seed % 2)
    for first, second in combinations([*splits, left_out], 2):
        assert set(patients[first]).isdisjoint(patients[second])
    assert not overlap_warnings(dataset, parts, bool(data.validation))
    assert data.dataset_metadata.shape == (8,)


def test_a_client_whose_groups_others_hold_out_still_trains():
    groups = np.tile(np.arange(4), 2)
    parts = Partition.from_sizes(np.arange(8), np.array([4, 1, 1, 2]))
    for seed in range(5):
        training, held_out = hold_out_per_client(parts, 0.75, np.random.default_rng(seed), groups)
        assert training.sizes.all()
        assert set(groups[training.indices]).isdisjoint(groups[held_out.indices])


def test_groups_come_from_arrays_indexes_and_clients():
    rows = table(np.random.default_rng(0), 100)
    x, y, groups = rows.iloc[:, :8].to_numpy(), rows.label.to_numpy(), np.arange(100) // 5
    for data, name in [
        ({"x": x, "y": y, "groups": groups}, "groups"),
        (rows.set_index(pd.Index(groups, name="case")), "case"),
        (rows.assign(user_id=groups), "user_id"),
        (pd.DataFrame({"x": list(x), "y": y, "site": groups % 4, "bed": groups // 4}), "site+bed"),
    ]:
        _, dataset, _ = divide(data, {"data.group_by": name})
        assert len(dataset.test) == 20 and len(set(groups[dataset.test.rows])) == 4


def test_ids_and_groups_in_two_splits_are_reported():
    rows = table(np.random.default_rng(0), 100).assign(patient_id=np.arange(100) % 20)
    grouped = {"data.group_by": "patient_id"}
    assert not warnings(rows, {})
    [warning] = warnings((rows[:80], rows[80:]), {})
    assert "20 of 20 test samples have the patient_id" in warning
    assert _caveats(pd.DataFrame({"run_id": ["a"], "warnings": [warning]}))
    visits = rows.assign(visit_id=np.arange(100) // 2)
    assert "have the patient_id" in warnings(visits, {"data.group_by": "none"})[0]
    visits["patient_id"] = np.arange(100) // 4
    assert not warnings(visits, {"data.group_by": "visit_id"})
    assert not warnings(rows, {"data.exclude_columns": "patient_id"})
    assert "share their group with training" in warnings((rows[:90], rows[90:]), grouped)[0]
    for values, cause in [(rows.patient_id.shift(), "1 rows have no value"), (7, "one group")]:
        with pytest.raises(fs.ConfigError, match=cause):
            divide(rows.assign(patient_id=values), grouped)


@pytest.mark.parametrize("count", [1, 30])
@pytest.mark.parametrize(
    ("first", "second"), list(combinations(["training", "validation", "test"], 2))
)
def test_a_planted_overlap_names_its_pair(first, second, count):
    rng = np.random.default_rng(count)
    splits = {name: table(rng, 200) for name in ("training", "validation", "test")}
    splits[second][:count] = splits[first][:count]
    for keys in (STOPPING, {"data.validation": 0.2}):
        [warning] = warnings(tuple(splits.values()), keys)
        assert f" {count} of 200 {second} samples are among the {first} samples" in warning


def test_oversampled_rows_that_clients_hold_out_at_random_are_reported():
    rows = table(np.random.default_rng(0), 100)
    data = pd.concat([rows[:80]] * 2), rows[80:]
    for keys, name in [(STOPPING, "early-stopping"), ({"data.local_test": 0.2}, "test")]:
        assert not warnings(data, keys)
        [warning] = warnings(data, keys | {"data.group_by": "none"})
        assert f"{name} samples are among the training" in warning


@pytest.mark.slow
@pytest.mark.parametrize(("split", "tune", "subject"), [(2, 0, "Test"), (1, 2, "Validation")])
def test_tables_mark_an_overlap_of_the_run_or_its_trials(without_ray, split, tune, subject):
    rng = np.random.default_rng(0)
    splits = tuple(table(rng, 60) for _ in range(3))
    splits[split][:9] = splits[0][:9]
    sweep = fs.Sweep("fedavg", name="leaky", seeds=[0], tune=tune, data=splits, **KEYS)
    sweep.run()
    assert f"{subject} samples overlap" in sweep.table()["caveats.row"].item()


def is_refused(*arrays):
    saved, train, test = (Split((x,), np.zeros(len(x)), np.zeros(len(x))) for x in arrays)
    return overlap([sorted_hashes(saved)], sorted_hashes(test), (train, test)).exceeds_chance


@pytest.mark.parametrize("seed", range(10))
def test_oversampling_hides_no_leak_and_repeats_prove_none(seed):
    rng = np.random.default_rng(seed)
    rows, new = rng.normal(size=(2, 600, 8))
    test = rng.permutation(rows)[:120]
    for copies in (rows[:300], rows, rng.choice(rows[:100], 400), rng.choice(rows, 900)):
        saved = np.concatenate([rows, copies])
        assert is_refused(saved, new[:60], test)
        assert not is_refused(saved, rows, new)
    assert is_refused(np.concatenate([rows, rows[:300]])[:, :2], new[:, :2], test[:, :2])
    for width, mean in [(2, 9), (6, 0.3), (6, 2), (12, 0.2), (40, 0.05)]:
        sizes = rng.choice([50, 300, 3000], 3)
        assert not is_refused(*(rng.poisson(mean, (size, width)).astype(float) for size in sizes))
