"""Download, verify and extract the files of public datasets.

The argument `kind` names a download. It is the field `kind` of a dataset's `Source`, or the name of
a class in `torchvision.datasets`.
"""

from __future__ import annotations

import hashlib
import http.client
import math
import os
import shutil
import ssl
import tarfile
import time
import urllib.error
import urllib.request
import zipfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import IO, Any

from fedscale.core.version import __version__
from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.builtin.origins import Listing, Origin, Torchvision

DOWNLOAD_TIMEOUT = 20.0
HEAD_TIMEOUT = 5.0
AGENT = {"User-Agent": f"fedscale/{__version__}"}
_MAX_WAIT_S = 300
"""How long the download of one file waits in total for servers that send `Retry-After`."""
_RETRY_DELAYS_S = (1.0, 4.0, 15.0)
_BLOCK_BYTES = 2**16
_TRANSIENT_STATUSES = (408, 429, 500, 502, 503, 504)


def _origin(kind: str) -> Origin:
    origins = {source.kind: source.origin for source in SOURCES.values()}
    return origins.get(kind) or Torchvision(kind)


def remote(kind: str) -> Listing:
    """Return (file name, mirror URLs, checksum) for each file to download for a public dataset.

    `kind` is that of a `Source`, or a class name in `torchvision.datasets`.
    """
    return _origin(kind).listing()


def checksums(kind: str) -> dict[str, str]:
    """Return the known checksums of a dataset's extracted files, by file name."""
    return _origin(kind).checksums() if kind else {}


class _Redirects(urllib.request.HTTPRedirectHandler):
    """Also follows status 308, which Python 3.10 does not know."""

    def http_error_308(self, request: Any, body: Any, _: int, reason: str, headers: Any) -> Any:
        return self.http_error_307(request, body, HTTPStatus.TEMPORARY_REDIRECT, reason, headers)


def _request(
    address: str, method: str, timeout: float, headers: dict[str, str] | None = None
) -> Any:
    """Send a request and return the response. In offline mode, none goes to the Hub."""
    from huggingface_hub import constants

    if constants.HF_HUB_OFFLINE and address.startswith(f"{constants.ENDPOINT}/"):
        raise OSError("HF_HUB_OFFLINE forbids requests to the Hugging Face Hub")
    request = urllib.request.Request(address, headers=AGENT | (headers or {}), method=method)
    opener = urllib.request.build_opener(_Redirects, urllib.request.HTTPCookieProcessor)
    return opener.open(request, timeout=timeout)


def download_size(kind: str) -> int:
    """Return the download size of a dataset in bytes, or 0 if the server does not report it."""
    total_bytes = 0
    try:
        for _, addresses, _ in remote(kind):
            with _request(addresses[0], "HEAD", HEAD_TIMEOUT) as response:
                total_bytes += int(response.headers["Content-Length"])
    except (OSError, http.client.HTTPException, TypeError, ValueError):
        return 0
    return total_bytes


def hash_algorithm(digest: str) -> str:
    """Return the name of the hash function that produced a checksum."""
    return "SHA256" if len(digest) == 64 else "MD5"


def download(path: Path, addresses: list[str], digest: str, tell: Callable[[str], None]) -> None:
    """Download a file to `path`, trying each URL until the checksum, if any, matches.

    URLs with a transient failure, such as a timeout or an interrupted transfer, are tried again,
    from the first missing byte if possible. Only retries that get no further are limited. If a
    server sends `Retry-After`, the download waits as asked, for up to five minutes in total.

    Raises:
        OSError: all URLs failed; the message gives the last reason for each.
    """
    reasons: dict[str, str] = {}
    transfer = _Transfer(path, digest)
    delays = iter(_RETRY_DELAYS_S)
    most_bytes = 0
    waited_s = 0
    while True:
        to_retry: dict[str, int] = {}  # the seconds that each server has asked for, or 0
        for address in addresses:
            try:
                transfer.attempt(address, tell)
                return
            # An interrupted chunked response raises HTTPException rather than OSError.
            except (OSError, http.client.HTTPException) as error:
                reasons[address] = one_line(error)
                asked_s = _retry_after(error)
                if waited_s + asked_s > _MAX_WAIT_S:
                    reasons[address] += (
                        f", and the server asks to wait {asked_s:,} s, but a download waits at "
                        f"most {_MAX_WAIT_S} s in total"
                    )
                elif asked_s or _is_transient(error):
                    to_retry[address] = asked_s
        if transfer.size > most_bytes:
            most_bytes = transfer.size
            delays = iter(_RETRY_DELAYS_S)
        if not to_retry:
            break
        slowest = max(to_retry, key=to_retry.__getitem__)
        waited_s += to_retry[slowest]
        delay_s = to_retry[slowest] or next(delays, None)
        if delay_s is None:
            break
        tell(f"retrying {path.name} in {delay_s:g} s ({reasons[slowest]})")
        time.sleep(delay_s)
        addresses = list(to_retry)
    raise OSError("; ".join(f"{address}: {reason}" for address, reason in reasons.items()))


