"""Caches of pure functions that the tests of one process call again and again."""

from collections import deque
from functools import lru_cache

import pandas as pd
import pyarrow as pa

from fedscale.data import catalogue
from fedscale.store.migrations import added_settings
from fedscale.store.parquet import reading, tables

MAX_FILE_BYTES = 2**17


def cache_bundled_images():
    """Decode or draw each bundled dataset once, instead of once per run."""

    def unshared(array):
        return array.copy() if array.flags.writeable else array

    def cached(reader):
        read_once = lru_cache(reader)
        return lambda train: tuple(map(unshared, read_once(train)))

    for name, reader in catalogue._BUNDLED_READERS.items():
        catalogue._BUNDLED_READERS[name] = cached(reader)


def cache_parsed_results():
    """Parse equal bytes once. Every file is still read, and Arrow's tables are immutable."""
    parse = tables._parse

    @lru_cache(maxsize=256)
    def parse_bytes(content, columns):
        return parse(pa.BufferReader(content), columns)

    def parse_source(source, columns):
        if isinstance(source, pa.BufferReader) and source.size() <= MAX_FILE_BYTES:
            return parse_bytes(source.read(), tuple(columns))
        return parse(source, columns)

    tables._parse = parse_source


def cache_encoded_columns():
    """Encode a table without rows once, although every results folder lists the same columns."""
    encode = tables.encode

    @lru_cache(maxsize=64)
    def encode_schema(serialized):
        return encode(pa.ipc.read_schema(pa.py_buffer(serialized)).empty_table())

    def encode_rows(rows):
        return encode(rows) if len(rows) else encode_schema(rows.schema.serialize().to_pybytes())

    tables.encode = encode_rows


def cache_converted_runs():
    """Convert and sort equal tables of runs once, although a command reads them ten times."""
    convert = reading._sorted_runs
    recent = deque(maxlen=3)

    def convert_once(rows):
        conditions = dict(added_settings.LATER), pd.get_option("mode.string_storage")
        for known_rows, known_conditions, runs in recent:
            if known_conditions == conditions and rows.equals(known_rows, check_metadata=True):
                return runs.copy()
        runs = convert(rows)
        recent.appendleft((rows, conditions, runs))
        return runs.copy()

    reading._sorted_runs = convert_once
