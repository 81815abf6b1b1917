"""A pattern takes names from paths as the user states, and never chooses silently."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.data.custom.table import BadDataError
from tests.data.custom.helpers import convert, label_names, warnings_of

pytestmark = pytest.mark.usefixtures("cache")


def write(names, labelled=True, **options):
    rng = np.random.default_rng(0)
    for name in names.split():
        rows = pd.DataFrame(rng.normal(size=(10, 3)).round(3), columns=[*"xyz"])
        if labelled:
            rows["label"] = np.arange(10) % 2
        Path("d", name).parent.mkdir(parents=True, exist_ok=True)
        rows.to_csv(Path("d", name), index=False, **options)
    return "d"


@pytest.mark.slow_except("new_york_1.csv *")
@pytest.mark.parametrize(
    ("names", "pattern", "length", "clients"),
    [
        ("new_york_1.csv new_delhi_1.csv", "{client}_*.csv", "longest", "new_delhi new_york"),
        ("oslo_20_1.csv rome_20_1.csv", "{client}_*", "shortest", "oslo rome"),
        ("a_new_york.csv a_oslo.csv", "*_{client}", "longest", "new_york oslo"),
        ("a_b_rome.csv a_oslo.csv", "*_{client}.csv", "shortest", "oslo rome"),
    ],
)
def test_an_ambiguous_pattern_warns_until_it_states_a_length(names, pattern, length, clients):
    assert "is ambiguous" in warnings_of(convert(write(names), layout=pattern))
    stated = pattern.replace("client", f"client:{length}")
    data = convert("d", layout=stated)
    assert data.client_names.tolist() == clients.split()
    assert "ambiguous" not in warnings_of(data)
    keys = {"data.name": "d", "data.layout": stated, "backbone.name": "mlp"}
    assert fs.preset("fedavg", **keys).data.key == "natural"


def test_a_wildcard_that_trains_on_test_files_warns():
    write("oslo/train.csv oslo/test.csv rome/train.csv")
    assert "trained on: oslo/test.csv" in warnings_of(convert("d", layout="{client}/*"))
    assert "trained on" not in warnings_of(convert("d", layout="{client}/{split:train=train+test}"))


@pytest.mark.parametrize("options", [{}, {"sep": ";", "decimal": ","}, {"header": False}])
def test_tables_take_their_classes_from_their_paths(options):
    write("1.benign.csv 1.mirai.csv 2.benign.csv", labelled=False, **options)
    data = convert("d", layout="{client}.{label}.csv")
    assert label_names(data) == ["benign"] * 10 + ["mirai"] * 10 + ["benign"] * 10
    assert data.clients.tolist() == [0] * 20 + [1] * 10
    expected = np.random.default_rng(0).normal(size=(30, 3)).round(3)
    assert np.asarray(data.items) == pytest.approx(expected)


def test_a_model_of_such_tables_predicts_from_a_file():
    write("walk/a.csv sit/a.csv", labelled=False)
    keys = {"data.name": "d", "data.layout": "{label}/*", "backbone.name": "linear"}
    keys |= {"data.partition": "iid", "data.clients": 2, "cpus_per_worker": 1}
    model = fs.load_model(fs.run(fs.preset("fedavg", rounds=1, **keys)))
    assert model("d/sit/a.csv").equal(model(pd.read_csv("d/sit/a.csv")[[*"zyx"]]))


@pytest.mark.parametrize("label", ["", "z"])
def test_a_label_column_beside_a_label_field_is_refused(label):
    with pytest.raises(BadDataError, match=r"names? the classes"):
        convert(write("a.csv b.csv"), layout="{label}.csv", label=label)
