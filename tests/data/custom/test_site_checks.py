"""Sites are compared with each other, and every client that cannot be scored is counted."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.data import show
from fedscale.data.custom.table import BadDataError
from tests.data.custom.helpers import convert, warnings_of

pytestmark = pytest.mark.usefixtures("cache")


def sites():
    def table():
        columns = {"age": np.random.randint(30, 80, 40), "height": np.random.normal(170, 9, 40)}
        return pd.DataFrame(columns).assign(sex=[*"ffmm"] * 10, label=[0, 1] * 20)

    return {name: table() for name in ("north", "south", "west")}


def as_folder(tables):
    Path("d").mkdir(exist_ok=True)
    for name, table in tables.items():
        table.to_csv(f"d/{name}.csv", index=False)
    return "d"


def test_sites_that_agree_get_no_warning():
    tables = sites()
    tables["west"] = tables["west"].assign(label=1, sex="f", age=tables["west"]["age"] + 20)
    assert not warnings_of(convert(as_folder(tables)))


@pytest.mark.slow_except("columns0-*")
@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"label": ["no", "yes"] * 20}, "north has 0, 1 but west has no, yes"),
        ({"label": [1, 2] * 20}, "north has 0, 1 but west has 1, 2"),
        ({"sex": [*"1122"] * 10}, "sex (north has f, m but west has 1, 2)"),
        ({"height": np.linspace(1.5, 1.9, 40)}, "height (west has 1.5 to 1.9 but"),
        ({"Remarks": ["seen twice", ""] * 20}, "column Remarks is ignored: only west"),
    ],
)
def test_a_site_that_differs_is_named(columns, message):
    tables = sites()
    tables["west"] = tables["west"].assign(**columns)
    assert message in warnings_of(convert(as_folder(tables)))


def test_an_extra_column_is_ignored_but_a_missing_or_renamed_one_is_refused():
    tables = sites()
    expected = convert(tables).items
    extra = tables | {"north": tables["north"].assign(weight=70.5)}
    assert np.array_equal(convert(extra).items, expected)
    assert np.allclose(convert(as_folder(extra)).items, expected)
    for changed in (
        tables["west"].drop(columns="age"),
        tables["west"].rename(columns={"age": "y"}),
    ):
        with pytest.raises(BadDataError, match="has column age"):
            convert(as_folder(tables | {"west": changed}))


@pytest.mark.parametrize(
    "values", [lambda n: np.roll(np.arange(40), n), lambda n: n, lambda n: "abc"[n]]
)
def test_an_id_among_the_features_is_left_out(values):
    tables = {name: own.assign(ward=values(n)) for n, (name, own) in enumerate(sites().items())}
    data = convert(as_folder(tables))
    assert data.metadata.shape == (4,) and "left out: ward (" in " ".join(data.metadata.notes)
    assert not warnings_of(data) and not data.metadata._has_relations


def test_a_client_column_with_the_names_of_splits():
    table = sites()["north"].assign(client=["train", "test"] * 20)
    with pytest.raises(
        fs.ConfigError, match=r"named like splits: test, train.*data\.client=client"
    ):
        fs.preset("fedavg", backbone="mlp", data=table)
    assert fs.preset("fedavg", backbone="mlp", data=table, **{"data.client": "client"})
    assert convert(table.assign(client=["Val", "Dev"] * 20)).metadata.clients == 2


def test_clients_without_training_or_test_samples_are_counted():
    table = pd.DataFrame({"a": np.random.rand(400), "label": [0, 1] * 200})
    keys = {"data": table.assign(user=np.arange(400) // 2), "data.client": "user"}
    data = fs.preset("fedavg", backbone="mlp", **keys).data
    dataset = data.load()
    warnings = "; ".join(show.partition_warnings(data, dataset, np.ones(data.clients)))
    unscored = len({*dataset.train.clients} - {*dataset.test.clients})
    assert f"{200 - data.clients} of 200 clients do not train" in warnings
    assert f"{unscored} of {data.clients} clients have no test samples" in warnings


def test_numeric_codes_and_record_numbers_are_reported():
    rng = np.random.default_rng(0)
    tables = {}
    for site, codes in (("north", [0, 1]), ("south", [1, 2])):
        columns = {"sex": rng.choice(codes, 40), "patient": rng.choice(10**6, 40)}
        tables[site] = pd.DataFrame(columns).assign(label=rng.choice(2, 40))
    data = convert(tables)
    assert "sex (north has 0, 1 but south has 1, 2)" in warnings_of(data)
    assert "left out: patient (" in " ".join(data.metadata.notes)
