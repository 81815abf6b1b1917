"""Downloads and caches model files from the Hugging Face Hub.

A `repo` argument is OWNER/NAME, OWNER/NAME@REVISION, or a local folder written by
`save_pretrained`.
"""

from __future__ import annotations

import errno
import hashlib
import json
import re
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rich.filesize import decimal

from fedscale.identity.files import cached_file_sha256
from fedscale.models.errors import WeightsUnavailableError

HUB_PREFIX = "hf:"
"""Prefix of the `backbone.name` values that refer to Hugging Face models."""
WEIGHTS_FILE = "model.safetensors"
SHARD_INDEX = f"{WEIGHTS_FILE}.index.json"
FALLBACKS = {WEIGHTS_FILE: "open_clip_model.safetensors"}
"""The file to use when a repository lacks the requested one, as timm's CLIP repositories may."""

_SHA256 = re.compile(r"[0-9a-f]{64}")
_REVISION = re.compile(r"\w[\w.+-]*(/\w[\w.+-]*)*")
"""A branch, tag or commit. It becomes part of a cache path, so no part may start with a dot."""


class HubError(RuntimeError):
    """A model file cannot be downloaded or read."""


class MissingFileError(HubError):
    """The repository or folder does not contain the requested file."""


class OfflineError(HubError):
    """The file is not cached and the Hub cannot be reached."""


def local_folder(repo: str) -> Path | None:
    """Return `repo` as a path if it is a local folder containing config.json, otherwise None."""
    try:
        folder = Path(repo).expanduser().absolute()
        return folder if (folder / "config.json").is_file() else None
    except OSError, RuntimeError:  # the name is too long, or ~user does not exist
        return None


def split_revision(repo: str) -> tuple[str, str | None]:
    """Split OWNER/NAME[@REVISION] into the repository ID and the revision, if there is one.

    Raises:
        HubError: the name is invalid.
    """
    from huggingface_hub.utils import validate_repo_id

    repo_id, separator, revision = repo.partition("@")
    try:
        validate_repo_id(repo_id)
        if "/" in repo_id and (not separator or _REVISION.fullmatch(revision)):
            return repo_id, revision or None
    except ValueError:
        pass
    raise HubError(
        "the model name is neither a valid repository name nor a folder containing config.json; "
        "use hf:OWNER/NAME, hf:OWNER/NAME@REVISION or hf:FOLDER"
    )


def cached_path(repo: str, name: str) -> Path | None:
    """Return the local path of a model file, or None if it is not on disk. Never download.

    `open_clip_model.safetensors` is accepted in place of a missing `model.safetensors`.
    """
    try:
        file = _local_file(repo, name)
    except MissingFileError:
        file = None
    if file is None and name in FALLBACKS:
        return cached_path(repo, FALLBACKS[name])
    return file


def fetch(repo: str, name: str) -> Path:
    """Return the local path of a model file, downloading the file if necessary.

    `open_clip_model.safetensors` is accepted in place of a missing `model.safetensors`.

    Raises:
        MissingFileError: the repository has no such file.
        HubError: the download failed.
    """
    return _with_fallback(_fetch, repo, name)


def fetch_optional(repo: str, *names: str) -> dict[str, Path]:
    """Download whichever of the named files the repository has, and return their paths by name.

    If a download fails, it remains unknown whether the repository has that file. The file is then
    assumed not to exist, provided that the cache shows that the model was downloaded before.

    Raises:
        HubError: a download failed, and the cache has no such earlier download.
    """
    files = {name: file for name in names if (file := cached_path(repo, name))}
    had_cached_file = bool(files)
    for name in names:
        try:
            files[name] = fetch(repo, name)
        except MissingFileError:
            continue
        except OfflineError:
            # The remaining names would fail too, so they are not tried.
            if had_cached_file:
                return files
            if _has_cached_weights(repo):
                _warn_assumed_absent(repo, " or ".join(names), "the Hub cannot be reached")
                return files
            raise
        except HubError as error:
            # The Hub is reachable, but this download failed. The failure is tolerated only if one
            # of `names` is cached; cached weights are not enough.
            if not had_cached_file:
                raise
            _warn_assumed_absent(repo, name, str(error))
    return files


def _has_cached_weights(repo: str) -> bool:
    """Return whether a model's weights file, or the index of its shards, is on disk."""
    return bool(cached_path(repo, WEIGHTS_FILE) or cached_path(repo, SHARD_INDEX))


def weights_sha256(repo: str, name: str = WEIGHTS_FILE) -> str:
    """Return the SHA-256 checksum of a model's weights, without downloading them if possible.

    For a sharded model, the result is the hash of the shards' concatenated checksums.

    Raises:
        HubError: the repository has no such file, or the Hub cannot be reached.
    """
    names = weight_files(repo) if name == WEIGHTS_FILE else [name]
    hashes = [_with_fallback(_sha256, repo, file_name) for file_name in names]
    if len(hashes) == 1:
        return hashes[0]
    return hashlib.sha256("".join(hashes).encode()).hexdigest()


