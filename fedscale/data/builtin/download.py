"""Download, verify and extract the files of public datasets.

The argument `kind` names a download. It is the field `kind` of a dataset's `Source`, or the name of
a class in `torchvision.datasets`.
"""

from __future__ import annotations

import os
import shutil
import sys
import tarfile
import zipfile
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import IO, TYPE_CHECKING

from rich.filesize import decimal

from fedscale.core.version import __version__
from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.builtin.origins import Address, HubFile, Listing, Origin, Torchvision

if TYPE_CHECKING:
    from requests import Response

_DOWNLOAD_TIMEOUT_S = 20.0
_HEAD_TIMEOUT_S = 5.0
_RETRIES = 2
_BLOCK_BYTES = 2**16
_HEADERS = {
    "User-Agent": f"fedscale/{__version__}",
    "Accept-Encoding": "identity",  # Sizes and checksums are those of the stored files.
}


def _origin(kind: str) -> Origin:
    origins = {source.kind: source.origin for source in SOURCES.values()}
    return origins.get(kind) or Torchvision(kind)


def remote(kind: str) -> Listing:
    """Return (file name, mirrors, checksum) for each file to download for a public dataset.

    `kind` is that of a `Source`, or a class name in `torchvision.datasets`.
    """
    return _origin(kind).listing()


def checksums(kind: str) -> dict[str, str]:
    """Return the known checksums of a dataset's extracted files, by file name."""
    return _origin(kind).checksums() if kind else {}


def download_size(kind: str) -> int:
    """Return the download size of a dataset in bytes, or 0 if the server does not report it."""
    total_bytes = 0
    for _, addresses, _ in remote(kind):
        if not (size := _size(addresses[0])):
            return 0
        total_bytes += size
    return total_bytes


def _size(address: Address) -> int:
    """Return a file's size in bytes, or 0 if the server does not report it."""
    import requests
    from huggingface_hub import get_hf_file_metadata

    try:
        _check_offline_mode(address)
        if isinstance(address, HubFile):
            return get_hf_file_metadata(str(address), timeout=_HEAD_TIMEOUT_S).size or 0
        response = requests.head(
            address, headers=_HEADERS, timeout=_HEAD_TIMEOUT_S, allow_redirects=True
        )
        response.raise_for_status()
        return int(response.headers["Content-Length"])
    except Exception:  # The HTTP clients' exceptions have no common base class.
        return 0


def _check_offline_mode(address: Address) -> None:
    """Raise OSError for an address on the Hub, such as a mirror, if `$HF_HUB_OFFLINE` is set."""
    from huggingface_hub import constants

    if constants.HF_HUB_OFFLINE and str(address).startswith(f"{constants.ENDPOINT}/"):
        raise OSError("HF_HUB_OFFLINE forbids requests to the Hugging Face Hub")


def hash_algorithm(digest: str) -> str:
    """Return the name of the hash function that produced a checksum."""
    return "SHA256" if len(digest) == 64 else "MD5"


def download(
    path: Path, addresses: Sequence[Address], digest: str, tell: Callable[[str], None]
) -> None:
    """Download a file to `path` from the first address whose content has the checksum, if any.

    Raises:
        OSError: all addresses failed; the message gives the reason for each.
    """

    def announce(size: int) -> None:
        tell(f"downloading {path.name} ({decimal(size)})" if size else f"downloading {path.name}")

    reasons = []
    for address in addresses:
        try:
            _download_from(address, path, digest, announce)
            return
        except Exception as error:  # The HTTP clients' exceptions have no common base class.
            reasons.append(f"{address}: {one_line(error)}")
    raise OSError("; ".join(reasons))


def _download_from(
    address: Address, path: Path, digest: str, announce: Callable[[int], None]
) -> None:
    """Download and verify a file, calling `announce` with its size once the server has answered."""
    import pooch

    def on_response(response: Response, **_: object) -> None:
        if response.status_code == HTTPStatus.OK:
            announce(int(response.headers.get("Content-Length", 0)))

    _check_offline_mode(address)
    pooch.get_logger().setLevel("WARNING")  # It would announce each file a second time.
    if isinstance(address, HubFile):
        downloader = partial(_download_from_hub, address, announce)
    else:
        downloader = pooch.HTTPDownloader(
            progressbar=sys.stderr.isatty(),
            chunk_size=_BLOCK_BYTES,
            timeout=_DOWNLOAD_TIMEOUT_S,
            headers=_HEADERS,
            hooks={"response": on_response},
        )
    fetcher = pooch.Pooch(
        path.parent,
        base_url="",
        registry={path.name: f"{hash_algorithm(digest)}:{digest}" if digest else None},
        urls={path.name: str(address)},
        retry_if_failed=_RETRIES,
    )
    fetcher.fetch(path.name, downloader=downloader)


def _download_from_hub(
    file: HubFile, announce: Callable[[int], None], url: str, target: str, fetcher: object
) -> None:
    """Serve as a downloader of Pooch, which supplies the last three arguments."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_download
    from huggingface_hub.errors import HfHubHTTPError

    # Without a connection, this fails at once, whereas `hf_hub_download` retries for 20 seconds.
    with suppress(HfHubHTTPError):  # The download waits for a rate limit, or reports the status.
        announce(get_hf_file_metadata(url, timeout=_DOWNLOAD_TIMEOUT_S).size or 0)
    downloaded = hf_hub_download(
        file.repository,
        file.path,
        repo_type="dataset",
        revision=file.revision,
        local_dir=Path(target).parent / "hub",  # The Hub's cache would keep a second copy.
    )
    os.replace(downloaded, target)


def one_line(error: BaseException) -> str:
    """Return an error's type and message as one line."""
    return " ".join(f"{type(error).__name__}: {error}".split())


def unpack(path: Path, folder: Path, files: Iterable[str]) -> None:
    """Extract the needed files of a .tar.gz or .zip archive; move any other file unchanged.

    Args:
        path: the downloaded file.
        folder: the destination.
        files: paths relative to the dataset's root, at any depth in the archive. A path ending in
            "/" includes everything below it.
    """
    wanted = frozenset(files)
    if path.name.endswith(".tar.gz"):
        with tarfile.open(path) as archive:
            for member in archive:
                destination = _destination(member.name, wanted) if member.isfile() else ""
                if destination and (content := archive.extractfile(member)):
                    _write(content, folder / destination)
    elif path.name.endswith(".zip"):
        with zipfile.ZipFile(path) as archive:
            for name in archive.namelist():
                destination = "" if name.endswith("/") else _destination(name, wanted)
                if destination:
                    _write(archive.open(name), folder / destination)
    else:
        # Pooch leaves a file that only its owner can read, but users may share a data folder.
        path.chmod(folder.stat().st_mode & 0o666)
        os.rename(path, folder / path.name)


def _write(content: IO[bytes], target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with content, target.open("wb") as out:
        shutil.copyfileobj(content, out)


def _destination(name: str, wanted: frozenset[str]) -> str:
    """Return the relative path to which an archive member is extracted, or "" to skip it.

    Leading folders are dropped from `name` until it matches a `wanted` file or folder.
    """
    parts = [part for part in name.split("/") if part not in ("", ".")]
    if not parts or any(part.startswith(".") for part in parts):
        return ""
    for start in range(len(parts)):
        if "/".join(parts[start:]) in wanted:
            return "/".join(parts[start:])
        for end in range(start + 1, len(parts)):
            if "/".join(parts[start:end]) + "/" in wanted:
                return "/".join(parts[start:])
    return ""
