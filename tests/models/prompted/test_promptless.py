"""The feature cache of runs that train no prompts."""

from unittest.mock import Mock

import numpy as np
import torch

from fedscale.models.prompted.promptless import Promptless


def test_features_are_shared_only_between_backbones_with_the_same_key():
    def feature(value, key):
        model = Mock(device="cpu", features=lambda _: torch.full((1, 1), value))
        return Promptless(model, key).tokens(np.zeros((1, 2, 2, 3), np.uint8)).item()

    keys = ["a", "a", "", "", "a", "b"]
    assert [feature(value, key) for value, key in enumerate(keys)] == [0, 0, 2, 3, 0, 5]
