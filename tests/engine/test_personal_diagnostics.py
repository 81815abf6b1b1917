"""The diagnostics of a run describe the models that were evaluated, or are empty."""

import numpy as np
import pytest
from torch import nn

import fedscale as fs
from tests.support import reference, tabular, tiny_run

DIAGNOSTICS = ["consensus_error", "disagreement", "prompt_norm", "prompt_spread"]


def saved_tensors(run, clients):
    """Return each trained tensor of the clients' saved models, stacked over the clients."""
    models = [fs.load_model(run, client=client).trained for client in clients]
    names = [name for name in models[0] if not name.startswith("sent.")]
    return {name: np.stack([model[name].double() for model in models]) for name in names}


def variance(tensors):
    return sum(rows.var(axis=0).sum() for rows in tensors.values())


@pytest.mark.parametrize(
    ("method", "settings"),
    [
        ("local_only", {}),
        ("fedper", {"backbone.name": "mlp"}),
        ("fedavg_ft", {}),
        ("fedamp", {"regime.participation": 1}),
        ("ditto", {}),
        ("dpsgd", {"local.name": "ditto", "graph.name": "ring"}),
        ("fedavg", {"merge.head": "local", "backbone.name": "mlp"}),
    ],
)
def test_the_disagreement_is_that_of_the_personal_models(method, settings):
    run = fs.run(tabular.config(method, clients=5, rounds=2, **settings))
    expected = variance(saved_tensors(run, range(5)))
    assert expected > 1e-6
    assert run.summary["disagreement"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("method", ["local_only", "ditto"])
def test_the_disagreement_does_not_depend_on_the_workers(method):
    def disagreement(workers):
        run = tiny_run.finish(tabular.start(tabular.config(method, clients=5, workers=workers)))
        return run.tables["rounds"][-1]["disagreement"]

    assert disagreement(2) == pytest.approx(disagreement(1), rel=1e-5)


@pytest.mark.usefixtures("small_transformers")
@pytest.mark.parametrize(
    ("method", "settings"),
    [
        ("local_only", {"backbone.name": "nano", "regime.participation": 1}),
        ("ditto", {"backbone.name": "nano", "regime.participation": 1}),
    ],
)
def test_the_prompts_diagnostics_are_those_of_the_personal_models(method, settings):
    settings = settings | tiny_run.ONE_DOMAIN | {"data.clients": 4, "rounds": 1}
    run = fs.run(tiny_run.config(method, tiny_run.KEYS | {"local.epochs": 3}, **settings))
    tensors = saved_tensors(run, range(4))
    prompts = tensors["prompts"]
    expected = {
        "consensus_error": reference.consensus_error(prompts),
        "disagreement": variance(tensors),
        "prompt_norm": np.linalg.norm(prompts, axis=2).mean(),
        "prompt_spread": np.sqrt(prompts.var(axis=1).sum(axis=1)).mean(),
    }
    assert expected["consensus_error"] > 0
    assert {name: run.summary[name] for name in DIAGNOSTICS} == pytest.approx(expected, rel=1e-4)


@pytest.mark.usefixtures("small_transformers")
def test_the_disagreement_includes_closed_form_heads():
    settings = tiny_run.ONE_DOMAIN | {"data.clients": 6, "rounds": 1, "graph.name": "ring"}
    run = fs.run(tiny_run.config("fedopal_gossip", **settings))
    expected = variance(saved_tensors(run, range(6)))
    assert run.summary["head_error"] > 0
    assert run.summary["disagreement"] == pytest.approx(expected, rel=1e-4)


class Wrapped(fs.Algorithm):
    def eval_model(self, client, message):
        return nn.Sequential(client.model, nn.LogSoftmax(1))


class Unchanged(fs.Algorithm):
    def eval_model(self, client, message):
        return client.model


def test_models_of_another_architecture_have_no_diagnostics():
    run = fs.run(tabular.config(Wrapped, clients=3, rounds=1))
    assert run.rounds[DIAGNOSTICS].isna().all(axis=None)


def test_equal_models_from_a_hook_agree_exactly():
    assert fs.run(tabular.config(Unchanged, clients=3, rounds=1)).summary["disagreement"] == 0
