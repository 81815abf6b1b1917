"""Problem: the data and the frozen weights that runs share, of which learners are made."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset


@dataclass(frozen=True)
class Problem:
    """What all runs on the same data and backbone share (read-only).

    Attributes:
        dataset: images and labels.
        weights: frozen weights by name; empty for networks that are trained as a whole.
        grey: whether all images have three equal channels.
    """

    dataset: Dataset
    weights: dict[str, np.ndarray]
    grey: bool

    def sent(self, machines: int) -> Problem:
        """Return what is put into Ray's object store; machines: of the cluster, now or later.

        On one machine the workers map the files of a user's large data, elsewhere they lack them.
        """
        from fedscale.data.custom.mapped import by_value

        if machines == 1:
            return self
        data = self.dataset
        whole = {id(a): by_value(a) for split in (data.train, data.test) for a in split.images}
        train, test = (
            replace(split, images=tuple(whole[id(a)] for a in split.images))
            for split in (data.train, data.test)
        )
        return replace(self, dataset=replace(data, train=train, test=test))

    @property
    def labels(self) -> Dataset:
        """The dataset without its images: what decides who holds them."""
        train, test = (replace(s, images=()) for s in (self.dataset.train, self.dataset.test))
        return replace(self.dataset, train=train, test=test)
