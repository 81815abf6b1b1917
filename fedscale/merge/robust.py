"""Byzantine-robust aggregation rules, with optional bucketing.

`RobustMerge.merge` flattens the received models into update vectors, and each rule's `aggregate`
combines those vectors into one.

Models are passed as a `Payload`, a dictionary of tensors with one row per client. Its property
`trained` selects the trainable parameters. The other entries are named `sent.*` if they are
communicated, like BatchNorm statistics, and `kept.*` if they are not.
"""

from __future__ import annotations

import math
from collections.abc import Set
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from fedscale.core.containers.mappings import without
from fedscale.core.feature_checks import refuse, require_communication
from fedscale.core.lazy import torch
from fedscale.core.part import Clients, Count, Near, NotNegative, Positive, RunSettings
from fedscale.core.payload import BUFFERS, Payload, mean_merge
from fedscale.core.vectors import checked_vector, flatten, unflatten
from fedscale.merge.base import Merge

LAST_UPDATE = "kept.last_update"
"""The prefix of the entries in which centered clipping stores the last aggregated update."""
SORTED_COLUMNS = 4096
"""The number of coordinates that are sorted at once, so that they stay in the CPU cache."""
_SORTED_ON_GPU = 2**24
"""The number of values that a GPU sorts at once, which bounds the memory for their indices."""


