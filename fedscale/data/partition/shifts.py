"""Distribution shifts between known groups of clients: rotation, label permutation, label noise.

The clients are divided into the groups g = 0, 1, …. The images of group g are rotated by g times
`rotation` degrees, and with `permute_labels`, its class y becomes (y + g) modulo the class count.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple

import numpy as np

from fedscale.core import seeds
from fedscale.data.catalogue import Dataset, Split


class Shift(NamedTuple):
    """The settings of `Data` that make groups of clients differ, under the same names."""

    client_groups: int = 1
    rotation: float = 0.0
    permute_labels: bool = False
    label_noise: float = 0.0

    @property
    def changes_test_samples(self) -> bool:
        """Whether the groups differ at test time, which label noise alone does not cause."""
        return bool(self.rotation or self.permute_labels)

    @property
    def active(self) -> bool:
        """Whether any sample is changed."""
        return self.changes_test_samples or self.label_noise > 0

    @property
    def noise_rates(self) -> np.ndarray:
        """Each group's probability of a wrong label. The last group has `label_noise`."""
        # The rates rise linearly from 0. They are computed in reverse because `linspace` returns
        # only its start for a single group, which must get `label_noise` and not 0.
        return np.linspace(self.label_noise, 0, self.client_groups)[::-1]

    def assign(self, count: int, seed: int) -> np.ndarray:
        """Divide `count` clients or samples at random into groups of equal size."""
        rng = seeds.component_stream(seed, "<client groups>")
        return rng.permutation(np.arange(count, dtype=np.int32) % self.client_groups)

    def apply(self, split: Split, groups: np.ndarray, classes: int) -> Split:
        """Rotate and relabel the samples of `split`; `groups` has the group of each sample."""
        if self.permute_labels:
            split = replace(split, labels=(split.labels + groups) % classes)
        if self.rotation:
            # The new split has the same fields, and rotates each image only when it is read.
            values = {field.name: getattr(split, field.name) for field in fields(Split)}
            split = _RotatedSplit(**values, angles=groups * self.rotation)
        return split

    def apply_to_test_set(self, dataset: Dataset) -> Dataset:
        """Return the dataset with a global test set that is an equal mixture of the groups."""
        if not self.changes_test_samples:
            return dataset
        groups = self.assign(len(dataset.test), seed=0)
        return replace(dataset, test=self.apply(dataset.test, groups, dataset.num_classes))

    def add_noise(
        self, split: Split, rows: np.ndarray, groups: np.ndarray, classes: int, seed: int
    ) -> Split:
        """Replace some training labels by another class, drawn uniformly.

        `rows` has the indices of the samples that clients train on, and `groups` has the group of
        every sample in `split`. Random numbers are drawn for the whole split, so that a sample's
        label does not depend on which other samples are held out.
        """
        if not self.label_noise:
            return split
        rng = seeds.component_stream(seed, "<label noise>")
        labels = split.labels.copy()
        rates = self.noise_rates[groups[rows]]
        is_noisy = rng.random(len(split))[rows] < rates
        noisy_rows = rows[is_noisy]
        offsets = rng.integers(1, classes, len(split))  # never 0, so that the class changes
        labels[noisy_rows] = (labels[noisy_rows] + offsets[noisy_rows]) % classes
        return replace(split, labels=labels)

    def describe(self, group: int) -> str:
        """Return how one group's samples are changed, such as "rotated by 90°"."""
        changes = []
        if self.rotation:
            changes.append(f"rotated by {group * self.rotation:g}°")
        if self.permute_labels:
            changes.append(f"labels shifted by {group}")
        if self.label_noise:
            changes.append(f"{self.noise_rates[group]:.0%} label noise")
        return ", ".join(changes)

    def check(self, clients: int, classes: int, images: bool, local_test: float) -> None:
        """Raise a ValueError if the shifts do not suit the data.

        `classes` is the number of classes that the model predicts, or 0 for other tasks.
        """
        self._check_kind_of_data(classes, images)
        if self.changes_test_samples:
            self._check_evaluation(local_test)
        self._check_number_of_groups(clients, classes)

    def _check_kind_of_data(self, classes: int, images: bool) -> None:
        """Check that a rotation has images, and that a change of labels has classes."""
        if self.rotation and not images:
            raise ValueError(
                f"data.rotation={self.rotation:g}: this setting needs images with one label each; "
                "remove it"
            )
        if (self.permute_labels or self.label_noise) and classes < 2:
            noise = f"data.label_noise={self.label_noise}"
            setting = "data.permute_labels=true" if self.permute_labels else noise
            raise ValueError(f"{setting}: this setting applies only to classification; remove it")

    def _check_evaluation(self, local_test: float) -> None:
        """Check that a rotation or permutation has several groups and per-client test sets."""
        rotation = f"data.rotation={self.rotation:g}"
        setting = rotation if self.rotation else "data.permute_labels=true"
        if self.client_groups == 1:
            remedy = "data.client_groups=4" + ("" if local_test else " data.local_test=0.25")
            raise ValueError(f"{setting}: all clients are in one group; set {remedy}, for example")
        if not local_test:
            raise ValueError(
                f"{setting}: each client must be evaluated on samples with its own shift; set "
                "data.local_test=0.25, for example"
            )

    def _check_number_of_groups(self, clients: int, classes: int) -> None:
        """Check that every group has a client and differs from the other groups."""
        setting = f"data.client_groups={self.client_groups}"
        if self.active and self.client_groups > clients:
            raise ValueError(f"{setting}: there are only {clients} clients; use fewer groups")
        if self.permute_labels and self.client_groups > classes:
            raise ValueError(
                f"{setting}: {classes} classes have only {classes} cyclic permutations; use fewer "
                "groups"
            )
        # Groups with the same angle are allowed if their permuted labels make them differ.
        distinct_angles = {group * self.rotation % 360 for group in range(self.client_groups)}
        if self.rotation and not self.permute_labels and len(distinct_angles) < self.client_groups:
            raise ValueError(
                f"data.rotation={self.rotation:g}: two of the {self.client_groups} groups would "
                f"have the same angle; use data.rotation={360 / self.client_groups:g}, for example"
            )


@dataclass(frozen=True, eq=False, kw_only=True)
class _RotatedSplit(Split):
    """A split whose images are rotated counterclockwise by `angles` degrees when they are read."""

    angles: np.ndarray

    def at(self, chosen: np.ndarray) -> Split:
        """Return the subset of the samples at the indices `chosen`."""
        subset: Any = super().at(chosen)
        return replace(subset, angles=self.angles[chosen])

    def groups(self, indices: np.ndarray) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield the samples at `indices` as pairs of (positions in `indices`, rotated images).

        `Split.groups` yields one pair per source dataset. Its name does not refer to client groups.
        """
        from PIL import Image

        for positions, images in super().groups(indices):
            rotated = np.array(images)  # The copy keeps the stored images unchanged.
            sample_indices = np.asarray(indices)[positions]
            angles = self.angles[sample_indices]
            for row in np.flatnonzero(angles):
                image = Image.fromarray(rotated[row])
                rotated[row] = np.asarray(image.rotate(angles[row], Image.Resampling.BILINEAR))
            yield positions, rotated
