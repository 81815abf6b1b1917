"""Files of the Hugging Face hub: fetched once, their size told first, what is wrong in one line.

In place of OWNER/NAME there may be a folder with the same files, as `save_pretrained` writes them.
"""

from __future__ import annotations

import errno
import json
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from fedscale.models.checksums import digest

HUB = "hf:"
"""How the names of the hub's models begin as values of `backbone.name`."""
WEIGHTS = "model.safetensors"


class Unavailable(RuntimeError):
    """A file that cannot be had; says why."""


class Absent(Unavailable):
    """A model that has no such file."""


def folder_of(repo: str) -> Path | None:
    """Return the folder that a name means in place of a model of the hub."""
    folder = Path(repo).expanduser().absolute()
    return folder if (folder / "config.json").is_file() else None


def cached(repo: str, name: str) -> Path | None:
    """Return where a file of a model lies here, if it does."""
    place = _in_cache(repo, name)
    return Path(place) if isinstance(place, str) else None


def _in_cache(repo: str, name: str) -> Any:
    """Return the path of a file, None if it is not here, something else if there is none."""
    if folder := folder_of(repo):
        return str(folder / name) if (folder / name).is_file() else folder
    from huggingface_hub import try_to_load_from_cache

    return try_to_load_from_cache(repo, name)


def fetch(repo: str, name: str) -> Path:
    """Return the file `name` of the model OWNER/NAME, fetched if it is not here yet.

    Raises:
        Absent: the model has none.
        Unavailable: says what else is wrong.
    """
    here = _in_cache(repo, name)
    if isinstance(here, str):
        return Path(here)
    if here is not None:  # a mark that there is none
        raise Absent(f"{'the folder' if folder_of(repo) else 'the hub'} has no {name} of it")
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_download, hf_hub_url

    _reach(repo)
    try:
        large = name.endswith(".safetensors")
        url = hf_hub_url(repo, name)
        size = get_hf_file_metadata(url, timeout=10).size or 0 if large else 0
        _make_room(size, Path(constants.HF_HUB_CACHE))
        if large:
            place = f"{size / 1e6:,.0f} MB to {constants.HF_HUB_CACHE}"
            print(f"{repo}: fetching {name}, {place}", file=sys.stderr, flush=True)
        return Path(hf_hub_download(repo, name, etag_timeout=10))
    except Unavailable:
        raise
    except Exception as error:
        kind = Absent if _status(error) == 404 else Unavailable
        raise kind(_reason(error, repo, name)) from None


def _reach(repo: str) -> None:
    """Tell within seconds that the hub does not answer; its own client retries for 20."""
    from huggingface_hub import constants
    from huggingface_hub.utils import get_session

    try:
        get_session().head(constants.ENDPOINT, timeout=5)
    except Exception as error:  # the hub's clients raise a dozen unrelated types
        raise Unavailable(
            f"download failed: {constants.ENDPOINT} does not answer: {type(error).__name__}; where "
            f"there is a network: hf download {repo}, then copy {constants.HF_HUB_CACHE} from there"
        ) from None


def weight(repo: str, name: str) -> int:
    """Return the bytes of a model's file on the hub; 0 = nobody answers."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_url

    try:
        return get_hf_file_metadata(hf_hub_url(repo, name), timeout=10).size or 0
    except Exception:  # the hub's clients raise a dozen unrelated types
        return 0


def listed() -> list[tuple[str, int, Path]]:
    """Return the models of the hub that are here: OWNER/NAME, bytes, folder."""
    from huggingface_hub import CacheNotFound, scan_cache_dir

    try:
        repos = scan_cache_dir().repos
    except CacheNotFound:
        return []
    models = (each for each in repos if each.repo_type == "model")
    return sorted((each.repo_id, each.size_on_disk, each.repo_path) for each in models)


def content(repo: str, name: str = WEIGHTS) -> str:
    """Return the SHA-256 of a large file of a model, which need not be here.

    Raises:
        Unavailable: the model has none, or the hub does not answer.
    """
    if folder_of(repo):
        return digest(str(fetch(repo, name)))
    if file := cached(repo, name):
        return _sealed(file.resolve().name)
    from huggingface_hub import get_hf_file_metadata, hf_hub_url

    _reach(repo)
    try:
        return _sealed(get_hf_file_metadata(hf_hub_url(repo, name), timeout=10).etag or "")
    except Exception as error:
        raise Unavailable(_reason(error, repo, name)) from None


def settings(repo: str, name: str, need: bool = True) -> dict[str, Any]:
    """Return a JSON file of a model; nothing if it has none and needs none.

    Raises:
        Unavailable: says why.
    """
    try:
        file = fetch(repo, name)
        values = json.loads(file.read_text())
    except Absent:
        if need:
            raise
        return {}
    except (OSError, ValueError) as error:
        raise Unavailable(f"{file}: {error}: delete it, and it is fetched again") from None
    if not isinstance(values, dict):
        raise Unavailable(f"{file}: no settings: delete it, and it is fetched again")
    return values


def _sealed(text: str) -> str:
    """Return what the hub calls a file's content if that is its SHA-256, as of all large files."""
    return text if re.fullmatch(r"[0-9a-f]{64}", text) else ""


def _make_room(size: int, cache: Path) -> None:
    place = next(each for each in (cache, *cache.parents) if each.exists())
    free = shutil.disk_usage(place).free
    if size > free:
        raise Unavailable(f"needs {size / 1e6:,.0f} MB in {cache}, and {free / 1e6:,.0f} are free")


def _status(error: BaseException) -> int:
    answers = (getattr(each, "response", None) for each in (error, error.__cause__))
    return next((each.status_code for each in answers if each is not None), 0)


def _reason(error: Exception, repo: str, name: str) -> str:
    """Say in a line what the hub's clients mean."""
    status, kind = _status(error), type(error).__name__
    if kind == "GatedRepoError":
        return f"asks for consent: give it at https://huggingface.co/{repo}, then hf auth login"
    if kind == "RepositoryNotFoundError" or status in (401, 403):
        return "the hub has no such model, or it is private: then hf auth login"
    if status == 404:
        return f"the hub has no {name} of it"
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        return "the disk is full"
    return f"download failed: {f'status {status}' if status else kind}"
