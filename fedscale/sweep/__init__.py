"""Grid sweeps and hyperparameter searches, executed with Ray Tune and Optuna."""

from fedscale.sweep.axes import Axis
from fedscale.sweep.sweep import Point, Request, Sweep

__all__ = ["Axis", "Point", "Request", "Sweep"]
