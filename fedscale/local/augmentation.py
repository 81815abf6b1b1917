"""Random crops and flips of training images, as if applied before a model's preprocessing.

There are two ways to apply them. If preprocessing leaves every pixel in its place, the cached,
preprocessed inputs are cropped on the device. If it resizes or embeds the images, the dataset's raw
images are cropped on the host and then preprocessed again.

`Augmenter` chooses the way and draws the random shifts and flips. The functions before it apply
them: `crop_and_flip` to raw images, and `_crop_and_flip_tensor` to cached inputs and masks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.part import Clients
from fedscale.data.custom.images import float_images
from fedscale.models.learner import Learner
from fedscale.models.passes import to_device

_FLIP_PROBABILITY = 0.5


def crop_and_flip(images: np.ndarray, shifts: np.ndarray, flips: np.ndarray) -> np.ndarray:
    """Shift images with reflection padding, then mirror some of them horizontally.

    Args:
        images: (N, H, W, channels).
        shifts: (N, 2), the row and column of each crop's top left corner; may be negative.
        flips: (N,) bool, the images to mirror.
    """
    height, width = images.shape[1:3]
    rows, columns = _source_pixels(shifts, flips, height, width)
    samples = np.arange(len(images))
    # Pixel (i, j) of crop n is images[n, rows[n, i], columns[n, j]].
    return images[samples[:, None, None], rows[:, :, None], columns[:, None]]


def crop_images(images: np.ndarray, shifts: np.ndarray, flips: np.ndarray) -> np.ndarray:
    """Apply `crop_and_flip` to a dataset's byte or float images, in their own layout."""
    augment = partial(crop_and_flip, shifts=shifts, flips=flips)
    # `transform` applies `augment` to a channels-last view, and restores the layout.
    return augment(images) if images.dtype == np.uint8 else float_images.transform(images, augment)


def crop_masks(masks: Tensor, shifts: np.ndarray, flips: np.ndarray) -> Tensor:
    """Crop and flip segmentation masks (N, H, W) like their images."""
    return _crop_and_flip_tensor(masks, shifts, flips, height_axis=1)


def move_generators(clients: Clients, order: np.ndarray) -> list[np.random.Generator]:
    """Return each client's generator for this round, in the `order` of the mini-batches."""
    return [
        seeds.component_stream(
            clients.run.seed, "<augmentation>", clients.step.seed_round, clients.ids[index]
        )
        for index in order.tolist()
    ]


def draw_moves(
    local: Any, generators: Sequence[np.random.Generator], counts: Sequence[int]
) -> tuple[np.ndarray, np.ndarray]:
    """Draw the shifts and flips of the clients' mini-batches, whose sizes are `counts`."""
    # Clients that have finished are missing from the end of `counts`.
    generators_and_counts = zip(generators, counts, strict=False)
    # Each image gets three numbers in [0, 1). They decide its vertical shift, its horizontal shift
    # and whether it is flipped.
    draws = np.concatenate([rng.random((count, 3)) for rng, count in generators_and_counts])
    num_shifts = 2 * local.random_crop + 1  # from −random_crop to +random_crop pixels
    shifts = (draws[:, :2] * num_shifts).astype(np.int64) - local.random_crop
    flips = (draws[:, 2] < _FLIP_PROBABILITY) & local.random_flip
    return shifts, flips


def _crop_and_flip_tensor(
    images: Tensor, shifts: np.ndarray, flips: np.ndarray, height_axis: int
) -> Tensor:
    """Crop and flip a tensor of images on its own device, as `crop_and_flip` does for an array.

    `height_axis` is 2 for (N, channels, H, W), and 1 for (N, H, W) or (N, H, W, channels).
    """
    height, width = images.shape[height_axis : height_axis + 2]
    coordinates = _source_pixels(shifts, flips, height, width)
    rows, columns = (to_device(values, images.device) for values in coordinates)
    # With height and width on one axis, a single `gather` moves all pixels. For channels-first
    # images, `pixels` is (N, channels, H·W) and `index` is (N, 1, H·W), which all channels share.
    pixels = images.flatten(height_axis, height_axis + 1)
    index_shape = [len(images)] + [1] * (pixels.ndim - 1)
    index_shape[height_axis] = height * width
    # Pixel (row, column) is at row · W + column on the flattened axis.
    index = (rows[:, :, None] * width + columns[:, None]).view(index_shape)
    return pixels.gather(height_axis, index.expand_as(pixels)).view(images.shape)


def _source_pixels(
    shifts: np.ndarray, flips: np.ndarray, height: int, width: int
) -> tuple[np.ndarray, np.ndarray]:
    """Return the rows (N, H) and columns (N, W) of the original images that the crops show."""
    rows = _reflect(shifts[:, :1] + np.arange(height), height)
    columns = _reflect(shifts[:, 1:] + np.arange(width), width)
    return rows, np.where(flips[:, None], columns[:, ::-1], columns)


