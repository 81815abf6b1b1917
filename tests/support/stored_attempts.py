"""Attempts that store results as training does, but with values that show who wrote them."""

import numpy as np

from fedscale.store.checkpoints import checkpoint, verified_checkpoint
from fedscale.store.checkpoints.checkpoint_files import CheckpointFiles
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.parquet.attempt import Attempt
from tests.support import records


class Writer:
    """An attempt at a three-round run of the sweep "s". Its losses and weights equal `value`."""

    def __init__(self, root, value, resume=True, **settings):
        self.root, self.value = str(root), value
        self.config = records.config(rounds=3, **settings)
        self.run_id = records.run_id(self.config)
        self.attempt = Attempt(self.root, "s", self.run_id, resume)
        self.files = CheckpointFiles(files.join(root, "s"), self.run_id, self.attempt.id)
        self.round = verified_checkpoint.of_attempt(self.files).round if self.attempt.resumes else 0
        self.record("running")

    def record(self, status):
        self.attempt.write_record(records.run_record(self.config, status))

    def train(self, last):
        while self.round < last:
            self.round += 1
            self.attempt.write_rows("rounds", [records.round_row(self.round, loss=self.value)])
            self.attempt.write_rows("clients", [records.client_row(self.round, 0)])
            weights = {"w": np.full((1, 1), self.value)}
            saved = checkpoint.Checkpoint(
                self.round, weights, {}, attempt=self.attempt.id, is_final=self.round == 3
            )
            checkpoint.write(self.root, "s", self.run_id, saved, checkpoint.Shards())
        if last == 3:
            self.files.finalize()
        return self

    def finish(self):
        self.train(3).record("completed")


def result(root):
    """Return the status, the losses and the model's weight of the run with seed 0."""
    folder = files.join(root, "s")
    rows = reading.load(folder, where={"seed": 0})
    saved = verified_checkpoint.of_results(folder, rows["run_id"][0])
    return rows["status"][0], rows["loss"].tolist(), saved.payload["w"].item()
