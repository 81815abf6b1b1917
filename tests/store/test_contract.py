"""A disk, S3 and Google Cloud Storage behave alike."""

import uuid

import pytest

from fedscale.store.checkpoints import checkpoint
from fedscale.store.io import files, lock
from fedscale.store.parquet import packs, reading
from tests.support import object_stores
from tests.support.edited_project import fedscale
from tests.support.stored_attempts import Writer, result


@pytest.fixture(scope="module")
def s3():
    with pytest.MonkeyPatch.context() as patch, object_stores.s3_bucket() as bucket:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        yield bucket


@pytest.fixture(scope="module")
def gcs():
    with object_stores.gcs_bucket() as uri:
        yield (uri,)


@pytest.fixture(params=["disk", *(pytest.param(s, marks=pytest.mark.slow) for s in ("s3", "gcs"))])
def root(request, tmp_path):
    if request.param == "disk":
        return str(tmp_path)
    return files.join(request.getfixturevalue(request.param)[0], uuid.uuid4().hex)


def names(root, **options):
    system, folder = files.locate(root)
    entries = files.list_folder(system, folder, **options)
    return sorted(entry.path.removeprefix(f"{folder}/") for entry in entries)


def test_files_are_written_listed_and_removed(root):
    files.check_writable(root)
    assert names(root) == [] and files.read_bytes(root, "a") is None
    for name, content in [("a", b"old"), ("a", b"new"), ("b/c/d~1", b""), ("bb/e", b"1")]:
        files.write_bytes(root, name, content)
        assert files.read_bytes(root, name) == content
    assert names(root) == ["a", "b", "bb"] and names(root, files_only=True) == ["a"]
    assert names(root, recursive=True) == ["a", "b/c/d~1", "bb/e"]
    for _ in range(2):
        files.remove(root, "a")
        files.remove_folder(*files.locate(files.join(root, "b")))
        assert names(root) == ["bb"]


def test_a_run_is_resumed_packed_listed_and_removed(root):
    folder = files.join(root, "s")
    with lock.hold_lock(folder, pytest.fail):
        late = Writer(root, 1.0).train(1)
        assert reading.sweeps(root) == ["s"]
        Writer(root, 2.0).finish()
        late.finish()
        assert packs.pack(root, "s") == 1
    assert result(root) == ("completed", [1, 2, 2], 2)
    assert names(files.join(folder, "_live")) == []
    assert len(names(files.join(folder, "_state"))) == 1
    assert reading.tables(folder) == ["runs", "rounds", "clients"]
    assert reading.completed_run_ids(root, "s") == checkpoint.saved_runs(root, "s") == {late.run_id}
    assert fedscale(f"runs list '{root}'") == 0
    assert fedscale(f"runs remove '{folder}' {late.run_id} --yes") == 0
    assert reading.sweeps(root) == []
    assert not [name for name in names(root, recursive=True) if late.run_id in name]


@pytest.mark.slow
def test_an_evaluation_takes_three_requests_of_one_client(s3):
    root, requests = s3
    assert files.locate(root)[0] is files.locate(files.join(root, "s"))[0]
    writer = Writer(root, 1.0).train(1)
    requests.clear()
    writer.train(2)
    assert requests == ["PUT"] * 3
