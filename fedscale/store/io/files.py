"""Atomic file access on local disks and object stores.

A `Place` is a local path or any URI that pyarrow supports (s3://, gs://, abfs://, fsspec+…://). A
local file is written under a hidden temporary name, synced and renamed. In an object store, a file
appears when its upload completes. Readers never see a partially written file.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO
from urllib.parse import parse_qs, quote, unquote

import pyarrow as pa
from pyarrow import fs

from fedscale.core.credentials import without_credentials
from fedscale.store.io import folders
from fedscale.store.io.atomic import TEMPORARY_NAME, atomic_path
from fedscale.store.io.retries import should_retry

type Place = str | os.PathLike[str]

ATTEMPTS = 6
"""Attempts per S3 request: about 25 s for an unresponsive server, instead of pyarrow's 100 s."""
_UNSHARED_SCHEMES = ("mock://", "fsspec+memory://", "fsspec+file://", "fsspec+local://")
"""URI schemes that other processes cannot see, or that bypass local file locking."""
GCS_RETRY_SECONDS = 20
"""Retry time limit for Google Cloud Storage, in seconds. Its default is 15 minutes."""
_BUCKET_URI = re.compile(r"((?:s3|gs|gcs)://(?:[^/?]*@)?([^/?@:]+))(/[^?]*)?(\?.*)?")
"""The groups are the URI up to its bucket, the bucket, the path and the query."""
_CLIENT_VARIABLES = ("AWS_", "GOOGLE_", "CLOUD_STORAGE_")
_clients: dict[tuple[object, ...], fs.FileSystem] = {}


class StoreError(RuntimeError):
    """Reading or writing results failed. The one-line message names the path and the cause.

    Examples:
        >>> import fedscale as fs
        >>> try:
        ...     fs.load("no_such_folder")
        ... except fs.StoreError:
        ...     print("no results")
        no results
    """

    def __init__(self, *args: object) -> None:
        super().__init__(*map(without_credentials, args))


class MissingResultError(StoreError):
    """A file in the results folder does not exist."""


def join(place: Place, *names: str) -> str:
    """Append path components to a path or URI, keeping a URI's query string at the end."""
    text = os.fspath(place)
    base, mark, query = text.partition("?") if "://" in text else (text, "", "")
    return "/".join([base.rstrip("/"), *names]) + mark + query


def absolute_path(place: Place) -> str:
    """Return an absolute path or URI that identifies the same location in every process.

    "~" is expanded and file:// URIs become plain paths, so that each folder has one spelling.

    Raises:
        StoreError: The path is empty, names an unknown user, or is not visible to other processes.
    """
    location = os.fspath(place)
    if not location:
        raise StoreError(
            "the path is empty; give a folder or a URI (s3://…, gs://…) for the results"
        )
    if location.startswith("file://"):
        location = locate(location)[1]
    if location.startswith(_UNSHARED_SCHEMES):
        raise StoreError(
            f"{display_path(location)}: results stored under this URI scheme are not visible to "
            "other processes or machines; use a plain path or an object-store URI"
        )
    if "://" in location:
        locate(location)
        return location
    path = os.path.expanduser(location)
    if path.startswith("~"):
        raise StoreError(
            f"{display_path(location)}: '~' refers to a user's home folder, but there is no such "
            f"user; write ./{display_path(location)} for a folder of that name"
        )
    path = os.path.abspath(path)
    _check_utf8(path)
    return path


def locate(place: Place) -> tuple[fs.FileSystem, str]:
    """Split a path or URI into a pyarrow filesystem and a path within it.

    Percent escapes are decoded in URIs but not in plain paths. Requests to an unresponsive object
    store time out within about 30 seconds.

    Raises:
        StoreError: The URI is malformed or its scheme is not supported.
    """
    location = os.fspath(place)
    _check_utf8(location)
    if "://" not in location:
        return fs.LocalFileSystem(), os.path.abspath(os.path.expanduser(location))
    uri = quote(location, safe="%/:?&=+,;@~!$'()*[]")
    if uri.startswith(("gs://", "gcs://")) and "retry_limit_seconds=" not in uri:
        uri += f"{'&' if '?' in uri else '?'}retry_limit_seconds={GCS_RETRY_SECONDS}"
    try:
        files, path = _open_uri(uri, location)
    except (pa.ArrowException, OSError, ImportError, ValueError) as error:
        raise StoreError(
            f"{display_path(location)}: this URI cannot be opened ({one_line(error)}); use a local "
            "path or a URI such as s3://BUCKET/PATH"
        ) from None
    if not path.strip("/") and files.type_name in ("s3", "gcs", "abfs"):
        scheme = location.partition(":")[0]
        raise StoreError(
            f"{display_path(location)}: the URI has no bucket; use {scheme}://BUCKET/PATH"
        )
    return files, path.rstrip("/")


