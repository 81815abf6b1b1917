"""Custom images go through a bundled toy model only if the user has named it."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config.bundled_model import check_bundled_model
from fedscale.sweep.estimates import duration
from fedscale.sweep.options import run_command


@pytest.fixture
def images(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    pixels = np.random.default_rng(0).integers(0, 256, (40, 32, 32, 3), dtype="uint8")
    np.savez("own.npz", x=pixels, y=np.arange(40) % 2)
    return {"data.name": "own.npz", "data.partition": "iid", "data.clients": 2}


@pytest.mark.parametrize(
    ("method", "settings"),
    [
        ("fedopal", {"backbone.name": "skills"}),
        ("fedopal", {"backbone.name": "nano"}),
        ("fedopal", {"backbone.weights": "random"}),
        ("fedopal", {"data.name": "fashion"}),
        ("fedavg", {}),
    ],
)
def test_named_models_and_built_in_data_are_accepted(images, method, settings):
    check_bundled_model(fs.preset(method, **images | settings).replace({"seed": 1}))


def test_a_dry_run_refuses_the_default_toy(images, monkeypatch, capsys):
    monkeypatch.setattr(duration, "BUDGET", 60)
    settings = [f"{key}={value}" for key, value in images.items()]
    assert run_command(cli, ["run", "fedopal", *settings, "--dry-run"]) == 2
    assert "toy transformer" in " ".join("".join(capsys.readouterr()).split())


def test_the_default_toy_is_refused_and_keeps_its_run_id_once_named(images):
    default = fs.preset("fedopal", **images)
    with pytest.raises(fs.ConfigError, match=r"--scale pretrained.* set backbone.name=skills"):
        fs.run(default.replace({"seed": 1}))
    assert fs.preset("fedopal", **images | {"backbone.name": "skills"}).run_id == default.run_id


@pytest.mark.slow
@pytest.mark.parametrize("command", ["run", "sweep --seeds 0-1"])
def test_every_command_needs_the_name_of_the_toy(images, command, without_ray, capsys):
    name, *options = command.split()
    settings = [f"{key}={value}" for key, value in images.items()]
    arguments = [name, "fedopal", *settings, "local.epochs=1", *options]
    assert run_command(cli, arguments) == 2
    assert "toy transformer" in " ".join("".join(capsys.readouterr()).split())
    assert not run_command(cli, [*arguments, "backbone.name=skills"])
