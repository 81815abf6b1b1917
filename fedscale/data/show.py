"""Summarize and plot how classes are distributed over clients, for `fedscale data show`.

`PartitionSummary` partitions a dataset as a run would, and describes the result as text or as a
figure. `partition_warnings` returns the warnings that a run saves about its partition.
"""

from __future__ import annotations

import json
import math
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
"""What the summary calls the classes, for each type of label (`Data.labels_are`). Data without
real classes gets stand-in classes, by which it is partitioned."""
_HIDDEN_SETTINGS = ("allow_empty", "min_size")
"""The settings that are left out of the description of a partitioning scheme."""


@dataclass(frozen=True)
class PartitionSummary:
    """The number of training samples per client and class, for `fedscale data show`.

    Attributes:
        data: the `data.*` settings. Each partitioning scheme is a subclass of `Data`.
        dataset: the loaded dataset.
        counts: (clients, classes), the numbers of training samples.
        classes: the class names.
        parts: the indices of each client's training samples. The subclass `ClientPartition` also
            records which samples and clients are kept out of training, and each client's group.
    """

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
        # A distribution shift may change the labels, so they are counted as the clients see them.
        labels = shift_training_set(data, dataset, parts, seed).train.labels
        counts = partitioning.count_labels(labels, parts, dataset.num_classes)
        return PartitionSummary(data, dataset, counts, dataset.class_names, parts)

    @property
    def _groups(self) -> np.ndarray | None:
        """The group of each client that trains, or None if the run has no distribution shift.

        The clients of a group share one shift of their data, such as a rotation of the images.
        """
        if isinstance(self.parts, ClientPartition) and self.data.client_shift.active:
            # `groups` ends with the unseen clients, which are only evaluated and never train.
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
        # `parts.training` and `parts.held_out` have an entry for every client: first for those that
        # train, and then for the unseen ones.
        training_clients = len(parts)
        all_clients = len(parts.training)
        unused_counts = {
            "held-out samples of these clients": parts.held_out.sizes[:training_clients].sum(),
            "unseen clients": all_clients - training_clients,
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
        not_shown = {*Data.model_fields, *_HIDDEN_SETTINGS}
        fields = [name for name in type(self.data).model_fields if name not in not_shown]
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
        # Despite its name, `train.images` holds samples of any type, in one array per source
        # dataset. `shapes` has their distinct sample shapes; an image's is (height, width, 3).
        shapes = list(dict.fromkeys(samples.shape[1:] for samples in train.images))
        if train.has_images:
            resolutions = [f"{shape[1]}x{shape[0]}" for shape in shapes]
            kind = f"images of {', '.join(resolutions)}"
        elif isinstance(train.images[0], Texts):
            kind = "texts"
        else:
            kind = f"samples of {train.images[0].dtype} {shapes[0]}"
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
        # The scheme `Natural` uses the dataset's own clients, though not necessarily all of them.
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
        """Return printable lines that preview the dataset's first chat or sentence pair, if any.

        `backbone` is the run's model. A causal language model formats the example itself.
        """
        # `example_columns` names the table columns from which chats or pairs were built, if any.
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
        for message in json.loads(texts[first]):  # Each sample is a JSON list of messages.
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
        # The clients of a group are drawn next to each other.
        counts = self.counts if groups is None else self.counts[np.argsort(groups, kind="stable")]
        if clients <= MAX_BUBBLE_CLIENTS:
            _draw_bubbles(figure, axes, counts)
        else:
            _draw_heat_map(figure, axes, counts)
        step = math.ceil(classes / 40)  # At most 40 classes are labelled.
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
        *_shadowing.warnings(data.name),  # It warns if a local path hides a built-in dataset.
        *(f"{prefix}: {text}" for text in warnings),
        *_size_warnings(data, dataset, samples),
    ]


