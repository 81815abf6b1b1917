"""A custom class fails with one line if fedscale would ignore or misread one of its members."""

from typing import ClassVar

import pytest
from torch import nn

import fedscale as fs
from fedscale.config.slots import BASES
from fedscale.core.reserved_names import reserved_names
from tests.support import tabular

pytestmark = pytest.mark.filterwarnings("ignore:Field name .* shadows an attribute")

RESERVED = [(slot, *pair) for slot, base in BASES.items() for pair in reserved_names(base).items()]


def test_every_reserved_name_is_refused_in_every_slot():
    assert len({name for _, name, _ in RESERVED}) == 20
    for slot, name, meant in RESERVED:
        base = BASES[slot]
        assert hasattr(base, meant) and not hasattr(base, name)
        mixin = type("Mixin", (), {name: True})
        for bases in ((mixin, base), (base, mixin)):
            mine = type(base)("Mine", bases, {"__module__": __name__})
            with pytest.raises(fs.ConfigError, match=f"Mine.{name} has a reserved.* {meant},"):
                fs.preset("fedavg", overrides={slot: mine.model_construct()})


SOURCE = """
import fedscale as fs

class Personal(fs.Local):
    def train(self, clients):
        return self.deploy(clients)

    def deploy(self, clients):
        return clients.trained
"""