class _Transfer:
    """The download of one file, which each attempt continues with an HTTP range request."""

    def __init__(self, path: Path, digest: str) -> None:
        self._path = path
        self._digest = digest
        self._restart()

    def _restart(self) -> None:
        self.size = 0
        self._hasher = hashlib.new(hash_algorithm(self._digest).lower(), usedforsecurity=False)
        self._validators: dict[str, str] = {}  # the ETag or date of the received bytes, by URL

    def attempt(self, address: str, tell: Callable[[str], None]) -> None:
        """Download the rest of the file from one URL, and verify its length and any checksum."""
        with self._open(address) as response:
            start = self.size
            content_length = response.headers.get("Content-Length") or ""
            _, _, total = response.headers.get("Content-Range", "").partition("/")
            if not total.isdecimal() and content_length.isdecimal():
                total = str(start + int(content_length))
            size_text = f" ({int(total) / 2**20:,.1f} MiB)" if total.isdecimal() else ""
            start_text = f", continuing at {start / 2**20:,.1f} MiB" if start else ""
            tell(f"downloading {self._path.name}{size_text}{start_text}")
            with _with_progress(response, content_length) as stream:
                self._append(stream)
        checksum = self._hasher.hexdigest()
        if checksum == self._digest:
            return
        if total.isdecimal() and self.size != int(total):
            raise ConnectionError(f"received {self.size:,} of {int(total):,} bytes")
        if self._digest:
            self._restart()
            # If the file was joined from parts, a retry from its start may succeed.
            error = ConnectionError if start else OSError
            raise error(f"{hash_algorithm(self._digest)} is {checksum}, expected {self._digest}")

    def _open(self, address: str) -> Any:
        """Return a response that starts at byte `size`, which is reset if that is necessary."""
        headers = self._range_headers(address)
        try:
            response = _request(address, "GET", DOWNLOAD_TIMEOUT, headers)
        except urllib.error.HTTPError as error:
            if not headers or error.code != HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                raise
            self._restart()
            return self._open(address)
        content_range = response.headers.get("Content-Range", "")
        if headers and content_range.startswith(f"bytes {self.size}-"):
            return response
        self._restart()
        if headers and content_range:  # The server has sent another range.
            response.close()
            return self._open(address)
        validator = response.headers.get("ETag") or response.headers.get("Last-Modified")
        self._validators[address] = validator or ""
        return response

    def _range_headers(self, address: str) -> dict[str, str]:
        """Ask for the missing bytes, unless a change of the file would go unnoticed."""
        if not self.size:
            return {}
        headers = {"Range": f"bytes={self.size}-"}
        if self._digest:
            return headers
        validator = self._validators.get(address)
        return headers | {"If-Range": validator} if validator else {}

    def _append(self, stream: IO[bytes]) -> None:
        if self.size and self._path.stat().st_size != self.size:  # An earlier write has failed.
            self._restart()
            raise ConnectionError("the partial file is incomplete")
        with self._path.open("ab" if self.size else "wb") as out:
            while block := stream.read(_BLOCK_BYTES):
                out.write(block)
                self._hasher.update(block)
                self.size += len(block)


def one_line(error: BaseException) -> str:
    """Return an error's type and message as one line."""
    return " ".join(f"{type(error).__name__}: {error}".split())


def _retry_after(error: Exception) -> int:
    """Return the seconds for which a server asks the client to wait, or 0 if it does not say."""
    from urllib3.exceptions import InvalidHeader
    from urllib3.util import Retry

    if not isinstance(error, urllib.error.HTTPError):
        return 0
    try:  # The header holds seconds or a date.
        return math.ceil(Retry().parse_retry_after(error.headers.get("Retry-After", "0")))
    except (InvalidHeader, ValueError, OverflowError):
        return 0


def _is_transient(error: Exception) -> bool:
    """Return whether another attempt may succeed, unlike one without a network or disk space."""
    if isinstance(error, urllib.error.HTTPError):
        return error.code in _TRANSIENT_STATUSES
    cause = error.reason if isinstance(error, urllib.error.URLError) else error
    if isinstance(cause, ConnectionRefusedError | ssl.SSLCertVerificationError):
        return False
    return isinstance(
        cause, ConnectionError | TimeoutError | ssl.SSLError | http.client.HTTPException
    )


@contextmanager
def _with_progress(response: Any, content_length: str) -> Iterator[Any]:
    """Show a progress bar while an HTTP response is read, if its size is known.

    The bar is shown only if stderr is a terminal.
    """
    from rich.console import Console
    from rich.progress import wrap_file

    console = Console(stderr=True)
    if not content_length.isdecimal() or not console.is_terminal:
        yield response
        return
    with wrap_file(
        response, int(content_length), description="", console=console, transient=True
    ) as stream:
        yield stream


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
