"""Sharing the memory of constant settings does not change a loaded table."""

import numpy as np
import pandas as pd

from fedscale.store.parquet import frames


def test_a_long_table_equals_a_merge_and_can_be_edited(monkeypatch):
    monkeypatch.setattr(frames, "_CHUNK_ROWS", 4)
    texts = {"run_id": ["a", "b"], "same": ["x", "x"], "partly": ["x", None], "null": [None, None]}
    runs = pd.DataFrame(texts, dtype="string[pyarrow]").assign(seed=0)
    rounds = runs[["run_id"]].take(np.repeat([0, 1], 5)).reset_index(drop=True)
    expected = rounds.merge(runs)
    joined = frames.join_runs(frames.with_run_positions(rounds, runs), runs, [*runs.columns])
    pd.testing.assert_frame_equal(joined, expected)

    joined.loc[1, "same"] = expected.loc[1, "same"] = "y"
    pd.testing.assert_frame_equal(joined, expected)