@pytest.mark.parametrize("location", ["reserved_hook.py", "reserved_hook"])
def test_a_reserved_name_is_refused_even_if_the_class_calls_it(location, tmp_path, monkeypatch):
    (tmp_path / "reserved_hook.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(fs.ConfigError, match="to override eval_parameters, use that name"):
        fs.preset("fedavg", overrides={"local.name": f"{location}:Personal"})


def test_a_setting_may_have_the_reserved_name_of_a_method_but_not_of_an_attribute():
    class Shares(fs.Data):
        share: float = 0.1

        def split(self, labels, clients, rng):
            return []

    class Takes(fs.Classification):
        takes: str = "numbers"

    assert fs.preset("fedavg", data=Shares()).data.share == 0.1
    with pytest.raises(fs.ConfigError, match="to override target_type"):
        fs.preset("fedavg", task=Takes())


def test_a_models_argument_with_a_reserved_name_is_no_setting():
    def network(num_classes, deploy=False):
        return nn.Linear(4, num_classes)

    assert "backbone.deploy" not in fs.preset("fedavg", backbone=network).flat()


def test_an_unknown_target_type_is_refused():
    class Mine(fs.Classification):
        target_type = "classes"

    with pytest.raises(fs.ConfigError, match="'classes' is unknown; choose from multiclass"):
        fs.preset("fedavg", task=Mine())


def with_setting(base, name, default, **members):
    namespace = {"__module__": __name__, "__annotations__": {name: type(default)}, name: default}
    return type(base)("Mine", (base,), namespace | members)()


@pytest.mark.parametrize(
    ("base", "name", "default"),
    [
        (fs.Local, "personalized", "head"),
        (fs.Merge, "display_name", "mine"),
        (fs.Merge, "finalize", True),
        (fs.Data, "split", 0.5),
        (fs.Algorithm, "metrics", "loss"),
        (fs.Algorithm, "client_loss", "focal"),
    ],
)
def test_a_setting_cannot_hide_a_member(base, name, default):
    with pytest.raises(fs.ConfigError, match=f"Mine.{name} hides the base class's member"):
        fs.preset("fedavg", overrides={base.slot: with_setting(base, name, default)})


def test_a_setting_may_stand_in_for_an_attribute_of_its_type():
    assert fs.preset(with_setting(fs.Algorithm, "personalized", True)).personalized


def test_a_class_may_change_a_features_default_but_not_implement_the_feature_again():
    def train(self, clients):
        return clients.fit().params * self.warmup_rounds

    warm = with_setting(fs.Local, "warmup_rounds", 5)
    assert fs.preset("fedavg", local=warm).local.warmup_rounds == 5
    with pytest.raises(fs.ConfigError, match=r"also act as the built-in setting local\.warmup"):
        fs.preset("fedavg", local=with_setting(fs.Local, "warmup_rounds", 5, train=train))


def algorithm(*bases, **members):
    return type(fs.Algorithm)("Mine", (fs.Algorithm, *bases), {"__module__": __name__, **members})


def calls_select(self, server, updates):
    self.select(updates, 2)


def reads_exchanges(self, client, message):
    return [self.exchanges]


class Scoring:
    def client_loss(self, client, outputs, y):
        return client.loss(outputs, y)


@pytest.mark.parametrize(
    ("mine", "text"),
    [
        (algorithm(select=lambda self, updates: 0), "wrong arguments"),
        (algorithm(select=lambda self, a, b, c=1: 0), "wrong arguments"),
        (algorithm(select=lambda self, updates, k: 0, aggregate=calls_select), "wrong arguments"),
        (algorithm(metrics=lambda self, outputs: 0), "wrong arguments"),
        (algorithm(metrics=property(lambda self: 0)), "not an ordinary method"),
        (algorithm(client_loss=lambda self, model, x, y: 0), "wrong arguments"),
        (algorithm(client_loss=lambda self, client, net, loader: 0), "wrong arguments"),
        (algorithm(Scoring), "list Scoring before fs.Algorithm"),
        (algorithm(protocol="mine"), "'mine' is unknown"),
        (algorithm(exchanges=3, client_update=reads_exchanges), "reads self.exchanges but not"),
    ],
)
def test_an_algorithms_helper_cannot_have_the_name_of_a_hook_or_declaration(mine, text):
    with pytest.raises(fs.ConfigError, match=text):
        fs.preset(mine)


def test_a_hook_may_name_its_arguments_freely():
    mine = algorithm(select=lambda self, s, ids: ids, client_loss=lambda self, c, logits, t: 0)
    config = fs.preset(mine)
    assert config.algorithm._selects and "algorithm.shared members" not in config.content()


class Doubled(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        return 2 * client.loss(outputs, y)


class ReportsLoss(Doubled):
    def metrics(self, client, model, loader):
        x, y = next(iter(loader))
        return {"doubled": self.client_loss(client, model(x), y)}


class OwnLoop(Doubled):
    def client_update(self, client, message):
        optimizer = client.optimizer(client.model.parameters())
        for x, y in client.loader():
            optimizer.zero_grad()
            self.client_loss(client, client.model(x), y).backward()
            optimizer.step()
        return {"model": client.model.state_dict()}


class ReadsProtocol(fs.Algorithm):
    protocol: ClassVar = "server"

    def initialize(self, server):
        server.state["protocol"] = self.protocol


def test_the_run_id_marks_the_members_that_both_fedscale_and_the_class_use():
    classes = Doubled, OwnLoop, ReportsLoss, ReadsProtocol
    marks = [fs.preset(mine).content().get("algorithm.shared members") for mine in classes]
    assert marks == [None, None, "client_loss", "protocol"]


def test_a_class_that_calls_its_own_loss_trains_with_it():
    expected, actual, own = (
        fs.run(tabular.config(mine, rounds=1)) for mine in (Doubled, ReportsLoss, OwnLoop)
    )
    assert actual.clients["loss"].tolist() == pytest.approx(expected.clients["loss"].tolist())
    assert "client_loss" not in actual.summary["warnings"] + own.summary["warnings"]


def test_a_reserved_attribute_without_a_type_names_its_replacement(tmp_path):
    source = "import fedscale as fs\nclass Mine(fs.Classification):\n    takes = 'classes'\n"
    (tmp_path / "mine.py").write_text(source)
    with pytest.raises(fs.ConfigError, match="to override target_type, use that name"):
        fs.preset("fedavg", overrides={"task.name": f"{tmp_path}/mine.py:Mine"})