def _input_height_axis(clients: Clients) -> int | None:
    """Return the height's axis in the model's inputs, or None if they cannot be cropped."""
    model = clients.model
    # A differentially private run hides the training set from hooks; `_unrestricted` has it.
    arrays = clients._unrestricted.dataset.train.images  # one array per source dataset
    # `_keeps_pixels` is false if preprocessing resizes the images or replaces them by features.
    if not isinstance(model, Learner) or not all(model._keeps_pixels(array) for array in arrays):
        return None
    first = arrays[0]
    # Byte images become channels-first, and float images keep their layout.
    if first.dtype == np.uint8 or float_images.channel_axis(first.dtype, first.shape[1:]) == 1:
        return 2  # (N, channels, H, W)
    return 1  # (N, H, W, …)


def _reflect(coordinates: np.ndarray, size: int) -> np.ndarray:
    """Mirror coordinates at the image's borders: −1 becomes 1, and `size` becomes `size` − 2."""
    # Repeated reflection is a triangle wave that peaks at the last pixel. With size 4, the period
    # is 6, and the coordinates 0, 1, 2, 3, 4, 5 become 0, 1, 2, 3, 2, 1.
    last = size - 1
    period = max(1, 2 * last)
    return last - np.abs(coordinates % period - last)


class Augmenter:
    """Loads mini-batches of randomly cropped and flipped images, seeded per client and round."""

    _last_moves: tuple[np.ndarray, np.ndarray]
    """The shifts and flips of the last batch, which `targets` repeats on segmentation masks."""

    def __init__(
        self,
        clients: Clients,
        positions: Sequence[np.ndarray],
        samples: Sequence[np.ndarray],
        order: np.ndarray,
        load_inputs: Callable[[np.ndarray], Tensor] | None = None,
    ) -> None:
        """Set up the clients' image augmentation for one round of training.

        Args:
            clients: the data and settings of a group of clients that train together.
            positions: for each client, the indices of its images in `clients.data.inputs`.
            samples: for each client, the indices of the same images in the whole training set.
            order: the order in which the clients' mini-batches are concatenated in each step.
            load_inputs: returns the model inputs at some positions, without augmentation.
        """
        self.clients = clients
        self.load_inputs = load_inputs
        self.height_axis = _input_height_axis(clients)
        # Cropping the cached inputs needs both a way to load them and a known layout.
        crops_raw_images = load_inputs is None or self.height_axis is None
        if crops_raw_images:
            # A batch is given as positions in the cached inputs, but raw images are read by their
            # index in the training set. The lookup table `self.samples[position]` gives that index.
            all_positions = np.concatenate([*positions])
            self.samples = np.empty(all_positions.max(initial=0) + 1, np.int64)
            self.samples[all_positions] = np.concatenate([*samples])
        self.generators = move_generators(clients, order)

    def __call__(self, positions: np.ndarray, counts: Sequence[int], first: int = 0) -> Tensor:
        """Return randomly cropped and flipped model inputs for the samples at `positions`.

        The mini-batches of the clients from `first` on are concatenated; `counts` has their sizes.
        """
        shifts, flips = draw_moves(self.clients.run.local, self.generators[first:], counts)
        self._last_moves = shifts, flips
        # If possible, the cached inputs are cropped on their device.
        if self.load_inputs is not None and self.height_axis is not None:
            cached = self.load_inputs(positions)
            return _crop_and_flip_tensor(cached, shifts, flips, self.height_axis)
        return self._from_raw_images(positions, shifts, flips)

    def _from_raw_images(
        self, positions: np.ndarray, shifts: np.ndarray, flips: np.ndarray
    ) -> Tensor:
        """Crop and flip the dataset's images on the host, and then preprocess them."""
        inputs: Tensor | None = None
        training_set = self.clients._unrestricted.dataset.train
        # Each group comes from one source dataset, because these may differ in image size.
        for batch_indices, images in training_set.groups(self.samples[positions]):
            augmented = crop_images(images, shifts[batch_indices], flips[batch_indices])
            preprocessed = self.clients.model.inputs(augmented)
            if len(preprocessed) == len(positions):  # The group is the whole batch.
                return preprocessed.contiguous()
            if inputs is None:
                inputs = preprocessed.new_empty((len(positions), *preprocessed.shape[1:]))
            inputs[batch_indices.tolist()] = preprocessed
        assert inputs is not None
        return inputs

    def targets(self, labels: Tensor) -> Tensor:
        """Crop and flip masks like the last batch of images; return other labels unchanged."""
        are_masks = labels.ndim >= 3  # (N, H, W)
        if not are_masks:
            return labels
        shifts, flips = self._last_moves
        return crop_masks(labels, shifts, flips)
