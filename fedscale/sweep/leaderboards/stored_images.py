"""Tell whether stored baselines were trained on the images that a built-in dataset has now.

A dataset's folder may hold other images than the official ones, such as JPEG copies. Stored
baselines therefore keep the hash from `image_hashes`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedscale.config import RunConfig
from fedscale.data import catalogue, image_hashes
from fedscale.store.searches.baselines import Baselines

if TYPE_CHECKING:
    from fedscale.sweep.planning.plan import Plan


def sha256(run: RunConfig) -> str:
    """Return the hash of a run's images and labels, or "" unless they are a public dataset's."""
    data = run.data
    return image_hashes.of_dataset(data.name, data.train_size, data.test_size)


def difference(plan: Plan, stored: Baselines) -> str:
    """Say that the plan's images differ from those of the baselines, or return "".

    The plan must have the baselines' conditions. Baselines without a hash are not checked.
    """
    if not stored.images_sha256:
        return ""
    name = plan.base.data.name
    request = plan.request
    is_local, _ = catalogue.available(name)
    trains = request.train and not (request.dry_run or request.download)
    if not is_local and not trains:  # The comparison alone is no reason for a download.
        return ""
    if sha256(plan.base) == stored.images_sha256:
        return ""
    _, folder = catalogue.available(name)
    return f"the images or labels of {name} in {folder} differ from those of the stored baselines"
