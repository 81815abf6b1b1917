"""Personal layers and personal models keep their own BatchNorm statistics."""

from collections import OrderedDict

import pytest
import torch
from torch import nn

import fedscale as fs
from tests.support.tabular import config, dataset
from tests.support.tiny_run import same

EVERYONE = {"regime.participation": 1, "clients": 3, "data.partition": "iid"}


def model():
    block = nn.Sequential(OrderedDict(fc=nn.Linear(8, 8), bn2=nn.BatchNorm1d(8)))
    layers = OrderedDict(
        fc=nn.Linear(6, 8), bn1=nn.BatchNorm1d(8), block=block, out=nn.Linear(8, 3)
    )
    return nn.Sequential(layers)


class Keep(fs.Local):
    layer: str

    def not_sent(self, step):
        return (self.layer,)


def personal(run):
    return {name for name, value in run.payload.items() if (value != value[0]).any()}


def batch_norm(*layers):
    templates = (
        "body.{}.weight",
        "body.{}.bias",
        "sent.buffers.{}.running_mean",
        "sent.buffers.{}.running_var",
    )
    return {template.format(layer) for layer in layers for template in templates}


@pytest.mark.parametrize(
    "layer, expected",
    [
        ("bn", batch_norm("bn1", "block.bn2")),
        ("body.block.bn", batch_norm("block.bn2")),
        ("out", {"head.weight", "head.bias"}),
    ],
)
def test_not_sent_matches_layer_names_and_includes_their_buffers(layer, expected):
    assert personal(fs.run(config(backbone=model, local=Keep(layer=layer), **EVERYONE))) == expected


def test_fedbn_keeps_every_batch_norm_layer():
    by_name = fs.run(config(backbone=model, local=Keep(layer="bn"), **EVERYONE))
    assert same(fs.run(config("fedbn", backbone=model, **EVERYONE)).payload, by_name.payload)


def test_names_that_match_nothing_are_refused():
    with pytest.raises(fs.ConfigError, match="not_sent returned 'norm', which matches no"):
        fs.run(config(backbone=model, local=Keep(layer="norm")))
    with pytest.raises(fs.ConfigError, match="no BatchNorm layer"):
        fs.run(config("fedbn"))


@pytest.mark.slow
def test_ditto_without_regularization_equals_local_training():
    ditto = fs.run(config("ditto", backbone=model, **EVERYONE, **{"local.lam": 0}))
    local = fs.run(config(backbone=model, **EVERYONE, **{"regime.average": "none"}))
    fedavg = fs.run(config(backbone=model, **EVERYONE, **{"regime.average": "uniform"}))
    x = dataset(30)[1][0]
    torch.testing.assert_close(fs.load_model(ditto, 1)(x), fs.load_model(local, 1)(x))
    assert ditto.clients["loss"].tolist() == pytest.approx(local.clients["loss"].tolist())
    assert same({name: ditto.payload[name] for name in fedavg.payload}, fedavg.payload)
