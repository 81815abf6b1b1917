"""Weak evidence of groups or of a series is refused if it matters, and is otherwise left alone."""

import json
import re
import shlex

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from sklearn.metrics import r2_score
from sklearn.model_selection import LeaveOneGroupOut, cross_val_predict
from sklearn.neighbors import KNeighborsRegressor
from torch.utils.data import DataLoader

import fedscale as fs
from fedscale.data.checks.quick_model import QuickModel
from tests.data.test_related_samples import assert_apart, configure, divide, noise

pytestmark = pytest.mark.usefixtures("cache")
RNG = np.random.default_rng(0)
PERSON, TAKE = np.divmod(np.arange(200), 5)
VISITS = noise(RNG, 40).iloc[PERSON].reset_index(drop=True) + 0.1 * noise(RNG, 200)
VISITS["label"] = RNG.integers(0, 2, 40)[PERSON]
NAMES = [f"voice_S{person:03}_{take}" for person, take in zip(PERSON, TAKE, strict=True)]
WALKS = noise(RNG, 400).cumsum().rename(columns={"f5": "target"})
SHUFFLED = RNG.permutation(200)


def remedy(data, keys=()):
    """Return the setting that the refusal offers first, after trying the other one."""
    with pytest.raises(fs.ConfigError, match=r"quick model.*data\.group_by=none") as error:
        configure(data, keys)
    assert configure(data, {**dict(keys), "data.group_by": "none"})
    [setting] = shlex.split(re.search(r"set (data\..*?) to test", str(error.value))[1])
    return dict([setting.split("=")])


def test_the_quick_model_agrees_with_scikit_learn():
    x = RNG.normal(size=(200, 1))
    y = np.sin(3 * x) + 0.05 * RNG.normal(size=(200, 1))
    groups = np.argsort(np.argsort(x[:, 0])) // 20
    scores = QuickModel(x, y, np.arange(200)).on_new_groups(groups, knows_groups=False)
    model = KNeighborsRegressor(1)
    expected = r2_score(y, cross_val_predict(model, x, y, groups=groups, cv=LeaveOneGroupOut()))
    assert scores.at_random > 0.9 and scores.held_out == pytest.approx(expected, abs=0.1)


