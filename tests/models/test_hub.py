"""Models of the hub: tiny ones in a cache of the test's, and what goes wrong with a real one."""

import hashlib
import json
from pathlib import Path

import huggingface_hub
import numpy as np
import pytest
import timm
import torch
from safetensors.torch import save_file

import fedscale as fs
from fedscale.cli import cli
from fedscale.models import hub, registry, resolve, weights
from fedscale.sweep.options import run_command

KNOWN = json.loads((Path(__file__).parent / "transformers.json").read_text())
"""Of the library `transformers`: tiny settings, names of tensors, and the first features that it
computes for the drawn weights and pictures below, at three sizes."""
TINY = {"data.name": "fashion", "data.train_size": 24, "data.test_size": 10, "data.clients": 2}


def drawn(shapes):
    rng = np.random.default_rng(0)
    return {
        name: torch.tensor((0.3 * rng.standard_normal(shapes[name])).astype(np.float32))
        for name in sorted(shapes)
    }


def pictures(side):
    rng = np.random.default_rng(side)
    return torch.tensor(rng.standard_normal((2, 3, side, side)).astype(np.float32))


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """A cache without a network; returns what puts a model into it."""
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(huggingface_hub.file_download, "HF_HUB_CACHE", str(tmp_path), raising=False)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    registry.find.cache_clear()
    resolve.resolve_name.cache_clear()

    def put(repo, config, state, **files):
        folder = tmp_path / f"models--{repo.replace('/', '--')}"
        for each in ("blobs", "refs", "snapshots/1"):
            (folder / each).mkdir(parents=True, exist_ok=True)
        (folder / "refs/main").write_text("1")
        for name, value in {"config": config, "preprocessor_config": {}, **files}.items():
            (folder / f"snapshots/1/{name}.json").write_text(json.dumps(value))
        save_file(state, folder / "new")
        sha256 = hashlib.sha256((folder / "new").read_bytes()).hexdigest()
        (folder / "new").rename(folder / "blobs" / sha256)
        link = folder / "snapshots/1/model.safetensors"
        link.unlink(missing_ok=True)
        link.symlink_to(folder / "blobs" / sha256)
        return f"hf:{repo}"

    yield put
    registry.find.cache_clear()
    resolve.resolve_name.cache_clear()


@pytest.mark.parametrize("kind", KNOWN)
def test_features_are_those_of_the_models_own_library(cache, kind):
    name = cache("tiny/model", KNOWN[kind]["config"], drawn(KNOWN[kind]["shapes"]))
    made = registry.find(name)
    held = weights.load(made)
    for side, expected in KNOWN[kind]["features"].items():
        features = weights.frozen(made, held, int(side))(pictures(int(side)))
        np.testing.assert_allclose(features[:, :4], expected, atol=2e-5)


def test_a_model_in_timms_format(cache):
    network = timm.create_model("test_resnet", num_classes=5)
    config = {"architecture": "test_resnet", "pretrained_cfg": network.pretrained_cfg}
    config["pretrained_cfg"] = {"input_size": [3, 96, 96], "mean": [0.1, 0.2, 0.3]}
    run = fs.preset(
        "fedavg", **{"backbone.name": cache("tiny/resnet", config, network.state_dict())}
    )
    weights = run.backbone.arrays()
    assert np.array_equal(weights["conv1.0.weight"], network.conv1[0].weight.detach())
    view = run.backbone.prepare()
    assert view["mean"] == (0.1, 0.2, 0.3) and view["learned"] == 96


