"""Sizes that cannot fit are refused before they are allocated, with the setting to lower."""

import resource

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.core import machine
from fedscale.engine.problems import check_data, load_problem
from tests.support.named_datasets import encode

IMAGES = np.random.default_rng(0).integers(0, 255, (20, 16, 16, 3), np.uint8), np.arange(20) % 2


def check(backbone, **settings):
    keys = {"data.clients": 2, "data.partition": "iid", **settings}
    run = fs.preset("fedavg", data=IMAGES, backbone=backbone, **keys)
    return check_data(run, load_problem(run))


@pytest.mark.parametrize("name", ["2nn", "fedavg_cnn", "resnet20"])
def test_a_model_that_cannot_fit_is_never_built(name, monkeypatch):
    monkeypatch.setattr(machine, "total_memory", lambda: 23 * 10**9)
    monkeypatch.setattr("fedscale.models.full.stacked.Stacked", None)
    with pytest.raises(fs.ConfigError, match=r"GB are available; lower backbone\.width or data"):
        check(name, **{"backbone.width": 60_000})


def test_a_failed_allocation_names_the_image_size():
    def make(num_classes):
        return torch.nn.Linear(2**30, 2**30)

    with pytest.raises(fs.ConfigError, match=r"memory ran out .* lower data\.image_size"):
        check(make)


def test_a_limit_on_address_space_refuses_images_before_decoding(cache, tmp_path, monkeypatch):
    for number, pixels in enumerate(IMAGES[0]):
        (tmp_path / "photos" / str(number % 2)).mkdir(parents=True, exist_ok=True)
        (tmp_path / f"photos/{number % 2}/{number}.png").write_bytes(encode(pixels))
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (10**8, 10**8))
    keys = {"data.name": str(tmp_path / "photos"), "data.image_size": 2048}
    with pytest.raises(fs.ConfigError, match=r"ulimit -v.* data\.image_size"):
        fs.preset("fedavg", **keys)


@pytest.mark.parametrize("name", ["mlp", "lenet"])
def test_a_weights_file_is_refused_by_a_model_that_cannot_load_it(name):
    with pytest.raises(fs.ConfigError, match=f"backbone.name={name} has no such setting"):
        fs.preset("fedavg", **{"backbone.name": name, "backbone.weights": "mine.safetensors"})
