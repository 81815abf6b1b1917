"""Seed the random generators from which a user's dataset or transform draws, and restore them."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np

_GOLDEN_RATIO = 0x9E3779B97F4A7C15
"""Multiples of this number spread evenly over 64 bits."""


def fixed_seeds(numbers: Sequence[int] | np.ndarray, draw: int = 0) -> list[int]:
    """Return a 64-bit seed for each number. Each `draw` gives other seeds."""
    first = 1 + (draw << 40)
    return [(first + int(number)) * _GOLDEN_RATIO % 2**64 for number in numbers]


@dataclass(frozen=True)
class Generators:
    """The global generators of Python, NumPy and PyTorch, and those that user code holds."""

    own: tuple[Any, ...] = ()

    def seed(self, seed: int) -> None:
        """Seed all generators from a 64-bit number."""
        # NumPy and PyTorch would produce the same bits from the same seed.
        high, low = divmod(seed, 2**32)
        random.seed(seed)
        np.random.seed(high)
        if torch := sys.modules.get("torch"):
            torch.default_generator.manual_seed(low)
        for offset, generator in enumerate(self.own, 1):
            _seed(generator, (seed + offset * 0x1_0000_0001) % 2**64)

    @contextmanager
    def preserved(self) -> Iterator[None]:
        """Restore all generators after the `with` block."""
        states = [(generator, _state(generator)) for generator in self._all()]
        try:
            yield
        finally:
            for generator, state in states:
                _restore(generator, state)

    @contextmanager
    def seeded(self, seed: int) -> Iterator[None]:
        """Seed all generators for the `with` block."""
        with self.preserved():
            self.seed(seed)
            yield

    def _all(self) -> list[Any]:
        torch = sys.modules.get("torch")
        return [random, np.random, *([torch.default_generator] if torch else []), *self.own]


GLOBAL = Generators()


def global_states() -> tuple[object, ...]:
    """Return a value that changes whenever a global generator is used."""
    _, numpy_key, *numpy_position = np.random.get_state()
    torch = sys.modules.get("torch")
    torch_state = torch.get_rng_state().numpy().tobytes() if torch else b""
    return random.getstate(), np.asarray(numpy_key).tobytes(), numpy_position, torch_state


def _seed(generator: Any, seed: int) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    elif hasattr(generator, "manual_seed"):
        generator.manual_seed(seed)
    else:
        generator.seed(seed % 2**32)


def _state(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    return generator.getstate() if hasattr(generator, "getstate") else generator.get_state()


def _restore(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif hasattr(generator, "setstate"):
        generator.setstate(state)
    else:
        generator.set_state(state)
