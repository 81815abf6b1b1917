"""The cell of an export from which each other cell gets its difference."""

from itertools import product

import pytest

import fedscale as fs
from tests.support import grids

RATE, ALPHA = "local.lr", "data.alpha"


def write(root, method, settings, score, **options):
    for seed in range(3):
        grids.write(root, {"method": method, **settings}, seed, score + seed**2 / 100, **options)


def differences(root, columns, **options):
    """Return FedProx's differences from FedAvg by the columns' values, and the caption."""
    comparison = fs.compare(root, columns=columns, versus="fedavg", **options)
    row = comparison._table.data.iloc[-1]
    prefix = "accuracy_difference "
    found = {name.removeprefix(prefix): row[name] for name in row.index if name.startswith(prefix)}
    return found, repr(comparison)


@pytest.mark.parametrize("own_rate", [0.05, pytest.param(0.1, marks=pytest.mark.slow)])
def test_a_baseline_of_one_cell_serves_every_column(tmp_path, own_rate):
    write(tmp_path, "fedavg", {RATE: own_rate}, 0.5)
    write(tmp_path, "fedprox", {RATE: 0.01}, 0.4)
    write(tmp_path, "fedprox", {RATE: 0.1}, 0.7)
    found, caption = differences(tmp_path, RATE)
    assert found == pytest.approx({f"{RATE}=0.01": -10, f"{RATE}=0.1": 20})
    assert "The baseline ran with one learning rate" in caption


@pytest.mark.slow
def test_a_baseline_serves_the_columns_with_its_own_conditions(tmp_path):
    for alpha, rate in product((0.1, 1.0), (0.01, 0.1)):
        write(tmp_path, "fedprox", {ALPHA: alpha, RATE: rate}, 0.5 + rate)
    write(tmp_path, "fedavg", {ALPHA: 0.1, RATE: 0.05}, 0.3)
    of_first = {f"{ALPHA}=0.1 {RATE}=0.01": 21, f"{ALPHA}=0.1 {RATE}=0.1": 30}
    assert differences(tmp_path, [ALPHA, RATE])[0] == pytest.approx(of_first)
    write(tmp_path, "fedavg", {ALPHA: 1.0, RATE: 0.05}, 0.4)
    of_second = {f"{ALPHA}=1.0 {RATE}=0.01": 11, f"{ALPHA}=1.0 {RATE}=0.1": 20}
    assert differences(tmp_path, [ALPHA, RATE])[0] == pytest.approx(of_first | of_second)


@pytest.mark.slow
def test_a_missing_difference_has_a_true_reason(tmp_path):
    for method, rate in [("fedavg", 0.01), ("fedavg", 0.1), ("fedprox", 0.05)]:
        write(tmp_path / "rates", method, {RATE: rate}, 0.5)
    found, caption = differences(tmp_path / "rates", RATE)
    assert not found and "no other cell shares the baseline's learning rate." in caption
    write(tmp_path / "data", "fedavg", {"data.name": "mnist"}, 0.5)
    write(tmp_path / "data", "fedprox", {"data.name": "fashion"}, 0.5)
    found, caption = differences(tmp_path / "data", "data.name")
    assert not found and "no other cell shares the baseline's dataset." in caption