@pytest.mark.parametrize("train", ["prompts", "head", "lora", "all"])
def test_runs_train_a_model_of_the_hub(cache, train):
    known = KNOWN["dinov2"]
    extra = {"preprocessor_config": {"image_mean": [0.4, 0.4, 0.4], "image_std": [0.2, 0.2, 0.2]}}
    name = cache("tiny/dino", known["config"], drawn(known["shapes"]), **extra)
    method = "fedprompt" if train == "prompts" else "fedavg"
    keys = {"backbone.name": name, "backbone.train": train, "backbone.image_size": 16, "rounds": 1}
    run = fs.run(fs.preset(method, **keys, **TINY), workers=0)
    assert run.summary["status"] == "completed"
    assert run.config.backbone.sha256 and run.config.backbone.weights == "pretrained"
    model, white = fs.load_model(run), np.full((1, 28, 28, 3), 255, np.uint8)
    assert model(white).shape == (1, 10) and model.backbone == name
    if train == "prompts":  # they work elsewhere, too
        assert model.pictures == {"image_size": 16, "mean": (0.4,) * 3, "std": (0.2,) * 3}
        vit = run.config.backbone.module(run.config.backbone.arrays())
        x = vit._pos_embed(vit.patch_embed(torch.full((1, 3, 16, 16), 3.0)))
        x = torch.cat([x[:, :1], model.trained["prompts"][None], x[:, 1:]], 1)
        features = vit.norm(vit.blocks(x))[:, 0]
        logits = features @ model.trained["head.weight"].T + model.trained["head.bias"]
        torch.testing.assert_close(logits, model(white), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(("side", "said"), [(12, True), (16, False)])
def test_pictures_that_lose_most_of_their_pixels_are_spoken_of(cache, side, said):
    name = cache("tiny/vit", KNOWN["vit"]["config"], drawn(KNOWN["vit"]["shapes"]))
    keys = {"backbone.name": name, "backbone.train": "head", "backbone.image_size": side}
    run = fs.run(fs.preset("afl", **keys, **TINY), workers=0)  # 28 × 28 pixels
    assert ("they have 28, and a larger size may be" in run.summary["warnings"]) == said


def test_a_runs_name_covers_the_content_of_published_weights(cache):
    known = KNOWN["vit"]
    state, names = drawn(known["shapes"]), []
    for change in (0, 0, 1):
        state["layernorm.bias"] += change
        name = cache("tiny/vit", known["config"], state)
        resolve.resolve_name.cache_clear()
        run = fs.preset("fedavg", **{"backbone.name": name})
        assert fs.from_json(run.json_text()) == run if hasattr(fs, "from_json") else True
        names.append(run.run_id)
    assert names[0] == names[1] != names[2]


def test_a_damaged_file_is_named(cache, tmp_path):
    known = KNOWN["vit"]
    name = cache("tiny/vit", known["config"], drawn(known["shapes"]))
    run = fs.preset("fedavg", **{"backbone.name": name}, **TINY)
    (blob,) = (tmp_path / "models--tiny--vit/blobs").iterdir()
    blob.write_bytes(blob.read_bytes()[:-100])
    with pytest.raises(fs.ConfigError, match=r"is damaged, or was not fetched to its end: delete"):
        fs.run(run, workers=0)


def test_settings_without_weights_say_how_to_get_them(cache, tmp_path):
    name = cache("tiny/vit", KNOWN["vit"]["config"], drawn(KNOWN["vit"]["shapes"]))
    (tmp_path / "models--tiny--vit/snapshots/1/model.safetensors").unlink()
    with pytest.raises(fs.ConfigError, match=r"does not answer.*hf download tiny/vit"):
        fs.preset("fedavg", **{"backbone.name": name})


REFUSED = {
    "hf:tiny": "allowed: hf:OWNER/NAME",
    "hf:tiny/text": "backbone.name=hf:tiny/text: reads texts; data.name=scenes has none",
    "hf:tiny/sound": "model_type=wav2vec2 is neither a language model nor a vision transformer",
    "hf:tiny/odd": "has no architecture resnet0",
    "hf:tiny/absent": "does not answer.*hf download tiny/absent",
}


@pytest.mark.parametrize("name", REFUSED)
def test_models_that_cannot_be_used_are_refused_in_one_line(cache, name):
    cache("tiny/text", {"model_type": "bert"}, {"a": torch.zeros(1)})
    cache("tiny/sound", {"model_type": "wav2vec2"}, {"a": torch.zeros(1)})
    cache("tiny/odd", {"architecture": "resnet0"}, {"a": torch.zeros(1)})
    with pytest.raises(fs.ConfigError, match=REFUSED[name]) as error:
        fs.preset("dfrost", **{"backbone.name": name})
    assert "\n" not in str(error.value) and str(error.value).startswith(f"backbone.name={name}: ")


def test_the_command_lists_what_is_here(cache, tmp_path, capsys):
    cache("tiny/odd", {}, {"a": torch.zeros(2**20)})
    assert run_command(cli, ["models"]) == 0
    first, last = capsys.readouterr().out.splitlines()
    assert first == f"hf:tiny/odd  4 MB  {tmp_path / 'models--tiny--odd'}"
    assert str(tmp_path) in last


def test_patches_fill_the_pictures():
    for side, near in ((60, "56 and 70"), (5, "nearest: 14")):
        keys = {"backbone.name": "timm:vit_small_patch14_dinov2", "backbone.image_size": side}
        with pytest.raises(fs.ConfigError, match=f"backbone.image_size={side}: .*{near}"):
            fs.preset("dfrost", **keys)


def test_a_real_model_of_the_hub():
    try:
        made = registry.find("hf:facebook/dinov2-small")
        held = weights.load(made, "pretrained", hub.content(made.repo))
    except (registry.Unknown, weights.WeightsUnavailable) as error:
        pytest.skip(str(error))
    module = weights.frozen(made, held, 56)
    assert module(torch.zeros(1, 3, 56, 56)).shape == (1, 384)
    assert made.mean == (0.485, 0.456, 0.406)
