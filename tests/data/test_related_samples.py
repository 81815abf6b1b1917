"""By default, no drawn split separates related samples, and ordinary tables are split plainly."""

import json
from itertools import combinations

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fedscale as fs
from fedscale.data.checks.run_overlap import overlap_warnings
from fedscale.data.custom.labels import hold_out
from fedscale.data.partition.client_splits import partition_clients

pytestmark = pytest.mark.usefixtures("cache")
KEYS = {"backbone.name": "linear", "data.partition": "iid", "data.clients": 3, "rounds": 1}
STOPPING = {"early_stopping.patience": 0}
DRAWS = [
    {},
    {"data.validation": 0.2} | STOPPING,
    {"data.local_test": 0.2} | STOPPING,
    {"data.local_test": 0.2, "data.validation": 0.2},
    {"data.folds": 3, "data.fold": 1, "data.validation": 0.2},
]
DAYS = pd.date_range("2020-01-01", periods=300)


def configure(data, keys=()):
    source = {"data.name": str(data)} if hasattr(data, "exists") else {"data": data}
    return fs.preset("fedavg", **source, **KEYS | dict(keys))


def divide(data, keys=()):
    """Return the rows of the training, early-stopping, local test and test sets."""
    run = configure(data, keys)
    dataset = run.data.load()
    parts = partition_clients(run.data, dataset.train, 0, 0.2 if run.early_stopping else 0)
    assert not overlap_warnings(dataset, parts, bool(run.data.validation))
    own = [getattr(parts, name, parts[:0]) for name in ("validation", "held_out")]
    return [*(dataset.train.rows[part.indices] for part in (parts, *own)), dataset.test.rows]


def assert_apart(sets, *relations):
    unused = np.setdiff1d(np.arange(len(relations[0])), np.concatenate(sets))
    for first, second in combinations([*sets, unused], 2):
        for related in relations:
            assert set(related[first]).isdisjoint(related[second])


def noise(rng, size, width=6):
    return pd.DataFrame(rng.normal(size=(size, width))).add_prefix("f")


def visits(rng, name="patient_id", count=60):
    patient = rng.permutation(np.repeat(np.arange(count), rng.integers(2, 7, count)))
    rows = noise(rng, count).iloc[patient].reset_index(drop=True) + 0.1 * noise(rng, len(patient))
    return rows.assign(**{name: 3 * patient}, label=rng.integers(0, 2, count)[patient]), patient


def walk(rng):
    return noise(rng, len(DAYS)).assign(date=DAYS, target=rng.normal(size=len(DAYS)).cumsum())


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("form", ["frame", "file", "sites", "arrays", "images", "edited"])
def test_no_related_samples_lie_on_both_sides_of_a_split(tmp_path, form, seed):
    rng = np.random.default_rng(seed)
    name = rng.choice(["patient_id", "Subject No.", "recordingId", "participant"])
    rows, patient = visits(rng, name)
    if rng.random() < 0.5:
        rows[name] = [f"p{number}" for number in rows[name]]
    original = np.sort(np.concatenate([rows.index, rng.choice(len(rows), rng.integers(1, 90))]))
    rows = rows.iloc[original].reset_index(drop=True)
    keys = DRAWS[seed % len(DRAWS)]
    relations = [original, patient[original]]
    data = rows
    if form == "file":
        data = tmp_path / "visits.csv"
        rows.to_csv(data, index=False)
    elif form == "sites":  # A patient may visit several sites.
        data = tmp_path / "sites"
        data.mkdir()
        for site, own in enumerate(np.array_split(rows.index, 3)):
            rows.iloc[own].to_csv(data / f"site{site}.csv", index=False)
        keys = keys | {"data.partition": "natural"}
    elif form == "arrays":
        data = rows.iloc[:, :6].to_numpy(), rows.label.to_numpy()
        relations = [original]
    elif form in ("images", "edited"):
        data = tmp_path / "images"
        original = np.sort(rng.integers(0, 40, 90))
        pixels = rng.integers(0, 256, (40, 4, 4, 3), np.uint8)
        for row, source in enumerate(original):
            copy = row - np.searchsorted(original, source)
            is_edited = form == "edited"  # Only its name ties such a copy to its original.
            stem = f"{source:03}" + f"_aug{copy}" * bool(copy) if is_edited else f"{row:03}"
            folder = data / f"c{source // 20}"
            folder.mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels[source] ^ np.uint8(copy * is_edited)).save(
                folder / f"{stem}.png"
            )
        relations = [original]
    assert_apart(divide(data, keys), *relations)


