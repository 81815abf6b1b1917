"""Optional slots stay empty unless they are set. The server optimizer is the example."""

import pytest

import fedscale as fs
from fedscale.config import from_json
from fedscale.sweep import Request
from fedscale.sweep.planning.plan import Plan


def test_an_empty_slot_leaves_no_trace():
    config = fs.preset("fedavg")
    assert config.server is None and '"server":' not in config.json_text()
    assert not [key for key in config.flat() if key.startswith("server.")]
    assert fs.preset("fedavg", **{"server.name": "none"}) == config


def test_a_setting_fills_the_slot_with_its_default_component():
    config = fs.preset("fedavg", **{"server.lr": 0.5})
    assert (config.server.key, config.server.lr) == ("sgd", 0.5)
    assert config.run_id != fs.preset("fedavg").run_id
    assert from_json(config.json_text()) == config == config.replace({"seed": 0})


@pytest.mark.parametrize("off", [{"server.name": "none"}, {"server": "none"}, {"server": None}])
def test_none_empties_the_slot(off):
    assert fs.preset("fedadam", **off).server is None
    with pytest.raises(fs.ConfigError, match=r"server\.lr=2: this setting has no effect"):
        fs.preset("fedadam", **off, **{"server.lr": 2})


@pytest.mark.parametrize(
    ("method", "key", "message"),
    [("dpsgd", "server.lr", "needs regime.name="), ("fedavg", "server.tau", "tau belongs to")],
)
def test_an_inapplicable_setting_is_rejected_in_a_run_and_skipped_in_a_sweep(method, key, message):
    with pytest.raises(fs.ConfigError, match=message):
        fs.preset(method, **{key: 0.5})
    spare = []
    assert fs.preset(method, "offline", {key: 0.5}, spare) == fs.preset(method)
    assert spare == [key]


def test_a_sweep_can_switch_the_slot_off():
    grid = {"server.name": ["none", "adam"], "server.lr": [0.1, 0.2]}
    plan = Plan.make(fs.Sweep(["fedavg", "dpsgd"], grid=grid), Request(seeds=(0,), address="local"))
    runs = {(run.method, run.server and run.server.lr) for run, _ in plan.grid}
    assert runs == {("fedavg", None), ("fedavg", 0.1), ("fedavg", 0.2), ("dpsgd", None)}


def test_distillation_refuses_the_server_optimizers_keys():
    with pytest.raises(fs.ConfigError, match=r"no global model to optimize when merge\.name=dense"):
        fs.preset("dense", **{"server.lr": 0.5})
    with pytest.raises(fs.ConfigError, match=r"server\.name=coboosting: unknown name"):
        fs.preset("dense", **{"server.name": "coboosting"})


def test_diagnostics_are_spare_if_a_method_has_none():
    for method, expected in (("fedavg", ["diagnostics"]), ("dfrost", [])):
        spare = []
        config = fs.preset(method, spare=spare, diagnostics="true")
        assert (spare, config.diagnostics) == (expected, not expected)
    with pytest.raises(fs.ConfigError, match="nothing to record"):
        fs.preset("fedavg", diagnostics=True)


@pytest.mark.parametrize(
    ("method", "keys", "message"),
    [
        ("fedavg", {"lora.alpha": 4}, r"backbone.train=lora and a model .* remove the lora\.\*"),
        ("dfrost", {"local.name": "hetlora"}, "backbone.train=lora and a model .*timm:NAME"),
        ("fedavg", {"backbone.name": "mlp", "lora.alpha": 4}, "needs backbone.train=lora;"),
    ],
)
def test_lora_settings_alone_name_all_that_is_missing(method, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        fs.preset(method, overrides=keys)