def weight_files(repo: str) -> list[str]:
    """Return the names of a model's safetensors files: one file, or the shards in its index.

    Raises:
        HubError: the model has neither, or the Hub cannot be reached.
    """
    if cached_path(repo, WEIGHTS_FILE):
        return [WEIGHTS_FILE]
    if cached_path(repo, SHARD_INDEX):
        return _shard_names(repo)

    # Neither is on disk, so the Hub is asked. Requesting the checksum of the single file tests
    # whether it exists, normally without downloading it.
    try:
        _with_fallback(_sha256, repo, WEIGHTS_FILE)
        return [WEIGHTS_FILE]
    except MissingFileError:
        is_sharded = bool(fetch_optional(repo, SHARD_INDEX))
        if not is_sharded:
            raise  # The model has neither, and the error names the single file.
    return _shard_names(repo)


def _shard_names(repo: str) -> list[str]:
    """Return the sorted names of the files that a sharded model's index lists."""
    shards = read_config(repo, SHARD_INDEX).get("weight_map")  # tensor name → file name
    names = sorted({str(name) for name in shards.values()}) if isinstance(shards, dict) else []
    if not names or not all(re.fullmatch(r"[\w.-]+\.safetensors", name) for name in names):
        raise HubError(f"{SHARD_INDEX} does not list safetensors shards; save the model again")
    return names


def download_size(repo: str, name: str) -> int:
    """Return the download size of a model file in bytes, or 0 if the Hub does not report it."""
    try:
        return _with_fallback(_metadata, repo, name).size or 0
    except HubError:
        return 0


def list_cached_models() -> list[tuple[str, int, Path]]:
    """Return the repository ID, size in bytes and folder of each model in the local cache."""
    from huggingface_hub import CacheNotFound, scan_cache_dir

    try:
        repos = scan_cache_dir().repos
    except CacheNotFound:
        return []
    models = (repo for repo in repos if repo.repo_type == "model")
    return sorted((model.repo_id, model.size_on_disk, model.repo_path) for model in models)


