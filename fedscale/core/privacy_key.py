"""The user's secret key, from which private runs on their own data draw noise and samples.

Results identify the key only by its hash. A run derives a `SecretSeed` from the key and its ID, so
it repeats exactly for the key's owner, and shares no random numbers with any other run.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import os
import re
import secrets
import tempfile
from pathlib import Path

from fedscale.core.credentials import remember_secret
from fedscale.core.part import ConfigError
from fedscale.core.seeds import SecretSeed

log = logging.getLogger(__name__)

VARIABLE = "FEDSCALE_PRIVACY_KEY"
_KEY_BYTES = 32


def key_file() -> Path:
    """Return the path of the key in the user's configuration folder."""
    folder = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return Path(folder, "fedscale", "privacy.key")


def load() -> bytes:
    """Return the key from the environment, or else from its file, which is created on first use.

    Raises:
        ConfigError: the key is malformed, or its file cannot be read or created.
    """
    if VARIABLE in os.environ:
        return _parse(os.environ[VARIABLE], source=VARIABLE)
    path = key_file()
    try:
        if not path.exists():
            _create(path)
        text = path.read_text(errors="replace")
    except OSError as error:
        raise ConfigError(
            f"{path}: the privacy key cannot be read or created ({error.strerror}); set "
            f"XDG_CONFIG_HOME to a writable folder, or {VARIABLE} to the key"
        ) from None
    return _parse(text, source=str(path))


def load_matching(sha256: str) -> bytes:
    """Return the user's key, or raise a ConfigError if it does not have the hash `sha256`."""
    key = load()
    if fingerprint(key) != sha256:
        raise ConfigError(
            f"privacy.sha256={sha256}: this run was configured with another privacy key; set "
            f"{VARIABLE} to that key, or set privacy.sha256 to an empty string to use yours"
        )
    return key


def fingerprint(key: bytes) -> str:
    """Return the hash that identifies a key in results, and reveals nothing about it."""
    return hashlib.sha256(key).hexdigest()


def derive_seed(key: bytes, run: str) -> SecretSeed:
    """Return the seed of the run that the text `run` identifies."""
    digest = hmac.digest(key, run.encode(), "sha256")
    return SecretSeed(int.from_bytes(digest, "big"))


def _parse(text: str, source: str) -> bytes:
    # A password could be guessed from its fingerprint, so only a full-length key is accepted.
    digits = 2 * _KEY_BYTES
    if not re.fullmatch(f"[0-9a-fA-F]{{{digits}}}", text.strip()):
        raise ConfigError(
            f"{source}: a privacy key must be {digits} random hexadecimal digits; restore your "
            f"key, or create one with `openssl rand -hex {_KEY_BYTES}`"
        )
    remember_secret(text.strip())  # A script may set the environment variable.
    return bytes.fromhex(text)


def _create(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent) as draft:  # Its mode is 600.
        draft.write(secrets.token_hex(_KEY_BYTES) + "\n")
        draft.flush()
        os.fsync(draft.fileno())
        try:
            os.link(draft.name, path)  # Unlike a rename, this never replaces another process's key.
        except FileExistsError:
            return
    log.warning(
        "created the privacy key %s; keep it secret, and keep a copy to repeat or resume your "
        "private runs",
        path,
    )
