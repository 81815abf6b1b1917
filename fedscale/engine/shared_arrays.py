"""Hold each large array of a sweep's problems once, and put it into Ray's object store once.

Each pair of a dataset and a model is a `Problem` of its own, so problems repeat images and weights.
Arrays are shared only if their bytes are equal, whatever settings or user code have produced them.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import fields, is_dataclass
from functools import cache
from typing import Any

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.data.custom.mapped import MappedArray
from fedscale.models.problem import Problem

_BLOCK_BYTES = 2**17
"""Arrays are compared in blocks of this size, and smaller arrays are not shared."""


class DistinctArrays:
    """The large arrays of the problems that a process has loaded, without duplicates."""

    def __init__(self) -> None:
        self._by_layout: defaultdict[tuple[Any, ...], list[np.ndarray]] = defaultdict(list)

    def share(self, problem: Problem) -> Problem:
        """Return `problem` with those of its arrays replaced that equal earlier ones."""
        shared: Problem = _map_leaves(problem, _is_large_array, self.add)
        return shared

    def add(self, array: np.ndarray) -> np.ndarray:
        """Return the first array that was added with the layout and the bytes of `array`."""
        candidates = self._by_layout[array.dtype, array.shape, array.strides]
        for candidate in candidates:
            if candidate is array or _have_equal_bytes(candidate, array):
                return candidate
        candidates.append(array)
        return array


def put_problems(
    problems: Iterable[Problem], num_nodes: int, earlier: Iterable[Any] = ()
) -> list[Any]:
    """Put problems into Ray's object store, with each large array as an object of its own.

    Return a reference to each problem, whose value `fetch_arrays` completes. The problems share
    their arrays with each other, and with those of the `earlier` references.
    """
    import ray

    arrays = DistinctArrays()
    references: dict[int, Any] = {}  # by the `id` of an array in `arrays`

    def remember(reference: Any) -> None:
        references[id(arrays.add(ray.get(reference)))] = reference

    def put(array: np.ndarray) -> Any:
        key = id(arrays.add(array))
        if key not in references:
            references[key] = ray.put(array)
        return references[key]

    for reference in earlier:
        _map_leaves(ray.get(reference), _is_reference, remember)
    # Other nodes cannot read this machine's files, so `sent` includes their contents.
    sent = (problem.sent(num_nodes) for problem in problems)
    return [ray.put(_map_leaves(problem, _is_large_array, put)) for problem in sent]


def fetch_arrays(problem: Problem) -> Problem:
    """Return a problem from the object store with its large arrays, which are not copied."""
    import ray

    fetch = cache(ray.get)  # Splits that share an array get the same object again.
    complete: Problem = _map_leaves(problem, _is_reference, fetch)
    return complete


def _is_large_array(value: object) -> bool:
    """Return whether `value` is worth sharing. The system already shares a mapped file."""
    if isinstance(value, MappedArray) and value.place:
        return False
    return isinstance(value, np.ndarray) and value.nbytes >= _BLOCK_BYTES


def _is_reference(value: object) -> bool:
    import ray

    return isinstance(value, ray.ObjectRef)


def _have_equal_bytes(first: np.ndarray, second: np.ndarray) -> bool:
    """Compare two arrays of the same layout, and stop at the first block that differs."""
    num_rows = max(1, _BLOCK_BYTES // first[:1].nbytes)
    blocks = batch_slices(len(first), num_rows)
    return all(first[block].tobytes() == second[block].tobytes() for block in blocks)


def _map_leaves(value: Any, is_leaf: Callable[[Any], bool], convert: Callable[[Any], Any]) -> Any:
    """Return a copy of nested dataclasses, tuples and dicts in which the leaves are converted."""
    if is_leaf(value):
        return convert(value)
    if type(value) is tuple:
        return tuple(_map_leaves(item, is_leaf, convert) for item in value)
    if type(value) is dict:
        return {key: _map_leaves(item, is_leaf, convert) for key, item in value.items()}
    if not is_dataclass(type(value)):
        return value
    # Unlike `dataclasses.replace`, a copy keeps cached properties and runs no validation.
    mapped = copy.copy(value)
    for field in fields(value):
        item = _map_leaves(getattr(value, field.name), is_leaf, convert)
        object.__setattr__(mapped, field.name, item)
    return mapped
