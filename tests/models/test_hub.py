"""Hugging Face vision models: feature equivalence, training and error messages."""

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
from fedscale.cli.main import cli
from fedscale.config import from_json
from fedscale.models import resolve
from fedscale.models.pretrained import hub, registry, weights
from fedscale.sweep.options import run_command

KNOWN = json.loads((Path(__file__).parent / "transformers.json").read_text())
"""Reference data from `transformers`: tiny configurations, tensor shapes and output features."""
TINY = {"data.name": "fashion", "data.train_size": 24, "data.test_size": 10, "data.clients": 2}


def drawn(shapes):
    rng = np.random.default_rng(0)
    return {
        name: torch.tensor((0.3 * rng.standard_normal(shapes[name])).astype(np.float32))
        for name in sorted(shapes)
    }


def images(side):
    rng = np.random.default_rng(side)
    return torch.tensor(rng.standard_normal((2, 3, side, side)).astype(np.float32))


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """An offline Hub cache; yields a function that adds a model to it."""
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


@pytest.mark.slow_except("vit")
@pytest.mark.parametrize("kind", KNOWN)
def test_features_match_transformers(cache, kind):
    name = cache("tiny/model", KNOWN[kind]["config"], drawn(KNOWN[kind]["shapes"]))
    spec = registry.find(name)
    arrays = weights.load(spec)
    for side, expected in KNOWN[kind]["features"].items():
        features = weights.build_frozen(spec, arrays, int(side))(images(int(side)))
        np.testing.assert_allclose(features[:, :4], expected, atol=2e-5)


def test_a_model_in_timm_format_loads(cache):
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


@pytest.mark.slow
@pytest.mark.parametrize("train", ["prompts", "head", "lora", "all"])
def test_every_training_mode_runs(cache, train):
    reference = KNOWN["dinov2"]
    extra = {"preprocessor_config": {"image_mean": [0.4, 0.4, 0.4], "image_std": [0.2, 0.2, 0.2]}}
    name = cache("tiny/dino", reference["config"], drawn(reference["shapes"]), **extra)
    method = "fedprompt" if train == "prompts" else "fedavg"
    keys = {"backbone.name": name, "backbone.train": train, "backbone.image_size": 16, "rounds": 1}
    run = fs.run(fs.preset(method, **keys, **TINY), workers=0)
    assert run.summary["status"] == "completed"
    assert run.config.backbone.sha256 and run.config.backbone.weights == "pretrained"
    model, white = fs.load_model(run), np.full((1, 28, 28, 3), 255, np.uint8)
    assert model(white).shape == (1, 10) and model.backbone == name
    if train == "prompts":  # the exported prompts also work with plain timm
        assert model.image_format == {"image_size": 16, "mean": (0.4,) * 3, "std": (0.2,) * 3}
        vit = run.config.backbone.module(run.config.backbone.arrays())
        x = vit._pos_embed(vit.patch_embed(torch.full((1, 3, 16, 16), 3.0)))
        x = torch.cat([x[:, :1], model.trained["prompts"][None], x[:, 1:]], 1)
        features = vit.norm(vit.blocks(x))[:, 0]
        logits = features @ model.trained["head.weight"].T + model.trained["head.bias"]
        torch.testing.assert_close(logits, model(white), atol=1e-4, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("side", "warns"), [(12, True), (16, False)])
def test_strong_downscaling_causes_a_warning(cache, side, warns):
    name = cache("tiny/vit", KNOWN["vit"]["config"], drawn(KNOWN["vit"]["shapes"]))
    keys = {"backbone.name": name, "backbone.train": "head", "backbone.image_size": side}
    run = fs.run(fs.preset("afl", **keys, **TINY), workers=0)  # 28 × 28 pixels
    assert ("from 28; a larger size may be" in run.summary["warnings"]) == warns


