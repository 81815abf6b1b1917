"""Notes and refusals name their root cause, and the settings that they advise are accepted."""

import re

import pytest

import fedscale as fs
from tests.support import records


def refusal(method, settings):
    with pytest.raises(fs.ConfigError) as error:
        fs.preset(method).replace(settings)
    return str(error.value)


@pytest.mark.parametrize("method", ["fedopal", "fedopal_gossip", "dfrost"])
@pytest.mark.parametrize("model", ["mlp", "cnn"])
def test_a_prompt_method_asks_for_a_transformer(method, model):
    remedy = refusal(method, {"backbone.name": model}).partition("; ")[2]
    assert "transformer" in remedy and "local.on" not in remedy
    fs.preset(method, **dict(re.findall(r"(backbone\.\w+)=(\w+)", remedy)))


def test_fedprox_may_apply_its_term_to_all_weights_instead():
    assert refusal("fedprox", {"local.on": "prompts"}).endswith("or use local.on=all")


@pytest.mark.parametrize("method", ["dac", "dfedsam", "fednova", "mime", "relaysgd", "fedlc"])
@pytest.mark.parametrize("protocol", ["centralized", "push_sum", "server", "tthf"])
def test_an_algorithm_accepts_each_protocol_that_it_advises(method, protocol):
    try:
        fs.preset(method, **{"regime.name": protocol})
    except fs.ConfigError as error:
        advice = str(error).partition("use regime.name=")[2]
        for advised in re.findall("server|gossip|push_sum", advice):
            fs.preset(method, **{"regime.name": advised})
        assert advice or protocol != "centralized"


def test_a_long_list_of_settings_does_not_hide_the_remedy():
    message = refusal("dfrost", {"data.alpha": 0.5})
    assert "no such setting; alpha belongs to data.partition=dirichlet" in message


def test_runs_that_match_are_listed_with_their_swept_settings(tmp_path):
    for epsilon in (0.01, 0.5):
        records.write(tmp_path, "grid", records.config(epsilon=epsilon))
    with pytest.raises(fs.ConfigError) as error:
        fs.load_model(tmp_path / "grid", run="dfrost", seed=0)
    listed = re.findall(r"\(dfrost, seed 0, merge.epsilon=(.*?)\)", str(error.value))
    assert sorted(listed) == ["0.01", "0.5"]
