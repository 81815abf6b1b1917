"""Weights files load with any key prefix, and mismatched files are rejected."""

import re

import pytest
import timm
import torch
from safetensors.torch import save_file

import fedscale as fs
from fedscale.models.pretrained import weights
from fedscale.models.pretrained.registry import find
from fedscale.models.pretrained.weights import WeightsUnavailableError

MODELS = ("timm:test_resnet", "timm:test_vit", "timm:test_convnext")


def random_state(name, classes=7, **more):
    """Return the state of a random network with its classifier."""
    with torch.random.fork_rng():
        torch.manual_seed(3)
        return timm.create_model(name.partition(":")[2], num_classes=classes, **more).state_dict()


def save_and_load(name, state, folder):
    save_file({k: v.clone() for k, v in state.items()}, folder / "w.safetensors")
    return weights.load(find(name), folder / "w.safetensors")


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_key_prefixes_are_stripped(name, tmp_path):
    state = random_state(name)
    for prefix in ("", "module.", "model.", "backbone.", "_orig_mod.module.", "state_dict.model."):
        wrapped = {prefix + key: value for key, value in state.items()}
        if prefix:
            wrapped |= {"head.weight": torch.zeros(3, 8), "optimizer.step": torch.zeros(1)}
        arrays = save_and_load(name, wrapped, tmp_path)
        assert arrays and all((arrays[key] == state[key].numpy()).all() for key in arrays)
        assert arrays.keys() == weights.build_random(find(name)).state_dict().keys()


def renamed(state):
    return {f"x{number}": value for number, value in enumerate(state.values())}


def first(state):
    return next(iter(state))


CORRUPTIONS = {
    r"^the file lacks (\d+) of the \1 tensors \(.*, has \d+ unexpected \(x0, x1, …\)": renamed,
    r"^the file lacks 1 of the \d+ tensors \(": lambda s: {k: s[k] for k in s if k != first(s)},
    r"^the file has 1 unexpected \(extra\); use weights": lambda s: s | {"extra": torch.zeros(1)},
    r"^the file has 1 with the wrong shape \(\w.* is \(2, 2\) instead": lambda s: (
        s | {next(k for k in s if k.endswith("bias")): torch.zeros(2, 2)}
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("message", CORRUPTIONS)
@pytest.mark.parametrize("name", MODELS)
def test_mismatched_weights_are_rejected(name, message, tmp_path):
    with pytest.raises(WeightsUnavailableError) as error:
        save_and_load(name, CORRUPTIONS[message](random_state(name)), tmp_path)
    before, _, text = str(error.value).partition(f": the weights do not fit {name}: ")
    assert before == f"backbone.weights={tmp_path / 'w.safetensors'}"
    assert re.search(message, text) and len(text) < 300, text


def test_different_depth_width_or_patch_size_is_rejected(tmp_path):
    for arguments in ({"depth": 8}, {"patch_size": 8}, {"img_size": 96}, {"embed_dim": 32}):
        with pytest.raises(
            WeightsUnavailableError, match="the weights do not fit timm:test_vit: "
        ) as error:
            save_and_load("timm:test_vit", random_state("timm:test_vit", **arguments), tmp_path)
        assert "\n" not in str(error.value)


def test_a_saved_run_is_rejected_as_backbone_weights(tmp_path):
    keys = {"data.train_size": 40, "data.test_size": 10, "data.clients": 2, "rounds": 1}
    run = fs.run(fs.preset("fedavg", **keys), workers=0)
    fs.save_model(run, tmp_path / "mine.safetensors")
    with pytest.raises(WeightsUnavailableError, match=r"was written by --save-model .*; open it"):
        weights.load(find("timm:test_resnet"), tmp_path / "mine.safetensors")
