"""Data structures and array operations for dividing a dataset's samples among clients.

Most schemes first draw a count table (clients, classes) and then assign samples to match it. The
code avoids Python loops over clients, of which there may be millions. N is the number of samples, M
that of clients, and a domain is one of the source datasets that a dataset combines. In names,
"rows" are sample indices, that is, rows of the dataset.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Any, overload

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fedscale.core import seeds

Indices = NDArray[np.int64]
Table = NDArray[np.int64]

_CHUNK = 1 << 20
"""Number of elements processed at a time, which bounds the size of temporary arrays."""


class Partition(Sequence[np.ndarray]):
    """The sample indices of every client, in compressed sparse row (CSR) layout.

    An integer index returns a view of one client's indices. A slice, an integer array or a boolean
    mask returns a `Partition` of the selected clients.

    Attributes:
        indices: (N,) the sample indices of all clients, concatenated.
        offsets: (M + 1,) client c holds `indices[offsets[c]:offsets[c + 1]]`.
    """

    def __init__(self, indices: ArrayLike, offsets: ArrayLike) -> None:
        """Store the clients' concatenated sample indices and offsets, without copying if int64."""
        self.indices: Indices = np.asarray(indices, dtype=np.int64)
        self.offsets: Indices = np.asarray(offsets, dtype=np.int64)
        if not len(self.offsets) or self.offsets[0] or self.offsets[-1] != len(self.indices):
            raise ValueError(
                "the client offsets of a Partition must start at 0 and end at "
                f"{len(self.indices)}, the number of sample indices; use Partition.from_sizes to "
                "compute them"
            )

    @staticmethod
    def of(parts: Iterable[Any]) -> Partition:
        """Build a `Partition` from one sample index array per client, unless given one already."""
        if isinstance(parts, Partition):
            return parts
        arrays = [np.asarray(rows, dtype=np.int64) for rows in parts]
        indices = np.concatenate(arrays) if arrays else ()
        return Partition.from_sizes(indices, [len(rows) for rows in arrays])

    @staticmethod
    def from_sizes(indices: ArrayLike, sizes: ArrayLike) -> Partition:
        """Build a `Partition` that gives each client c the next `sizes[c]` entries of `indices`."""
        return Partition(indices, np.concatenate([[0], np.cumsum(sizes, dtype=np.int64)]))

    @cached_property
    def sizes(self) -> Indices:
        """An array with the number of samples of each client."""
        return np.diff(self.offsets)

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def __iter__(self) -> Iterator[np.ndarray]:
        return (self.indices[start:stop] for start, stop in pairwise(self.offsets))

    def __repr__(self) -> str:
        return f"Partition({len(self):,} clients, {len(self.indices):,} samples)"

    @overload
    def __getitem__(self, key: int | np.integer) -> np.ndarray: ...

    @overload
    def __getitem__(self, key: slice | Sequence[int] | np.ndarray) -> Partition: ...

    def __getitem__(self, key: Any) -> np.ndarray | Partition:
        # Indexing `range(len(self))` resolves negative indices and missing bounds, as for a list.
        if isinstance(key, slice):
            clients = range(len(self))[key]
            if clients.step != 1:
                return self._copy_clients(clients)
            # Consecutive clients share this partition's memory.
            offsets = self.offsets[clients.start : clients.start + len(clients) + 1]
            return Partition(self.indices[offsets[0] : offsets[-1]], offsets - offsets[0])
        if isinstance(key, int | np.integer) or np.ndim(key) == 0:
            client = range(len(self))[key]
            return self.indices[self.offsets[client] : self.offsets[client + 1]]
        return self._copy_clients(key)

    def _copy_clients(self, selection: Any) -> Partition:
        """Return a copy of the clients that a sequence of IDs or a boolean mask selects."""
        # By default, an empty list would become a float array, which cannot be used as an index.
        clients = np.asarray(selection, dtype=None if len(selection) else np.int64)
        starts = self.offsets[:-1][clients]
        sizes = self.offsets[1:][clients] - starts
        return Partition.from_sizes(self.indices[_ranges(starts, sizes)], sizes)


def _ranges(starts: Indices, sizes: Indices) -> Indices:
    """Concatenate `arange(start, start + size)` for all pairs of start and size.

    For example, the starts [10, 20] and the sizes [2, 3] give [10, 11, 20, 21, 22].
    """
    # The ranges begin at the positions `cumsum(sizes) - sizes` of the result, here [0, 2].
    # Subtracting these from the starts and repeating them gives [10, 10, 18, 18, 18]. Adding each
    # element's position, [0, 1, 2, 3, 4], gives the result.
    values = np.repeat(starts - (np.cumsum(sizes) - sizes), sizes)
    values += np.arange(len(values))
    return values


