"""Split samples so that those of one group, such as a patient's visits, stay together.

`groups` has each sample's group number. Fractions count groups, as in scikit-learn's
`GroupShuffleSplit`.
"""

from __future__ import annotations

import numpy as np

from fedscale.data.partition import partitioning
from fedscale.data.partition.partitioning import Partition

ONE_GROUP = (
    "the training samples form one group, so none can be held out; set data.group_by to a column "
    "with more values, or to none"
)


def representatives(groups: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Return the index of one sample per group, which has the group's most common label."""
    pairs = groups * (labels.max(initial=0) + 1) + labels
    _, first, counts = np.unique(pairs, return_index=True, return_counts=True)
    by_frequency = first[np.lexsort((first, -counts))]
    _, most_common = np.unique(groups[by_frequency], return_index=True)
    return np.sort(by_frequency[most_common])


def _memberships(groups: np.ndarray, labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the group and the class of each distinct pair of them, sorted by group."""
    classes = labels.max() + 1
    return np.divmod(np.unique(groups * classes + labels), classes)


def rarest_classes(groups: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Return, for each group in sorted order, that one of its classes which fewest groups have."""
    owners, classes = _memberships(groups, labels)
    by_rarity = np.argsort(np.bincount(classes)[classes], kind="stable")
    _, first = np.unique(owners[by_rarity], return_index=True)
    return np.asarray(classes[by_rarity[first]])


def hold_out_groups(groups: np.ndarray, labels: np.ndarray, fraction: float) -> np.ndarray:
    """Return a mask of the samples of a fraction of the groups, stratified and with a fixed seed.

    Raises:
        ValueError: there is only one group.
    """
    shuffled = np.random.default_rng(0).permutation(representatives(groups, labels))
    if len(shuffled) < 2:
        raise ValueError(ONE_GROUP)
    by_class = shuffled[np.argsort(labels[shuffled], kind="stable")]
    count = min(max(1, round(fraction * len(by_class))), len(by_class) - 1)
    # Even spacing is proportional also where each class has too few groups for a share of its own.
    positions = ((np.arange(count) + 0.5) * len(by_class) / count).astype(np.int64)
    return np.isin(groups, groups[by_class[positions]])


def with_every_class(is_held_out: np.ndarray, groups: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Exchange groups between the two sides of a split, so that both have every class.

    A split that has them is unchanged. No exchange costs a side one of its classes, so a class can
    stay missing, as one that occurs in a single group does.
    """
    is_present = np.bincount(2 * labels + is_held_out, minlength=2 * (labels.max() + 1)) > 0
    if is_present.all():
        return is_held_out
    _, first, groups = np.unique(groups, return_index=True, return_inverse=True)
    sides = is_held_out[first].astype(np.int64)
    owners, classes = _memberships(groups, labels)
    counts = np.zeros((2, labels.max() + 1), np.int64)  # the groups of each side with each class
    np.add.at(counts, (sides[owners], classes), 1)
    rng = np.random.default_rng(0)

    def move(group: int) -> None:
        own_classes = classes[owners == group]
        counts[sides[group], own_classes] -= 1
        sides[group] = 1 - sides[group]
        counts[sides[group], own_classes] += 1

    def movable(candidates: np.ndarray) -> np.ndarray:
        """Return the candidates that are not their side's only group with some class."""
        is_needed = np.zeros(len(sides), bool)
        is_needed[owners[counts[sides[owners], classes] == 1]] = True
        return np.asarray(candidates[~is_needed[candidates]])

    for side, label in np.argwhere((counts == 0) & (counts.sum(0) > 1)):
        candidates = movable(owners[classes == label])
        if counts[side, label] or not len(candidates):
            continue
        had_one_class = np.count_nonzero(counts[side]) == 1
        added = rng.choice(candidates)
        move(added)
        spare = movable(np.flatnonzero(sides == side))
        if len(spare):
            move(rng.choice(spare))
        elif not had_one_class:  # Only a side that would be useless may exceed its share.
            move(added)
    return np.asarray(sides[groups] == 1)


def with_whole_groups(parts: Partition, groups: np.ndarray) -> Partition:
    """Replace each sample in `parts` by all samples of its group."""
    by_group = Partition.from_sizes(np.argsort(groups, kind="stable"), np.bincount(groups))
    members = by_group[groups[parts.indices]]
    return partitioning.sort_rows(Partition(members.indices, members.offsets[parts.offsets]))


def hold_out_per_client(
    parts: Partition, fraction: float, rng: np.random.Generator, groups: np.ndarray | None
) -> tuple[Partition, Partition]:
    """Return each client's remaining and held-out samples.

    If several clients have samples of a group, the first of them decides for all, unless that
    would leave one of them without training samples.
    """
    if groups is None:
        return partitioning.hold_out_rows(parts, fraction, rng)
    own_groups = groups[parts.indices]
    is_first = np.zeros(len(own_groups), bool)
    is_first[np.unique(own_groups, return_index=True)[1]] = True
    _, chosen = partitioning.hold_out_rows(_select(parts, is_first), fraction, rng)
    return divide_parts(parts, own_groups, np.isin(own_groups, groups[chosen.indices]))


def divide_parts(
    parts: Partition, own_groups: np.ndarray, is_held_out: np.ndarray
) -> tuple[Partition, Partition]:
    """Divide each part by a mask, but leave every client one group to train on.

    Both arrays have a value for each of `parts.indices`.
    """
    is_emptied = (_select(parts, ~is_held_out).sizes == 0) & (parts.sizes > 0)
    is_held_out = is_held_out & ~np.isin(own_groups, own_groups[parts.offsets[:-1][is_emptied]])
    return _select(parts, ~is_held_out), _select(parts, is_held_out)


def _select(parts: Partition, is_selected: np.ndarray) -> Partition:
    selected_before = np.concatenate([[0], np.cumsum(is_selected)])
    return Partition(parts.indices[is_selected], selected_before[parts.offsets])


def draw_groups(groups: np.ndarray, size: int, rng: np.random.Generator) -> np.ndarray:
    """Draw groups until they have at least `size` samples; return their sorted indices."""
    numbers, sizes = np.unique(groups, return_counts=True)
    order = rng.permutation(len(numbers))
    count = np.searchsorted(np.cumsum(sizes[order]), size) + 1
    if count >= len(numbers):
        raise ValueError(
            f"data.public={size}: no group would remain for the clients; use a smaller number"
        )
    return np.flatnonzero(np.isin(groups, numbers[order[:count]]))
