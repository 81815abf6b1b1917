"""What an `fs.Algorithm` declares: settings, a protocol, and metrics."""

from typing import ClassVar

import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from tests.algorithms.examples import Plain, PrivateHead, network
from tests.support import tabular


class Relay(Plain):
    protocol = "gossip"
    preset: ClassVar = {"graph.name": "ring", "regime.mix_after": "batch", "data.public": 10}


def test_a_class_starts_from_the_settings_of_its_protocol_and_its_preset():
    expected = fs.preset("dpsgd", algorithm=Relay(), overrides=Relay.preset).flat()
    assert fs.preset(Relay).flat() == fs.preset(Relay()).flat() == expected | {"method": "Relay"}
    assert fs.preset(Relay, overrides={"graph.name": "grid"}).graph.key == "grid"
    assert fs.preset("fedavg", algorithm=Relay()).regime.server


def test_a_protocol_may_be_annotated():
    class Annotated(Plain):
        protocol: str = "gossip"

    assert fs.preset(Annotated).regime.key == "gossip"


def test_an_unknown_protocol_is_refused():
    class Typo(Plain):
        protocol = "gosip"

    with pytest.raises(fs.ConfigError, match="'gosip' is unknown; choose from server, gossip"):
        fs.preset(Typo)


def test_a_setting_needs_no_annotation():
    class Bare(Plain):
        mu = 0.1
        wide: float = 1

    class Stronger(Bare):
        mu = 2

    assert fs.preset(Bare, overrides={"algorithm.mu": "0.5"}).algorithm.mu == 0.5
    assert fs.preset(Stronger(mu=2.5, wide=0.5)).flat()["algorithm.mu"] == 2.5
    assert type(Stronger().mu) is float


def test_settings_of_other_types_get_a_remedy():
    class Optional(Plain):
        clip: float | None = None

    class Pair(Plain):
        betas: tuple[float, float] = (0.9, 0.99)

    for method in (Optional, Pair, Optional(), Pair()):
        with pytest.raises(fs.ConfigError, match="use 0 or '' for None, and a string or one"):
            fs.preset(method)


def test_a_preset_without_a_protocol_is_reported():
    class Short(Plain):
        preset: ClassVar = {"rounds": 1}

    assert fs.preset(Short).rounds == fs.preset("fedavg").rounds
    assert "preset is not applied" in fs.run(tabular.config(Short)).summary["warnings"]


@pytest.mark.parametrize("column", ["gradient_steps", "host", "early_stopping", "warm_start"])
def test_a_built_in_column_cannot_be_overwritten(column):
    class Logs(Plain):
        def aggregate(self, server, updates):
            server.log(column, 0.5)

    with pytest.raises(Exception, match=f"{column}.* (taken|already|reserved)"):
        fs.run(tabular.config(Logs))


def test_a_misnamed_hook_is_refused():
    class Misnamed(Plain):
        def choose(self, server, candidates):
            return candidates

    with pytest.raises(fs.ConfigError, match=r"choose\(\) is never called; define it as select"):
        fs.preset(Misnamed)


class Scoring(fs.Algorithm):
    def metrics(self, client, model, loader):
        print(end="call ")
        outputs, y = map(torch.cat, zip(*((model(x), y) for x, y in loader), strict=True))
        hits = outputs.argmax(1) == y
        return {"hits": hits.float().mean(), "entropy": F.cross_entropy(outputs, y)}


class ScoringHeads(Scoring, PrivateHead):
    pass


@pytest.mark.slow_except("fedavg-Scoring-keys0-1")
@pytest.mark.parametrize(
    "method, algorithm, keys, calls",
    [
        ("fedavg", Scoring, {"data.eval_size": 20}, 1),
        ("fedavg", Scoring, {"data.validation": 0.25}, 1),
        ("fedavg", Scoring, {"data.local_test": 0.25}, 6),
        ("fedavg", ScoringHeads, {}, 6),
        ("dpsgd", Scoring, {}, 6),
    ],
)
def test_metrics_see_the_models_and_data_of_the_evaluation(method, algorithm, keys, calls, capsys):
    result = fs.run(tabular.config(method, 6, algorithm=algorithm(), backbone=network, **keys))
    rounds, clients = result.rounds.dropna(subset="hits"), result.clients
    assert rounds["hits"].tolist() == pytest.approx(rounds["accuracy_mean"].tolist())
    assert clients["entropy"].tolist() == pytest.approx(clients["loss"].tolist(), rel=1e-5)
    assert capsys.readouterr().out.count("call") == 2 * calls


def test_metrics_that_depend_on_the_client_are_computed_for_each():
    class Sizes(fs.Algorithm):
        def metrics(self, client, model, loader):
            return {"size": client.label_counts.sum()}

    clients = fs.run(tabular.config(Sizes, rounds=1)).clients
    assert clients["size"].tolist() == clients["samples"].tolist()
