"""Summarize and plot how classes are distributed over clients, for `fedscale data show`.

`Data` holds the `data.*` settings, with one subclass per partitioning scheme. `Natural` is the
scheme that keeps the clients which the dataset itself identifies. A `Partition` has each client's
sample indices, and a `ClientPartition` also has those that are held out, those of unseen clients,
which never train, and each client's group. Groups differ by a distribution shift, such as a
rotation. A split's `images` has one array of samples, of any type, per source dataset.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data import _shadowing, partitioning
from fedscale.data._client_splits import (
    ClientPartition,
    client_names,
    partition_clients,
    shift_training_set,
)
from fedscale.data._sizes import size_warnings
from fedscale.data.base import Data, Natural
from fedscale.data.catalogue import Dataset
from fedscale.data.custom import _named, loading
from fedscale.data.custom.conversations import example_columns
from fedscale.data.custom.table import join_first
from fedscale.data.custom.texts import Texts

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_BUBBLE_CLIENTS = 60
"""Largest number of clients drawn as a bubble chart; more are drawn as a heat map."""
MAX_COLUMNS = 1000
"""Largest number of clients in the heat map; of more clients, an evenly spaced sample is drawn."""
MAX_LISTED_CLIENTS = 30
"""Largest number of clients whose sizes are listed individually."""
MAX_LISTED_CLASSES = 12
"""Number of class names that are printed."""
MAX_BUBBLE_INCHES = 0.2
"""Maximum bubble diameter in inches."""
LABELS = {
    "classes": "classes",
    "numbers": "bins of the regression target",
    "several": "labels (multi-label; a sample is counted under its rarest label)",
    "masks": "classes in masks (an image is counted under its most over-represented class)",
}
"""Description of the groups used for partitioning, by label type."""
_HIDDEN_SETTINGS = ("allow_empty", "min_size")


@dataclass(frozen=True)
class PartitionSummary:
    """The number of training samples per client and class, for `fedscale data show`."""

    data: Data
    dataset: Dataset
    counts: np.ndarray
    classes: tuple[str, ...]
    parts: partitioning.Partition | None = None

    @staticmethod
    def of(data: Data, seed: int) -> PartitionSummary:
        """Load a dataset and partition it exactly as a run with this seed would.

        Raises:
            ValueError: the partition settings cannot be satisfied.
            DataUnavailableError: the dataset cannot be found or downloaded.
        """
        data.check_images()
        dataset = data.load()
        parts = partition_clients(data, dataset.train, seed)
        labels = shift_training_set(data, dataset, parts, seed).train.labels
        counts = partitioning.count_labels(labels, parts, dataset.num_classes)
        return PartitionSummary(data, dataset, counts, dataset.class_names, parts)

    @property
    def _groups(self) -> np.ndarray | None:
        """The group of each client that trains, if groups have distribution shifts."""
        if isinstance(self.parts, ClientPartition) and self.data.client_shift.active:
            return self.parts.groups[: len(self.counts)]
        return None

    @property
    def _names(self) -> list[str]:
        """The clients' names, if they are few enough to list and differ from their numbers."""
        if self.parts is None or len(self.parts) > MAX_LISTED_CLIENTS:
            return []
        names = client_names(self.data, self.dataset, self.parts)
        return names if any(name != str(number) for number, name in enumerate(names)) else []

    def _split_lines(self) -> list[str]:
        """Describe the samples that are kept out of training, and each group's shift."""
        parts = self.parts
        if not isinstance(parts, ClientPartition):
            return []
        # `len(parts)` counts only the clients that train. The unseen ones follow them.
        unused_counts = {
            "held-out samples of these clients": parts.held_out.sizes[: len(parts)].sum(),
            "unseen clients": len(parts.training) - len(parts),
            "public samples": self.data.client_splits.public_size,
        }
        text = ", ".join(f"{count:,} {name}" for name, count in unused_counts.items() if count)
        lines = [f"not used for training: {text}"] if text else []
        groups = self._groups
        if groups is None:
            return lines
        for group in np.unique(groups).tolist():
            ids = np.flatnonzero(groups == group)
            listed = ", ".join(map(str, ids[:10])) + (", …" if len(ids) > 10 else "")
            lines.append(
                f"group {group} ({self.data.client_shift.describe(group)}): clients {listed}"
            )
        return lines

    @property
    def how(self) -> str:
        """The name of the partitioning scheme, followed by its settings."""
        # Only the settings that this scheme adds to the common ones are shown.
        fields = [
            n
            for n in type(self.data).model_fields
            if n not in {*Data.model_fields, *_HIDDEN_SETTINGS}
        ]
        settings = [f"{name}={getattr(self.data, name)}" for name in fields]
        return ", ".join([self.data.display_name, *settings])

    def lines(self) -> list[str]:
        """Return a text summary of the dataset and the client sizes."""
        sizes = self.counts.sum(1)
        return [
            *self._dataset_lines(),
            self._class_line(),
            *self._client_lines(sizes),
            *self._split_lines(),
            *_size_warnings(self.data, self.dataset, sizes),
        ]

    def _dataset_lines(self) -> list[str]:
        """Describe the number and kind of the samples, followed by the dataset's own summary."""
        train = self.dataset.train
        test = self.dataset.test
        shapes = dict.fromkeys(images.shape[1:] for images in train.images)
        if train.has_images:
            kind = f"images of {', '.join(f'{s[1]}x{s[0]}' for s in shapes)}"  # width x height
        elif isinstance(train.images[0], Texts):
            kind = "texts"
        else:
            kind = f"samples of {train.images[0].dtype} {next(iter(shapes))}"
            if train.scale is not None:
                kind += ", standardized"
        lines = [
            f"{self.dataset.name}: {len(train):,} {kind} for training, {len(test):,} for testing"
        ]
        metadata = self.data.dataset_metadata
        if metadata and metadata.about:
            lines.append(metadata.about)
        return lines

    def _class_line(self) -> str:
        """List the first classes and the last one, or say that the samples have no labels."""
        noun = LABELS[self.data.labels_are or "classes"]
        if len(self.classes) <= 1:
            return "no labels; data.label=NAME selects a column to classify or partition by"
        more = f", … {self.classes[-1]}" if len(self.classes) > MAX_LISTED_CLASSES else ""
        return f"{len(self.classes)} {noun}: {', '.join(self.classes[:MAX_LISTED_CLASSES])}{more}"

    def _client_lines(self, sizes: np.ndarray) -> list[str]:
        """Summarize the clients' numbers of samples (`sizes`), and list them if they are few."""
        classes_per_client = (self.counts > 0).sum(1)
        summary = (
            f"{len(sizes):,} clients ({self.how}): {sizes.min():,} to {sizes.max():,} samples "
            f"each, median {np.median(sizes):g}; "
            f"{classes_per_client.min()} to {classes_per_client.max()} classes each"
        )
        if isinstance(self.data, Natural) and self.data.dataset_metadata:
            summary += f"; the dataset has {self.data.dataset_metadata.clients:,} clients"
        lines = [summary]
        if len(sizes) <= MAX_LISTED_CLIENTS:
            lines.append(f"samples of each client: {', '.join(f'{size:,}' for size in sizes)}")
        if names := self._names:
            numbered = (f"{number} = {name}" for number, name in enumerate(names))
            lines.append(f"names of the clients: {', '.join(numbered)}")
        return lines

    def example(self, backbone: Any = None) -> list[str]:
        """Return printable lines that preview the dataset's first chat or sentence pair, if any."""
        if not example_columns(self.dataset.preprocessing):
            return []
        if hasattr(backbone, "render_example") and backbone.predicts_tokens:
            return ["first example; the loss covers ⟦…⟧:", backbone.render_example(self.dataset)]
        texts: Any = self.dataset.train.images[0]
        rows = self.dataset.train.rows
        lines = [
            "first example; a causal model's loss covers ⟦…⟧ (add backbone.name=hf:OWNER/NAME to "
            "apply its chat template):"
        ]
        first = 0 if rows is None else rows[0]  # `rows` selects a subset of the stored samples.
        for message in json.loads(texts[first]):
            text = message["content"]
            lines.append(f"⟦{text}⟧" if message["role"] == "assistant" else text)
        return lines

    def figure(self) -> Figure:
        """Plot the sample counts by client and class, as a bubble chart or a heat map."""
        from matplotlib.figure import Figure

        clients, classes = self.counts.shape
        # The size in inches grows with the numbers of clients and classes, within limits.
        width = min(12.0, max(4.5, 1.8 + 0.16 * clients))
        height = min(9.0, max(2.6, 1.1 + 0.2 * classes))
        figure = Figure((width, height), layout="constrained")
        axes = figure.add_subplot()
        groups = self._groups
        counts = self.counts if groups is None else self.counts[np.argsort(groups, kind="stable")]
        if clients <= MAX_BUBBLE_CLIENTS:
            _draw_bubbles(figure, axes, counts)
        else:
            _draw_heat_map(figure, axes, counts)
        step = -(-classes // 40)  # Rounding up, so that at most 40 classes are labelled
        longest = max(len(name) for name in self.classes)
        names = [name[:18] for name in self.classes[::step]]
        axes.set_yticks(range(0, classes, step), names, parse_math=False)
        axes.set_ylabel("class" if longest <= 3 else "")  # Longer names explain themselves.
        axes.set_xlabel("client" if clients <= MAX_COLUMNS else f"client ({MAX_COLUMNS:,} shown)")
        if groups is not None:
            _label_groups(axes, groups)
        elif self._names:
            _label_clients(figure, axes, clients, self._names)
        axes.set_title(f"{self.dataset.name}: {self.how}", fontsize="medium", parse_math=False)
        return figure


def partition_warnings(data: Data, dataset: Dataset, samples: np.ndarray) -> list[str]:
    """Return the warnings about a run's dataset and client partition, to save with its results.

    Args:
        data: the data settings.
        dataset: the loaded dataset.
        samples: (M,) the number of training samples of each client.
    """
    warnings = data.dataset_metadata.warnings if data.dataset_metadata else ()
    prefix = f"data.name={loading.short_name(data.name)}"
    return [
        *_shadowing.warnings(data.name),
        *(f"{prefix}: {text}" for text in warnings),
        *_size_warnings(data, dataset, samples),
    ]


def _size_warnings(data: Data, dataset: Dataset, samples: np.ndarray) -> list[str]:
    """Return warnings about adjusted split sizes, ignored client IDs and empty clients."""
    warnings = size_warnings(data, dataset)
    metadata = data.dataset_metadata
    if metadata and metadata.clients and not isinstance(data, Natural):
        warnings.append(
            f"{data.as_setting}: the {metadata.clients:,} clients of the data are not used; "
            "set data.partition=natural to keep them"
        )
    if isinstance(data, Natural) and not data.client_splits.local_test:
        warnings += _unscored_clients(dataset)
    if data.client_splits.test_client:
        warnings += _test_client_warnings(data, dataset)
    if (samples == 0).any() and not getattr(data, "allow_empty", False):
        warnings.append(f"{(samples == 0).sum()} of {len(samples)} clients have no samples")
    return warnings


def _test_client_warnings(data: Data, dataset: Dataset) -> list[str]:
    """Return warnings if the held-out clients' samples are not comparable with the training set."""
    problems = []
    missing = np.setdiff1d(dataset.test.labels, dataset.train.labels)
    if len(missing) and data.labels_are == "classes":
        classes = join_first([dataset.class_names[label] for label in missing])
        problems.append(f"no training client has these classes of the test set: {classes}")
    if data.name == "heart" and _named.find(data.name):  # the built-in dataset, not a local path
        problems.append(
            "heart standardizes a hospital's training and test rows differently, and both are "
            "now tested on; use data.name=heart_pooled"
        )
    return [f"data.test_client={data.test_client}: {problem}" for problem in problems]


def _unscored_clients(dataset: Dataset) -> list[str]:
    """Return a warning if some natural clients have test samples of their own, but not all."""
    # These have the client of each sample, or −1 if it is unknown.
    train = dataset.train.clients
    test = dataset.test.clients
    if train is None or test is None or not (test >= 0).any():
        return []
    trains = np.bincount(train) > 0
    scored = np.bincount(test[test >= 0], minlength=len(trains))[: len(trains)] > 0
    unscored = np.flatnonzero(trains & ~scored)
    if not len(unscored):
        return []
    names = np.asarray(dataset.client_names)[unscored] if len(dataset.client_names) else unscored
    return [
        f"{len(unscored):,} of {trains.sum():,} clients have no test samples, and so no local "
        f"score ({join_first([*map(str, names)])}); set data.local_test=0.25 to hold out samples "
        "of every client"
    ]


def _label_groups(axes: Any, groups: np.ndarray) -> None:
    """Put a tick at the centre of each group of clients, and a line between adjacent groups."""
    present, sizes = np.unique(groups, return_counts=True)
    axes.set_xticks(sizes.cumsum() - sizes / 2 - 0.5, present.astype(str))
    axes.set_xlabel("clients, by group")
    for edge in sizes.cumsum()[:-1]:
        axes.axvline(edge - 0.5, color="#555555", linewidth=0.8)


def _label_clients(figure: Any, axes: Any, clients: int, names: list[str]) -> None:
    """Write the clients' names below the x axis, and make the figure taller to fit them."""
    # Names often differ only at their ends.
    ticks = [name if len(name) <= 20 else f"{name[:9]}…{name[-10:]}" for name in names]
    axes.set_xticks(
        range(clients), ticks, rotation=45, ha="right", rotation_mode="anchor", parse_math=False
    )
    figure.set_figheight(figure.get_figheight() + 0.06 * max(map(len, ticks)))


def _draw_bubbles(figure: Any, axes: Any, counts: np.ndarray) -> None:
    from matplotlib.ticker import MaxNLocator

    clients, classes = counts.shape
    client, label = np.nonzero(counts)
    largest = int(counts.max())
    # The largest bubble is as wide as a row or a column, whichever is narrower.
    cell_inches = (figure.get_figwidth() - 1.8) / clients, (figure.get_figheight() - 1) / classes
    # Marker sizes are areas in square points, with 72 points per inch.
    largest_area = (72 * min(*cell_inches, MAX_BUBBLE_INCHES)) ** 2
    drawn = axes.scatter(
        client,
        label,
        s=largest_area * counts[client, label] / largest,
        color="#0072b2",
        linewidths=0,
    )
    axes.set_xlim(-0.7, clients - 0.3)
    axes.set_ylim(-0.7, classes - 0.3)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.grid(linewidth=0.3, color="#dddddd")
    axes.set_axisbelow(True)
    sizes = sorted({largest, max(1, largest // 4)}, reverse=True)
    handles = [
        axes.scatter(
            [], [], s=largest_area * size / largest, color=drawn.get_facecolor()[0], linewidths=0
        )
        for size in sizes
    ]
    axes.legend(
        handles, [f"{size:,}" for size in sizes], title="samples", loc="upper left",
        bbox_to_anchor=(1, 1), frameon=False, fontsize="small", title_fontsize="small",
        labelspacing=0.8,
    )  # fmt: skip


def _draw_heat_map(figure: Any, axes: Any, counts: np.ndarray) -> None:
    from matplotlib.colors import LogNorm

    clients, classes = counts.shape
    counts = counts[np.linspace(0, clients - 1, min(clients, MAX_COLUMNS)).round().astype(int)]
    shown = np.ma.masked_equal(counts.T, 0)
    scale = LogNorm(1, max(2, int(counts.max())))
    image = axes.imshow(
        shown,
        aspect="auto",
        origin="lower",
        interpolation="nearest",
        cmap="Blues",
        norm=scale,
        extent=(-0.5, clients - 0.5, -0.5, classes - 0.5),
    )
    axes.xaxis.set_major_formatter("{x:,.0f}")
    figure.colorbar(image, ax=axes, label="samples")
