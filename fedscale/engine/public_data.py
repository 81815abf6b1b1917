"""Load the separate dataset that `data.public` names.

Public samples belong to no client. Methods use them for distillation, for example.
"""

from __future__ import annotations

from fedscale.config import ConfigError, RunConfig
from fedscale.data import catalogue, image_hashes
from fedscale.data.catalogue import Dataset, Split
from fedscale.data.custom import loading
from fedscale.data.custom.text.texts import Texts
from fedscale.data.public import as_public_split


def load_public_dataset(run: RunConfig, dataset: Dataset, grey: bool) -> Split | None:
    """Return the public samples in the format of the clients' `dataset`; None if the run has none.

    `grey` says that the clients' images are grayscale, so that colour images are converted.
    """
    name = run.data.client_splits.public_dataset
    if not name:
        return None
    try:
        if sha256 := run.data.public_sha256:  # Only the user's own data has a hash.
            # A size of 0 loads all samples.
            public = loading.load(name, sha256, loading.ReadOptions(), train_size=0, test_size=0)
        else:  # a built-in dataset
            public = image_hashes.load(name)
        # Despite its name, `images` holds samples of any type, in one array per source dataset.
        public_has_texts = isinstance(public.train.images[0], Texts)
        clients_have_texts = run.backbone.texts  # The model must suit the clients' data.
        if public_has_texts != clients_have_texts:
            raise ValueError("only one of the two datasets has texts; choose another dataset")
        # The model converts the samples to its input format, for example by tokenizing texts.
        public, _message = run.backbone.read(run, public)
        return as_public_split(public, dataset, grey)
    except (catalogue.DataUnavailableError, ValueError) as error:
        raise ConfigError(f"data.public={name}: {error}") from None
