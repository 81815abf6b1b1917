"""Test whether a head that is fitted in closed form determines a model's prediction."""

from __future__ import annotations

import torch
from torch import Tensor

from fedscale.models.full.errors import UnsupportedModelError
from fedscale.models.full.network import Network
from fedscale.models.full.paths import tensor_at

_TIE_TOLERANCE = 1e-3
"""The spread of tied predictions that counts as rounding, relative to that of distinct ones."""


def check_closed_form(network: Network, x: Tensor) -> None:
    """Raise an UnsupportedModelError unless a closed-form head determines the prediction."""
    head = network._head_path
    if network._other_classifiers:
        layers = ", ".join([*network._other_classifiers, str(head)])
        cause = f"combines the layers {layers}"
    # Feature caching has already shown that the head alone gives the model's logits.
    elif network._caches_features or _follows_head(network, x):
        return
    else:
        cause = f"is not just the output of the layer {head}"
    raise UnsupportedModelError(
        f"the model's prediction {cause}, but a closed-form head fits one linear layer; choose "
        "another model, or train the head with the method fedavg and backbone.train=head"
    )


@torch.no_grad()
def _follows_head(network: Network, x: Tensor) -> bool:
    """Return whether the prediction ranks the classes as the linear head does.

    A temperature or a softmax after the head does no harm. The test chooses the head's bias so that
    it first gives all classes of one sample the same logit, and then increasing ones.
    """
    head_weight = tensor_at(network._head_module, "weight")
    network.set_mode(training=False, batch=len(x))
    buffers = {
        path: tensor_at(network.module, path).clone() for path in network._buffer_paths.values()
    }
    features = network.read(x)[0]
    # The sine gives arbitrary values without drawing random numbers.
    weight = torch.arange(head_weight.numel()).to(features).sin().view_as(head_weight)
    weight /= 1 + features.norm()

    def prediction_for(logits: Tensor) -> Tensor:
        params = {"head.weight": weight, "head.bias": logits - weight @ features}
        return network.call(params, buffers, x).logits[0]

    classes = len(weight)
    tied = prediction_for(features.new_ones(classes))
    increasing = prediction_for(torch.linspace(-1, 1, classes).to(features))
    is_tied = tied.max() - tied.min() <= _TIE_TOLERANCE * (increasing[-1] - increasing[0])
    return bool(is_tied and (increasing.diff() > 0).all())
