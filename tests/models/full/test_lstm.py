"""The small language model of characters, which needs no library of language models."""

import json
import sys

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.engine.problems import load_problem


@pytest.fixture(autouse=True)
def alone(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "transformers", None)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def speakers(tmp_path):
    """30 texts of 3 speakers; each says two letters by turns, of different length."""
    rows = [
        {"text": pair * (8 + number), "user": user}
        for user, pair in enumerate(("ab", "cd", "é"))
        for number in range(10)
    ]
    file = tmp_path / "speakers.jsonl"
    file.write_text("\n".join(map(json.dumps, rows)))
    return str(file)


def config(speakers, method="fedavg", **more):
    settings = {
        "task.name": "tokens",
        "backbone.name": "lstm",
        "backbone.width": 12,
        "backbone.length": 21,
        "data.name": speakers,
        "data.partition": "natural",
    }
    return fs.preset(method, **{**settings, **more})


def test_the_network_reads_a_speakers_characters_in_pieces(speakers):
    run = config(speakers)
    data = load_problem(run).dataset
    train = data.train
    assert data.vocabulary == 256
    for speaker, signs in enumerate(("ab", "cd", "é")):
        pieces = train.images[0][train.clients == speaker]
        text = bytes(int(sign) for sign in pieces.flat if sign >= 0).decode()
        assert {*text} == {*signs, "\n"}
        assert text.count("\n") >= 7  # as many texts, without those held out
        assert (pieces[:-1] >= 0).all()


def test_a_draw_for_each_client_by_an_earlier_key(speakers):
    assert config(speakers, **{"prompts.init": "per_client"}).backbone.init == "per_client"


def test_gradients_are_those_of_torch(speakers):
    run = config(speakers)
    problem = load_problem(run)
    learner = run.backbone.learner(run, problem, "float32", "cpu")
    assert learner.one_by_one and not learner.notes
    payload = learner.initial([0, 1], init="per_client")
    x = learner.inputs(problem.dataset.train.images[0])[:5]
    x[3, 9:] = -1  # a short piece
    labels = torch.where(x[:, 1:] < 0, -100, x[:, 1:])
    grads, losses = learner.gradients(payload, x, labels, [2, 3])
    for client, rows in enumerate(([0, 1], [2, 3, 4])):
        own = {k.partition(".")[2]: v[client].requires_grad_() for k, v in payload.items()}
        own = {k if k != "weight" and k != "bias" else f"head.{k}": v for k, v in own.items()}
        lstm = torch.nn.LSTM(8, 12, 2, batch_first=True)
        weights = {k.removeprefix("lstm."): v for k, v in own.items() if k.startswith("lstm.")}
        each = []
        for row in rows:
            text = x[row][x[row] >= 0]
            words = own["embedding.weight"][text[:-1]][None]
            read = torch.func.functional_call(lstm, weights, (words,))[0][0]
            logits = F.linear(read, own["head.weight"], own["head.bias"])
            each.append(F.cross_entropy(logits, text[1:]))
        loss = torch.stack(each).mean()
        assert losses[client] == pytest.approx(loss.item(), rel=1e-5)
        found = torch.autograd.grad(loss, [*own.values()])
        for name, grad in zip(payload, found, strict=True):
            torch.testing.assert_close(grads[name][client], grad, rtol=1e-3, atol=1e-6)


@pytest.mark.parametrize("method", ["fedavg", "scaffold", "dpsgd"])
def test_methods_for_whole_networks_teach_it_to_write(speakers, method, tmp_path):
    quick = {"local.lr": 0.03, "local.epochs": 15, "local.batch_size": 4, "optimizer.name": "adam"}
    if method == "dpsgd":
        quick |= {"graph.name": "complete"}
    else:
        quick |= {"regime.participation": 1}
    if method == "scaffold":
        quick |= {"local.lr": 1, "optimizer.name": "sgd"}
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


def test_every_setting_is_part_of_the_runs_name(speakers):
    run = config(speakers)
    for change in ({"width": 13}, {"length": 22}):
        ((key, value),) = change.items()
        changed = run.replace({f"backbone.{key}": value})
        assert getattr(changed.backbone, key) == value
        assert changed.run_id != run.run_id


def test_other_tasks_and_data_are_refused(speakers):
    refused = {
        "allowed: task.name=tokens": {"task.name": "classes"},
        "reads texts; data.name=fashion has none": {
            "data.name": "fashion",
            "data.partition": "iid",
        },
        "backbone.name=cnn reads no texts; allowed: backbone.name=lstm": {
            "data.name": "fashion",
            "data.partition": "iid",
            "backbone.name": "cnn",
        },
    }
    for message, more in refused.items():
        with pytest.raises(fs.ConfigError, match=message) as error:
            config(speakers, spare=[], **more)
        assert "\n" not in str(error.value)
