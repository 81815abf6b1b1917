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

from fedscale.data.base import Data, Natural
from fedscale.data.builtin import shadowing
from fedscale.data.catalogue import Dataset
from fedscale.data.checks.run_overlap import overlap_warnings
from fedscale.data.checks.unused_samples import unused_sample_warnings
from fedscale.data.custom import loading, named
from fedscale.data.custom.text.conversations import example_columns
from fedscale.data.custom.text.texts import Texts
from fedscale.data.partition import partitioning
from fedscale.data.partition.client_splits import (
    ClientPartition,
    client_names,
    partition_clients,
    shift_training_set,
)
from fedscale.data.partition.partition_plots import (
    draw_bubbles,
    draw_heat_map,
    label_clients,
    label_groups,
)
from fedscale.data.partition.partition_warnings import sample_warnings
from fedscale.data.partition.split_checks import achieved_split_warnings
from fedscale.store.warning_kinds import prefixed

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
    _unused: tuple[str, ...] = ()

    @staticmethod
    def of(data: Data, seed: int) -> PartitionSummary:
        """Load a dataset and partition it exactly as a run with this seed would.

        Raises:
            ValueError: the partition settings cannot be satisfied.
            DataUnavailableError: the dataset cannot be found or downloaded.
        """
        data.check_images()
        data = data._for_run(stops_early=False)
        dataset = data.load()
        parts = partition_clients(data, dataset.train, seed)
        # A distribution shift may change the labels, so they are counted as the clients see them.
        labels = shift_training_set(data, dataset, parts, seed).train.labels
        counts = partitioning.count_labels(labels, parts, dataset.num_classes)
        unused = unused_sample_warnings(data, dataset, parts, seed)
        unused += achieved_split_warnings(data, dataset, parts)
        for warning in overlap_warnings(dataset, parts, is_tuning=bool(data.validation)):
            if loading.omit_reported(warning):
                unused.append(warning)
        return PartitionSummary(data, dataset, counts, dataset.class_names, parts, tuple(unused))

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
    def _listed_client_names(self) -> list[str]:
        """The clients' names, if they are few enough to list and differ from their numbers."""
        if self.parts is None or len(self.parts) > MAX_LISTED_CLIENTS:
            return []
        names = client_names(self.data, self.dataset, self.parts)
        return names if any(name != str(number) for number, name in enumerate(names)) else []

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
        client_sizes = self.counts.sum(1)
        return [
            *self._dataset_lines(),
            self._class_line(),
            *self._client_lines(client_sizes),
            *self._split_lines(),
            *self._sample_group_lines(),
            *sample_warnings(self.data, self.dataset, client_sizes),
            *self._unused,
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
            description = f"images of {', '.join(resolutions)}"
        elif isinstance(train.images[0], Texts):
            description = "texts"
        else:
            description = f"samples of {train.images[0].dtype} {shapes[0]}"
            if train.scale is not None:
                description += ", standardized"
        purpose = "validation" if self.data._global_validation else "testing"
        lines = [
            f"{self.dataset.name}: {len(train):,} {description} for training, "
            f"{len(test):,} for {purpose}"
        ]
        metadata = self.data.dataset_metadata
        if metadata and metadata._has_validation_files and not self.data._uses_validation_files:
            lines.append(self._validation_files_line())
        if self.data._fold.folds:
            lines.append(f"the test set is fold {self.data.fold} of 0 to {self.data.folds - 1}")
        if metadata and metadata.about:
            lines.append(metadata.about)
        return lines

    def _sample_group_lines(self) -> list[str]:
        """Count the groups of samples, or ask for them if the test set was drawn without any."""
        if self.dataset.train._is_series:
            return ["the rows form a series, whose held-out sets are periods of time"]
        train = self.dataset.train._relations.groups
        test = self.dataset.test._relations.groups
        if train is not None and test is not None:
            _, sizes = np.unique(np.concatenate([train, test]), return_counts=True)
            return [
                f"{len(sizes):,} groups of {sizes.min():,} to {sizes.max():,} samples: "
                f"{len(np.unique(train)):,} for training, {len(np.unique(test)):,} held out"
            ]
        metadata = self.data.dataset_metadata
        if not (metadata and metadata._has_drawn_test_set) or named.find(self.data.name):
            return []
        is_folder_of_samples = metadata.layout and not metadata.about
        remedy = (
            "add {group} to data.layout" if is_folder_of_samples else "set data.group_by=COLUMN"
        )
        return [f"no groups: if several samples come from one patient or recording, {remedy}"]

    def _validation_files_line(self) -> str:
        try:
            count = self.data._inspect(validation_files=True)._validation
        except ValueError as error:  # Only the runs that use these files are refused.
            return f"the validation set cannot be read: {error}"
        return f"samples in the validation set: {count:,}"

    def _class_line(self) -> str:
        """List the first classes and the last one, or say that the samples have no labels."""
        noun = LABELS[self.data.labels_are or "classes"]
        if len(self.classes) <= 1:
            return "no labels; data.label=NAME selects a column to classify or partition by"
        more = f", … {self.classes[-1]}" if len(self.classes) > MAX_LISTED_CLASSES else ""
        return f"{len(self.classes)} {noun}: {', '.join(self.classes[:MAX_LISTED_CLASSES])}{more}"

    def _client_lines(self, client_sizes: np.ndarray) -> list[str]:
        """Summarize the clients' numbers of samples, and list them if they are few."""
        classes_per_client = (self.counts > 0).sum(1)
        summary = (
            f"{len(client_sizes):,} clients ({self.how}): "
            f"{client_sizes.min():,} to {client_sizes.max():,} samples each, "
            f"median {np.median(client_sizes):g}; "
            f"{classes_per_client.min()} to {classes_per_client.max()} classes each"
        )
        # The scheme `Natural` uses the dataset's own clients, though not necessarily all of them.
        if isinstance(self.data, Natural) and self.data.dataset_metadata:
            summary += f"; the dataset has {self.data.dataset_metadata.clients:,} clients"
        lines = [summary]
        if len(client_sizes) <= MAX_LISTED_CLIENTS:
            listed_sizes = ", ".join(f"{size:,}" for size in client_sizes)
            lines.append(f"samples of each client: {listed_sizes}")
        if names := self._listed_client_names:
            numbered = (f"{number} = {name}" for number, name in enumerate(names))
            lines.append(f"names of the clients: {', '.join(numbered)}")
        return lines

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
            draw_bubbles(figure, axes, counts, MAX_BUBBLE_INCHES)
        else:
            draw_heat_map(figure, axes, counts, MAX_COLUMNS)
        label_step = math.ceil(classes / 40)  # At most 40 classes are labelled.
        max_name_length = max(len(name) for name in self.classes)
        class_labels = [name[:18] for name in self.classes[::label_step]]
        axes.set_yticks(range(0, classes, label_step), class_labels, parse_math=False)
        axes.set_ylabel("class" if max_name_length <= 3 else "")  # Longer names explain themselves.
        axes.set_xlabel("client" if clients <= MAX_COLUMNS else f"client ({MAX_COLUMNS:,} shown)")
        if groups is not None:
            label_groups(axes, groups)
        elif self._listed_client_names:
            label_clients(figure, axes, clients, self._listed_client_names)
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
        *shadowing.warnings(data.name),  # It warns if a local path hides a built-in dataset.
        *(prefixed(prefix, text) for text in warnings),
        *sample_warnings(data, dataset, samples),
    ]
