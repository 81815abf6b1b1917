"""A damaged entry of the cache of tokenized texts counts as missing."""

import pytest

from fedscale.models.language import tokenization


@pytest.mark.parametrize("content", [b"", b"PK\x03\x04 cut short"])
def test_a_damaged_entry_is_not_read(tmp_path, content):
    entry = tmp_path / "entry.npz"
    entry.write_bytes(content)
    assert tokenization._read_cache(entry) is None
