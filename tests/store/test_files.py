"""File writes are atomic and durable, and failures give one-line errors."""

import errno
import os
import resource
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from fedscale.store.io import files, retries
from fedscale.store.io.files import StoreError

MEMORY = "fsspec+memory://bucket/some/results"


def everything(folder):
    return sorted(str(p.relative_to(folder)) for p in folder.rglob("*"))


@pytest.mark.parametrize("name", ["plain", "a b", "ünï", "x=1", "100%", "a%20b", "q?"])
def test_a_plain_path_is_taken_as_it_is(tmp_path, name):
    place = files.write_bytes(tmp_path / name, "figures/x.png", b"abc")
    assert (tmp_path / name / "figures" / "x.png").read_bytes() == b"abc"
    assert Path(place).read_bytes() == b"abc"
    assert everything(tmp_path) == [name, f"{name}/figures", f"{name}/figures/x.png"]


def test_relative_paths_and_uris_name_the_same_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files.write_bytes("a b", "x", b"1")
    files.write_bytes((tmp_path / "a b").as_uri(), "y", b"2")
    files.write_bytes(f"file://{tmp_path}/a b", "z", b"3")
    assert everything(tmp_path) == ["a b", "a b/x", "a b/y", "a b/z"]


def test_join_keeps_the_query_of_a_uri_last():
    assert files.join("s3://b/x?region=eu", "y", "z") == "s3://b/x/y/z?region=eu"
    assert files.join("results/", "y") == "results/y"
    assert files.join("what?", "y") == "what?/y"


def test_an_object_store_gets_no_temporary_names():
    system, folder = files.locate(MEMORY)
    files.write_bytes(MEMORY, "a/x", b"1")
    files.write_bytes(MEMORY, "a/x", b"22")
    with system.open_input_file(f"{folder}/a/x") as source:
        assert source.read() == b"22"
    entries = system.get_file_info(files.fs.FileSelector(folder, recursive=True))
    assert [info.base_name for info in entries if info.is_file] == ["x"]


def test_a_number_sign_is_part_of_a_uris_path():
    system, folder = files.locate("s3://bucket/runs#1?region=eu-west-1")
    assert folder == "bucket/runs#1" and system.region == "eu-west-1"


@pytest.mark.slow
def test_ctrl_c_during_an_upload_leaves_a_whole_file():
    """A stream that is closed early is a complete, short file in an object store."""
    script = """
import os, signal, sys, time
from fedscale.store.io import files

class Sink:
    def __enter__(self): return self
    def __exit__(self, *_): print("closed with", self.got)
    def write(self, data):
        self.got = 0
        time.sleep(0.1)
        os.kill(os.getpid(), signal.SIGINT)
        time.sleep(0.3)
        self.got = len(data)

class Slow:
    type_name = "s3"
    def open_output_stream(self, path): return Sink()

signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in the background
try:
    files.put(Slow(), "bucket/x", b"four")
except KeyboardInterrupt:
    print("stopped")
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.stdout.splitlines() == ["closed with 4", "stopped"], done.stderr


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="reads what is synced from /proc")
def test_the_file_is_on_the_disk_before_its_name_appears(tmp_path, monkeypatch):
    seen = []
    sync = os.fsync

    def watch(handle):
        target = os.readlink(f"/proc/self/fd/{handle}")
        seen.append((target, (tmp_path / "new" / "x").exists()))
        sync(handle)

    monkeypatch.setattr(os, "fsync", watch)
    files.write_bytes(tmp_path / "new", "x", b"1")
    folder, data, after = seen
    assert folder == (str(tmp_path), False)
    assert Path(data[0]).name.startswith(".x.") and data[0].endswith(".tmp") and not data[1]
    assert after == (str(tmp_path / "new"), True)


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path, monkeypatch):
    files.write_bytes(tmp_path, "x", b"old")

    def full(handle):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(StoreError, match=r"x: No space left on device$"):
        files.write_bytes(tmp_path, "x", b"new")
    assert (tmp_path / "x").read_bytes() == b"old"
    assert everything(tmp_path) == ["x"]


@pytest.mark.slow
def test_file_size_limit_is_reported(tmp_path):
    code = f"""
from fedscale.store.io import files
try:
    files.write_bytes({str(tmp_path)!r}, "x", bytes(100_000))
except files.StoreError as error:
    print(error)
