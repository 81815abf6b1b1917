"""A module is reused only if overwriting its tensors equals making a new copy."""

import pytest
from torch import nn
from torch.nn.utils.parametrizations import weight_norm

from fedscale.algorithms.runtime.copying import copies_directly


class Doubling(nn.Linear):
    def _load_from_state_dict(self, state, prefix, *arguments):
        super()._load_from_state_dict({k: 2 * v for k, v in state.items()}, prefix, *arguments)


class AlwaysTraining(nn.Dropout):
    def train(self, mode=True):
        return super().train()


def tied():
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4, bias=False))
    model[2].weight = model[0].weight
    return model


def with_a_view_of_a_buffer():
    layer = nn.BatchNorm1d(4)
    layer.views = {"first": layer.running_mean[:1]}
    return layer


def with_a_marked_buffer():
    layer = nn.BatchNorm1d(4)
    layer.running_mean.is_shared = True
    return layer


def with_a_hook_on_loading():
    layer = nn.Linear(4, 4)
    layer.register_load_state_dict_post_hook(lambda *_: None)
    return layer


UNUSUAL_LAYERS = {
    "view": with_a_view_of_a_buffer,
    "marked buffer": with_a_marked_buffer,
    "hook": with_a_hook_on_loading,
    "own loading": lambda: Doubling(4, 4),
    "own mode": AlwaysTraining,
    "own copying": lambda: nn.LSTM(4, 4),
    "parametrization": lambda: weight_norm(nn.Linear(4, 4)),
}


def test_tied_weights_and_batch_norm_are_overwritten_in_place():
    module = tied()
    assert copies_directly(module, module.state_dict())


@pytest.mark.parametrize("layer", UNUSUAL_LAYERS)
def test_one_unusual_layer_makes_a_module_need_a_new_copy(layer):
    module = tied().append(UNUSUAL_LAYERS[layer]())
    assert not copies_directly(module, module.state_dict())