def read_config(repo: str, name: str, need: bool = True) -> dict[str, Any]:
    """Read a model's JSON configuration file. With `need=False`, a missing file gives `{}`.

    Raises:
        HubError: the file cannot be downloaded or parsed.
    """
    file = fetch(repo, name) if need else fetch_optional(repo, name).get(name)
    if file is None:
        return {}
    try:
        values = json.loads(file.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        raise HubError(
            f"cannot read {name} ({error}); the file may be damaged, so "
            f"{_how_to_replace(repo, file)}"
        ) from None
    if not isinstance(values, dict):
        raise HubError(
            f"{name} is not a JSON object; the file may be damaged, so "
            f"{_how_to_replace(repo, file)}"
        )
    return values


def verify_checksum(name: str, file: Path, sha256: str, repo: str = "") -> None:
    """Verify the weights file of model `name` against `sha256`, unless that is empty.

    Raises:
        WeightsUnavailableError: the checksums differ.
    """
    if sha256 and cached_file_sha256(str(file)) != sha256:
        raise WeightsUnavailableError(
            f"{name}: {file.name} does not match backbone.sha256, so it is damaged or has "
            f"changed; {_how_to_replace(repo, file)}"
        )


def _how_to_replace(repo: str, file: Path) -> str:
    if repo and local_folder(repo):  # possibly the user's only copy
        return f"restore {file} or export the model again"
    return f"delete {file.resolve()} to download it again"


def _warn_assumed_absent(repo: str, names: str, reason: str) -> None:
    text = f"warning: assuming that {repo} has no {names}, which is not cached ({reason})"
    print(text, file=sys.stderr, flush=True)


def _with_fallback[Result](action: Callable[[str, str], Result], repo: str, name: str) -> Result:
    """Call `action(repo, name)`; if the file is missing, retry with its name in `FALLBACKS`.

    For example, CLIP repositories may store their weights as `open_clip_model.safetensors`.
    """
    try:
        return action(repo, name)
    except (MissingFileError, OfflineError) as error:
        fallback = FALLBACKS.get(name)
        if not fallback:
            raise
        if isinstance(error, OfflineError) and not cached_path(repo, fallback):
            raise  # Offline, only a cached file can take its place.
        try:
            return action(repo, fallback)
        except MissingFileError:
            raise error from None  # Report the file that was requested.


def _local_file(repo: str, name: str) -> Path | None:
    """Return a file's local path, or None if it has not been downloaded.

    Raises:
        MissingFileError: the file is known not to exist.
    """
    if folder := local_folder(repo):
        if not (folder / name).is_file():
            raise MissingFileError(
                f"the folder has no {name}; save the complete model with save_pretrained"
            )
        return folder / name
    from huggingface_hub import try_to_load_from_cache

    repo_id, revision = split_revision(repo)
    entry = try_to_load_from_cache(repo_id, name, revision=revision)
    if isinstance(entry, str):
        return Path(entry)
    if entry is None:
        return None
    # Any other result is the marker with which the cache records that the Hub has no such file.
    raise MissingFileError(f"the repository has no {name}; choose a model that includes this file")


def _fetch(repo: str, name: str) -> Path:
    """Return the path of exactly this file, and download it if it is not on disk."""
    if file := _local_file(repo, name):
        return file
    from huggingface_hub import constants, hf_hub_download

    _check_connection(repo)
    if name.endswith(".safetensors"):
        size = _metadata(repo, name).size or 0
        _check_disk_space(size, Path(constants.HF_HUB_CACHE))
        text = f"{repo}: downloading {name} ({decimal(size)}) to {constants.HF_HUB_CACHE}"
        print(text, file=sys.stderr, flush=True)
    repo_id, revision = split_revision(repo)
    try:
        return Path(hf_hub_download(repo_id, name, revision=revision, etag_timeout=10))
    except Exception as error:
        raise _translate_error(error, repo, name) from None


def _sha256(repo: str, name: str) -> str:
    """Return a file's SHA-256, if possible from the Hub or the cache, without reading the file."""
    file = _local_file(repo, name)
    if file is None:
        _check_connection(repo)
        etag: str = _metadata(repo, name).etag or ""
        if _SHA256.fullmatch(etag):  # the Hub's ETag of a large file is its SHA-256
            return etag
        file = _fetch(repo, name)
    # A cached file is a symbolic link to blobs/<SHA-256>, so the link's target gives the checksum.
    # `resolve` would be wrong here: the blob may itself be a link into Xet, the Hub's storage
    # system, whose file names look like SHA-256 checksums but are a different hash.
    if file.is_symlink() and not local_folder(repo):
        blob = file.readlink()
        if blob.parent.name == "blobs" and _SHA256.fullmatch(blob.name):
            return blob.name
    return cached_file_sha256(str(file))


def _metadata(repo: str, name: str) -> Any:
    """Ask the Hub for a file's metadata, which includes its `size` and `etag`."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_url

    repo_id, revision = split_revision(repo)
    try:
        url = hf_hub_url(repo_id, name, revision=revision)
        return get_hf_file_metadata(url, timeout=10, retry_on_errors=True)
    except Exception as error:
        raise _translate_error(error, repo, name) from None


def _check_connection(repo: str) -> None:
    """Raise an OfflineError if the Hugging Face Hub does not respond within 5 seconds.

    Without this check, huggingface_hub would keep retrying for 20 seconds.
    """
    from huggingface_hub import constants
    from huggingface_hub.utils import get_session

    try:
        get_session().head(constants.ENDPOINT, timeout=5)
    except Exception as error:  # the HTTP clients' exceptions have no common base class
        raise OfflineError(
            f"cannot reach {constants.ENDPOINT} ({type(error).__name__}); run "
            f"`hf download {repo.replace('@', ' --revision ')}` on a connected machine and copy "
            f"its cache to {constants.HF_HUB_CACHE}"
        ) from None


def _check_disk_space(size: int, cache: Path) -> None:
    existing = next(folder for folder in (cache, *cache.parents) if folder.exists())
    free = shutil.disk_usage(existing).free
    if size > free:
        raise HubError(
            f"the download needs {decimal(size)} but {cache} has {decimal(free)} free; "
            "free some space or set HF_HUB_CACHE"
        )


def _translate_error(error: Exception, repo: str, name: str) -> HubError:
    """Convert an exception from huggingface_hub into an error with a one-line message."""
    # The HTTP response is attached to the error or to its cause. Without one, the status is 0.
    responses = (getattr(cause, "response", None) for cause in (error, error.__cause__))
    status = next((response.status_code for response in responses if response is not None), 0)
    error_type = type(error).__name__
    repo_id, revision = split_revision(repo)
    if error_type == "GatedRepoError":
        return HubError(
            f"the model is gated; accept its terms at https://huggingface.co/{repo_id}, "
            "then run `hf auth login`"
        )
    if error_type == "RevisionNotFoundError":
        return HubError(f"{repo_id} has no revision {revision}; use a branch, tag or commit")
    if error_type == "RepositoryNotFoundError" or status in (401, 403):
        return HubError(
            "the repository does not exist or is private; check its name or run `hf auth login`"
        )
    if status == 404:
        return MissingFileError(
            f"the repository has no {name}; choose a model that includes this file"
        )
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        return HubError("the disk is full; free some space or set HF_HUB_CACHE")
    cause = f"HTTP status {status}" if status else error_type
    return HubError(f"downloading {name} failed ({cause}); try again later")
