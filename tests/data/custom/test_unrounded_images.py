"""Float images become bytes only if 8 bits keep all their values apart."""

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import fedscale as fs
from fedscale.data.custom import values
from fedscale.engine.problems import load_problem
from tests.data.custom.helpers import convert, is_corrected

pytestmark = pytest.mark.usefixtures("cache")

KEYS = {"data.clients": 2, "data.partition": "iid", "regime.participation": 1, "rounds": 1}
KEYS |= {"local.lr": 1e-12, "cpus_per_worker": 1}
RNG = np.random.default_rng(0)
PIXELS = RNG.integers(256, size=(40, 3, 8, 10), dtype=np.uint8)
FINE = RNG.random((40, 3, 8, 10), dtype=np.float32)
LABELS = np.arange(40) % 2


def config(images, backbone, test_images=None, **keys):
    test_images = images if test_images is None else test_images
    data = (images[:20], LABELS[:20]), (test_images[20:], LABELS[20:])
    return fs.preset("fedavg", data=data, backbone=backbone, **KEYS | keys)


def linear(channels=3):
    return nn.Sequential(nn.Flatten(), nn.Linear(80 * channels, 2))


def loss_of(module, images):
    logits = module(torch.tensor(images[:20], dtype=torch.float32))
    return nn.functional.cross_entropy(logits, torch.tensor(LABELS[:20])).item()


@pytest.mark.parametrize(
    "images",
    [
        FINE,
        FINE[:, :1],
        FINE[:, :1] * 1e-9,
        2 * FINE - 1,
        255 * FINE,
        FINE.astype(np.float16),
        np.concatenate([PIXELS / 255, FINE[:1]]),
        RNG.integers(1024, size=FINE.shape) / 1023,
        RNG.random((40, 1, 1, 128)),
    ],
)
def test_finer_levels_keep_their_values_in_either_layout(images):
    for array in (images, images.transpose(0, 2, 3, 1)):
        np.testing.assert_array_equal(values.read_array(array).items, images.astype(np.float32))


@pytest.mark.parametrize(
    "images",
    [
        torch.tensor(PIXELS).float().div(255).numpy(),
        (PIXELS / 255).astype(np.float16),
        np.concatenate([PIXELS[:20] / 255, PIXELS[20:] * np.float32(1 / 255)]),
        PIXELS / 127.5 - 1,
        PIXELS.astype(np.float32),
    ],
)
def test_8_bit_levels_become_the_same_bytes(images):
    np.testing.assert_array_equal(values.read_array(images).items, PIXELS.transpose(0, 2, 3, 1))


def test_coarser_levels_remain_images():
    assert values.read_array(PIXELS // 16 / 16).items.dtype == np.uint8


def test_only_files_with_finer_levels_get_a_new_hash(tmp_path):
    for images, is_new in ((FINE, True), (PIXELS / 255, False)):
        path = str(tmp_path / f"{is_new}.npz")
        np.savez(path, x=images, y=LABELS)
        assert is_corrected(path) == is_new == (convert(path).items.dtype == np.float32)


@pytest.mark.parametrize("test_images", [PIXELS, PIXELS / 255, PIXELS.astype(np.float32)])
def test_8_bit_test_images_join_finer_training_images(test_images):
    data = config(FINE, "mlp", test_images).data.load()
    expected = np.concatenate([FINE[:20], PIXELS[20:] / 255])
    np.testing.assert_allclose(data.train.images[0], expected, atol=1e-6)


@pytest.mark.parametrize("channels", [1, 3])
def test_a_model_gets_the_floats_in_training_and_prediction(channels, tmp_path):
    images, pixels, module = FINE[:, :channels], PIXELS[:, :channels], linear(channels)
    run = fs.run(config(images.transpose(0, 2, 3, 1), module))
    assert run.rounds["loss"].iloc[-1] == pytest.approx(loss_of(module, images), rel=1e-5)

    path = tmp_path / "model.safetensors"
    fs.save_model(run, path)
    model = fs.load_model(path, backbone=module)
    pictures = [Image.fromarray(image.transpose(1, 2, 0).squeeze()) for image in pixels]
    forms = [(images, images), (images.transpose(0, 2, 3, 1), images)]
    forms += [(pixels, pixels / 255), (pictures, pixels / 255)]
    for given, meant in forms:
        torch.testing.assert_close(model(given), module(torch.tensor(meant).float()).detach())

    continued = fs.run(config(pixels, module, **{"warm_start.path": str(path)}))
    assert continued.rounds["loss"].iloc[-1] == pytest.approx(loss_of(module, pixels / 255), 1e-5)


def test_a_warm_start_from_8_bit_images_keeps_its_range(tmp_path):
    module = linear()
    path = tmp_path / "model.safetensors"
    fs.save_model(fs.run(config(PIXELS, module)), path)
    continued = fs.run(config(FINE, module, **{"warm_start.path": str(path)}))
    expected = loss_of(module, np.rint(255 * FINE) / 127.5 - 1)
    assert continued.rounds["loss"].iloc[-1] == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    ("scale", "expected"), [("keep", FINE), ("center", 2 * (FINE - FINE[:20].mean(0)))]
)
def test_the_scales_of_images_apply_without_rounding(scale, expected):
    module = linear()
    run = fs.run(config(FINE, module, **{"data.scale": scale}))
    assert run.rounds["loss"].iloc[-1] == pytest.approx(loss_of(module, expected), rel=1e-5)


@pytest.mark.parametrize("keys", [{"data.folds": 2}, {"task.name": "regression"}])
def test_folds_and_regression_do_not_standardize_images(keys):
    run = fs.preset("fedavg", data=(FINE, LABELS), backbone="mlp", **KEYS | keys)
    assert run.data.scale == "none"


def test_a_model_for_8_bit_images_gets_them_in_their_own_range():
    dark = FINE / 2
    images = load_problem(config(dark, "cnn")).dataset.train.images[0]
    np.testing.assert_array_equal(images, np.rint(255 * dark).transpose(0, 2, 3, 1))


def test_public_images_take_the_format_of_the_floats():
    from fedscale.data.public import as_public_split

    public = config(PIXELS, "mlp").data.load()
    split = as_public_split(public, config(FINE, "mlp").data.load(), grey=False)
    np.testing.assert_allclose(split.images[0], PIXELS / 255, atol=1e-6)
