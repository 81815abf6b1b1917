import numpy as np
import pytest
import torch

import fedscale as fs


def test_each_picture_is_a_shift_of_itself_and_half_are_mirrored():
    torch.manual_seed(0)
    images = torch.rand(200, 2, 6, 5) * 2 - 1
    found = fs.crops_and_flips(images, 2)
    shifts, turns = set(), []
    for image, given in zip(found.numpy(), images.numpy(), strict=True):
        wide = np.pad(given, ((0, 0), (2, 2), (2, 2)), mode="reflect")
        same = [
            (top, left, turn)
            for top in range(5)
            for left in range(5)
            for turn in (1, -1)
            if np.array_equal(image, wide[:, top : top + 6, left : left + 5][..., ::turn])
        ]
        assert same
        shifts.add(same[0][:2])
        if len(same) == 1:  # some reflections look the same from both sides
            turns.append(same[0][2])
    assert len(shifts) == 25
    assert len(turns) > 100
    assert abs(np.mean(turns)) < 0.3


def test_without_flips_nothing_is_mirrored():
    images = torch.rand(50, 1, 4, 4)
    assert torch.equal(fs.crops_and_flips(images, 0, flip=False), images)


def test_a_shift_beyond_the_picture_is_refused():
    with pytest.raises(ValueError, match="pad=5: must be 0 to 4"):
        fs.crops_and_flips(torch.rand(1, 1, 5, 6), 5)