def _size_warnings(data: Data, dataset: Dataset, samples: np.ndarray) -> list[str]:
    """Return warnings about adjusted split sizes, ignored client IDs and empty clients."""
    warnings = size_warnings(data, dataset)  # These report splits of other sizes than requested.
    metadata = data.dataset_metadata
    if metadata and metadata.clients and not isinstance(data, Natural):
        warnings.append(
            f"{data.as_setting}: the {metadata.clients:,} clients of the data are not used; "
            "set data.partition=natural to keep them"
        )
    # Unless `local_test` holds out a fraction of each client's samples, a natural client is scored
    # on the samples of the test set that have its ID.
    if isinstance(data, Natural) and not data.client_splits.local_test:
        warnings += _unscored_clients(dataset)
    # `test_client` names clients whose samples replace the test set.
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
    # These arrays have the client index of each sample, or −1 if it is unknown.
    train_owners = dataset.train.clients
    test_owners = dataset.test.clients
    if train_owners is None or test_owners is None or not (test_owners >= 0).any():
        return []
    # Both masks have one element per client, up to the last client with training samples.
    has_training = np.bincount(train_owners) > 0
    num_clients = len(has_training)
    test_counts = np.bincount(test_owners[test_owners >= 0], minlength=num_clients)
    has_test = test_counts[:num_clients] > 0
    unscored = np.flatnonzero(has_training & ~has_test)
    if not len(unscored):
        return []
    names = np.asarray(dataset.client_names)[unscored] if len(dataset.client_names) else unscored
    return [
        f"{len(unscored):,} of {has_training.sum():,} clients have no test samples, and so no "
        f"local score ({join_first([*map(str, names)])}); set data.local_test=0.25 to hold out "
        "samples of every client"
    ]


def _label_groups(axes: Any, groups: np.ndarray) -> None:
    """Put a tick at the centre of each group of clients, and a line between adjacent groups."""
    present, sizes = np.unique(groups, return_counts=True)
    # Column i spans i − 0.5 to i + 0.5. A first group of 4 clients thus ends at 3.5, and its centre
    # is at 1.5.
    right_edges = sizes.cumsum() - 0.5
    axes.set_xticks(right_edges - sizes / 2, present.astype(str))
    axes.set_xlabel("clients, by group")
    for edge in right_edges[:-1]:
        axes.axvline(edge, color="#555555", linewidth=0.8)


def _label_clients(figure: Any, axes: Any, clients: int, names: list[str]) -> None:
    """Write the clients' names below the x axis, and make the figure taller to fit them."""
    # Long names are shortened in the middle, because names often differ only at their ends.
    ticks = [name if len(name) <= 20 else f"{name[:9]}…{name[-10:]}" for name in names]
    axes.set_xticks(
        range(clients), ticks, rotation=45, ha="right", rotation_mode="anchor", parse_math=False
    )
    figure.set_figheight(figure.get_figheight() + 0.06 * max(map(len, ticks)))


def _draw_bubbles(figure: Any, axes: Any, counts: np.ndarray) -> None:
    """Draw a bubble for each client and class, with an area proportional to its sample count."""
    from matplotlib.ticker import MaxNLocator

    clients, classes = counts.shape
    client, label = np.nonzero(counts)
    largest = int(counts.max())
    # The labels and the legend take about 1.8 inches of the width and 1 inch of the height.
    column_inches = (figure.get_figwidth() - 1.8) / clients
    row_inches = (figure.get_figheight() - 1) / classes
    largest_diameter = min(column_inches, row_inches, MAX_BUBBLE_INCHES)
    # Matplotlib takes a marker's size as its squared diameter in points, with 72 points per inch.
    largest_area = (72 * largest_diameter) ** 2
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
    # The legend shows two reference bubbles, which come from scatter plots without any points.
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
    """Draw the sample counts on a logarithmic colour scale, leaving zero counts blank."""
    from matplotlib.colors import LogNorm

    clients, classes = counts.shape
    evenly_spaced = np.linspace(0, clients - 1, min(clients, MAX_COLUMNS)).round().astype(int)
    counts = counts[evenly_spaced]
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
