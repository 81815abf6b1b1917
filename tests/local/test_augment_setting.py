"""The setting `augment` applies a torchvision transform to the training images of any dataset."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torchvision import transforms
from torchvision.transforms import v2

import fedscale as fs
from tests.support.augmented import PIXELS, configure, distinct, splits, training_batches

pytestmark = pytest.mark.usefixtures("cache")
LABELS = np.arange(60) % 2
ARRAYS = (PIXELS[:40], LABELS[:40]), (PIXELS[40:], LABELS[40:])
FASHION = {"data.name": "fashion", "data.train_size": 40, "data.test_size": 20, "rounds": 1}
FASHION |= {"data.clients": 2, "backbone.name": "linear", "regime.participation": 1}
FILE = """
from torchvision import transforms
WEAK = transforms.RandomHorizontalFlip()
STRONG = transforms.Compose([transforms.RandomCrop(28, padding=2), transforms.RandAugment()])
"""


def flip(image, p=0.5):
    return transforms.functional.hflip(image) if np.random.rand() < p else image


def flip_tensor(image):
    return image.flip(2) if torch.rand(()) < 0.5 else image


@pytest.mark.parametrize(
    "transform",
    [
        transforms.RandomHorizontalFlip(),
        v2.RandomHorizontalFlip,
        transforms.Compose([transforms.RandomHorizontalFlip(), transforms.ToTensor()]),
        flip,
        flip_tensor,
    ],
)
def test_training_sees_the_transformed_images(transform, monkeypatch):
    inputs, _ = training_batches(configure(ARRAYS, augment=transform), monkeypatch)
    upright = distinct(PIXELS[:40].transpose(0, 3, 1, 2))
    mirrored = distinct(PIXELS[:40, :, ::-1].transpose(0, 3, 1, 2))
    assert distinct(inputs) <= upright | mirrored
    assert len(distinct(inputs)) > 50


@pytest.mark.parametrize("method", ["fedavg", "scaffold", "fedlc", "fedsam"])
def test_a_run_equals_one_on_transformed_training_data(method):
    (images, labels), test = ARRAYS
    mirrored = configure(((images[:, :, ::-1].copy(), labels), test), method)
    augmented = configure(ARRAYS, method, augment=flip, **{"augment.p": 1})
    expected, result = (fs.run(config) for config in (mirrored, augmented))
    for column in ("loss", "accuracy_mean"):
        assert result.rounds[column].tolist() == pytest.approx(
            expected.rounds[column].tolist(), abs=1e-6, nan_ok=True
        )
    assert not result.summary["ignored_conditions"]


def test_it_follows_a_datasets_own_transforms(monkeypatch):
    own, _ = training_batches(configure(splits()), monkeypatch)
    always = transforms.RandomVerticalFlip(1)
    both, _ = training_batches(configure(splits(), augment=always), monkeypatch)
    assert torch.equal(both, own.flip(2))


def test_masks_move_with_their_images(monkeypatch):
    masks = (PIXELS[..., 0] > 127).astype(np.int64)
    keys = {"task.name": "segmentation", "data.clients": 2, "data.partition": "iid", "rounds": 1}
    config = fs.preset("fedavg", data=(PIXELS, masks), backbone=torch.nn.Conv2d(3, 2, 1), **keys)
    inputs, targets = training_batches(
        config.replace({"augment": v2.RandomVerticalFlip()}), monkeypatch
    )
    assert torch.equal(targets, (inputs[:, 0] > 127).long())
    with pytest.raises(fs.ConfigError, match="an image and a mask"):
        fs.run(config.replace({"augment": transforms.RandomVerticalFlip()}))


def test_the_transform_and_its_options_enter_the_run_id():
    def run_id(**keys):
        return fs.preset("fedavg", **FASHION | keys).run_id

    by_class = {"augment.name": "torchvision.transforms:RandAugment"}
    ids = [
        run_id(),
        run_id(augment=transforms.RandAugment(magnitude=5)),
        run_id(augment=transforms.RandAugment(magnitude=6)),
        run_id(**by_class),
        run_id(**by_class, **{"augment.magnitude": 5}),
    ]
    assert len({*ids}) == len(ids)
    assert run_id(augment=transforms.RandAugment(magnitude=5)) == ids[1]
    assert run_id(**{"augment.name": "none"}) == ids[0]


@pytest.mark.parametrize(
    "grid",
    [
        {"augment.name": ["none", "aug.py:WEAK", "aug.py:STRONG"]},
        {"augment": [None, *(transforms.RandAugment(magnitude=m) for m in (3, 20))]},
        {"augment.name": ["torchvision.transforms:RandAugment"], "augment.magnitude": [3, 9, 20]},
    ],
)
def test_it_can_be_swept(grid, without_ray):
    Path("aug.py").write_text(FILE)
    sweep = fs.Sweep("fedavg", grid=grid, overrides=FASHION, seeds=1)
    sweep.run()
    assert sweep.runs["status"].tolist() == ["completed"] * 3
    assert len(sweep.runs.filter(regex=r"^augment\.(name|magnitude)").drop_duplicates()) == 3
    assert fs.load(f"results/{sweep.name}")["loss"].nunique() == 3


def test_a_saved_model_does_not_need_the_transform():
    Path("aug.py").write_text(FILE)
    run = fs.run(fs.preset("fedavg", **FASHION, **{"augment.name": "aug.py:STRONG"}))
    fs.save_model(run, "model.safetensors")
    Path("aug.py").unlink()
    assert fs.load_model("model.safetensors")(np.zeros((2, 28, 28), np.uint8)).shape == (2, 10)


@pytest.mark.parametrize(
    ("transform", "message"),
    [
        (transforms.RandomCrop(8), "data.image_size"),
        (transforms.RandomCrop, "needs the argument size"),
        (v2.Compose([transforms.ToTensor(), v2.Normalize([0.5], [0.5])]), "remove Normalize"),
        (lambda image: image.rotate(np.random.default_rng().random() * 90), "any seed"),
        (lambda image: None, "not an image"),
        (fs.Augment(), "there is no transform"),
    ],
)
def test_unsuitable_transforms_are_refused(transform, message):
    with pytest.raises(fs.ConfigError, match=message):
        fs.run(configure(ARRAYS, augment=transform))


def test_other_samples_than_images_are_refused():
    with pytest.raises(fs.ConfigError, match="only to images"):
        configure((np.random.rand(40, 5), LABELS[:40]), augment=flip)