def _open_uri(uri: str, location: str) -> tuple[fs.FileSystem, str]:
    """Return a URI's filesystem and path. A bucket's client is kept, with its open connections."""
    match = _BUCKET_URI.fullmatch(uri)
    if match is None:
        return _connect(uri, location)
    address, bucket, path, query = match.groups("")
    variables = [item for item in os.environ.items() if item[0].startswith(_CLIENT_VARIABLES)]
    # A forked process must not use its parent's connections.
    key = (address, query, ATTEMPTS, os.getpid(), *variables)
    if key not in _clients:
        _clients[key] = _connect(uri, location)[0]
    return _clients[key], unquote(bucket + path)


def _connect(uri: str, location: str) -> tuple[fs.FileSystem, str]:
    files, path = fs.FileSystem.from_uri(uri)
    if files.type_name == "s3":
        files = _configure_s3(files, location)
    return files, path


def _configure_s3(files: fs.FileSystem, text: str) -> fs.FileSystem:
    """Rebuild an S3 filesystem with fewer retries, and with one request to write a small file.

    A URI cannot specify a retry strategy, so the filesystem is rebuilt from its serialized options.
    Serialization drops some URI options, which Ray workers would lose as well.

    Raises:
        StoreError: The URI has an option that serialization drops.
    """
    # pyarrow pickles an S3 filesystem as a function and one dict of options.
    rebuild, (options,) = files.__reduce__()
    if lost := sorted(set(parse_qs(text.partition("?")[2])) - set(options)):
        raise StoreError(
            f"{display_path(text)}: the URI option {', '.join(lost)} would be lost in worker "
            "processes; remove it (for a self-signed certificate, use tls_ca_file_path=FILE)"
        )
    retries = fs.AwsStandardS3RetryStrategy(max_attempts=ATTEMPTS)
    return rebuild({**options, "retry_strategy": retries, "allow_delayed_open": True})


def _check_utf8(text: str) -> None:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise StoreError(
            f"{display_path(text)}: the path is not UTF-8 text; rename the folder or choose "
            "another one"
        ) from None


def display_path(place: Place) -> str:
    """Format a location for display: relative to the working directory and without credentials.

    Bytes that are not valid UTF-8 become "?".
    """
    text = os.fspath(place).encode(errors="replace").decode()
    if os.path.isabs(text):
        relative = os.path.relpath(text)
        return text if relative.startswith("..") else relative
    return re.sub(r"://[^/?#]*@", "://", without_credentials(text))


def request[Result](path: str, operation: Callable[[], Result]) -> Result:
    """Run an idempotent operation on `path`, and repeat it as long as `retries` allows."""
    failures = 0
    while True:
        try:
            with as_store_error(path):
                return operation()
        except MissingResultError:
            raise
        except StoreError as error:
            failures += 1
            if not should_retry(error, failures):
                raise


def map_in_threads[Item, Result](
    files: fs.FileSystem, operation: Callable[[Item], Result], items: Iterable[Item]
) -> list[Result]:
    """Apply an operation to all items, in threads if they can hide an object store's latency."""
    if files.type_name == "local":
        return [operation(item) for item in items]
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(operation, items))


def put(files: fs.FileSystem, path: str, data: bytes) -> None:
    """Write a file atomically and durably, creating parent folders. Raise StoreError on failure."""
    if files.type_name == "local":
        request(path, lambda: _write_to_disk(path, data))
        return
    # Upload in a thread: Ctrl-C would close the stream and commit a truncated file.
    with ThreadPoolExecutor(1) as writer:
        request(path, lambda: writer.submit(_upload, files, path, data).result())


def _write_to_disk(path: str, data: bytes) -> None:
    with atomic_path(Path(path)) as temporary, _create_file(str(temporary)) as file:
        file.write(data)
        file.flush()
        _sync(file.fileno())
    _sync_folder(os.path.dirname(path))


def _create_file(path: str) -> BinaryIO:
    """Create a file and its parent folders, and open it for writing."""
    for _ in range(2):  # A concurrent `check_writable` may have just removed the empty folder.
        with contextlib.suppress(FileNotFoundError):
            _make_folder(os.path.dirname(path))
            return open(path, "xb")
    return open(path, "xb")


def remove_partial(files: fs.FileSystem, folder: str) -> None:
    """Delete temporary files left by killed processes. The caller must be the only writer."""
    if files.type_name != "local":
        return
    for parent, _, names in os.walk(folder):  # It skips links and folders that it cannot read.
        for name in filter(TEMPORARY_NAME.fullmatch, names):
            with contextlib.suppress(OSError):
                os.unlink(os.path.join(parent, name))


def _upload(files: fs.FileSystem, path: str, data: bytes) -> None:
    with files.open_output_stream(path) as sink:
        sink.write(data)


def write_bytes(root: Place, name: str, data: bytes) -> str:
    """Atomically write the file `name` under `root` and return its location."""
    files, folder = locate(root)
    put(files, f"{folder}/{name}", data)
    return join(root, name)


def read_bytes(root: Place, name: str) -> bytes | None:
    """Return the content of the file `name` under `root`, or None if it does not exist."""
    files, folder = locate(root)
    return get(files, f"{folder}/{name}")


