"""The switch for `engine/stored_features.py`, which backbones read when they build a learner."""

import os


def stores_features() -> bool:
    """Return whether the user has asked to keep frozen backbones' features on disk."""
    return os.environ.get("FEDSCALE_STORE_FEATURES") == "1"