def test_an_array_named_groups_forms_groups():
    rows, patient = visits(np.random.default_rng(0))
    data = {"x": rows.iloc[:, :6].to_numpy(), "y": rows.label.to_numpy(), "groups": patient}
    assert_apart(divide(data), patient)


def test_one_note_names_the_groups_and_the_setting_that_ignores_them():
    rows, _ = visits(np.random.default_rng(0), "patient")
    metadata = configure(rows).data.dataset_metadata
    [note] = [note for note in metadata.notes if "same patient" in note]
    assert "data.group_by=none" in note and not metadata.warnings and metadata.shape == (6,)
    stated = configure(rows, {"data.group_by": "patient"}).data.load()
    assert np.array_equal(divide(rows)[-1], stated.test.rows)
    at_random = configure(rows, {"data.group_by": "none", "data.validation": 0}).data.load()
    assert np.array_equal(at_random.test.rows, np.flatnonzero(hold_out(rows.label.to_numpy())))


def test_a_stated_test_set_changes_only_the_runs_that_draw_another_set():
    rows, patient = visits(np.random.default_rng(0))
    data = rows[patient < 50], rows[patient >= 50]
    plain = tuple(part.drop(columns="patient_id") for part in data)
    assert configure(data).run_id == configure(plain).run_id
    patient = np.concatenate([patient[patient < 50], patient[patient >= 50]])
    for keys in [STOPPING, *DRAWS[1:4]]:
        assert configure(data, keys).run_id != configure(plain, keys).run_id
        assert_apart(divide(data, keys), patient)


