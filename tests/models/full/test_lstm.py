"""Tests of the character-level LSTM, which must work without transformers installed."""

import json
import sys

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.algorithms.runtime.models import Models
from fedscale.engine.problems import load_problem


@pytest.fixture(autouse=True)
def without_transformers(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "transformers", None)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def speakers(tmp_path):
    """Write 30 texts of different lengths by 3 speakers, who each repeat two bytes."""
    rows = [
        {"text": pair * (8 + number), "user": user}
        for user, pair in enumerate(("ab", "cd", "é"))
        for number in range(10)
    ]
    file = tmp_path / "speakers.jsonl"
    file.write_text("\n".join(map(json.dumps, rows)))
    return str(file)


def config(speakers, method="fedavg", **overrides):
    settings = {
        "task.name": "tokens",
        "backbone.name": "lstm",
        "backbone.width": 12,
        "backbone.length": 21,
        "data.name": speakers,
        "data.partition": "natural",
    }
    return fs.preset(method, **{**settings, **overrides})


def test_texts_are_split_into_sequences_per_speaker(speakers):
    run = config(speakers)
    data = load_problem(run).dataset
    train = data.train
    assert data.vocabulary == 256
    for speaker, letters in enumerate(("ab", "cd", "é")):
        sequences = train.images[0][train.clients == speaker]
        text = bytes(int(token) for token in sequences.flat if token >= 0).decode()
        assert {*text} == {*letters, "\n"}
        assert text.count("\n") >= 7  # One separator per training text.
        assert (sequences[:-1] >= 0).all()


def test_the_initialization_may_differ_between_clients(speakers):
    assert config(speakers, **{"backbone.init": "per_client"}).backbone.init == "per_client"


def test_gradients_match_torch(speakers):
    run = config(speakers)
    problem = load_problem(run)
    learner = run.backbone.learner(run, problem, "float32", "cpu")
    assert learner.one_by_one and not learner.notes
    payload = learner.initial([0, 1], init="per_client")
    x = learner.inputs(problem.dataset.train.images[0])[:5]
    x[3, 9:] = -1  # A padded sequence.
    labels = torch.where(x[:, 1:] < 0, -100, x[:, 1:])
    grads, losses = learner.gradients(payload, x, labels, [2, 3])
    for client, rows in enumerate(([0, 1], [2, 3, 4])):
        params = {k.partition(".")[2]: v[client].requires_grad_() for k, v in payload.items()}
        params = {k if k != "weight" and k != "bias" else f"head.{k}": v for k, v in params.items()}
        lstm = torch.nn.LSTM(8, 12, 2, batch_first=True)
        weights = {k.removeprefix("lstm."): v for k, v in params.items() if k.startswith("lstm.")}
        each = []
        for row in rows:
            text = x[row][x[row] >= 0]
            words = params["embedding.weight"][text[:-1]][None]
            hidden = torch.func.functional_call(lstm, weights, (words,))[0][0]
            logits = F.linear(hidden, params["head.weight"], params["head.bias"])
            each.append(F.cross_entropy(logits, text[1:]))
        loss = torch.stack(each).mean()
        assert losses[client] == pytest.approx(loss.item(), rel=1e-5)
        expected = torch.autograd.grad(loss, [*params.values()])
        for name, grad in zip(payload, expected, strict=True):
            torch.testing.assert_close(grads[name][client], grad, rtol=1e-3, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
def test_federated_methods_learn_to_generate_text(speakers, method, tmp_path):
    quick = {"local.lr": 0.03, "local.epochs": 15, "local.batch_size": 4, "optimizer.name": "adam"}
    if method == "dpsgd":
        quick |= {"graph.name": "complete", "local.lr": 1, "optimizer.name": "sgd"}
    else:
        quick |= {"regime.participation": 1}
    run = fs.run(config(speakers, method, rounds=3, eval_every=3, **quick))
    last = run.rounds.iloc[-1]
    assert run.rounds["loss"].iloc[-1] < 0.8 * run.rounds["loss"].iloc[0]
    assert last["right_tokens_own_mean"] > 0.5 and 1 < last["perplexity"] < 20
    assert not np.isnan(run.clients["right_tokens_own"]).any()
    if method == "fedavg":
        fs.save_model(run, tmp_path / "m.safetensors")
        for source in (run, tmp_path / "m.safetensors"):
            model = fs.load_model(source)
            assert model.generate("abab", max_new_tokens=6) == "ababababab"
            assert model.generate("cdc", max_new_tokens=3) == "cdcdcd"
            assert len(model.generate("", max_new_tokens=9, do_sample=True, temperature=0.1)) > 2
            assert model(["abab", "cd"]).shape == (2, 3 * 256)


@pytest.mark.slow
def test_leafs_model_reads_and_writes_its_own_alphabet(speakers):
    quick = {"optimizer.name": "adam", "local.lr": 0.03, "rounds": 1}
    quick |= {"local.epochs": 15, "local.batch_size": 4}
    run = config(speakers, "centralized", **{"backbone.name": "leaf_lstm"}, **quick)
    assert run.backbone.encoded(["\n A}é"])[0].tolist() == [0, 1, 25, 79, 1, 1]
    assert load_problem(run).dataset.vocabulary == 80
    assert fs.load_model(fs.run(run)).generate("abab", max_new_tokens=4) == "abababab"


def test_every_setting_changes_the_run_id(speakers):
    run = config(speakers)
    for change in ({"width": 13}, {"length": 22}):
        ((key, value),) = change.items()
        changed = run.replace({f"backbone.{key}": value})
        assert getattr(changed.backbone, key) == value
        assert changed.run_id != run.run_id


def test_other_tasks_and_data_are_rejected(speakers):
    refused = {
        "use task.name=causal_lm": {"task.name": "classes"},
        "needs text, but data.name=fashion has none": {
            "data.name": "fashion",
            "data.partition": "iid",
        },
        "backbone.name=cnn does not take text as input; use backbone.name=lstm": {
            "data.name": "fashion",
            "data.partition": "iid",
            "backbone.name": "cnn",
        },
    }
    for message, overrides in refused.items():
        with pytest.raises(fs.ConfigError, match=message) as error:
            config(speakers, spare=[], **overrides)
        assert "\n" not in str(error.value)


def test_a_client_module_keeps_its_recurrent_weights_in_one_buffer(speakers, monkeypatch):
    def flatten_like_cudnn(layer):
        weights = [*layer.parameters()]
        torch.nn.utils.vector_to_parameters(torch.nn.utils.parameters_to_vector(weights), weights)

    monkeypatch.setattr(torch.nn.RNNBase, "flatten_parameters", flatten_like_cudnn)
    run = config(speakers)
    learner = run.backbone.learner(run, load_problem(run), "float32", "cpu")
    with learner._plain.open(learner.initial([0], init="shared"), 0) as client:
        weights = client.module.lstm.parameters()
        assert len({weight.untyped_storage().data_ptr() for weight in weights}) == 1
    initial = {name: rows.numpy() for name, rows in learner.initial([0], init="shared").items()}
    weights = Models(learner, initial).copy({}).lstm.parameters()
    assert len({weight.untyped_storage().data_ptr() for weight in weights}) == 1
