"""Lossy compression of the parameters that clients send.

The engine calls `_on_send` after local training, and `_after_merge` after aggregation. With a
server, `_compress_upload` compresses each update. In gossip, `_update_estimates` compresses the
change of a model's public estimate x̂, the neighbours aggregate these estimates, and the consensus
step follows in `_after_merge`.

The tensors are in `Payload`s: dicts with one row per client, in which `kept.*` names state that is
not communicated. `payload.trained` selects the trainable parameters, `under(PREFIX)` adds a prefix
to all names, and `inside(PREFIX)` selects the names with it and removes it.

In gossip, a round's `step.order` says which model a client shares: the trained one with "adapt",
and the one from before training with "combine".
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from fedscale.graphs.rounds import round_edges
from fedscale.lazy import torch
from fedscale.part import (
    Clients,
    Fraction,
    Near,
    RunSettings,
    Step,
    has_custom_hook,
    overrides_hook,
)
from fedscale.payload import Payload
from fedscale.updates._transform import (
    Hooks,
    Outgoing,
    UpdateTransform,
    flat_row,
    has_server,
    parameters,
)
from fedscale.updates.checks import refuse, require_updates
from fedscale.updates.vectors import flatten, sparse_bytes, unflatten

RESIDUAL = "kept.compression.residual"
"""With a server: what a client's earlier messages left out."""
ESTIMATE = "kept.compression.estimate"
"""Without a server: the estimate x̂ of a client's model that its neighbours have."""
QUANTIZATION_BLOCK = 512
"""The number of consecutive values that share a scale."""