def test_run_id_depends_on_the_pretrained_weights(cache):
    reference = KNOWN["vit"]
    state, names = drawn(reference["shapes"]), []
    for change in (0, 0, 1):
        state["layernorm.bias"] += change
        name = cache("tiny/vit", reference["config"], state)
        resolve.resolve_name.cache_clear()
        run = fs.preset("fedavg", **{"backbone.name": name})
        assert from_json(run.json_text()) == run
        names.append(run.run_id)
    assert names[0] == names[1] != names[2]


def test_a_damaged_file_is_reported(cache, tmp_path):
    reference = KNOWN["vit"]
    name = cache("tiny/vit", reference["config"], drawn(reference["shapes"]))
    run = fs.preset("fedavg", **{"backbone.name": name}, **TINY)
    (blob,) = (tmp_path / "models--tiny--vit/blobs").iterdir()
    blob.write_bytes(blob.read_bytes()[:-100])
    with pytest.raises(fs.ConfigError, match=r"is damaged or has changed; delete"):
        fs.run(run, workers=0)


def test_missing_weights_error_explains_how_to_download(cache, tmp_path):
    name = cache("tiny/vit", KNOWN["vit"]["config"], drawn(KNOWN["vit"]["shapes"]))
    (tmp_path / "models--tiny--vit/snapshots/1/model.safetensors").unlink()
    with pytest.raises(fs.ConfigError, match=r"cannot reach.*hf download tiny/vit"):
        fs.preset("fedavg", **{"backbone.name": name})


REFUSED = {
    "hf:tiny": "use hf:OWNER/NAME",
    "hf:tiny/text": "hf:tiny/text: this model needs text, but data.name=scenes has none",
    "hf:tiny/sound": "model_type=wav2vec2 is not supported",
    "hf:tiny/odd": "has no architecture resnet0",
    "hf:tiny/absent": "cannot reach.*hf download tiny/absent",
}


@pytest.mark.parametrize("name", REFUSED)
def test_unsupported_models_give_one_line_errors(cache, name):
    cache("tiny/text", {"model_type": "bert"}, {"a": torch.zeros(1)})
    cache("tiny/sound", {"model_type": "wav2vec2"}, {"a": torch.zeros(1)})
    cache("tiny/odd", {"architecture": "resnet0"}, {"a": torch.zeros(1)})
    with pytest.raises(fs.ConfigError, match=REFUSED[name]) as error:
        fs.preset("dfrost", **{"backbone.name": name})
    assert "\n" not in str(error.value) and str(error.value).startswith(f"backbone.name={name}: ")


def test_models_command_lists_the_cache(cache, tmp_path, capsys):
    cache("tiny/odd", {}, {"a": torch.zeros(2**20)})
    assert run_command(cli, ["models"]) == 0
    first, last = capsys.readouterr().out.splitlines()
    assert first == f"hf:tiny/odd  4.2 MB  {tmp_path / 'models--tiny--odd'}"
    assert str(tmp_path) in last


@pytest.mark.slow
def test_image_size_must_be_a_multiple_of_the_patch_size():
    for side, near in ((60, "56 or 70"), (5, "use 14")):
        keys = {"backbone.name": "timm:vit_small_patch14_dinov2", "backbone.image_size": side}
        with pytest.raises(fs.ConfigError, match=f"backbone.image_size={side}: .*{near}"):
            fs.preset("dfrost", **keys)


@pytest.mark.slow
def test_real_dinov2_loads():
    try:
        spec = registry.find("hf:facebook/dinov2-small")
        arrays = weights.load(spec, "pretrained", hub.weights_sha256(spec.repo))
    except (registry.UnknownModelError, weights.WeightsUnavailableError) as error:
        pytest.skip(str(error))
    module = weights.build_frozen(spec, arrays, 56)
    assert module(torch.zeros(1, 3, 56, 56)).shape == (1, 384)
    assert spec.mean == (0.485, 0.456, 0.406)
