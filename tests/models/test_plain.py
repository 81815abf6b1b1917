"""The comparison that detects changes to a model's constant tensors."""

import torch

from fedscale.models.client_module import same_values


def test_nan_equals_itself_and_no_number():
    with_nan = torch.tensor([1.0, torch.nan])
    assert same_values(with_nan, with_nan.clone())
    assert not same_values(with_nan, torch.tensor([1.0, 0.0]))
    assert not same_values(torch.tensor([1, 2]), torch.tensor([1, 3]))