def _chunks(parts: Partition, width: int = 1) -> Iterator[tuple[slice, Partition]]:
    """Split a partition into groups of consecutive clients, to process it in bounded memory.

    Yield (slice of client indices, those clients' sample indices). `width` is the number of values
    that the caller allocates per client.
    """
    start = 0
    while start < len(parts):
        # A group has at most `_CHUNK` samples. `stop_by_samples` is the last client that starts
        # within this limit, so all clients before it also end within the limit.
        last_offset = parts.offsets[start] + _CHUNK
        stop_by_samples = int(np.searchsorted(parts.offsets, last_offset, "right")) - 1
        # The caller also allocates at most `_CHUNK` values, but a group has at least one client.
        stop_by_width = start + _CHUNK // width
        stop = max(start + 1, min(stop_by_samples, stop_by_width))
        yield slice(start, stop), parts[start:stop]
        start = stop


def sort_rows(parts: Partition) -> Partition:
    """Sort each client's (non-negative) sample indices in place and return the partition."""
    span = int(parts.indices.max(initial=0)) + 1
    for _, chunk in _chunks(parts):
        # Adding c · span to the indices of client c keeps the clients apart, so one sort orders all
        # of them. With a span of 10, [7, 2 | 5, 1] becomes [7, 2 | 15, 11], then [2, 7 | 11, 15],
        # and finally [2, 7 | 1, 5]. The chunk is a view, so this changes `parts`.
        shift = np.repeat(np.arange(len(chunk)) * span, chunk.sizes)
        chunk.indices += shift
        chunk.indices.sort()
        chunk.indices -= shift
    return parts


def group_rows(values: NDArray[np.integer]) -> list[Indices]:
    """Group an array's indices by value, in ascending order of value.

    For example, the values [7, 3, 7] give the groups [1] and [0, 2].
    """
    if not len(values):
        return []
    if values.dtype.kind in "iu" and values.min() >= 0 and values.max() < 2**16:
        values = values.astype(np.uint16)  # NumPy sorts 16-bit integers in linear time.
    order = np.argsort(values, kind="stable")
    ordered = values[order]
    group_starts = np.flatnonzero(ordered[1:] != ordered[:-1]) + 1
    return np.split(order, group_starts)


def check_enough_samples(samples: int, clients: int, floor: int) -> None:
    """Raise a ValueError if there are fewer than `floor` samples per client."""
    if samples < clients and floor:
        raise ValueError(
            f"data.clients: {clients} clients cannot share {samples} samples, because each client "
            "needs at least one; lower data.clients"
        )
    if samples < clients * floor:
        raise ValueError(
            f"data.min_size={floor}: {clients} clients need {clients * floor} samples, but there "
            f"are only {samples}; lower data.min_size or data.clients"
        )


def shuffle_by_class(
    labels: NDArray[np.integer], clients: int, floor: int, seed: int, domain: int
) -> tuple[list[Indices], np.random.Generator]:
    """Return the shuffled sample indices of each class, and the random generator that was used.

    Raises:
        ValueError: there are fewer than `floor` samples per client.
    """
    check_enough_samples(len(labels), clients, floor)
    # The argument `client` selects one of many independent random streams, here one per domain.
    rng = seeds.stream(seed, "partition", client=domain)
    by_class = group_rows(labels)
    for rows in by_class:
        rng.shuffle(rows)
    return by_class, rng


