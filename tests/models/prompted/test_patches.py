"""Prompts that begin as patches of pictures."""

import numpy as np
import pytest
import torch

from fedscale.config import ConfigError, preset
from fedscale.models.prompted import patches
from fedscale.models.prompted.dispatch import with_prompts
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.general import SlowPrompted
from tests.models.prompted.test_dispatch import OTHERS, SPEC, made
from tests.support.tiny_run import config, orchestrator


@pytest.mark.parametrize("way", [FastPrompted, SlowPrompted])
@pytest.mark.parametrize("more", [{}, {"reg_tokens": 2}, {"pre_norm": True}])
def test_they_enter_the_blocks_as_patches_do(way, more):
    module = made(**more)
    model = way(module, SPEC, precision="float32", device="cpu")
    found = patches.drawn(model, 200, np.random.default_rng(0))
    pictures = np.random.default_rng(0).integers(256, size=(200, 2, 2, 3), dtype=np.uint8)
    there = model.tokens(pictures)[:, -16:]  # 4 × 4 patches
    distance, where = (module.norm_pre(found)[:, None] - there).norm(dim=2).min(1)
    assert float(distance.max()) < 1e-3
    assert sorted(where[:16].tolist()) == [*range(16)]


@pytest.mark.parametrize("kind", OTHERS)
def test_no_two_are_alike_where_patches_have_no_positions(kind):
    model = with_prompts(OTHERS[kind]().eval(), SPEC, "float32", "cpu")
    found = patches.drawn(model, 20, np.random.default_rng(0))
    assert float(torch.pdist(found).min()) > 1e-4


@pytest.mark.parametrize("init", ["shared", "per_client"])
def test_clients_begin_with_them(init):
    keys = {"prompts.start": "patches", "prompts.init": init}
    found = orchestrator(config(**keys)).payload()["prompts"]
    assert len(np.unique(found, axis=0)) == (1 if init == "shared" else 8)
    noise = orchestrator(config()).payload()["prompts"]
    assert found.shape == noise.shape
    assert not np.allclose(found[0], noise[0], atol=0.01)


def test_runs_of_before_keep_their_names():
    assert config(**{"prompts.start": "noise"}).run_id == config().run_id
    assert config(**{"prompts.start": "patches"}).run_id != config().run_id


def test_published_networks_get_them_unasked():
    networks = {"backbone.name": "timm:vit_tiny_patch16_224", "backbone.weights": "random"}
    found = preset("dfrost", **networks)
    assert found.prompts.start == "patches"
    assert preset("dfrost", **networks, **{"prompts.start": "noise"}).prompts.start == "noise"
    assert found.replace({"backbone.name": "skills"}).prompts.start == "noise"
    assert preset("promptfl", **networks).prompts.start == "noise"


def test_texts_have_no_patches():
    with pytest.raises(ConfigError, match=r"prompts\.start=patches: .*allowed: noise"):
        config("promptfl", **{"prompts.start": "patches"})
