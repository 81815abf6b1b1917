"""FedDF, FedMD, FedGen, pFedHN and FML against their papers' equations."""

import copy
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.algorithms.fedgen import Generator
from fedscale.core.torch_internals import tree_map
from tests.support.recorded import PLANTED, assert_close, config, record, stepped

PUBLIC = {"data.public": 20}


@pytest.fixture
def public(monkeypatch):
    """A list that receives the inputs of the run's public data."""
    found, original = [], fs.Server.public_loader

    def public_loader(party, *args, **kwargs):
        found[:] = [next(iter(original(party, 1000, shuffle=False)))[0]]
        return original(party, *args, **kwargs)

    for party in fs.Server, fs.Client:
        monkeypatch.setattr(party, "public_loader", public_loader)
    return found


@pytest.mark.parametrize("method", ["feddf", "fedmd"])
def test_a_run_without_public_data_is_refused(method):
    with pytest.raises(fs.ConfigError, match=r"public data; set data\.public"):
        config(method, **{"data.public": ""})


def test_feddf_moves_the_average_towards_the_ensemble(public):
    settings = {"local.epochs": 10, "local.lr": 1.0, "algorithm.steps": 60, "algorithm.lr": 0.01}
    _, calls = record("feddf", **PUBLIC, **PLANTED, **settings)
    (x,), call = public, calls[2][0]
    sent = [each.update["model"] for each in calls[1].values()]
    ensemble = torch.stack([call.with_weights(each)(x) for each in sent]).mean(0).softmax(1)

    def divergence(model):
        return F.kl_div(model(x).log_softmax(1), ensemble, reduction="batchmean")

    assert divergence(call.model) < 0.2 * divergence(call.with_weights(fs.average(sent)))


@pytest.mark.slow
@pytest.mark.parametrize("batch_norm", [False, True])
def test_feddf_warns_of_batch_norm(batch_norm):
    run = config("feddf", **PUBLIC, **{"backbone.batch_norm": batch_norm, "algorithm.steps": 1})
    assert ("BatchNorm" in fs.run(run).summary["warnings"]) == batch_norm


def test_fedmd_digests_the_consensus_and_revisits_its_data(public):
    result, calls = record(
        "fedmd", **PUBLIC, **{"algorithm.levels": 2, "algorithm.pretrain_epochs": 2}
    )
    (x,), call = public, calls[2][0]
    assert [len(result.client_state(i)["model"]["1.bias"]) for i in range(4)] == [8, 4, 8, 4]
    model = call.with_weights(call.state["model"])
    assert_close(calls[1][0].update, {"logits": model(x)})
    pretrained = calls[1][0].model
    for _ in range(2 + 1):
        loss = F.cross_entropy(pretrained(call.x), call.y)
        pretrained = call.with_weights(stepped(pretrained, loss))
    assert_close(call.state["model"], pretrained.state_dict())
    consensus = torch.stack([each.update["logits"] for each in calls[1].values()]).mean(0)
    model = call.with_weights(stepped(model, (model(x) - consensus).abs().mean()))
    expected = stepped(model, F.cross_entropy(model(call.x), call.y))
    assert_close(result.client_state(0)["model"], expected)


def test_fedmd_carries_the_momentum_of_its_private_training_to_the_same_phase(public):
    keys = {"optimizer.momentum": 0.9, "optimizer.carry": True, "algorithm.pretrain_epochs": 0}
    result, calls = record("fedmd", **PUBLIC, **keys)
    (x,), call = public, calls[2][0]
    initial, first = calls[1][0].model.state_dict(), call.state["model"]
    model = call.with_weights(first)
    model = call.with_weights(stepped(model, (model(x) - call.message["logits"]).abs().mean()))
    plain = stepped(model, F.cross_entropy(model(call.x), call.y))
    expected = {key: value + 0.9 * (first[key] - initial[key]) for key, value in plain.items()}
    assert_close(result.client_state(0)["model"], expected)


def test_fedgen_trains_classifiers_on_features_that_the_ensemble_recognizes():
    _, calls = record("fedgen", **{"algorithm.lr": 0.003})
    call = calls[2][0]
    counts = torch.cat([each.y for each in calls[1].values()]).bincount()
    assert_close(call.message["prior"], counts / counts.sum())
    party = SimpleNamespace(model=call.model, num_classes=3, device="cpu")
    torch.manual_seed(0)
    _, z, y = Generator(party, call.message)(call.message["prior"])
    assert (call.model[-1](z).argmax(1) == y).float().mean() > 0.9
    plain = stepped(call.model, F.cross_entropy(call.model(call.x), call.y))
    changed = [k for k, v in plain.items() if not v.allclose(call.update["model"][k], atol=1e-6)]
    assert changed == ["3.weight", "3.bias"]


def test_pfedhn_descends_the_distance_to_the_trained_models():
    before = fs.run(config("pfedhn", rounds=1)).server_state()
    result, calls = record("pfedhn", **{"algorithm.lr": 1.0})
    algorithm, loss = result.config.algorithm, 0
    for client, call in calls[2].items():
        trained = stepped(call.model, F.cross_entropy(call.model(call.x), call.y))
        initial = calls[1][client].model.state_dict()
        for key, offset in algorithm.generate(before, client).items():
            loss += (initial[key] + offset - trained[key]).square().sum() / 2 / 4
    loss.backward()
    expected = tree_map(lambda value: value - value.grad, before)
    assert_close(result.server_state(), expected)


@pytest.mark.slow
def test_pfedhn_personalizes_to_contradictory_labels():
    settings = {"backbone.name": "linear", "local.lr": 1.0, "per_client": 80, "rounds": 15}
    assert fs.run(config("pfedhn", **PLANTED, **settings)).summary["accuracy_mean"] > 0.8


def test_fml_trains_both_models_on_each_others_predictions():
    settings = {"algorithm.alpha": 0.3, "algorithm.beta": 0.6, "algorithm.levels": 2}
    result, calls = record("fml", **settings)
    assert len(result.client_state(1)["model"]["1.bias"]) == 4
    call = calls[2][0]
    private, meme = call.with_weights(call.state["model"]), copy.deepcopy(call.model)

    def step(student, teacher, weight):
        p, q = teacher(call.x).softmax(1).detach(), student(call.x).softmax(1)
        divergence = (p * (p / q).log()).sum(1).mean()
        return stepped(student, weight * F.nll_loss(q.log(), call.y) + (1 - weight) * divergence)

    assert_close(result.client_state(0)["model"], step(private, meme, 0.3))
    assert_close(call.update["model"], step(meme, private, 0.6))