def balanced_subset(labels: NDArray[np.integer], size: int) -> Indices:
    """Return the sorted indices of a subset with size // K samples of each of the K classes.

    Each class is shuffled with a fixed seed, so smaller subsets are nested in larger ones. A class
    with too few samples contributes all of them.
    """
    by_class = group_rows(labels)
    for number, rows in enumerate(by_class):  # The argument `client` selects a stream per class.
        seeds.stream(0, "images", client=number).shuffle(rows)
    return np.sort(np.concatenate([rows[: size // len(by_class)] for rows in by_class]))


def stratified_holdout(
    labels: NDArray[np.integer], many: Callable[[int], int]
) -> NDArray[np.bool_]:
    """Return a boolean mask of the samples to hold out, stratified by class.

    The function `many` maps the size of a class to the number of its samples to hold out. They are
    chosen at random with a fixed seed, because the data may be sorted by client.
    """
    mask = np.zeros(len(labels), dtype=bool)
    rng = np.random.default_rng(0)
    for rows in group_rows(labels):
        mask[rng.permutation(rows)[: many(len(rows))]] = True
    return mask


def hold_out_rows(
    parts: Partition, fraction: float, rng: np.random.Generator
) -> tuple[Partition, Partition]:
    """Split each client's samples at random; return those that remain and those held out.

    Each side gets at least one sample, except that a client with a single sample keeps it.
    """
    # `counts` is the number of samples that each client holds out. For a client with at most one
    # sample, the upper bound of 0 is below the lower bound, and `np.clip` returns the upper one.
    counts = np.clip(np.floor(fraction * parts.sizes + 0.5), 1, np.maximum(parts.sizes - 1, 0))
    counts = counts.astype(np.int64)
    is_held_out = np.zeros(len(parts.indices), bool)
    for clients, chunk in _chunks(parts):
        # Each sample's key is its client's number plus a random value below 0.5. Sorting by key
        # therefore shuffles each client's samples, but keeps the clients in their order.
        keys = np.repeat(np.arange(len(chunk)), chunk.sizes) + rng.random(len(chunk.indices)) / 2
        # In that shuffled order, the first `counts` samples of each client are held out.
        held_out = np.argsort(keys, kind="stable")[_ranges(chunk.offsets[:-1], counts[clients])]
        chunk_start = parts.offsets[clients.start]  # `held_out` has positions within the chunk.
        is_held_out[chunk_start + held_out] = True
    kept = Partition.from_sizes(parts.indices[~is_held_out], parts.sizes - counts)
    return kept, Partition.from_sizes(parts.indices[is_held_out], counts)


def _log_gamma(
    alpha: float, shape: tuple[int, ...], rng: np.random.Generator
) -> NDArray[np.float64]:
    """Return the logarithms of Gamma(alpha) draws, which are unnormalized Dirichlet weights."""
    # Gamma draws with a small shape underflow to 0, so work in log space, using
    # Gamma(a) = Gamma(a + 1) · U^(1/a) with U uniform in (0, 1]. The first two lines compute
    # log(U) / a, and bound it so that it stays finite for a tiny a.
    logs: NDArray[np.float64] = np.log(1.0 - rng.random(shape)) / max(alpha, 1e-300)
    np.maximum(logs, -1e300, out=logs)
    logs += np.log(rng.standard_gamma(alpha + 1, shape))
    return logs


def select_largest(values: NDArray[np.floating], count: int) -> NDArray[np.bool_]:
    """Return a mask of the `count` largest values in linear time; earlier positions win ties."""
    if not count:
        return np.zeros(len(values), dtype=bool)
    threshold = np.partition(values, -count)[-count]
    mask: NDArray[np.bool_] = values > threshold
    tied = np.flatnonzero(values == threshold)
    mask[tied[: count - np.count_nonzero(mask)]] = True
    return mask


def apportion(total: int, weights: NDArray[np.floating]) -> NDArray[np.int64]:
    """Divide an integer in proportion to `weights` by the largest remainder method."""
    quotas = total * (weights / weights.sum())
    shares: Indices = np.floor(quotas).astype(np.int64)
    shares += select_largest(quotas - shares, total - int(shares.sum()))
    return shares


def dirichlet_counts(
    sizes: NDArray[np.int64], num_clients: int, alpha: float, rng: np.random.Generator
) -> Table:
    """Return sample counts (clients, classes) for a Dirichlet label-skew partition.

    Each client draws class weights from Dir(alpha). The `sizes[k]` samples of class k are divided
    in proportion to the clients' weights for it.
    """
    logs = _log_gamma(alpha, (num_clients, len(sizes)), rng)
    logs -= np.logaddexp.reduce(logs, axis=1, keepdims=True)  # Each client's weights sum to 1.
    # Only the ratios within a class matter below. Scaling each class's largest weight to 1 keeps
    # its weights from all underflowing to 0.
    logs -= logs.max(axis=0)
    weights = np.exp(logs, out=logs)
    return np.stack([apportion(int(n), w) for n, w in zip(sizes, weights.T, strict=True)], axis=1)


def per_class_dirichlet_counts(
    sizes: NDArray[np.int64], num_clients: int, alpha: float, rng: np.random.Generator
) -> Table:
    """Return sample counts (clients, classes) as NIID-Bench and PFLlib draw them.

    The `sizes[k]` samples of class k are divided in proportions drawn from Dir(alpha) over the
    clients. A client that already has an equal share of all samples gets no further class.
    """
    table = np.zeros((num_clients, len(sizes)), np.int64)
    client_sizes = np.zeros(num_clients, np.int64)
    equal_share = sizes.sum() / num_clients
    for label, size in enumerate(sizes):
        has_room = client_sizes < equal_share
        logs = _log_gamma(alpha, (int(has_room.sum()),), rng)
        table[has_room, label] = apportion(int(size), np.exp(logs - logs.max()))
        client_sizes += table[:, label]
    return table


def count_deficit(table: Table, floor: int) -> int:
    """Return the total number of samples that clients lack to reach the minimum size `floor`.

    `table` holds the sample counts, with shape (clients, classes).
    """
    return int(np.maximum(floor - table.sum(axis=1), 0).sum())


def top_up(table: Table, floor: int) -> Table:
    """Move samples from large to small clients until each has at least `floor` samples.

    `table` and the result hold sample counts of shape (clients, classes). The result equals
    repeatedly moving one sample of the largest client's most frequent class to the smallest client.
    There must be at least `floor` samples per client on average.
    """
    table = table.copy()
    sizes = table.sum(axis=1)
    deficits = np.maximum(floor - sizes, 0)
    if not deficits.any():
        return table
    # `receivers` is a queue that lists a client once for each sample that it lacks. For example,
    # the sizes [2, 0, 9] and a floor of 3 give [0, 1, 1, 1]. `_ranges` returns the size that the
    # client has just before it gets that sample, here [2, 0, 1, 2]. Sorting by these sizes always
    # serves the currently smallest client next, and gives the queue [1, 1, 0, 1].
    receivers = np.repeat(np.arange(len(table)), deficits)
    receivers = receivers[np.argsort(_ranges(sizes, deficits), kind="stable")]

    # In each pass of the loop, all of the currently largest clients give one sample to the front of
    # the queue. They then tie with the clients that had one sample less, which give in the next
    # pass too. The largest clients are thus those that began with at least `largest_size` samples.
    clients_by_size = np.argsort(sizes)
    ascending_sizes = sizes[clients_by_size]
    largest_size = sizes.max()
    while len(receivers):
        first_largest = np.searchsorted(ascending_sizes, largest_size)
        largest_clients = np.sort(clients_by_size[first_largest:])
        donors = largest_clients[: len(receivers)]  # The last pass may need only some of them.
        classes = table[donors].argmax(axis=1)
        table[donors, classes] -= 1
        # Unlike `+=`, `np.add.at` counts a (receiver, class) pair as often as it occurs.
        np.add.at(table, (receivers[: len(donors)], classes), 1)
        receivers = receivers[len(donors) :]
        largest_size = largest_size - 1
    return table


def assign_samples(table: Table, samples: list[Indices]) -> Partition:
    """Build a `Partition` in which client c gets `table[c, k]` samples of class k.

    `samples[k]` holds the sample indices of class k.
    """
    sizes = table.sum(axis=1)
    parts = Partition.from_sizes(np.empty(sizes.sum(), np.int64), sizes)
    cursor = parts.offsets[:-1].copy()  # each client's next free position
    for rows, counts in zip(samples, table.T, strict=True):
        # Deal out one class: each client fills its next `counts[client]` positions from `rows`.
        parts.indices[_ranges(cursor, counts)] = rows
        cursor += counts
    return sort_rows(parts)


def _histograms(values: NDArray[np.integer], chunk: Partition, width: int) -> Table:
    """Return a table (clients, width) of how many samples of each client have each value.

    `values` has a number from 0 to `width` − 1, such as the label, for every sample of the dataset.
    """
    # A sample of client c with the value v belongs in cell c · width + v of the flattened table.
    cells = np.repeat(np.arange(len(chunk)) * width, chunk.sizes) + values[chunk.indices]
    return np.bincount(cells, minlength=len(chunk) * width).reshape(len(chunk), width)


def majority_domains(parts: Sequence[Indices], domains: NDArray[np.integer]) -> NDArray[np.int64]:
    """Return the domain (source dataset) most common in each client's data; -1 if it has none."""
    packed = Partition.of(parts)
    width = int(domains.max(initial=0)) + 1
    majority = np.zeros(len(packed), np.int64)
    if width > 1:
        for clients, chunk in _chunks(packed, width):
            majority[clients] = _histograms(domains, chunk, width).argmax(axis=1)
    majority[packed.sizes == 0] = -1
    return majority


def count_labels(
    labels: NDArray[np.integer], parts: Sequence[Indices], classes: int
) -> NDArray[np.int64]:
    """Return the number of samples per client and class, (clients, classes)."""
    table = np.empty((len(parts), classes), np.int64)
    for clients, chunk in _chunks(Partition.of(parts), classes):
        table[clients] = _histograms(labels, chunk, classes)
    return table