@pytest.mark.parametrize(
    ("column", "order"),
    [
        ({"animal": PERSON}, slice(None)),
        ({"animal": 7 * PERSON}, SHUFFLED),
        ({"subject": [f"M{person}" for person in PERSON % 39]}, SHUFFLED),
        ({"name": NAMES}, SHUFFLED),
        ({"device_id": PERSON // 4}, SHUFFLED),
    ],
)
def test_groups_of_any_name_are_refused_until_they_are_stated(column, order):
    rows = VISITS.assign(**column).iloc[order].reset_index(drop=True)
    assert_apart(divide(rows, remedy(rows)), PERSON[order])


def test_runs_of_a_feature_with_their_own_labels_are_refused():
    rows = noise(RNG, 200, 2).assign(chick=PERSON, target=RNG.normal(size=40)[PERSON] + TAKE / 9)
    assert remedy(rows) == {"data.group_by": "chick"}
    assert configure(rows, {"data.keep_columns": "chick"})
    assert configure(rows.assign(target=PERSON + RNG.normal(size=200)))


@pytest.mark.parametrize("codes", [[f"sub-{n:02}" for n in PERSON % 39], PERSON])
def test_numbered_subjects_form_groups(codes):
    assert_apart(divide(VISITS.assign(subject=codes)), np.array(codes))


@pytest.mark.parametrize("path", ["{label}/{name}.png", "{label}/{name:.10}/{n}.png"])
def test_a_subject_in_the_paths_of_images_is_refused(tmp_path, path):
    from torchvision.datasets import ImageFolder

    faces = RNG.integers(0, 200, (20, 4, 4), np.uint8)
    for row in range(100):
        file = tmp_path / "a" / path.format(label="ab"[row // 50], name=NAMES[row], n=row)
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(faces[PERSON[row]] + RNG.integers(0, 50, (4, 4), np.uint8)).save(file)
    for data in (tmp_path / "a", ImageFolder(tmp_path / "a")):
        assert_apart(divide(data, remedy(data)), PERSON[:100])


@pytest.mark.parametrize(
    "data",
    [
        WALKS,
        WALKS.assign(**{"Time (s)": np.arange(400) / 50}),
        WALKS.assign(timestamp_ms=1.7e12 + 900 * np.arange(400)),
        (WALKS.iloc[:, :5].to_numpy(), WALKS.target.to_numpy()),
        pd.DataFrame({"year": np.arange(400) // 12, "target": np.arange(400) + WALKS.f0 / 9}),
    ],
)
def test_a_series_without_dates_is_refused_until_its_order_is_stated(data):
    tested = divide(data, remedy(data))[-1]
    assert list(tested) == list(range(400 - len(tested), 400)) and len(tested) in (80, 88)


def test_a_smooth_function_of_a_sorted_feature_is_no_series():
    x = np.linspace(0, 9, 400)
    assert configure(pd.DataFrame({"x": x, "target": np.sin(x)}))


def test_only_a_run_that_draws_a_split_is_refused():
    rows = VISITS.assign(name=NAMES)
    data = rows[:150], rows[150:]
    assert configure(data)
    for keys in ({"data.validation": 0.2}, {"early_stopping.patience": 1}):
        assert remedy(data, keys) == {"data.group_by": "name:2"}


def test_an_order_that_cannot_apply_is_refused():
    for keys, cause in [
        ({"data.order_by": "name"}, "a number or a date"),
        ({"data.order_by": "when"}, "no column matches"),
        ({"data.order_by": "rows", "data.group_by": "name:2"}, "only one"),
    ]:
        with pytest.raises(fs.ConfigError, match=cause):
            configure(VISITS.assign(name=NAMES), keys)


class Visits(torch.utils.data.Dataset):
    def __init__(self, field, key="x", jitter=0):
        self.field, self.key, self.jitter = field, key, jitter
        self.features = torch.tensor(VISITS.iloc[:, :6].to_numpy(np.float32))

    def __len__(self):
        return 200

    def __getitem__(self, row):
        x = self.features[row] + (self.jitter and self.jitter * torch.rand(6))
        return {self.key: x, "label": VISITS.label[row], self.field: f"p{PERSON[row]}"}


def without_fields(items):
    return torch.stack([item["x"] for item in items]), [item["label"] for item in items]


@pytest.mark.parametrize(
    "data",
    [
        Visits("patient_id"),
        Visits("patient_id", jitter=0.01),
        DataLoader(Visits("patient_id"), 16, shuffle=True),
        DataLoader(Visits("patient_id"), 16, collate_fn=without_fields),
        DataLoader(
            Visits("patient_id"), 16, collate_fn=lambda b: torch.utils.data.default_collate(b)
        ),
    ],
)
def test_the_fields_of_a_dataset_form_groups(data):
    assert_apart(divide(data), PERSON)
    assert_apart(divide(data, {"data.group_by": "patient_id"}), PERSON)


def test_a_field_of_any_name_is_refused_until_it_is_stated():
    assert remedy(Visits("animal")) == {"data.group_by": "animal"}


def reading(rows):
    """Return the features and classes that reach the model, or None after a refusal."""
    try:
        metadata = configure(rows).data.dataset_metadata
    except fs.ConfigError:
        return None
    assert metadata.train + metadata.test == len(rows) and not metadata._has_relations
    columns = json.loads(metadata.preprocessing)["columns"]
    return [rows.columns.get_loc(column["name"]) for column in columns], metadata.classes


@pytest.mark.parametrize("seed", range(4))
def test_order_and_everyday_names_do_not_change_an_ordinary_table(seed):
    rng = np.random.default_rng(seed)
    size = rng.integers(100, 300)
    job = rng.integers(0, 25, size)
    columns = [
        rng.choice(10**6, size, replace=False),
        rng.integers(18, 80, size),
        rng.lognormal(size=size).round(2),
        np.array([f"job {chr(97 + n)}" for n in job]),
    ]
    score = (
        columns[0] / 3e5 + columns[1] / 30 + rng.normal(size=25)[job] + rng.normal(size=size) / 2
    )
    rows = pd.DataFrame(dict(zip("abcd", columns, strict=True))).assign(label=score)
    if seed % 2:
        rows["label"] = np.where(score > np.median(score), "high", "low")
    expected = reading(rows)
    assert expected[0] == [0, 1, 2, 3]
    assert reading(rows.sample(frac=1, random_state=seed)) == expected
    words = ["time", "subject", "session", "NO", "index", "year", "case", "row", "day", "train"]
    outcomes = []
    for name in rows:
        renamed = dict(zip("abcd", rng.choice(words, 4, replace=False), strict=True))
        outcomes.append(reading(rows.sort_values(name).rename(columns=renamed)))
    assert expected in outcomes and all(outcome in (expected, None) for outcome in outcomes)
