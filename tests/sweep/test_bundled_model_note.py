"""Runs and sweeps say once that custom images go through a bundled toy model."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config.bundled_model import bundled_model_note
from fedscale.sweep.options import run_command


@pytest.fixture
def images(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    pixels = np.random.default_rng(0).integers(0, 256, (40, 32, 32, 3), dtype="uint8")
    np.savez("own.npz", x=pixels, y=np.arange(40) % 2)
    return {"data.name": "own.npz", "data.partition": "iid", "data.clients": 2}


@pytest.mark.parametrize(
    ("method", "settings", "has_note"),
    [
        ("fedopal", {}, True),
        ("fedopal", {"backbone.name": "nano"}, True),
        ("fedopal", {"backbone.weights": "random"}, False),
        ("fedopal", {"data.name": "fashion"}, False),
        ("fedavg", {}, False),
    ],
)
def test_only_a_bundled_model_on_custom_data_gets_a_note(images, method, settings, has_note):
    assert bool(bundled_model_note(fs.preset(method, **images | settings))) == has_note


def test_the_note_advises_the_scale_of_the_guide(images):
    assert "use --scale pretrained" in bundled_model_note(fs.preset("fedopal", **images))


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["run", "run --dry-run", "sweep --seeds 0-1", "sweep --seeds 0 --dry-run"]
)
def test_a_command_names_the_bundled_model_once(images, command, without_ray, capsys):
    name, *options = command.split()
    settings = [f"{key}={value}" for key, value in images.items()]
    assert not run_command(cli, [name, "fedopal", *settings, "local.epochs=1", *options])
    assert " ".join("".join(capsys.readouterr()).split()).count("toy transformer") == 1
