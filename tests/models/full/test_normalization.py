"""Normalization gives the same numbers for every memory layout, and keeps that layout."""

import pytest
import torch

from fedscale.models.full.preprocessing import InputTransform

SHAPE = 3, 9, 11
MEAN = 0.485, 0.456, 0.406
STD = 0.229, 0.224, 0.225


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
@pytest.mark.parametrize("has_mean_image", [False, True])
def test_normalization_is_a_division_and_a_subtraction(layout, has_mean_image):
    images = torch.randint(256, (7, *SHAPE), dtype=torch.uint8).contiguous(memory_format=layout)
    mean_image = 255 * torch.rand(SHAPE) if has_mean_image else None
    transform = InputTransform(SHAPE, has_images=True, mean=MEAN, std=STD, mean_image=mean_image)
    scale = 255 * torch.tensor(STD).view(3, 1, 1)
    center = mean_image if has_mean_image else 255 * torch.tensor(MEAN).view(3, 1, 1)

    normalized = transform.ready(images)

    assert torch.equal(normalized, images / scale - center / scale)
    assert normalized.stride() == images.stride()
