"""List folders in the same way on local disks, S3 and Google Cloud Storage."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator

from pyarrow import fs

_NO_SUCH_PATH = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def entries(
    system: fs.FileSystem, folder: str, *, recursive: bool = False, files_only: bool = False
) -> list[fs.FileInfo]:
    """Return the files and subfolders in a folder; none if it does not exist.

    Symbolic links are followed, except for dangling and cyclic ones, which are left out.

    Args:
        system, folder: The filesystem, and the folder's path in it.
        recursive: Return the files at any depth, and no folders.
        files_only: Leave out the subfolders, which are expensive to find on Google Cloud Storage.

    Raises:
        OSError: The folder cannot be listed.
    """
    with_folders = not (recursive or files_only)
    if system.type_name == "local":
        found = list(_on_disk(folder, recursive))
    elif system.type_name == "gcs" and with_folders:
        found = _with_implied_folders(system, folder)
    else:
        selector = fs.FileSelector(folder, recursive=recursive, allow_not_found=True)
        found = system.get_file_info(selector)
    return [entry for entry in found if with_folders or entry.is_file]


def _with_implied_folders(system: fs.FileSystem, folder: str) -> list[fs.FileInfo]:
    """Derive the subfolders from the files' paths; pyarrow lists only those with marker objects."""
    by_name = {}
    for file in entries(system, folder, recursive=True):
        name, separator, _ = file.path.removeprefix(f"{folder}/").partition("/")
        subfolder = fs.FileInfo(f"{folder}/{name}", fs.FileType.Directory)
        by_name[name] = subfolder if separator else file
    return list(by_name.values())


def _on_disk(
    folder: str, recursive: bool, ancestors: tuple[str, ...] = ()
) -> Iterator[fs.FileInfo]:
    ancestors = (*ancestors, folder)
    for entry, status in _scan(folder):
        if stat.S_ISREG(status.st_mode):
            size = status.st_size
            yield fs.FileInfo(entry.path, fs.FileType.File, mtime_ns=status.st_mtime_ns, size=size)
        elif stat.S_ISDIR(status.st_mode) and not _is_cyclic(entry, ancestors):
            if recursive:
                yield from _on_disk(entry.path, recursive, ancestors)
            else:
                yield fs.FileInfo(entry.path, fs.FileType.Directory)


def _scan(folder: str) -> Iterator[tuple[os.DirEntry[str], os.stat_result]]:
    """Yield a folder's entries, except for those that another process deletes meanwhile."""
    try:
        scanned = list(os.scandir(folder))
    except OSError as error:
        if error.errno in _NO_SUCH_PATH:
            return
        raise
    for entry in scanned:
        try:
            entry.name.encode()
            yield entry, entry.stat()
        except UnicodeEncodeError:  # The file is not fedscale's, and pyarrow cannot name it.
            continue
        except OSError as error:
            if error.errno not in _NO_SUCH_PATH:
                raise


def _is_cyclic(entry: os.DirEntry[str], ancestors: tuple[str, ...]) -> bool:
    """Return whether an entry is a link to a folder that contains one of `ancestors`."""
    if not entry.is_symlink():
        return False
    target = os.path.realpath(entry.path)
    return any(os.path.commonpath([target, os.path.realpath(path)]) == target for path in ancestors)
