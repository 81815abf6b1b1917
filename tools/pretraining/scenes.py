"""Generates pretraining images ("scenes") of four objects, one of which must be classified.

Each object is a half-size greyscale shape from `formula.py`, and fills one quadrant. It is drawn in
one of eight hues and may be inverted or framed, which gives ten attributes. In each scene, a few
attributes are chosen as relevant. The target object has one of them, and the other three objects,
the distractors, have none. For example, if "red" and "framed" are relevant, the task is to classify
the only object that is red or framed.

`objects` renders a pool of objects once. `compose` draws a batch of scenes from that pool, and
`paint` turns them into images, on which `skills.py` trains. No dataset is read.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import avg_pool2d

from fedscale.core.seeds import stream
from tools.pretraining import formula
from tools.pretraining.formula import tensor

HUES = 8
"""Number of hues, which are the attributes 0 to 7."""
NEGATIVE = HUES
"""The attribute of an object whose brightness is inverted."""
FRAMED = HUES + 1
"""The attribute of an object with a bright border."""
ATTRIBUTES = HUES + 2
TILE = formula.SIDE // 2
"""Side of a quadrant, in pixels."""
MAX_RELEVANT = 4
"""The most attributes that may identify a scene's target object."""
CONTOURS = 60
"""Number of contour classes in scenes. More would be hard to distinguish at half size."""


@dataclass(frozen=True)
class Objects:
    """Small pre-rendered images of synthetic shapes, which are tiled into 2×2 training scenes.

    Attributes:
        grey: (N, 16, 16) uint8.
        labels: (N,) int64, classes of `formula.py`.
    """

    grey: Tensor
    labels: Tensor


@dataclass(frozen=True)
class Scenes:
    """A batch of B synthetic pretraining images, each with one object per quadrant (row-major).

    Attributes:
        images: (B, 3, 32, 32) float32 in [0, 1].
        grey: (B, 4, 16, 16) the objects before their attributes are applied.
        labels: (B, 4) the objects' classes.
        marks: (B, 4, 10) bool, whether each object has each of the ten attributes.
        relevant: (B, MAX_RELEVANT) attribute indices. In scene b, only the first `count[b]` of them
            are relevant.
        count: (B,) the number of relevant attributes, from 1 to MAX_RELEVANT.
        place: (B,) the target object's quadrant.
    """

    images: Tensor
    grey: Tensor
    labels: Tensor
    marks: Tensor
    relevant: np.ndarray
    count: np.ndarray
    place: Tensor


def objects(known: formula.Shapes, seed: int, count: int) -> Objects:
    """Render `count` small greyscale images of synthetic shapes for use in pretraining scenes.

    `known` has the geometry of all shapes that can be drawn. About half of the objects are closed
    contours, and the rest are symbols such as letters.

    About 80 % have a black background; the others are blended with a texture.
    """
    grey = []
    labels = []
    # Objects are rendered 1,000 at a time, and the first 200 of them get a texture.
    for start in range(0, count, 1000):
        # There are no clients here: `client` only separates this stream from that of the shapes.
        rng = stream(seed, "pretrain", start, client=1)
        # `formula.py` numbers the contour classes first and the symbol classes after them. Scenes
        # use only the first `CONTOURS` of its `formula.CONTOURS` contours, but all of its symbols.
        contour = rng.integers(0, CONTOURS, 1000)
        symbol = rng.integers(formula.CONTOURS, formula.CLASSES, 1000)
        label = np.where(rng.random(1000) < 0.5, symbol, contour)
        # With `easy=1`, every shape is grey on black, and with `plain=0`, no texture is replaced
        # by a uniform colour. The mean over the RGB channels gives (images, 32, 32).
        images = formula.render(known, label, rng, easy=1).mean(1)
        texture = formula.texture(200, rng, plain=0).mean(1)
        images[:200] = (images[:200] - texture).abs()
        grey.append((avg_pool2d(images, 2) * 255).round().byte())
        labels.append(torch.from_numpy(label))
    return Objects(torch.cat(grey)[:count], torch.cat(labels)[:count])