def get(files: fs.FileSystem, path: str) -> bytes | None:
    """Return a file's content, or None if it does not exist. Raise StoreError on other failures."""

    def download() -> bytes:
        with files.open_input_file(path) as source:
            return bytes(source.read())

    try:
        return request(path, download)
    except MissingResultError:
        return None


def is_file(files: fs.FileSystem, path: str) -> bool:
    """Return whether a file exists. On S3, `get_file_info` needs three requests to say no."""
    try:
        request(path, lambda: files.open_input_file(path).close())
    except MissingResultError:
        return False
    return True


def remove(root: Place, name: str) -> None:
    """Delete the file `name` under `root` if it exists."""
    files, folder = locate(root)
    delete_path(files, f"{folder}/{name}")


def delete_path(files: fs.FileSystem, path: str) -> None:
    """Delete one file, which need not exist."""

    def delete() -> None:
        try:
            files.delete_file(path)
        except FileNotFoundError:
            pass
        except OSError:  # Not every filesystem reports a missing file as such.
            if files.get_file_info(path).is_file:
                raise

    request(path, delete)


def list_folder(files: fs.FileSystem, folder: str, **options: bool) -> list[fs.FileInfo]:
    """Return a folder's entries; none if it does not exist. `_folders.entries` has the options."""
    return request(folder, lambda: folders.entries(files, folder, **options))


def subfolders(place: Place) -> list[str]:
    """Return the sorted names of a folder's subfolders; none if it does not exist."""
    entries = list_folder(*locate(place))
    return sorted(entry.base_name for entry in entries if not entry.is_file)


def remove_folder(files: fs.FileSystem, path: str) -> None:
    """Delete a folder and its contents if it exists, but nothing behind a symbolic link."""
    with contextlib.suppress(MissingResultError):
        if files.type_name == "gcs":  # pyarrow deletes only a folder that has a marker object.
            for file in list_folder(files, path, recursive=True):
                delete_path(files, file.path)
        elif files.type_name == "local" and os.path.islink(path):
            request(path, lambda: os.unlink(path))
        else:
            request(path, lambda: files.delete_dir(path))


@contextlib.contextmanager
def file_lock(files: fs.FileSystem, lock: str) -> Iterator[None]:
    """Hold an exclusive file lock, so that read-modify-write sequences do not interleave.

    This has no effect on object stores and on network filesystems without locks.

    Args:
        files: The filesystem of the lock file.
        lock: Path of the lock file, which is created empty and never deleted.
    """
    if files.type_name != "local":
        yield
        return
    with as_store_error(lock):
        _make_folder(os.path.dirname(lock))
        try:
            handle = os.open(lock, os.O_RDWR | os.O_CREAT, 0o666)
        except PermissionError:  # The lock file belongs to another user.
            handle = os.open(lock, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield
    finally:
        os.close(handle)


def check_writable(root: Place) -> None:
    """Raise StoreError unless `root` is writable. The check leaves no files or folders behind."""
    files, folder = locate(root)
    probe = f"{folder}/.writable-{uuid.uuid4().hex}"
    # Writing the probe creates the missing folders, so they are listed now and removed afterwards.
    missing = []
    ancestor = folder if files.type_name == "local" else ""
    while ancestor and not os.path.lexists(ancestor):
        missing.append(ancestor)
        ancestor = os.path.dirname(ancestor)
    try:
        put(files, probe, b"")
        delete_path(files, probe)
    except StoreError as error:
        reason = str(error).removeprefix(f"{probe}: ")
        raise StoreError(
            f"{display_path(root)}: cannot be written to: {reason}; check that you have write "
            "access to this results folder, or choose another one"
        ) from None
    finally:
        for path in missing:
            with contextlib.suppress(OSError):
                os.rmdir(path)


@contextlib.contextmanager
def as_store_error(path: str) -> Iterator[None]:
    """Convert operating-system and object-store errors to a StoreError that names the path."""
    try:
        yield
    except (OSError, pa.ArrowException) as error:
        number = getattr(error, "errno", None)
        error_class = MissingResultError if isinstance(error, FileNotFoundError) else StoreError
        cause = os.strerror(number) if number else one_line(error)
        raise error_class(f"{path}: {cause}") from None


def one_line(error: BaseException) -> str:
    """Return an exception's message as one line of at most 300 characters."""
    return " ".join(without_credentials(str(error)).split())[:300]


def describe_error(error: BaseException) -> str:
    """Return an error's type and text as one line."""
    return f"{type(error).__name__}: {one_line(error)}"


def _make_folder(folder: str) -> None:
    if os.path.isdir(folder):
        return
    parent = os.path.dirname(folder)
    _make_folder(parent)
    with contextlib.suppress(FileExistsError):
        os.mkdir(folder)
    _sync_folder(parent)


def _sync_folder(folder: str) -> None:
    handle = os.open(folder, os.O_RDONLY)
    try:
        _sync(handle)
    finally:
        os.close(handle)


def _sync(handle: int) -> None:
    """Flush a file or folder to disk, unless the filesystem does not support it."""
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):
            raise
