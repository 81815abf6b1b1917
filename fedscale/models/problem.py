"""The dataset and pretrained weights that are loaded once and shared between runs.

A `Dataset` has a training and a test `Split`. A split's field `images` holds its input arrays,
whether these are images, features or tokens.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset, Split
    from fedscale.models.inherited import InheritedWeights
    from fedscale.models.saved_weights import SavedWeights


@dataclass(frozen=True)
class ModelFiles:
    """The files of a pretrained model that every worker loads by itself.

    Attributes:
        folder: their location on the machine that planned the run.
        names: the file names.
        key: a hash of their contents.
        contents: their bytes, if other machines may need them.
    """

    folder: Path
    names: tuple[str, ...]
    key: str
    contents: dict[str, np.ndarray] = field(default_factory=dict)

    def with_contents(self) -> ModelFiles:
        """Return a copy that includes the model files' bytes, for sending to other machines."""
        contents = {
            name: np.asarray(np.memmap(self.folder / name, mode="r")) for name in self.names
        }
        return replace(self, contents=contents)


@dataclass(frozen=True)
class Problem:
    """Read-only inputs shared by all runs with the same dataset and backbone.

    Attributes:
        dataset: the samples and labels.
        weights: pretrained weights by name; empty for models trained from scratch.
        grey: whether all images are greyscale (three equal channels).
        model_files: a language model's files, which replace `weights`.
        public: the samples of another dataset that `data.public` names.
        saved_weights: the models of `warm_start.path`, one item per saved seed.
        format_warnings: what the saved model's preprocessing leaves out of the dataset.
        privacy_key: the user's key if the runs need it. It travels with the data that it protects.
        _inherited: the saved model of one run, while that run's learner is built.
    """

    dataset: Dataset
    weights: dict[str, np.ndarray]
    grey: bool
    model_files: ModelFiles | None = None
    public: Split | None = None
    saved_weights: tuple[SavedWeights, ...] = ()
    format_warnings: tuple[str, ...] = ()
    privacy_key: bytes = field(default=b"", repr=False, kw_only=True)
    _inherited: InheritedWeights | None = None

    def sent(self, machines: int) -> Problem:
        """Return the dataset and weights in a form that Ray can send to the workers.

        On a single machine, workers read large datasets and model files from disk. If the cluster
        has several `machines`, the others lack those files, so the result includes their contents.
        """
        from fedscale.data.custom.mapped import by_value

        if machines == 1:
            return self
        # `by_value` makes a memory-mapped array pickle its data instead of its file path.
        data = self.dataset._map_inputs(by_value)
        files = self.model_files.with_contents() if self.model_files else None
        public = self.public
        if public:
            public = replace(public, images=tuple(by_value(images) for images in public.images))
        return replace(self, dataset=data, model_files=files, public=public)

    @property
    def labels(self) -> Dataset:
        """The dataset without its input arrays, which is enough to partition it among clients."""
        return self.dataset._with_splits(images=())