class Compression(UpdateTransform):
    """Base class of compressors. Subclasses implement `compress` and `size`.

    The base class adds error feedback with a server (Karimireddy et al. 2019, arXiv:1901.09847) and
    runs CHOCO-SGD without one (Koloskova et al. 2019, arXiv:1902.00340).

    Examples:
        >>> import fedscale as fs
        >>> class ScaledSign(fs.Compression):
        ...     def compress(self, update, rng):
        ...         return update.abs().mean().copysign(update)
        ...     def size(self, count):
        ...         return (count + 7) // 8 + 4
        >>> fs.preset("fedavg", compression=ScaledSign()).compression.size(800)
        104
    """

    slot: ClassVar[str] = "compression"
    _per_receiver: ClassVar[bool] = True
    _supports_gpu: ClassVar[bool] = True

    error_feedback: bool = True
    """Add what a message leaves out to the client's next update."""
    gamma: Annotated[float, Field(ge=0, le=1)] = 0.0
    """CHOCO's consensus step size γ, for runs without a server; 0 uses the compressor's default."""

    def compress(self, update: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Compress one client's flattened update and return it as the receiver would decode it."""
        raise NotImplementedError

    def size(self, count: int) -> int:
        """Return the bytes of a compressed update of `count` values, with indices and scales."""
        raise NotImplementedError

    @property
    def default_gamma(self) -> float:
        """The consensus step size of compressed gossip (CHOCO-SGD) when `gamma` is left at 0.

        Stronger compression needs a smaller step size.
        """
        return 1.0

    def initial(self, clients: Clients) -> Payload:
        """Return the clients' initial compression state.

        With a server, this is a zero error-feedback residual. In gossip, it is CHOCO-SGD's estimate
        of each model, which starts at the initial model.
        """
        if not clients.run.regime.server:
            return clients.trained.under(ESTIMATE)
        return (0 * clients.trained).under(RESIDUAL) if self.error_feedback else Payload()

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the range of γ in gossip: from a tenth of its default to ten times, at most 1."""
        low = self.default_gamma / 10
        high = min(1, 10 * self.default_gamma)
        return {"gamma": f"{low:.3g}..{high:.3g}:log"} if low and not run.regime.server else {}

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return {setting: reason} for the compression settings that have no effect in this run.

        The consensus step size `gamma` applies only to gossip, so runs with a server ignore it.
        """
        return {"gamma": "the run has a server"} if run.regime.server else {}

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError if the compressor is incomplete or conflicts with the run.

        For example, compression needs clients that send model updates of a fixed size.
        """
        require_updates(self, run)
        complete = overrides_hook(self, "compress") and overrides_hook(self, "size")
        peers = not run.regime.server
        conflicts = {
            "the class is incomplete; implement compress() and size()": not complete,
            "compressed gossip always uses error feedback; remove compression.error_feedback": (
                peers and not self.error_feedback
            ),
            "merge.name=products needs the neighbours' exact LoRA factors; use merge.name=mean": (
                peers and run.merge.key == "products"
            ),
        }
        refuse(self, conflicts)

    def _on_send(self, outgoing: Outgoing) -> None:
        """Compress the updates of a group of clients, and record the bytes of each.

        `outgoing.before` and `outgoing.after` hold the clients' tensors from before and after
        training, and `outgoing.store` overwrites entries of `after`.
        """
        run = outgoing.clients.run
        step = outgoing.clients.step
        names = parameters(outgoing.sent)  # the trainable parameters that clients send
        if not names:
            return
        if not has_server(run, step):
            self._update_estimates(outgoing, names)
        elif run.regime.server and step.train:
            self._compress_upload(outgoing, names)
        else:  # Nothing was trained, or this is a server round of a protocol that mostly gossips.
            return
        # `size` may be a user's code, so its errors are reported with the component's name.
        with outgoing.hooks.attribute_errors(self, "size"):
            count = sum(outgoing.after[name][0].numel() for name in names)
            outgoing.parameter_bytes = float(self.size(count))

    def _compress_upload(self, outgoing: Outgoing, names: list[str]) -> None:
        """Compress each active client's update to the server.

        With error feedback, add the previous compression error first and store the new one.
        """
        values = flatten(outgoing.after, names)  # (clients, parameters)
        active = outgoing.clients.active
        residual_names = [f"{RESIDUAL}.{name}" for name in names]
        has_feedback = residual_names[0] in outgoing.before
        if has_feedback:
            for row in np.flatnonzero(active).tolist():
                values[row] += flat_row(outgoing.before, residual_names, row)
        errors = self._approximate(outgoing, values, outgoing.before, names, active)
        outgoing.store(unflatten(values, outgoing.after, names))
        outgoing.altered = active  # the mask of the clients whose updates were changed
        if has_feedback:
            _store_rows(outgoing, errors, residual_names, active)

    def _update_estimates(self, outgoing: Outgoing, names: list[str]) -> None:
        """Update CHOCO-SGD's public estimate x̂ of each sender's model x: x̂ += compress(x − x̂)."""
        step = outgoing.clients.step
        ids = np.asarray(outgoing.clients.ids)
        values = flatten(outgoing.after if step.order == "adapt" else outgoing.before, names)
        num_messages = step.message_counts.at(ids)
        is_sending = num_messages > 0
        # This turns each sender's row of `values` from x into the new x̂.
        self._approximate(outgoing, values, outgoing.before.inside(ESTIMATE), names, is_sending)
        _store_rows(outgoing, values, [f"{ESTIMATE}.{name}" for name in names], is_sending)

        # Whoever may mix with a client later needs every change to its estimate. `audience` is the
        # number of copies that count as traffic, if there are more than this round's messages.
        if "neighbours" not in outgoing.cache:  # The cache lasts for the whole run.
            outgoing.cache["neighbours"] = _possible_neighbours(
                outgoing.clients.run, outgoing.warnings
            )
        if (neighbour_counts := outgoing.cache["neighbours"]) is not None:
            outgoing.audience = np.maximum(num_messages, neighbour_counts[ids] * is_sending)

    def _approximate(
        self,
        outgoing: Outgoing,
        values: torch.Tensor,
        known: Payload,
        names: list[str],
        selected: np.ndarray,
    ) -> torch.Tensor:
        """Replace the selected clients' flattened models by what receivers would decompress.

        Clients compress only the difference from `known`, a model that the receivers already have.
        Each selected row of `values` becomes known + compress(row − known), in place.

        Return the compression errors.
        """
        errors = torch.zeros_like(values)
        # `compress(vector, client ID)` calls `self.compress` with that client's random generator.
        compress = self._per_client(outgoing, "compress")
        with outgoing.hooks.seed_hook(self, "compress", outgoing.clients):
            for row in np.flatnonzero(selected).tolist():
                difference = values[row] - flat_row(known, names, row)
                compressed = compress(difference, int(outgoing.clients.ids[row]))
                torch.sub(difference, compressed, out=errors[row])
                values[row] -= errors[row]  # Exact if nothing was lost.
        return errors

    def _stand_ins(self, run: RunSettings, step: Step, sent: Sequence[str]) -> dict[str, str]:
        """Make neighbours aggregate a client's estimate x̂ in place of its parameters."""
        names = [] if has_server(run, step) else parameters(sent)
        return {name: f"{ESTIMATE}.{name}" for name in names}

    def _before_custom_merge(self, neighbourhood: Any) -> None:
        """Prepare the received models for a custom `Algorithm.aggregate`, which expects models.

        Each sender's estimate x̂ⱼ becomes x + γ (x̂ⱼ − x̂), where x and x̂ are the receiver's own model
        and estimate, from `neighbourhood.payload`. The weighted mean of these is CHOCO-SGD's step.
        """
        if has_server(neighbourhood.run, neighbourhood.step):
            return
        gamma = self.gamma or self.default_gamma
        payload = neighbourhood.payload
        models = payload if neighbourhood.step.order == "adapt" else neighbourhood.before
        neighbourhood.received = neighbourhood.received | {
            name: models[name] + gamma * (values - payload[f"{ESTIMATE}.{name}"])
            for name, values in neighbourhood.received.trained.items()
        }
        # `_after_merge` must not take the step a second time.
        neighbourhood._has_consensus_step = True

    def _after_merge(self, neighbourhood: Near, merged: Payload, hooks: Hooks) -> Payload:
        """Take CHOCO-SGD's consensus step in gossip: x + γ (merge(x̂) − x̂).

        x is a client's model, x̂ its compressed estimate, and γ the consensus step size. `merged`
        holds the aggregate of the neighbourhood's estimates.
        """
        result = Payload()
        gamma = self.gamma or self.default_gamma
        is_done = getattr(neighbourhood, "_has_consensus_step", False)
        if is_done or has_server(neighbourhood.run, neighbourhood.step):
            return result
        models = (
            neighbourhood.payload if neighbourhood.step.order == "adapt" else neighbourhood.before
        )
        # A receiver that gives weight to no other sender keeps its model exactly.
        # Both masks are (receivers, senders).
        is_other = neighbourhood.senders != torch.tensor(neighbourhood.ids)[:, None]
        mixes_with_other = (neighbourhood.weights != 0) & is_other
        alone = np.flatnonzero(~mixes_with_other.any(dim=1)).tolist()
        for name in neighbourhood.received.trained:
            estimate = neighbourhood.payload[f"{ESTIMATE}.{name}"]
            result[name] = estimate.lerp(merged[name], gamma) + (models[name] - estimate)
            for row in alone:
                result[name][row] = models[name][row]
        return result


def _store_rows(
    outgoing: Outgoing, values: torch.Tensor, names: list[str], selected: np.ndarray
) -> None:
    """Store the `selected` rows of `values` as the tensors `names`; other clients keep theirs."""
    for row in np.flatnonzero(~selected).tolist():
        values[row] = flat_row(outgoing.before, names, row)
    outgoing.store(unflatten(values, outgoing.before, names))


def _possible_neighbours(run: RunSettings, warnings: set[str]) -> np.ndarray | None:
    """Return for each client the number of peers that may receive its model in any round.

    The result is None if every round has the same neighbours.
    """
    population = run.data.clients
    # A protocol with a custom `steps` may connect any clients, whatever the graph.
    if run.graph is not None and not has_custom_hook(run.regime, "steps"):
        all_participate = "all clients" in run.regime.offers
        edges = round_edges(run).pairs  # (edges, 2) client IDs
        # A protocol with `cycles`, such as SSD-FL, keeps one graph but alternates between its edges
        # within and between clusters.
        has_fixed_graph = run.regime.cycles or not run.graph.resample
        uses_every_edge = all_participate and not run.regime.cycles and not run.graph.link_drop
        if uses_every_edge:
            # Resampling may give the same graph in every round, as for a complete graph.
            draws = (round_edges(run, round).pairs for round in range(1, run.rounds + 1))
            if has_fixed_graph or all(np.array_equal(edges, pairs) for pairs in draws):
                return None
        if has_fixed_graph:
            return np.bincount(edges.ravel(), minlength=population)  # each client's degree
    warnings.add(
        "neighbours can change between rounds, so compressed messages go to all other clients; "
        "set graph.resample=false to save bytes"
    )
    return np.full(population, population - 1)


class Sparsifier(Compression):
    """Base class of compressors that send a fixed fraction of a model update's coordinates."""

    ratio: Fraction = 0.1
    """Share of the values that are sent."""

    def kept(self, count: int) -> int:
        """Return how many of an update's `count` values are sent after sparsification."""
        return max(1, round(self.ratio * count))

    def size(self, count: int) -> int:
        """Return the size in bytes of a sparsified update that originally had `count` values.

        The size covers the float32 values sent and their indices, and is capped at the uncompressed
        size.
        """
        return sparse_bytes(self.kept(count), count)


def _keep(update: torch.Tensor, indices: np.ndarray | torch.Tensor) -> torch.Tensor:
    """Return a copy of `update` that is zero outside `indices`."""
    index = torch.as_tensor(indices).to(update.device, non_blocking=True)
    return torch.zeros_like(update).index_copy_(0, index, update.index_select(0, index))


class TopK(Sparsifier):
    """Send the values of largest magnitude (Stich et al. 2018, arXiv:1809.07599)."""

    key: ClassVar[str] = "topk"

    @property
    def default_gamma(self) -> float:
        """The default consensus step size of compressed gossip (CHOCO-SGD) with top-k.

        It is about twice the fraction of values sent. Doubling it can prevent consensus.
        """
        return 2 * self.ratio / (1 + self.ratio)

    def compress(self, update: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Keep the fraction `ratio` of the update's values with largest magnitude; zero the rest.

        Ties go to the lower index.
        """
        k = self.kept(len(update))
        if update.is_cuda:
            return _keep(update, update.abs().argsort(descending=True, stable=True)[:k])
        sizes = update.abs().numpy()  # On a CPU, selection is much faster than sorting.
        threshold = np.partition(sizes, -k)[-k]
        larger = np.flatnonzero(sizes > threshold)
        return _keep(update, np.append(larger, np.flatnonzero(sizes == threshold))[:k])


class RandK(Sparsifier):
    """Send uniformly sampled values (Stich et al. 2018, arXiv:1809.07599)."""

    key: ClassVar[str] = "randk"

    @property
    def default_gamma(self) -> float:
        """The default consensus step size of compressed gossip (CHOCO-SGD) with random-k.

        It is about half the fraction of values sent, and rises to 1 if all values are sent.
        """
        return self.ratio / (2 - self.ratio)

    def compress(self, update: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Keep a random fraction `ratio` of the update's values and zero the rest.

        Without error feedback, the kept values are scaled up so that the result is unbiased.
        """
        count = len(update)
        k = self.kept(len(update))
        sparse = _keep(update, rng.choice(count, k, replace=False, shuffle=False))
        return sparse if self.error_feedback else sparse * (count / k)


class Quantize(Compression):
    """Round stochastically to evenly spaced levels (after QSGD, Alistarh et al. 2017)."""

    key: ClassVar[str] = "quantize"

    bits: Annotated[int, Field(ge=1, le=32)] = 8
    """Bits per value, including the sign; 32 sends the values unchanged."""

    @property
    def default_gamma(self) -> float:
        """The default consensus step size of compressed gossip (CHOCO-SGD) with quantization.

        It is 1 with four or more bits per value, and smaller with fewer bits.
        """
        return {1: 0.05, 2: 0.25, 3: 0.5}.get(self.bits, 1.0)

    def compress(self, update: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Round the update stochastically to 2^bits levels, with one scale per 512 values."""
        if self.bits == 32:
            return update
        padding = -len(update) % QUANTIZATION_BLOCK
        # The levels are −half, −half + 1, …, half, such as ±0.5 and ±1.5 with two bits.
        half = (2**self.bits - 1) / 2
        values = torch.nn.functional.pad(update, (0, padding)).view(-1, QUANTIZATION_BLOCK)
        scale = values.abs().amax(1, keepdim=True) / half
        # Stochastic rounding is floor(u + value / scale + half) − half, with u uniform in [0, 1).
        # It is computed in place in the tensor of u, and the padding is then set to 0.
        levels = torch.from_numpy(rng.random(values.shape, np.float32))
        levels = levels.to(values, non_blocking=True)
        levels.addcdiv_(values, scale.where(scale > 0, 1)).add_(half).floor_()
        levels.sub_(half).clamp_(-half, half).view(-1)[len(update) :] = 0
        if self.error_feedback:
            # The least-squares scale keeps the error below the input, so residuals stay bounded.
            scale = ((values * levels).sum(1) / levels.square().sum(1).clamp(min=0.25))[:, None]
        return levels.mul_(scale).view(-1)[: len(update)]

    def size(self, count: int) -> int:
        """Return the bytes of `count` quantized values, with one float32 scale per 512 values."""
        scales = math.ceil(count / QUANTIZATION_BLOCK) if self.bits < 32 else 0
        return math.ceil(count * self.bits / 8) + 4 * scales
