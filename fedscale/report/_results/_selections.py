"""Match stored runs with the hyperparameters that tuning selected."""

from fedscale.records._run_ids import selections_by_run_id

__all__ = ["selections_by_run_id"]
