"""Caches of pure functions that the tests of one process call again and again."""

from functools import lru_cache

import pyarrow as pa

from fedscale.data import catalogue
from fedscale.store.parquet import tables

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