"""

    def limit():
        resource.setrlimit(resource.RLIMIT_FSIZE, (10_000, 10_000))

    done = subprocess.run(
        [sys.executable, "-B", "-c", code], capture_output=True, text=True, preexec_fn=limit
    )
    assert done.stdout == f"{tmp_path}/x: File too large\n", done.stderr
    assert everything(tmp_path) == []


@pytest.mark.parametrize("inside", ["", "new", "new/er/folder"])
def test_check_writable_leaves_nothing(tmp_path, inside):
    files.check_writable(tmp_path / inside)
    assert everything(tmp_path) == []


def test_check_writable_keeps_what_is_there(tmp_path):
    (tmp_path / "results").mkdir()
    files.check_writable(tmp_path / "results")
    assert everything(tmp_path) == ["results"]


def test_check_writable_in_an_object_store_leaves_no_file():
    place = "fsspec+memory://probed/results"
    files.check_writable(place)
    system, folder = files.locate(place)
    selector = files.fs.FileSelector(folder, recursive=True, allow_not_found=True)
    assert [info for info in system.get_file_info(selector) if info.is_file] == []


@pytest.mark.parametrize("place", ["file/results", "file", "nowhere://x", "s3:///x", "gs:/x://"])
def test_unwritable_locations_are_reported(tmp_path, monkeypatch, place):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreError) as caught:
        files.check_writable(place)
    assert str(caught.value).startswith(f"{place}: ") and "\n" not in str(caught.value)
    assert everything(tmp_path) == ["file"]


def test_a_folder_without_permission(tmp_path):
    user = os.geteuid()
    try:
        os.seteuid(user or 65534)  # The superuser ignores permissions.
    except OSError:
        pytest.skip("this user namespace has only the superuser, who ignores permissions")
    os.seteuid(user)
    tmp_path.chmod(0o500)
    os.seteuid(user or 65534)
    try:
        with pytest.raises(StoreError, match="Permission denied"):
            files.check_writable(tmp_path / "results")
    finally:
        os.seteuid(user)
        tmp_path.chmod(0o700)


@pytest.mark.parametrize("number", [errno.EINVAL, errno.ENOTSUP])
def test_filesystem_without_directory_fsync_is_writable(tmp_path, monkeypatch, number):
    """VirtualBox shared folders, for example, do not support fsync on directories."""
    real = os.fsync

    def fsync(handle):
        if os.path.isdir(handle):
            raise OSError(number, os.strerror(number))
        real(handle)

    monkeypatch.setattr(os, "fsync", fsync)
    files.write_bytes(tmp_path / "new", "x", b"1")
    assert everything(tmp_path) == ["new", "new/x"]


def test_io_errors_are_reported(tmp_path, monkeypatch):
    def fsync(handle):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(StoreError, match="Input/output error"):
        files.write_bytes(tmp_path, "x", b"1")


@pytest.mark.parametrize("option", ["tls_verify_certificates=false", "tls_ca_dir_path=/certs"])
def test_options_that_workers_would_not_get_are_refused(option):
    place = "s3://key:secret@bucket/x?region=eu-west-1&endpoint_override=localhost:9&scheme=http"
    assert files.locate(f"{place}&tls_ca_file_path=/own.pem")[1] == "bucket/x"
    with pytest.raises(StoreError, match=option.partition("=")[0]) as error:
        files.locate(f"{place}&{option}")
    assert "tls_ca_file_path=FILE" in str(error.value) and "secret" not in str(error.value)


@pytest.fixture
def linked(tmp_path):
    """A sweep's folder with a dangling link, cyclic links and a link to a user's folder."""
    for name in ("sweep/own/a", "sweep/.draft.tmp", "paper/b", f"paper/.c.{'0' * 32}.tmp"):
        files.write_bytes(tmp_path, name, b"1")
    for name, target in dict(paper="../paper", gone="nowhere", loop="loop", up="..").items():
        (tmp_path / "sweep" / name).symlink_to(target)
    (tmp_path / "paper" / "back").symlink_to("../sweep")
    return files.locate(tmp_path / "sweep")


def test_a_listing_skips_dangling_and_cyclic_links(linked):
    def names(**options):
        entries = files.list_folder(*linked, **options)
        return sorted(entry.base_name for entry in entries if entry.extension != "tmp")

    assert names() == ["own", "paper"]
    assert names(recursive=True) == ["a", "b"]


def test_nothing_is_deleted_behind_a_link(linked, tmp_path):
    system, folder = linked
    files.remove_partial(system, folder)
    assert (tmp_path / "sweep" / ".draft.tmp").exists()
    files.remove_folder(system, f"{folder}/paper")
    files.remove_folder(system, folder)
    assert os.listdir(tmp_path) == ["paper"] and len(os.listdir(tmp_path / "paper")) == 3


def test_a_policy_repeats_failed_requests_but_not_its_own(tmp_path):
    obstacle = tmp_path / "folder"
    obstacle.touch()
    seen = []

    def policy(error, failures):
        seen.append(failures)
        with pytest.raises(StoreError):
            files.write_bytes(obstacle, "probe", b"")
        if failures == 2:
            obstacle.unlink()
        return True

    with retries.retrying(policy):
        files.write_bytes(obstacle, "x", b"1")
        assert files.read_bytes(obstacle, "missing") is None
    assert seen == [1, 2] and (obstacle / "x").read_bytes() == b"1"


def test_a_listing_that_keeps_failing_is_not_taken_for_an_empty_folder():
    system = Mock()
    system.get_file_info.side_effect = FileNotFoundError(errno.ENOENT, "Cannot list directory")
    with pytest.raises(StoreError, match="results: No such file"):
        files.list_folder(system, "results", recursive=True)
