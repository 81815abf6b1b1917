"""The feature cache of runs that train no prompts."""

import threading
from unittest.mock import Mock

import numpy as np
import torch

from fedscale.models import passes
from fedscale.models.prompted.learner import PromptLearner
from fedscale.models.prompted.promptless import Promptless


def backbone(features):
    """Return a model of ViT-B/16's size, whose tokens repeat an image's first value."""

    def tokens(images):
        return torch.from_numpy(images[:, :1, :1, 0]).expand(-1, 197, 768)

    return Mock(device=torch.device("cpu"), width=768, tokens=tokens, features=features)


def test_a_large_backbone_takes_few_images_per_pass():
    features = Mock(side_effect=lambda tokens: tokens[:, 0, :1])
    images = np.arange(200, dtype=np.uint8).reshape(-1, 1, 1, 1)
    assert Promptless(backbone(features)).tokens(images).flatten().tolist() == [*range(200)]
    assert max(len(call.args[0]) for call in features.call_args_list) == 13


def test_passes_use_the_workers_threads(monkeypatch):
    monkeypatch.setattr(passes, "thread_count", 2)
    both_passes = threading.Barrier(2, timeout=30)

    def features(tokens):
        both_passes.wait()
        return tokens[:, 0, :1]

    images = np.arange(26, dtype=np.uint8).reshape(-1, 1, 1, 1)
    assert Promptless(backbone(features)).tokens(images).flatten().tolist() == [*range(26)]


def test_a_batch_of_texts_takes_one_pass():
    model = backbone(Mock(side_effect=lambda tokens: tokens[:, :1]))
    model.tokens = torch.from_numpy
    Promptless(model).tokens(np.arange(64 * 512).reshape(64, 512))
    assert model.features.call_count == 1


def test_features_are_shared_only_between_backbones_with_the_same_key():
    def feature(value, key):
        model = backbone(lambda _: torch.full((1, 1), value))
        return Promptless(model, key).tokens(np.zeros((1, 2, 2, 3), np.uint8)).item()

    keys = ["a", "a", "", "", "a", "b"]
    assert [feature(value, key) for value, key in enumerate(keys)] == [0, 0, 2, 3, 0, 5]


def test_evaluation_passes_have_equally_many_tokens_up_to_the_width_of_vit_b():
    def images_per_pass(width):
        learner = PromptLearner(Mock(device=torch.device("cpu"), width=width))
        return learner.scored_at_once({"prompts": torch.empty(1, 10, 1)}, torch.empty(1, 197, 1))

    assert [*map(images_per_pass, (192, 768, 1024))] == [13, 13, 9]
