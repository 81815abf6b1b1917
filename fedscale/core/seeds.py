"""Random number streams, keyed by (seed, purpose, round, client).

A stream depends only on its key, so a client sees the same random numbers when it is resumed after
a crash or moved to another worker.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from functools import lru_cache
from typing import Literal

import numpy as np

PURPOSES = (
    "partition",
    "prompts",
    "batches",
    "graph",
    "link_drop",
    "participation",
    "merge_start",
    "search",
    "pretrain",
    "images",
    "clusters",
    "devices",
    "weights",
    "mixtures",
    "generator",
    "pfpt",
    "slopes",
    "dropout",
    "evaluation",
    "evaluation_clients",
    "synthetic",
)
"""Names of the built-in streams. A name's position is part of the key, so only append to this."""

_PURPOSE_INDEX = {purpose: index for index, purpose in enumerate(PURPOSES)}


class SecretSeed(int):
    """A 256-bit seed that comes from the user's privacy key, and is never printed.

    NumPy's `SeedSequence` and PCG64 are not one-way, so the numbers of one ordinary stream may
    reveal all others. Each stream of a secret seed is instead a Philox generator with a key of its
    own, derived with HMAC.
    """

    def __repr__(self) -> str:
        return "SecretSeed(…)"

    def stream(self, name: str, round: int, client: int) -> np.random.Generator:
        """Return the generator with this name for a round and a client."""
        message = f"{name} {round} {client}".encode()
        digest = hmac.digest(self.to_bytes(32, "big"), message, "sha256")
        return np.random.Generator(np.random.Philox(np.frombuffer(digest, "<u4")))


def stream(seed: int, purpose: str, round: int = 0, client: int = 0) -> np.random.Generator:
    """Return a new random generator that depends only on the arguments, in every process.

    Args:
        seed: the run's seed, at least 0.
        purpose: one of `PURPOSES`; streams of different purposes are independent.
        round: communication round, 0 for draws made before the first.
        client: client ID, 0 for draws shared by all clients.

    Raises:
        ValueError: a number is negative or the purpose is unknown.
    """
    if purpose not in _PURPOSE_INDEX:
        raise ValueError(
            f"purpose={purpose!r} is unknown as the name of a random number stream; choose from "
            f"{', '.join(PURPOSES)}"
        )
    if min(seed, round, client) < 0:
        raise ValueError(
            f"seed, round and client must be >= 0, got {seed}, {round}, {client}; "
            "a random generator cannot be seeded with negative values"
        )
    if isinstance(seed, SecretSeed):
        return seed.stream(f"purpose {purpose}", round, client)
    key = (_PURPOSE_INDEX[purpose], round, client)
    if max(seed, round, client) < 2**32:
        # This branch gives the same generator as the one below, but faster. SeedSequence turns its
        # arguments into an array of 32-bit words: the seed, padded with zeros to four words, and
        # then the spawn key. If every number fits in one word, that array can be passed directly.
        sequence = np.random.SeedSequence(np.array((seed, 0, 0, 0, *key), np.uint32))
    else:
        sequence = np.random.SeedSequence(seed, spawn_key=key)
    return np.random.Generator(np.random.PCG64(sequence))


def initialization_streams(
    seed: int, purpose: str, clients: Sequence[int], init: Literal["shared", "per_client"]
) -> list[np.random.Generator]:
    """Return one random generator per client for initializing its parameters.

    With `init="shared"`, all generators produce the same numbers.
    """
    return [stream(seed, purpose, 0, 0 if init == "shared" else client) for client in clients]


def component_stream(seed: int, name: str, round: int = 0, client: int = 0) -> np.random.Generator:
    """Return a random generator determined by the seed, a component's name, round and client."""
    if isinstance(seed, SecretSeed):
        return seed.stream(f"component {name}", round, client)
    name_hash = _name_hash(name)
    fits_32_bits = min(seed, round, client) >= 0 and max(seed, round, client) < 2**32
    if fits_32_bits and name_hash < 2**64:
        # As in `stream`, this branch is a faster equivalent of the one below. The hash takes two
        # 32-bit words, the lower one first.
        low_word = name_hash % 2**32
        high_word = name_hash >> 32
        words = seed, 0, 0, 0, low_word, high_word, round, client
        sequence = np.random.SeedSequence(np.array(words, np.uint32))
    else:
        sequence = np.random.SeedSequence(seed, spawn_key=(name_hash, round, client))
    return np.random.Generator(np.random.PCG64(sequence))


@lru_cache(256)
def _name_hash(name: str) -> int:
    """Return a 64-bit hash of `name` plus 2**32, which never equals an index into `PURPOSES`."""
    return 2**32 + int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big")
