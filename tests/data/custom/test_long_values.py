"""One long value in a dataset does not multiply the memory of all other rows."""

import tracemalloc

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from fedscale.data import size_limits
from fedscale.data.custom import loading
from fedscale.data.custom.tables.frame import without_dictionary

NUM_ROWS = 1000
LONG = "x" * 100_000


def table(**columns):
    rng = np.random.default_rng(0)
    features = {"a": rng.random(NUM_ROWS), "label": rng.integers(0, 2, NUM_ROWS)}
    return pd.DataFrame(features | columns)


def inspect(data):
    return loading.inspect_dataset(loading.register_dataset(data))


def test_a_long_cell_of_a_data_frame_is_refused(monkeypatch):
    monkeypatch.setattr(size_limits, "MAX_EXAMPLE_BYTES", 1000)
    with pytest.raises(loading.BadDataError, match=r"column note: row 1,000 has 100\.0 kB"):
        inspect(table(note=["u"] * 999 + [LONG]))


def test_a_long_client_id_is_refused():
    with pytest.raises(loading.BadDataError, match=r"ID 'x+' has 100,000 characters.* 100 times"):
        inspect(table(client=[LONG, *(f"c{row // 2}" for row in range(999))]))


def test_a_long_list_of_tokens_is_refused():
    tokens = [[1, 2]] * 999 + [[1] * 100_000]
    with pytest.raises(loading.BadDataError, match=r"sample 1,000 has 100,000 tokens.* 100 times"):
        inspect(table(tokens=tokens).drop(columns="a"))


def test_a_long_name_of_a_split_is_stored_once():
    data = table(split=["train"] * 800 + ["test"] * 199 + [LONG])
    tracemalloc.start()
    metadata = inspect(data)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (metadata.train, metadata.test) == (800, 199)
    assert peak_bytes < NUM_ROWS * len(LONG) / 2


def test_a_long_category_is_stored_once():
    values = ["u", None, "v"] * 333 + [LONG]
    column = pa.chunked_array([values]).dictionary_encode()
    pool = pa.proxy_memory_pool(pa.default_memory_pool())
    default_pool = pa.default_memory_pool()
    pa.set_memory_pool(pool)
    try:
        assert without_dictionary(column).to_pylist() == values
    finally:
        pa.set_memory_pool(default_pool)
    assert pool.max_memory() < 20 * len(LONG)