def ordinary_tables():
    rng = np.random.default_rng(0)
    rows = noise(rng, 600).assign(label=rng.integers(0, 2, 600))
    binary = pd.DataFrame(rng.integers(0, 2, (600, 4))).add_prefix("b")
    category = rng.integers(0, 30, 600)
    days = pd.date_range("1960-01-01", periods=600)
    one_hot = np.hstack([np.eye(width)[rng.integers(0, width, 600)] for width in (3, 5)])
    yield "unique ID", rows.assign(patient_id=rng.permutation(600) * 7)
    yield "IDs by site", rows.assign(id=np.arange(600) % 200, hospital=np.arange(600) // 200)
    yield "ID of a category", rows.assign(type_id=category % 3, ward_id=category % 8)
    yield "ID of the class", rows.assign(label=category, class_id=category)
    yield "telling category", rows.assign(job=[f"j{n}" for n in category], label=category % 2)
    yield "school subject", rows.assign(subject=np.array(["art", "law", "maths"])[category % 3])
    yield "binary features", binary.assign(label=binary.b0 ^ binary.b1)
    yield "binary array", (binary.to_numpy(float), rows.label.to_numpy())
    yield "one-hot array", (one_hot, rows.label.to_numpy())
    yield "counts", pd.DataFrame(rng.poisson(0.4, (600, 9))).assign(label=rows.label)
    yield "unrelated date", rows.assign(date=days)
    yield "few dates, sorted classes", rows.assign(date=days[category]).sort_values("label")
    yield "date of birth", rows.assign(birth_date=days, label=(np.arange(600) > 200) * 1)
    jobs = np.array([f"job {a}{b}" for a in "abcde" for b in "abcdef"])[category]
    yield "job titles", rows.assign(job=jobs, label=(category % 2) ^ (rows.f0 > 1))
    codes = np.array(["CS101", "MA201", "PH110", "BI150", "CH120"])[category % 5]
    yield "course codes", rows.assign(subject=codes, label=category % 5 // 3)
    age = np.sort(rng.integers(0, 8000, 600))
    old = (age + rng.normal(0, 900, 600) > 4000) * 1
    yield "sorted durations", rows.assign(time=age // 30, days_to_due_date=age % 60, label=old)
    cars = rows.assign(registered=days[0] + pd.to_timedelta(age, "D"), label=old)
    yield "date that is an age", cars.sample(frac=1, random_state=0)
    sessions = np.array(["Match", "Training", "Fitness test"])[category % 3]
    yield "kinds of session", rows.assign(session=sessions)
    yield "modes of transport", rows.assign(mode=np.array(["train", "bus", "car"])[category % 3])


@pytest.mark.parametrize("data", [pytest.param(data, id=name) for name, data in ordinary_tables()])
def test_an_ordinary_table_is_split_at_random_without_a_warning(data):
    labels = data[1] if isinstance(data, tuple) else data.label.to_numpy()
    assert np.array_equal(divide(data)[-1], np.flatnonzero(hold_out(labels)))
    assert not configure(data, DRAWS[2] | {"data.scale": "none"}).data.split_sha256


def test_an_id_that_cannot_be_kept_together_as_well_is_reported():
    rng = np.random.default_rng(0)
    rows, patient = visits(rng)
    run = configure(rows.assign(doctor_id=rng.integers(0, 25, len(rows))))
    dataset = run.data.load()
    assert_apart([dataset.train.rows, dataset.test.rows], patient)
    assert "have the doctor_id" in dataset._overlap_warnings[0]


@pytest.mark.parametrize("keys", DRAWS[:4])
@pytest.mark.parametrize("form", ["dates", "text", "index", "epoch", "sites", "cities"])
def test_a_series_holds_out_its_latest_rows(form, keys):
    rng = np.random.default_rng(1)
    rows = walk(rng)
    if form in ("sites", "cities"):
        column = "hospital" if form == "sites" else "city"
        parts = [walk(rng).assign(**{column: name}) for name in "abcdefgh"]
        rows = pd.concat([part.assign(target=part.target + 30 * n) for n, part in enumerate(parts)])
    rows = rows.sample(frac=1, random_state=0).reset_index(drop=True)
    data = {
        "text": rows.assign(date=rows.date.dt.strftime("%d %b %Y")),
        "index": rows.set_index("date").rename_axis(None),
        "epoch": rows.assign(date=rows.date.astype("int64") // 1000),
    }.get(form, rows)
    order = {"data.order_by": "date"} if form == "epoch" else {}
    periods = [rows.date[part] for part in divide(data, keys | order) if len(part)]
    assert all(a.max() < b.min() for a, b in combinations(periods, 2))
    assert len(periods[-1]) == pytest.approx(len(rows) * (0.16 if keys == DRAWS[1] else 0.2), 0.03)


def test_the_folds_of_a_series_are_periods():
    rows = walk(np.random.default_rng(0))
    for fold in range(3):
        tested = divide(rows, {"data.folds": 3, "data.fold": fold})[-1]
        assert list(tested) == list(range(100 * fold, 100 * fold + 100))


def test_sites_with_different_periods_each_hold_out_their_own_end():
    rng = np.random.default_rng(0)
    sites = {f"s{n}": walk(rng).assign(date=DAYS + pd.Timedelta(days=400 * n)) for n in range(3)}
    tested = divide(sites, {"data.partition": "natural"})[-1]
    assert list(tested) == [row for row in range(900) if row % 300 >= 240]


def test_a_series_without_a_fair_test_set_is_refused():
    rng = np.random.default_rng(0)
    by_class = walk(rng).assign(target=np.arange(300) // 150)
    with pytest.raises(fs.ConfigError, match=r"along column date.*data\.order_by=date"):
        configure(by_class)
    tested = divide(by_class, {"data.order_by": "date"})[-1]
    assert list(tested) == [*range(120, 150), *range(270, 300)]
    common = walk(rng)[:60]
    panel = pd.concat([common.assign(store_id=n, f0=rng.normal(size=60)) for n in range(20)])
    with pytest.raises(fs.ConfigError, match=r"data\.group_by=store_id.*data\.order_by=date"):
        configure(panel)
    assert configure(panel, {"data.group_by": "store_id"})
    tested = divide(panel, {"data.order_by": "date"})[-1]
    assert set(panel.date.iloc[tested]) == set(DAYS[48:60])


@pytest.mark.parametrize(
    "column",
    [
        {"subset": ["train", "train", "test"] * 20},
        {"Usage": ["Training set", "Training set", "Test set"] * 20},
        {"is_test": [0, 0, 1] * 20},
        {"is_train": [True, True, False] * 20},
    ],
)
def test_the_only_column_that_marks_splits_is_used(column):
    rows = noise(np.random.default_rng(0), 60).assign(label=np.arange(60) % 2, **column)
    for data in (rows, {"a": rows[:30], "b": rows[30:]}):
        run = configure(data)
        dataset = run.data.load()
        assert np.allclose(dataset.test.images[0][dataset.test.rows], rows.iloc[2::3, :6])
        assert not run.data.dataset_metadata.warnings
    assert configure(rows, {"data.exclude_columns": [*column]}).data.dataset_metadata.test == 12
    two = rows.assign(part=["train"] * 30 + ["test"] * 30)
    with pytest.raises(fs.ConfigError, match=r"several columns mark splits.*data\.split_column"):
        configure(two)
    metadata = configure(two, {"data.split_column": "part"}).data.dataset_metadata
    assert (metadata.test, metadata.shape) == (30, (6,))


@pytest.mark.parametrize(
    "column",
    [
        {"in_training": [1, 1, 0] * 20},
        {"is_valid": [1, 1, 0] * 20},
        {"session": ["Training", "Match", "Test"] * 20},
    ],
)
def test_a_column_that_may_mark_splits_is_refused_until_its_role_is_stated(column):
    rows = noise(np.random.default_rng(0), 60).assign(label=np.arange(60) % 2, **column)
    [name] = column
    with pytest.raises(fs.ConfigError, match=rf"split_column={name} .*keep_columns={name}"):
        configure(rows)
    assert configure(rows, {"data.keep_columns": name}).data.dataset_metadata.train == 48
    assert configure(rows, {"data.split_column": name}).data.dataset_metadata.test in (20, 40)


def test_a_column_of_folds_is_used_or_refused():
    rows = noise(np.random.default_rng(0), 60).assign(label=[0, 1] * 30, fold=np.arange(60) % 3)
    for keys in ({}, {"data.folds": 5}):
        with pytest.raises(fs.ConfigError, match=r"data\.folds=3.*data\.exclude_columns"):
            configure(rows, keys)
    assert list(divide(rows, {"data.folds": 3, "data.fold": 2})[-1]) == list(range(2, 60, 3))
    assert configure(rows, {"data.keep_columns": "fold"}).data.dataset_metadata.shape == (7,)
    assert configure((rows[:40], rows[40:])).data.dataset_metadata.shape == (6,)


def training_inputs(run):
    dataset = run.data.load()
    [(_, inputs)] = dataset.train.groups(np.arange(len(dataset.train)))
    return inputs, json.loads(dataset.preprocessing)["columns"]


@pytest.mark.parametrize("has_test_set", [False, True])
def test_nothing_is_fitted_on_a_test_client(has_test_set):
    rng = np.random.default_rng(0)
    rows = noise(rng, 150).assign(label=[0, 1] * 75, sex=[*"fm", "f"] * 50)
    rows["hospital"] = np.repeat([*"abc"], 50)
    if has_test_set:
        rows["split"] = ["test", *["train"] * 4] * 30
    keys = {"data.partition": "natural", "data.clients": 0, "data.test_client": "c"}
    complete = configure(rows, keys)
    rows.loc[::7, "f0"] = np.nan
    changed = rows.copy()
    changed.loc[100:, "f0"] += 1000
    changed.loc[140:, "sex"] = "x"
    run = configure(rows, keys)
    inputs, columns = training_inputs(run)
    other_inputs, other_columns = training_inputs(configure(changed, keys))
    assert np.array_equal(inputs, other_inputs) and columns == other_columns
    trained = rows[:100][rows[:100].split == "train"] if has_test_set else rows[:100]
    assert columns[0]["mean"] == pytest.approx(trained.f0.mean(), abs=1e-6)
    assert run.data.split_sha256 == run.data._kept_apart_hash
    assert complete.data.split_sha256 != complete.data._kept_apart_hash


@pytest.mark.parametrize("keys", [DRAWS[1], DRAWS[4]])
def test_missing_values_are_not_filled_from_the_validation_set(keys):
    rows = noise(np.random.default_rng(0), 150).assign(label=[0, 1] * 75)
    rows.loc[::7, "f0"] = np.nan
    run = configure(rows, keys)
    _, columns = training_inputs(run)
    assert columns[0]["mean"] == pytest.approx(rows.f0[run.data.load().train.rows].mean(), abs=1e-6)
    assert run.data.split_sha256
