"""Who holds which labels, before anything is trained: sizes in words, and the picture of papers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data import partitioning
from fedscale.data.base import Data, Natural
from fedscale.data.catalogue import Dataset
from fedscale.data.custom.texts import Texts

if TYPE_CHECKING:
    from matplotlib.figure import Figure

BUBBLES = 60
"""Clients that have room for bubbles; more are drawn as a map of shades."""
LISTED = 30
"""Clients whose sizes are printed one by one."""
NAMES = 12
"""Classes whose names are printed."""
WIDEST = 0.2
"""Inches of the largest bubble at most."""
LABELS = {
    "classes": "classes",
    "numbers": "ranges of the labels, which are numbers",
    "several": "labels, any number for each sample, which counts to its rarest",
}
"""What is shared out, by what the labels are."""
_LEAST = ("allow_empty", "min_size")


@dataclass(frozen=True)
class Shares:
    """Training samples by client and class, (M, K), with what is said of them."""

    data: Data
    dataset: Dataset
    counts: np.ndarray
    classes: tuple[str, ...]

    @staticmethod
    def of(data: Data, seed: int) -> Shares:
        """Load a dataset and share it out as a run with this seed does.

        Raises:
            ValueError: it cannot be shared out so.
            DataUnavailable: it cannot be had on this machine.
        """
        data.check_images()
        dataset = data.load()
        parts = data.of(dataset.train, seed)
        counts = partitioning.counts(dataset.train.labels, parts, dataset.num_classes)
        return Shares(data, dataset, counts, dataset.class_names)

    @property
    def how(self) -> str:
        """How they are shared out: the partition with its own settings."""
        own = [n for n in type(self.data).model_fields if n not in {*Data.model_fields, *_LEAST}]
        settings = [f"{name}={getattr(self.data, name)}" for name in own]
        return ", ".join([self.data.display_name, *settings])

    def lines(self) -> list[str]:
        """Return the sizes in words."""
        train, test = self.dataset.train, self.dataset.test
        shapes = dict.fromkeys(images.shape[1:] for images in train.images)
        if train.pictures:
            what = f"pictures of {', '.join(f'{s[1]}x{s[0]}' for s in shapes)}"
        elif isinstance(train.images[0], Texts):
            what = "texts"
        else:
            what = f"samples of {train.images[0].dtype} {next(iter(shapes))}"
            what += ", standardised" * (train.scale is not None)
        more = f", … {self.classes[-1]}" if len(self.classes) > NAMES else ""
        sizes, kinds = self.counts.sum(1), (self.counts > 0).sum(1)
        columns = self.data.facts.about if self.data.facts else ""
        labels = LABELS[self.data.labels_are or "classes"]
        lines = [
            f"{self.dataset.name}: {len(train):,} {what} for training, {len(test):,} for testing",
            *filter(None, [columns]),
            f"{len(self.classes)} {labels}: {', '.join(self.classes[:NAMES])}{more}"
            if len(self.classes) > 1
            else "no labels",
            f"{len(sizes):,} clients ({self.how}): {sizes.min():,} to {sizes.max():,} samples "
            f"each, median {np.median(sizes):g}; {kinds.min()} to {kinds.max()} classes each",
        ]
        if isinstance(self.data, Natural) and self.data.facts:
            lines[-1] += f"; the data have {self.data.facts.clients:,} clients"
        if len(sizes) <= LISTED:
            lines.append(f"samples of each client: {', '.join(f'{size:,}' for size in sizes)}")
        return lines + remarks(self.data, self.dataset, sizes)

    def figure(self) -> Figure:
        """Draw samples by client (across) and class (up): bubbles, or shades for many clients."""
        from matplotlib.figure import Figure

        clients, classes = self.counts.shape
        width = min(12.0, max(4.5, 1.8 + 0.16 * clients))
        figure = Figure((width, min(9.0, max(2.6, 1.1 + 0.2 * classes))), layout="constrained")
        axes = figure.add_subplot()
        (_bubbles if clients <= BUBBLES else _shades)(figure, axes, self.counts)
        step = -(-classes // 40)
        longest = max(len(name) for name in self.classes)
        axes.set_yticks(range(0, classes, step), [name[:18] for name in self.classes[::step]])
        axes.set_ylabel("class" if longest <= 3 else "")
        axes.set_xlabel("client")
        axes.set_title(f"{self.dataset.name}: {self.how}", fontsize="medium")
        return figure


def remarks(data: Data, dataset: Dataset, samples: np.ndarray) -> list[str]:
    """Say what a user may not expect of the images that clients hold.

    Args:
        data: how they are shared out.
        dataset: what is shared out.
        samples: (M,) of each client.
    """
    remarks = []
    for key, split in (("train_size", dataset.train), ("test_size", dataset.test)):
        asked = getattr(data, key)
        sizes = np.bincount(split.domains, minlength=len(dataset.domains)).tolist()
        if asked and set(sizes) != {asked} and not data.validation:
            used = ", ".join(map(str, sizes))
            remarks.append(f"data.{key}={asked}: {used} images per domain are used")
    facts = data.facts
    if facts and facts.clients and not isinstance(data, Natural):
        remarks.append(
            f"{data.as_setting}: the {facts.clients:,} clients of the data are not used "
            "(natural has them)"
        )
    if (samples == 0).any() and not getattr(data, "allow_empty", False):
        remarks.append(f"{(samples == 0).sum()} of {len(samples)} clients have no images")
    return remarks


def _bubbles(figure: Any, axes: Any, counts: np.ndarray) -> None:
    from matplotlib.ticker import MaxNLocator

    clients, classes = counts.shape
    client, label = np.nonzero(counts)
    most = int(counts.max())
    # The largest bubble is as wide as a row or a column, whichever is narrower.
    room = (figure.get_figwidth() - 1.8) / clients, (figure.get_figheight() - 1) / classes
    full = (72 * min(*room, WIDEST)) ** 2
    drawn = axes.scatter(
        client, label, s=full * counts[client, label] / most, color="#0072b2", linewidths=0
    )
    axes.set_xlim(-0.7, clients - 0.3)
    axes.set_ylim(-0.7, classes - 0.3)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.grid(linewidth=0.3, color="#dddddd")
    axes.set_axisbelow(True)
    sizes = sorted({most, max(1, most // 4)}, reverse=True)
    handles = [
        axes.scatter([], [], s=full * size / most, color=drawn.get_facecolor()[0], linewidths=0)
        for size in sizes
    ]
    axes.legend(
        handles, [f"{size:,}" for size in sizes], title="samples", loc="upper left",
        bbox_to_anchor=(1, 1), frameon=False, fontsize="small", title_fontsize="small",
        labelspacing=0.8,
    )  # fmt: skip


def _shades(figure: Any, axes: Any, counts: np.ndarray) -> None:
    from matplotlib.colors import LogNorm

    shown = np.ma.masked_equal(counts.T, 0)
    scale = LogNorm(1, max(2, int(counts.max())))
    image = axes.imshow(
        shown, aspect="auto", origin="lower", interpolation="nearest", cmap="Blues", norm=scale
    )
    figure.colorbar(image, ax=axes, label="samples")
