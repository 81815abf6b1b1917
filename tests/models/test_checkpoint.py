"""Files of weights: a network's own in any wrapping, and nothing else."""

import re

import pytest
import timm
import torch
from safetensors.torch import save_file

import fedscale as fs
from fedscale.models import weights
from fedscale.models.registry import find
from fedscale.models.weights import WeightsUnavailable

NETWORKS = ("timm:test_resnet", "timm:test_vit", "timm:test_convnext")


def whole(name, classes=7, **more):
    """Return the state of a random network with its classifier."""
    with torch.random.fork_rng():
        torch.manual_seed(3)
        return timm.create_model(name.partition(":")[2], num_classes=classes, **more).state_dict()


def loaded(name, state, folder):
    save_file({k: v.clone() for k, v in state.items()}, folder / "w.safetensors")
    return weights.load(find(name), folder / "w.safetensors")


@pytest.mark.parametrize("name", NETWORKS)
def test_a_prefix_changes_nothing(name, tmp_path):
    state = whole(name)
    for prefix in ("", "module.", "model.", "backbone.", "_orig_mod.module.", "state_dict.model."):
        wrapped = {prefix + key: value for key, value in state.items()}
        if prefix:
            wrapped |= {"head.weight": torch.zeros(3, 8), "optimizer.step": torch.zeros(1)}
        found = loaded(name, wrapped, tmp_path)
        assert found and all((found[key] == state[key].numpy()).all() for key in found)
        assert found.keys() == weights.drawn(find(name)).state_dict().keys()


def renamed(state):
    return {f"x{number}": value for number, value in enumerate(state.values())}


def first(state):
    return next(iter(state))


HARMS = {
    r"^the file lacks (\d+) of its \1 tensors \(.*, has \d+ foreign \(x0, x1, …\)": renamed,
    r"^the file lacks 1 of its \d+ tensors \(": lambda s: {k: s[k] for k in s if k != first(s)},
    r"^the file has 1 foreign \(extra\)$": lambda s: s | {"extra": torch.zeros(1)},
    r"^the file has 1 of another shape \(\w.* is \(2, 2\) in place": lambda s: (
        s | {next(k for k in s if k.endswith("bias")): torch.zeros(2, 2)}
    ),
}


@pytest.mark.parametrize("told", HARMS)
@pytest.mark.parametrize("name", NETWORKS)
def test_another_networks_weights_are_refused(name, told, tmp_path):
    with pytest.raises(WeightsUnavailable) as error:
        loaded(name, HARMS[told](whole(name)), tmp_path)
    before, _, text = str(error.value).partition(f": not those of {name}: ")
    assert before == f"backbone.weights={tmp_path / 'w.safetensors'}"
    assert re.search(told, text) and len(text) < 300, text


def test_a_deeper_network_and_other_patches_are_refused(tmp_path):
    for harm in ({"depth": 8}, {"patch_size": 8}, {"img_size": 96}, {"embed_dim": 32}):
        with pytest.raises(WeightsUnavailable, match="not those of timm:test_vit: ") as error:
            loaded("timm:test_vit", whole("timm:test_vit", **harm), tmp_path)
        assert "\n" not in str(error.value)


def test_a_saved_run_is_no_file_of_weights(tmp_path):
    keys = {"data.train_size": 40, "data.test_size": 10, "data.clients": 2, "rounds": 1}
    run = fs.run(fs.preset("fedavg", **keys), workers=0)
    fs.save_model(run, tmp_path / "mine.safetensors")
    with pytest.raises(WeightsUnavailable, match="a file of --save-model, which"):
        weights.load(find("timm:test_resnet"), tmp_path / "mine.safetensors")
