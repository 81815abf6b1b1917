import numpy as np
import pytest
import torch

import fedscale as fs


def test_images_are_shifted_and_half_are_flipped():
    torch.manual_seed(0)
    images = torch.rand(200, 2, 6, 5) * 2 - 1
    augmented = fs.crops_and_flips(images, 2)
    shifts, directions = set(), []
    for image, original in zip(augmented.numpy(), images.numpy(), strict=True):
        padded = np.pad(original, ((0, 0), (2, 2), (2, 2)), mode="reflect")
        matches = [
            (top, left, direction)
            for top in range(5)
            for left in range(5)
            for direction in (1, -1)
            if np.array_equal(image, padded[:, top : top + 6, left : left + 5][..., ::direction])
        ]
        assert matches
        shifts.add(matches[0][:2])
        if len(matches) == 1:  # some reflections look the same from both sides
            directions.append(matches[0][2])
    assert len(shifts) == 25
    assert len(directions) > 100
    assert abs(np.mean(directions)) < 0.3


def test_flipping_can_be_disabled():
    images = torch.rand(50, 1, 4, 4)
    assert torch.equal(fs.crops_and_flips(images, 0, flip=False), images)


def test_padding_must_be_smaller_than_the_image():
    with pytest.raises(ValueError, match="pad=5: the value must be 0 to 4"):
        fs.crops_and_flips(torch.rand(1, 1, 5, 6), 5)
