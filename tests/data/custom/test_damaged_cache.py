"""A damaged entry of the cache of decoded datasets is made again."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from fedscale.data.custom import cached, loading


@pytest.fixture
def table(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    values = np.random.default_rng(0).random((60, 2))
    rows = [f"{a:.3f},{b:.3f},{row % 2},site{row % 3}" for row, (a, b) in enumerate(values)]
    (tmp_path / "rows.csv").write_text("\n".join(["a,b,label,client", *rows]))
    return str(tmp_path / "rows.csv")


def load(path, sha=""):
    """Read a dataset as a new process does: a driver without `sha`, and a worker with it."""
    loading._checked.clear()
    sha = sha or loading.inspect_dataset(path).sha256
    train = loading.load(path, sha).train
    names = loading.client_names(sha, loading.DEFAULT_OPTIONS)
    return sha, train.images[0].tolist(), train.labels.tolist(), names


def cache_files():
    return sorted(path for path in cached.root().glob("*/*") if not path.parent.is_symlink())


@pytest.mark.parametrize("is_worker", [False, True])
@pytest.mark.parametrize("kept_share", [0, 0.5, 0.99])
def test_each_truncated_file_is_made_again(table, kept_share, is_worker):
    expected = load(table)
    files = cache_files()
    assert {"items.npy", "rows.npz", "facts.json"} < {file.name for file in files}
    assert any(file.parent.name == "seen" for file in files)
    for file in files:
        os.truncate(file, int(kept_share * file.stat().st_size))
        assert load(table, expected[0] if is_worker else "") == expected, file.name


def test_each_missing_file_is_made_again(table):
    expected = load(table)
    for file in cache_files():
        file.unlink()
        assert load(table) == expected, file.name


def test_each_file_of_zeros_is_made_again(table):
    """A copying tool that is interrupted may have reserved the whole file."""
    expected = load(table)
    for file in cache_files():
        file.write_bytes(bytes(file.stat().st_size))
        assert load(table) == expected, file.name


def test_a_copy_that_has_replaced_links_by_folders_is_usable(table, tmp_path, monkeypatch):
    expected = load(table)
    shutil.copytree(tmp_path / "cache", tmp_path / "copy", symlinks=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "copy"))
    assert load(table) == expected


def test_a_table_that_exceeds_memory_gets_no_advice_on_images(table, monkeypatch):
    def exhaust(*_, **__):
        raise MemoryError

    monkeypatch.setattr(cached, "convert_splits", exhaust)
    with pytest.raises(loading.BadDataError, match=r"memory ran out .* samples or columns"):
        load(table)


def test_a_truncated_model_file_from_the_driver_is_written_again(tmp_path, monkeypatch):
    from fedscale.models.language import library

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(library, "replace", lambda _, repo: Path(repo))
    content = np.arange(100, dtype=np.uint8)
    files = SimpleNamespace(folder=None, key="0" * 64, contents={"model.safetensors": content})
    file = library.localize(None, files) / "model.safetensors"
    os.truncate(file, 50)
    library.localize(None, files)
    assert file.read_bytes() == content.tobytes()
