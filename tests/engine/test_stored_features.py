"""Features on disk give the results of computed ones, and each is computed once."""

import numpy as np
import pytest
import safetensors.torch
import torch

import fedscale as fs
from fedscale.data.builtin.sources import cache_directory
from fedscale.engine import context, stored_features
from fedscale.local.ondemand import preprocess_rows

SMALL = {"data.name": "fashion", "data.train_size": 50, "data.test_size": 10, "data.clients": 2}
SMALL |= {"data.partition": "iid", "head.lam": 1.0, "precision": "float32"}
BLOCKS = 7 + 2


@pytest.fixture
def computed_blocks(cache, small_transformers, monkeypatch, capsys):
    """Return a function that runs a method, checks its features, and counts the new blocks."""
    monkeypatch.setenv("FEDSCALE_STORE_FEATURES", "1")
    monkeypatch.setattr(stored_features, "BLOCK_SIZE", 8)

    def checked(run, learner, split, rows):
        features = stored_features.load_features(run, learner, split, rows)
        if features is not None:
            expected = preprocess_rows(split, rows, learner.inputs)
            torch.testing.assert_close(features, expected, atol=1e-4, rtol=1e-4)
        return features

    def count(method="afl", **settings):
        result = fs.run(fs.preset(method, "offline", SMALL | settings))
        assert result.summary["status"] == "completed"
        return capsys.readouterr().err.count("stored the features")

    monkeypatch.setattr(context, "load_features", checked)
    return count


def test_only_missing_truncated_and_outdated_blocks_are_computed_again(computed_blocks):
    assert computed_blocks() == BLOCKS
    assert computed_blocks("fedcgs", seed=1) == 0
    missing, truncated, outdated, *_ = (cache_directory() / "features").glob("*.safetensors")
    missing.unlink()
    truncated.write_bytes(truncated.read_bytes()[:-9])
    features = safetensors.torch.load(outdated.read_bytes())["features"]
    safetensors.torch.save_file({"features": 1.01 * features}, outdated)
    assert computed_blocks() == 3


def test_one_changed_image_renews_its_block(computed_blocks):
    images = np.random.default_rng(0).integers(256, size=(60, 8, 8, 3), dtype=np.uint8)
    labels = np.arange(60) % 2
    for name, expected in (("first.npz", BLOCKS), ("second.npz", 1)):
        np.savez(name, x=images[:50], y=labels[:50], x_test=images[50:], y_test=labels[50:])
        assert computed_blocks(**{"data.name": name, "backbone.name": "skills"}) == expected
        images[3] = 0


def test_nothing_is_stored_with_prompts_or_by_default(computed_blocks, monkeypatch):
    assert computed_blocks("fedopal", **{"local.steps": 1}) == 0
    monkeypatch.delenv("FEDSCALE_STORE_FEATURES")
    assert computed_blocks() == 0


def test_blocks_may_arrive_in_any_order(computed_blocks, monkeypatch):
    """A block comes last if another worker is still computing it."""
    blocks = stored_features._FeatureStore.blocks
    monkeypatch.setattr(
        stored_features._FeatureStore, "blocks", lambda self, numbers: blocks(self, numbers[::-1])
    )
    assert computed_blocks() == BLOCKS