def compose(
    known: Objects, rng: np.random.Generator, count: int, most: int = MAX_RELEVANT
) -> Scenes:
    """Generate `count` synthetic images of four objects, one of which is to be classified.

    The objects are drawn from the pool `known`. Each scene has 1 to `most` relevant attributes.
    """
    scene_indices = np.arange(count)
    object_indices = torch.from_numpy(rng.integers(0, len(known.grey), (count, 4)))
    grey = known.grey[object_indices].float() / 255

    # Each row of `order` is a random permutation of the attributes, whose first `relevant_count`
    # entries are relevant. The order 7, 2, 9, … with a count of 2 makes 7 and 2 relevant.
    order = rng.random((count, ATTRIBUTES)).argsort(1)
    relevant_count = rng.integers(1, most + 1, count)
    ranks = order.argsort(1)  # each attribute's position in the order
    is_relevant = ranks < relevant_count[:, None]

    # All four objects start as distractors, which have only irrelevant attributes. Each gets the
    # hue with the highest random score in [0, 1). Subtracting 1 rules out the relevant hues.
    hue_scores = rng.random((count, 4, HUES)) - is_relevant[:, None, :HUES]
    hues = hue_scores.argmax(2)  # (count, 4)
    marks = np.eye(ATTRIBUTES, dtype=bool)[hues]  # one-hot, (count, 4, ATTRIBUTES)
    # Inversion and the frame each have a probability of 15 %, unless they are relevant.
    inverted_or_framed = rng.random((count, 4, ATTRIBUTES - HUES)) < 0.15
    marks[..., HUES:] = inverted_or_framed & ~is_relevant[:, None, HUES:]

    # One object then becomes the target by getting one of the relevant attributes.
    target_quadrant = rng.integers(0, 4, count)
    target_attribute = order[scene_indices, rng.integers(0, relevant_count)]
    # An object has a single hue, so the target's hue is cleared if the new attribute is a hue too.
    keeps_hue = target_attribute >= HUES
    marks[scene_indices, target_quadrant, :HUES] &= keeps_hue[:, None]
    marks[scene_indices, target_quadrant, target_attribute] = True
    return Scenes(
        images=paint(grey, marks, rng),
        grey=grey,
        labels=known.labels[object_indices],
        marks=torch.from_numpy(marks),
        relevant=order[:, :MAX_RELEVANT],
        count=relevant_count,
        place=torch.from_numpy(target_quadrant),
    )


def paint(grey: Tensor, marks: np.ndarray, rng: np.random.Generator) -> Tensor:
    """Apply visual attributes to greyscale objects and tile them 2×2 into 32×32 RGB images.

    `grey` is (batch, 4, 16, 16). `marks` is (batch, 4, 10), and says whether each object has each
    attribute.
    """
    count = len(grey)
    # Each object's hue index is jittered, and then converted to RGB with three clipped cosines that
    # are 120 degrees apart. `tensor` converts a NumPy array to a float32 tensor.
    hue = marks[..., :HUES].argmax(2) + rng.uniform(-0.25, 0.25, (count, 4))
    angle = 2 * np.pi * (hue[..., None] / HUES - np.arange(3) / 3)
    saturated = tensor(np.clip(0.5 + np.cos(angle), 0, 1))  # (batch, 4, 3)
    # The colour is mixed with a little white, and then darkened a little.
    whiteness = tensor(rng.uniform(0, 0.25, (count, 4, 1)))
    brightness = tensor(rng.uniform(0.7, 1, (count, 4, 1)))
    colour = (saturated + (1 - saturated) * whiteness) * brightness

    # The intensities (batch, 4, 1, 16, 16) times the colours (batch, 4, 3, 1, 1) give the tiles.
    is_inverted = torch.from_numpy(marks[..., NEGATIVE, None, None])
    tiles = torch.where(is_inverted, 1 - grey, grey)[:, :, None] * colour[..., None, None]

    # A frame replaces the outermost pixels of a tile with a light grey.
    is_border = torch.ones(TILE, TILE, dtype=torch.bool)
    is_border[1:-1, 1:-1] = False
    is_frame_pixel = torch.from_numpy(marks[..., FRAMED, None, None, None]) & is_border
    frame_grey = tensor(rng.uniform(0.7, 1, (count, 4, 1, 1, 1)))
    tiles = torch.where(is_frame_pixel, frame_grey, tiles)

    # The four quadrants form 2 rows and 2 columns.
    # Reorder (batch, row, column, channel, y, x) to (batch, channel, row, y, column, x).
    images = tiles.view(count, 2, 2, 3, TILE, TILE).permute(0, 3, 1, 4, 2, 5)
    images = images.reshape(count, 3, formula.SIDE, formula.SIDE)
    noise = rng.standard_normal(images.shape, dtype=np.float32) * np.float32(0.04)
    return (images + torch.from_numpy(noise)).clamp(0, 1)