class RobustMerge(Merge):
    """Base class of Byzantine-robust aggregation rules. Subclasses implement `aggregate`.

    Each client's update is flattened to a vector, and all clients have equal weight.

    Non-finite messages are discarded first. BatchNorm statistics get the coordinate-wise median,
    and other `sent.*` entries the weighted mean.

    Examples:
        >>> import fedscale as fs
        >>> class Shortest(fs.RobustMerge):
        ...     def aggregate(self, updates, senders):
        ...         return updates[updates.norm(dim=1).argmin()]
        >>> fs.preset("fedavg", merge=Shortest(bucket_size=2)).merge.bucket_size
        2
    """

    # `merge` works on any subset of the clients.
    cohort_aware: ClassVar[bool] = True
    _supports_gpu: ClassVar[bool] = True

    bucket_size: Count = 1
    """Average random groups of this many updates first (Karimireddy et al. 2022); 1 does not."""

    @property
    def offers(self) -> Set[str]:
        """Declare the capability "robust aggregation", which other components can check for.

        It means that the rule discards non-finite updates and ignores sample counts.
        """
        return {"robust aggregation"}

    def aggregate(self, updates: torch.Tensor, senders: int) -> torch.Tensor:
        """Combine flattened client updates, (updates, parameters), into a single update vector.

        `senders` is the number of clients. It exceeds the number of updates if bucketing has
        already averaged groups of them.
        """
        raise NotImplementedError

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError if robust aggregation cannot be used in this run.

        The subclass must implement `aggregate`, and the protocol must support it. Closed-form
        classifier heads and `regime.lazy=True` are rejected.
        """
        require_communication(self, run)
        # Error message → whether it applies. `refuse` raises the first one that does.
        conflicts = {
            "the class is incomplete; implement aggregate()": (
                type(self).aggregate is RobustMerge.aggregate
            ),
            f"{run.head.as_setting} needs the sum of all clients' statistics; use "
            "head.name=trained or merge.name=mean": run.head.from_statistics,
            "this rule weights all neighbours equally, which regime.lazy=True does not allow; use "
            "merge.name=mean": getattr(run.regime, "lazy", False),
        }
        refuse(self, conflicts)

    def server_origin(self, neighbourhood: Near) -> Payload:
        """Return the model that the server subtracts from client models to get their updates."""
        return neighbourhood.before  # The model from before this round's training

    def merge(self, neighbourhood: Near) -> Payload:
        """Return each receiver's robustly aggregated model, ignoring non-finite updates."""
        # `neighbourhood` describes the receiving clients (`ids`) and those that send to them
        # (`senders`). With a server, every receiver gets the server's aggregate.
        #     received    the senders' models after training
        #     before      the receivers' models from before training
        #     weights     the mixing weights, (receivers, senders)
        names = list(neighbourhood.received.trained)
        has_server = neighbourhood.run.regime.server
        if not names or (has_server and not neighbourhood.step.train):
            # There are no updates. The engine averages every tensor that is not returned.
            return Payload()
        models = flatten(neighbourhood.received, names)  # (senders, parameters)
        # These are the buffers and the other `sent.*` entries.
        untrained = Payload(without(neighbourhood.received, *names))
        is_finite = models.norm(dim=1).isfinite()  # (senders,)
        if untrained:
            is_finite &= flatten(untrained, names=untrained).isfinite().all(dim=1)
        default_origins = flatten(  # (receivers, parameters)
            self.server_origin(neighbourhood) if has_server else neighbourhood.before, names
        )
        is_finite = is_finite.cpu()

        merged_by_receiver = []  # Each of these payloads has a single row.
        for receiver_row, client in enumerate(neighbourhood.ids):
            weighted_rows = neighbourhood.sender_indices(receiver_row)  # those with nonzero weight
            # `step.alike` means that all receivers have the same mixing weights, as with a server
            # or on a complete graph. They must then get the same result, so they take the senders
            # in the same order and all draw the buckets of client 0.
            if neighbourhood.step.alike:
                weighted_rows = weighted_rows.sort().values
            rng = neighbourhood.rng(0 if neighbourhood.step.alike else client)
            sender_rows = weighted_rows[is_finite[weighted_rows]]
            if not len(sender_rows):  # Without a finite message, the client keeps its model.
                merged_by_receiver.append(
                    neighbourhood.before.at(slice(receiver_row, receiver_row + 1))
                )
                continue

            # An update is a received model minus `origin`. A gossip client measures the updates
            # from its own trained model, provided that this model is among the finite messages.
            own_rows = sender_rows[neighbourhood.senders[sender_rows] == client]
            if len(own_rows) and not has_server:
                origin = models[own_rows[0]]
            else:
                origin = default_origins[receiver_row]

            rows_on_device = sender_rows.to(models.device, non_blocking=True)
            updates = bucket_means(models[rows_on_device].sub_(origin), self.bucket_size, rng)
            # `checked_vector` rejects a result that does not have the shape of `origin`.
            model = origin + checked_vector(self.aggregate(updates, len(sender_rows)), origin)
            merged_untrained = _merge_untrained(
                untrained.at(rows_on_device), neighbourhood.weights[receiver_row, sender_rows]
            )
            # `unflatten` splits the vector into tensors with the received names and shapes.
            merged_by_receiver.append(
                unflatten(model[None], neighbourhood.received, names) | merged_untrained
            )
        return Payload(
            {
                name: torch.cat([merged[name] for merged in merged_by_receiver])
                for name in neighbourhood.received
            }
        )


def _merge_untrained(entries: Payload, weights: torch.Tensor) -> Payload:
    """Return the median of the buffers and the weighted mean of the other entries, as one row."""
    merged = Payload()
    for name, values in entries.items():
        if name.startswith(BUFFERS):
            # `median` needs a (senders, values) matrix, so the buffer is flattened and restored.
            merged |= unflatten(median(flatten(entries, [name]))[None], entries, [name])
        else:
            merged[name] = mean_merge(weights[None] / weights.sum(), values)
    return merged


