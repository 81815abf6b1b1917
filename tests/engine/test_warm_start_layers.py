"""A warm start may train other layers than the saved run, and still starts from its predictions."""

import copy
import shutil

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import fedscale as fs
from tests.support import languages

pytestmark = pytest.mark.usefixtures("cache")
X = np.random.default_rng(0).normal(size=(180, 5)).astype(np.float32)
Y = X[:, :3].argmax(1)
KEYS = {
    "cpus_per_worker": 1,
    "data": ((X[:120], Y[:120]), (X[120:], Y[120:])),
    "data.clients": 3,
    "data.partition": "iid",
    "regime.participation": 1,
    "local.batch_size": 40,
    "local.epochs": 1,
    "local.lr": 0.5,
    "optimizer.momentum": 0,
    "rounds": 2,
}
START = {"warm_start.path": "saved/runs"}
STILL = {"local.lr": 1e-20, "rounds": 1}
HEAD = {"backbone.train": "head"}
LORA = {"backbone.train": "lora", "backbone.rank": 2, "lora.alpha": 6}


def make(norm: bool = False, deep: bool = False):
    body = nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6) if norm else nn.Identity(), nn.ReLU())
    if deep:
        body.append(nn.Linear(6, 6))
    return nn.Sequential(body, nn.Linear(6, 3))


def train(keys=(), results=None, method="fedavg"):
    return fs.run(fs.preset(method, **{"backbone": make} | KEYS | dict(keys)), results=results)


def assert_predicts_alike(run, saved):
    torch.testing.assert_close(fs.load_model(run)(X), fs.load_model(saved)(X))
    assert run.clients["loss"].iloc[-1] == pytest.approx(saved.clients["loss"].iloc[-1], abs=1e-5)


@pytest.mark.parametrize("keys", [HEAD, HEAD | {"fast_paths": False}])
@pytest.mark.slow_except("keys0")
def test_a_head_trains_on_the_saved_layers_as_in_pytorch(keys):
    norm = {"backbone.norm": True}
    model = fs.load_model(train(norm, "saved")).network
    optimizer = torch.optim.SGD(model[1].requires_grad_().parameters(), 0.5)
    for _ in range(2):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(torch.tensor(X[:120])), torch.tensor(Y[:120])).backward()
        optimizer.step()
    run = train(norm | keys | START | {"seed": 1}, "saved")
    stored = fs.load_run("saved/runs", run.config.run_id, backbone=make)
    fs.save_model(stored, "model.safetensors")
    shutil.rmtree("saved")
    loaded = fs.load_model("model.safetensors", backbone=make)
    torch.testing.assert_close(loaded(X), model(torch.tensor(X)))
    with pytest.raises(fs.ConfigError, match="no longer there"):
        fs.load_model(run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("uses_files", "chain"),
    [(False, [{}, LORA, HEAD, HEAD]), (True, [LORA, LORA, {}])],
)
def test_every_link_of_a_chain_starts_from_the_previous_predictions(uses_files, chain):
    saved, path = train(HEAD, "0"), "0/runs"
    for step, keys in enumerate(chain, 1):
        if uses_files:
            fs.save_model(saved, path := f"{step}.safetensors")
        start = train(keys | STILL | {"warm_start.path": path})
        assert_predicts_alike(start, saved)
        assert "differs" not in start.summary["warnings"]
        saved, path = train(keys | {"warm_start.path": path}, str(step)), f"{step}/runs"


@pytest.mark.slow
def test_layers_that_the_model_freezes_are_loaded_without_changing_the_users_module():
    saved = train(results="saved")
    body = make()[0].requires_grad_(requires_grad=False)
    before = copy.deepcopy(body.state_dict())

    def on_frozen_body():
        return nn.Sequential(body, nn.Linear(6, 3))

    for method in ("fedavg", "fedavg_ft"):
        assert_predicts_alike(
            train(START | STILL | {"backbone": on_frozen_body}, None, method), saved
        )
    torch.testing.assert_close(body.state_dict(), before)


@pytest.mark.slow
def test_tensors_that_the_saved_run_does_not_determine_are_refused():
    train(results="saved")
    with pytest.raises(fs.ConfigError, match=r"has no 0\.3\.bias"):
        train(START | HEAD | {"backbone.deep": True})
    train(HEAD, "probe")
    with pytest.raises(fs.ConfigError, match="frozen weights depend on the seed"):
        train({"warm_start.path": "probe/runs", "seed": 1})


@pytest.mark.parametrize("method", ["local_only", "fedproto"])
@pytest.mark.slow_except("local_only")
def test_untrained_weights_are_refused_and_the_remedy_works(method):
    saved = train(results="saved", method=method)
    for keys in ({}, HEAD | {"seed": 1}):
        with pytest.raises(fs.ConfigError, match="is untrained"):
            train(START | keys)
    if method == "fedproto":  # It classifies by prototypes, so its models cannot be exported.
        return
    fs.save_model(saved, "model.safetensors")
    run = train(STILL | {"warm_start.path": "model.safetensors"})
    assert "their average" in run.summary["warnings"]


@pytest.mark.slow
def test_lora_follows_full_fine_tuning_of_a_language_model(tmp_path):
    texts = [" ".join(row) for row in np.random.default_rng(0).choice(languages.WORDS, (40, 6))]
    pd.DataFrame({"text": texts, "label": Y[:40]}).to_csv("texts.csv", index=False)
    pd.DataFrame({"prompt": texts, "response": texts}).to_csv("pairs.csv", index=False)
    usual = {"data.clients": 2, "data.partition": "iid", "rounds": 1, "precision": "float32"}
    for name, data in (
        ("llama", {"data.name": "pairs.csv", "task.name": "causal_lm"}),
        ("bert", {"data.name": "texts.csv"}),
    ):
        languages.write_architecture(tmp_path / name, name, max_position_embeddings=256)
        keys = usual | data | {"backbone.name": f"hf:./{name}", "cpus_per_worker": 1}
        saved = fs.run(
            fs.preset("fedavg", **keys | {"backbone.train": "all"}), results=f"out/{name}"
        )
        run = fs.run(
            fs.preset("fedavg", **keys | LORA | STILL | {"warm_start.path": f"out/{name}/runs"})
        )
        assert run.clients["loss"].mean() == pytest.approx(saved.clients["loss"].mean(), abs=1e-5)
        fs.save_model(run, "model.safetensors")
        expected = fs.load_model(saved)(["a b"])
        torch.testing.assert_close(fs.load_model("model.safetensors")(["a b"]), expected)
        with pytest.raises(fs.ConfigError, match="fine-tuned model"):
            fs.export_adapter(run, "adapter")
