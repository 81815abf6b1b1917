"""A custom model gets arrays in [0, 1] unchanged, and a run says when it rescales other images."""

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import fedscale as fs
from fedscale.data.custom import loading
from fedscale.engine.problems import load_problem

KEYS = {"data.clients": 2, "data.partition": "iid", "regime.participation": 1, "rounds": 1}
KEYS |= {"local.lr": 1e-12, "cpus_per_worker": 1}
PIXELS = np.random.default_rng(0).integers(256, size=(40, 3, 8, 8), dtype=np.uint8)
LABELS = np.arange(40) % 2


@pytest.fixture(autouse=True)
def _nothing_logged_yet(monkeypatch):
    monkeypatch.setattr(loading, "_logged", set())


@pytest.fixture
def module():
    return nn.Sequential(nn.Flatten(), nn.Linear(192, 2))


def config(images, module, **keys):
    data = (images[:20], LABELS[:20]), (images[20:], LABELS[20:])
    return fs.preset("fedavg", data=data, backbone=module, **KEYS | keys)


@pytest.mark.parametrize(("divisor", "fast_paths"), [(255.0, True), (1, False)])
def test_kept_images_give_the_outputs_of_pytorch(divisor, fast_paths, module, tmp_path, caplog):
    images = PIXELS if divisor == 1 else PIXELS.astype(np.float32) / divisor
    expected = module(torch.tensor(images[:20]).float()).detach()
    loss = nn.functional.cross_entropy(expected, torch.tensor(LABELS[:20])).item()

    run = fs.run(config(images, module, **{"data.scale": "keep", "fast_paths": fast_paths}))
    assert run.rounds["loss"].iloc[-1] == pytest.approx(loss, rel=1e-4)
    path = tmp_path / "model.safetensors"
    fs.save_model(run, path)
    for model in (fs.load_model(run), fs.load_model(path, backbone=module)):
        torch.testing.assert_close(model(images[:20]), expected, atol=1e-3, rtol=1e-4)

    continued = fs.run(config(images, module, **{"warm_start.path": str(path)}))
    assert continued.rounds["loss"].iloc[-1] == pytest.approx(loss, rel=1e-4)
    assert "data.scale" not in continued.summary["warnings"]
    stated = config(images, module, **{"warm_start.path": str(path), "data.scale": "none"})
    assert "data.scale=keep replaces" in load_problem(stated).format_warnings[0]
    assert "rescaled" not in caplog.text


def test_arrays_from_0_to_1_reach_a_custom_model_unchanged_by_default(module, caplog):
    images = PIXELS.astype(np.float32) / 255
    default = config(images, module)
    assert default.run_id == config(images, module, **{"data.scale": "keep"}).run_id
    assert default.replace({"local.lr": 0.1}).data.scale == "keep"
    assert default.replace({"backbone.name": "mlp"}).run_id == config(images, "mlp").run_id
    assert config(images, "mlp").replace({"backbone": module}).run_id == default.run_id

    rescaled = config(images, module, **{"data.scale": "none"})
    assert rescaled.replace({"local.lr": 0.1}).data.scale == "none"
    assert rescaled.run_id == config(PIXELS, module).run_id != default.run_id

    # The same images have just been passed as bytes, which must not change this run.
    expected = module(torch.tensor(images[:20])).detach()
    loss = nn.functional.cross_entropy(expected, torch.tensor(LABELS[:20])).item()
    assert fs.run(default).rounds["loss"].iloc[-1] == pytest.approx(loss, rel=1e-4)
    assert "rescaled" not in caplog.text


def test_rescaling_is_announced_once_and_not_stored(module, caplog):
    for seed in (0, 1):
        run = fs.run(config(PIXELS / 255, module, seed=seed, **{"data.scale": "none"}))
    assert caplog.text.count("from -1 to 1; if it expects 0 to 1, set data.scale=keep") == 1
    assert not run.summary["warnings"]


def test_image_files_are_kept_as_to_tensor_gives_them(module, tmp_path, caplog):
    for number, image in enumerate(PIXELS):
        folder = tmp_path / str(LABELS[number])
        folder.mkdir(exist_ok=True)
        Image.fromarray(image.transpose(1, 2, 0)).save(folder / f"{number}.png")
    keys = KEYS | {"backbone": module, "data.name": str(tmp_path)}
    load_problem(fs.preset("fedavg", **keys))
    assert "if it expects 0 to 1" in caplog.text
    assert fs.preset("fedavg", **keys | {"data.scale": "keep"}).data.load()._kept_range == (0, 1)


def test_nothing_is_announced_without_rescaling_or_a_custom_model(module, caplog):
    load_problem(config(PIXELS / 127.5 - 1, module))
    load_problem(config(PIXELS / 50 - 2, module))
    load_problem(config(PIXELS / 255, "mlp"))
    load_problem(config(PIXELS / 255, module, **{"data.scale": "center"}))
    assert "rescaled" not in caplog.text


def test_a_model_with_its_own_normalization_refuses_to_keep_the_range():
    with pytest.raises(fs.ConfigError, match=r"data.scale=keep: .* its own normalization"):
        config(PIXELS, "cnn", **{"data.scale": "keep"})