def bucket_means(updates: torch.Tensor, size: int, rng: np.random.Generator) -> torch.Tensor:
    """Shuffle the client updates (one per row) and average groups of up to `size` of them."""
    if size == 1:
        return updates
    # An update's bucket is its rank in a random order, divided by `size`. With a size of 2, the
    # ranks [3, 0, 4, 1, 2] give the buckets [1, 0, 2, 0, 1].
    ranks = rng.permutation(len(updates)).argsort()
    buckets_on_cpu = torch.from_numpy(ranks // size)
    buckets = buckets_on_cpu.to(updates.device, non_blocking=True)
    counts = buckets_on_cpu.bincount().to(updates.device, non_blocking=True)
    sums = updates.new_zeros(len(counts), updates.shape[1]).index_add_(0, buckets, updates)
    return sums.div_(counts[:, None])


def trimmed_mean(updates: torch.Tensor, trim: int) -> torch.Tensor:
    """Average each coordinate without its `trim` smallest and `trim` largest values."""
    kept = slice(trim, len(updates) - trim)
    if updates.is_cuda:
        columns = updates.split(max(1, _SORTED_ON_GPU // len(updates)), dim=1)
        return torch.cat([block.sort(dim=0).values[kept].mean(dim=0) for block in columns])
    # On a CPU, NumPy sorts several times faster than PyTorch.
    blocks = (np.sort(block.numpy(), axis=0) for block in updates.split(SORTED_COLUMNS, dim=1))
    return torch.from_numpy(np.concatenate([block[kept].mean(axis=0) for block in blocks]))


def median(updates: torch.Tensor) -> torch.Tensor:
    """Return each coordinate's median; for an even count, the mean of the two middle values."""
    return trimmed_mean(updates, (len(updates) - 1) // 2)


class Median(RobustMerge):
    """The coordinate-wise median (Yin et al. 2018, arXiv:1803.01498)."""

    key: ClassVar[str] = "median"

    def aggregate(self, updates: torch.Tensor, senders: int) -> torch.Tensor:
        """Return the median of each coordinate."""
        return median(updates)


class BoundedFaults(RobustMerge):
    """Base class of rules that need an upper bound f on the number of faulty senders."""

    fraction: Annotated[float, Field(ge=0, lt=0.5)] = 0.2
    """Share of a receiver's senders that the rule assumes to be faulty, rounded up."""

    def tolerated(self, updates: torch.Tensor, senders: int) -> int:
        """Return the number of updates that the aggregation rule assumes to be Byzantine.

        This is ceil(`fraction` × `senders`), capped at fewer than half of the updates.
        """
        # In floating point, 0.28 * 25 is slightly above 7. Without `round`, `ceil` would give 8.
        return min(math.ceil(round(self.fraction * senders, 9)), (len(updates) - 1) // 2)


class TrimmedMean(BoundedFaults):
    """The coordinate-wise trimmed mean (Yin et al. 2018, arXiv:1803.01498)."""

    key: ClassVar[str] = "trimmed_mean"

    def aggregate(self, updates: torch.Tensor, senders: int) -> torch.Tensor:
        """Average each coordinate without its f lowest and f highest values, for f attackers."""
        return trimmed_mean(updates, self.tolerated(updates, senders))


def _krum_ranking(updates: torch.Tensor, faulty: int) -> torch.Tensor:
    """Return the indices of the n updates, sorted by Krum score with the best first.

    As in the ByzFL library, the score sums the squared distances to the n − `faulty` − 1 nearest
    other updates.
    """
    distances = torch.cdist(updates, updates, compute_mode="donot_use_mm_for_euclid_dist")
    # Column 0 is each update's distance from itself.
    nearest = distances.double().sort(dim=1).values[:, 1 : len(updates) - faulty]
    return nearest.square().sum(1).argsort(stable=True)


class Krum(BoundedFaults):
    """The update closest to its nearest neighbours (Blanchard et al. 2017, arXiv:1703.02757)."""

    key: ClassVar[str] = "krum"

    def aggregate(self, updates: torch.Tensor, senders: int) -> torch.Tensor:
        """Return the update with the best Krum score."""
        return updates[_krum_ranking(updates, self.tolerated(updates, senders))[0]]


class MultiKrum(BoundedFaults):
    """The mean of the updates with the best Krum scores (Blanchard et al. 2017)."""

    key: ClassVar[str] = "multi_krum"

    def aggregate(self, updates: torch.Tensor, senders: int) -> torch.Tensor:
        """Average the n − f updates with the best Krum scores, assuming f of n are faulty."""
        faulty = self.tolerated(updates, senders)
        return updates[_krum_ranking(updates, faulty)[: len(updates) - faulty]].mean(0)


class GeometricMedian(RobustMerge):
    """The geometric median by smoothed Weiszfeld steps (Pillutla et al. 2022, arXiv:1912.13445)."""

    key: ClassVar[str] = "geometric_median"

    iterations: Annotated[int, Field(ge=1, le=10_000)] = 8
    """Number of Weiszfeld iterations."""
    smoothing: Positive = 1e-6
    """Lower bound ν on the distances that the weights are divided by."""

    def aggregate(self, updates: torch.Tensor, senders: int) -> torch.Tensor:
        """Approximate the geometric median of the updates by smoothed Weiszfeld iterations."""
        # The iteration normally starts at zero. It cannot leave a point that equals an update,
        # because that update gets nearly all the weight. If an update is zero, as a gossip client's
        # own update is, the iteration therefore starts at the coordinate-wise median.
        has_zero_update = updates.norm(dim=1).min() <= self.smoothing
        center = median(updates) if has_zero_update else torch.zeros_like(updates[0])
        for _ in range(self.iterations):
            weights = 1 / (updates - center).norm(dim=1).double().clamp(min=self.smoothing)
            center = (weights / weights.sum()).to(updates) @ updates
        return center


class CenteredClip(RobustMerge):
    """Centered clipping (Karimireddy et al. 2021, arXiv:2012.10333).

    A server clips around its previous aggregated update, and a gossip client around its own model.
    With `iterations=1`, the latter is ClippedGossip, except that its authors' code weights the
    neighbours by the mixing matrix. The results therefore differ on graphs that are not regular.

    In gossip, a round moves a model by at most `tau` × `iterations` towards its neighbours. The
    radius therefore follows their distances by default.
    """

    key: ClassVar[str] = "centered_clip"

    tau: NotNegative = 0.1
    """Clipping radius τ for model updates. Multiply a radius for gradients by the learning rate.
    0, the default in gossip, takes the updates' median distance from the center in each round."""
    iterations: Annotated[int, Field(ge=1, le=10_000)] = 3
    """Number of clipping iterations."""

    def aggregate(self, updates: torch.Tensor, senders: int) -> torch.Tensor:
        """Aggregate the client updates by iterative centered clipping.

        Each iteration moves a center by the mean of the offsets (update − center).

        The center starts at zero, and each offset is clipped to the norm `tau`.
        """
        center = torch.zeros_like(updates[0])
        radius = self.tau or _median_norm(updates)
        for _ in range(self.iterations):
            offsets = updates - center
            norms = offsets.norm(dim=1)  # (updates,)
            clip_factors = torch.where(norms > radius, radius / norms, 1.0)
            center = center + clip_factors @ offsets / len(updates)
        return center

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the search range for the clipping radius `tau`, unless it adapts itself."""
        return {"tau": "0.001..10:log"} if self.tau else {}

    def initial(self, clients: Clients) -> Payload:
        """Return the server's initial clipping center, a zero update; gossip needs no state."""
        # `under` adds the prefix to the name of every tensor.
        return (0 * clients.trained).under(LAST_UPDATE) if clients.run.regime.server else Payload()

    def server_origin(self, neighbourhood: Near) -> Payload:
        """Return the server's clipping center: the global model plus the last aggregated update."""
        # `inside` selects the tensors whose names have the prefix, and removes that prefix.
        return neighbourhood.before.trained + neighbourhood.before.inside(LAST_UPDATE)

    def merge(self, neighbourhood: Near) -> Payload:
        """Aggregate the received models by centered clipping.

        A server also stores the aggregated update, which is the clipping center of the next round.
        """
        merged = super().merge(neighbourhood)
        if not neighbourhood.run.regime.server:
            return merged
        update = Payload(
            {name: merged[name] - neighbourhood.before[name] for name in merged.trained}
        )
        return merged | update.under(LAST_UPDATE)


def _median_norm(updates: torch.Tensor) -> torch.Tensor:
    """Return the upper median of the norms, which a minority of the updates cannot enlarge at will.

    In gossip, the receiver's own update is zero, so this is the lower median of its neighbours.
    """
    return updates.norm(dim=1).sort().values[len(updates) // 2]
