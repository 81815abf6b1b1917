"""Keyword arguments of custom functions and classes become settings of the run."""

import json
from functools import partial
from typing import Literal

import numpy as np
import pytest
from torch import nn

import fedscale as fs
from fedscale.config import from_json
from fedscale.config.settings import make_component as part
from fedscale.sweep.axes import Axis, Space

KEYS = {"rounds": 1, "data.clients": 2, "data.train_size": 40, "data.test_size": 20}


def make(
    shape, num_classes, width=16, drop: float = 0, act=None, norm: Literal["no", "group"] = "no",
    rank=2, *, bias: bool = True,
):  # fmt: skip
    middle = nn.GroupNorm(2, width) if norm == "group" else nn.Dropout(drop)
    body = nn.Linear(int(np.prod(shape)), width, bias=bias)
    return nn.Sequential(nn.Flatten(), body, middle, nn.Linear(width, num_classes))


class Base(nn.Module):
    def __init__(self, num_classes, width=4, deep=False):
        super().__init__()
        self.deep = deep
        self.net = make((784,), num_classes, width)

    def forward(self, x):
        return self.net(x)


class Net(Base):
    """Forwards `**options` to its base class."""

    def __init__(self, num_classes, gain=0.5, **options):
        super().__init__(num_classes, **options)


def build(**keys):
    run = fs.preset("fedavg", **KEYS, **keys)
    return run, run.backbone.build((1, 28, 28), 10, {})


def test_options_of_a_function_are_typed_settings():
    run, network = build(backbone=make, **{"backbone.width": "8", "backbone.norm": "group"})
    assert network[1].weight.shape == (8, 784) and isinstance(network[2], nn.GroupNorm)
    flat = run.flat()
    names = ("width", "drop", "norm", "bias")
    assert [flat[f"backbone.{name}"] for name in names] == [8, 0.0, "group", True]
    assert isinstance(flat["backbone.drop"], float) and "backbone.act" not in flat
    other = run.replace({"backbone.width": 16})
    assert other.run_id != run.run_id
    assert other.replace({"backbone.width": 8}).run_id == run.run_id
    assert from_json(run.json_text(), backbone=make) == run


def test_classes_and_partials_have_settings():
    assert build(backbone=Base, **{"backbone.width": 6})[1].net[1].weight.shape == (6, 784)
    run, network = build(backbone=partial(make, width=12))
    assert run.flat()["backbone.width"] == 12 and network[1].weight.shape == (12, 784)
    with_activation = fs.preset("fedavg", backbone=partial(make, act=nn.ReLU), **KEYS)
    assert with_activation.run_id != fs.preset("fedavg", backbone=make, **KEYS).run_id


def test_forwarded_options_are_recorded_only_if_set():
    """The function may override the defaults of the class it forwards to."""
    plain, network = build(backbone=Net)
    assert plain.flat()["backbone.gain"] == 0.5 and "backbone.width" not in plain.flat()
    assert network.net[1].weight.shape == (4, 784)
    deep, network = build(backbone=Net, **{"backbone.deep": "true"})
    assert deep.flat()["backbone.deep"] is True and network.deep
    assert deep.run_id != plain.run_id and from_json(deep.json_text(), backbone=Net) == deep


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("act", "relu", "defaults to None in make; only numbers, strings and booleans"),
        ("rank", 8, "is a reserved name; rename this parameter of make"),
        ("widht", 8, "did you mean backbone.width?"),
        ("width", "wide", "backbone.width=wide: input should be a valid integer"),
        ("norm", "batch", "backbone.norm=batch: input should be 'no' or 'group'"),
    ],
)
def test_invalid_settings_give_one_line_errors(key, value, message):
    with pytest.raises(fs.ConfigError) as error:
        fs.preset("fedavg", backbone=make, **{f"backbone.{key}": value})
    assert message in str(error.value) and "\n" not in str(error.value)


def test_metric_options_are_settings(tmp_path):
    def top(labels, predicted, k: int = 1, *, logits):
        return np.mean([y in row.argsort()[-k:] for y, row in zip(labels, logits, strict=True)])

    runs = [fs.run(fs.preset("fedavg", metric=top, **KEYS, **{"metric.k": k})) for k in (1, 10)]
    assert runs[0].summary["top"] == pytest.approx(runs[0].summary["accuracy_mean"])
    assert runs[1].summary["top"] == 1 and runs[1].config.flat()["metric.k"] == 10
    assert json.loads(runs[1].config.json_text())["metric"]["k"] == 10


def test_installed_functions_have_settings():
    run = fs.preset(
        "fedavg",
        **{"backbone.name": "torchvision.models:resnet18", "backbone.zero_init_residual": "true"},
        **{"metric.name": "sklearn.metrics:f1_score", "metric.average": "macro"},
    )
    network = run.backbone.build((3, 32, 32), 7, {})
    assert network.fc.out_features == 7 and not network.layer1[0].bn2.weight.any()
    assert "backbone.groups" not in run.flat()
    labels = np.array([0, 1, 2])
    assert run.metric.numbers(labels, np.eye(3))["f1_score"] == 1
    assert part(type(run.metric), {}).average == "binary"


def test_forwarded_options_can_be_searched():
    base = fs.preset("fedavg", backbone=Net, **KEYS)
    space = Space({"fedavg": base}, {"backbone.width": Axis(low=2, high=9)})
    space.check()
    assert type(space.distributions()["backbone.width"]).__name__ == "IntDistribution"
    assert space.applies({}, "backbone.width")
    assert space.run({"backbone.width": 3}).flat()["backbone.width"] == 3


def test_a_default_with_braces_is_quoted_in_the_error():
    with pytest.raises(fs.ConfigError, match=r"defaults to \{'a': 1\} in make"):
        fs.preset("fedavg", backbone=partial(make, act={"a": 1}), **{"backbone.act": 2})


def test_an_integer_default_without_annotation_accepts_fractions():
    def with_dropout(num_classes, dropout=0, layers: int = 0):
        return nn.Sequential(nn.Flatten(), nn.Dropout(dropout), nn.Linear(784, num_classes))

    run, network = build(backbone=with_dropout, **{"backbone.dropout": "0.5"})
    assert network[1].p == 0.5 and from_json(run.json_text(), backbone=with_dropout) == run
    for whole in ("1", "1e0", 1.0):
        assert type(run.replace({"backbone.dropout": whole}).backbone.dropout) is int
    for key, value in (("dropout", "nan"), ("layers", 0.5)):
        with pytest.raises(fs.ConfigError, match="input should be a"):
            run.replace({f"backbone.{key}": value})
