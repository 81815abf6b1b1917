"""Seed, restore and compare the global random generators."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from fedscale.core.torch_internals import mersenne_state
from fedscale.models.full.dropout import preserve_rng_state, rng_state

_MERSENNE_WORDS = 624


def seed_rng(seed: int, device: torch.device) -> None:
    """Seed the generators of the CPU and `device`; `torch.manual_seed` takes far longer."""
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        torch.cuda.manual_seed(seed)


def seed_all_generators(seed: int, device: torch.device) -> None:
    """Seed the global generators of PyTorch, Python and NumPy."""
    seed_rng(seed, device)
    random.seed(seed)
    np.random.seed(seed % 2**32)  # NumPy accepts only 32-bit seeds.


@contextmanager
def preserve_generators(device: torch.device) -> Iterator[None]:
    """Restore the global generators of PyTorch, Python and NumPy after the `with` block."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    with preserve_rng_state(device):
        try:
            yield
        finally:
            random.setstate(python_state)
            np.random.set_state(numpy_state)


@contextmanager
def fill_generators(rng: np.random.Generator) -> Iterator[None]:
    """Draw the whole state of the CPU's global generators from `rng` for the `with` block.

    Seeding PyTorch's or NumPy's generator would leave only 2³² possible sequences.
    """
    torch_words, numpy_words, python_words = rng.integers(2**32, size=(3, _MERSENNE_WORDS))
    with preserve_generators(torch.device("cpu")):
        torch.default_generator.set_state(mersenne_state(torch.from_numpy(torch_words)))
        np.random.seed(numpy_words)
        random.seed(python_words.astype("<u4").tobytes())
        yield


def generator_states(device: torch.device) -> tuple[object, ...]:
    """Return a value that changes whenever a global random generator is used."""
    _, numpy_key, *numpy_position = np.random.get_state()
    return rng_state(device), random.getstate(), np.asarray(numpy_key).tobytes(), numpy_position
