"""Lossy compression of the parameters that clients send.

`Compression` implements the communication, and its subclasses at the end of the file compress a
single vector. There are two cases:

- With a server, each client compresses its update (`_compress_upload`).
- In gossip, the clients run CHOCO-SGD. The neighbours of a client know only an estimate x̂ of its
  model x. The client sends a compressed correction to x̂, the neighbours aggregate the estimates,
  and each client moves its model towards the aggregate, which is called the consensus step.

In each round, the engine calls `_on_send` after local training, `_stand_ins` when it assembles the
gossip messages, and `_after_merge` after aggregation ("merge"). If a method has its own `aggregate`
hook, the engine also calls `_before_custom_merge` just before that hook.

Tensors are passed as a `Payload`, which is a dict of tensors with one row per client.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from fedscale.core.feature_checks import require_updates
from fedscale.core.lazy import torch
from fedscale.core.part import Clients, Fraction, Near, RunSettings, Step, overrides_hook
from fedscale.core.payload import Payload
from fedscale.core.vectors import flatten, sparse_bytes, unflatten
from fedscale.data.partition.partitioning import select_largest
from fedscale.updates.audience import count_possible_neighbours
from fedscale.updates.transform import (
    Hooks,
    Outgoing,
    UpdateTransform,
    flat_row,
    has_server,
    parameters,
)

RESIDUAL = "kept.compression.residual"
"""The name prefix of the error-feedback residual: what a client's earlier uploads left out.

An entry whose name starts with `kept.` stays on its client.
"""
ESTIMATE = "kept.compression.estimate"
"""The name prefix of the estimate x̂ of a client's model that its neighbours have in gossip."""
QUANTIZATION_BLOCK = 512
"""The number of consecutive values that share a scale."""


class Compression(UpdateTransform):
    """Base class of compressors. Subclasses implement `compress` and `size`.

    The base class adds error feedback with a server (Karimireddy et al. 2019, arXiv:1901.09847) and
    runs CHOCO-SGD without one (Koloskova et al. 2019, arXiv:1902.00340).

    The authors' code for deep networks compresses each tensor separately instead of the whole
    model, starts the estimates at zero instead of the initial model, and mixes the estimates of the
    previous step. A ratio or γ from there may therefore behave differently here.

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
    # The consensus step depends on the receiver's own model. This flag tells the engine that it
    # cannot compute one aggregate for all receivers, even if their mixing weights are equal.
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
        # `clients.trained` is the `Payload` of the trainable parameters. `under` adds a prefix to
        # their names, so that "fc.weight" becomes "kept.compression.estimate.fc.weight".
        if not clients.run.regime.server:  # `regime` is the communication protocol.
            return clients.trained.under(ESTIMATE)
        if not self.error_feedback:
            return Payload()
        zeros = 0 * clients.trained  # Arithmetic on a `Payload` applies to each of its tensors.
        return zeros.under(RESIDUAL)

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the range of γ in gossip: from a tenth of its default to ten times, at most 1."""
        low = self.default_gamma / 10
        high = min(1, 10 * self.default_gamma)
        if low and not run.regime.server:
            return {"gamma": f"{low:.3g}..{high:.3g}:log"}
        return {}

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
        if not (overrides_hook(self, "compress") and overrides_hook(self, "size")):
            raise ValueError(
                f"{self.as_setting}: the class is incomplete; implement compress() and size()"
            )
        is_gossip = not run.regime.server
        if is_gossip and not self.error_feedback:
            raise ValueError(
                f"{self.as_setting}: compressed gossip always uses error feedback; remove "
                "compression.error_feedback"
            )
        if is_gossip and run.merge.key == "products":
            raise ValueError(
                f"{self.as_setting}: merge.name=products needs the neighbours' exact LoRA factors; "
                "use merge.name=mean"
            )

    def _on_send(self, outgoing: Outgoing) -> None:
        """Compress the updates of a group of clients, and record the bytes of each.

        `outgoing.before` and `outgoing.after` hold the clients' tensors from before and after
        training. Compression overwrites entries of `after` by calling `outgoing.store`. The engine
        then continues the round with `after`.
        """
        run = outgoing.clients.run
        step = outgoing.clients.step  # the plan of this round
        # Of the tensors that clients send, only the trainable parameters are compressed.
        parameter_names = parameters(outgoing.sent)
        if not parameter_names:
            return
        is_gossip_round = not has_server(run, step)
        is_upload_round = run.regime.server and step.train
        if is_gossip_round:
            self._update_estimates(outgoing, parameter_names)
        elif is_upload_round:
            self._compress_upload(outgoing, parameter_names)
        else:
            # Two kinds of round are not compressed: a server's round without training, and the
            # occasional server round of a protocol that otherwise gossips, such as TT-HF.
            return
        # The engine counts `parameter_bytes` as traffic, in place of the uncompressed size. `size`
        # may be a user's code, so its errors are reported with the component's name.
        with outgoing.hooks.attribute_errors(self, "size"):
            parameter_count = sum(outgoing.after[name][0].numel() for name in parameter_names)
            outgoing.parameter_bytes = float(self.size(parameter_count))

    def _compress_upload(self, outgoing: Outgoing, names: list[str]) -> None:
        """Compress each active client's update to the server.

        With error feedback, add the previous compression error first and store the new one.
        """
        models = flatten(outgoing.after, names)  # (clients, parameters)
        is_active = outgoing.clients.active
        residual_names = [f"{RESIDUAL}.{name}" for name in names]
        has_feedback = residual_names[0] in outgoing.before
        if has_feedback:
            for row in np.flatnonzero(is_active).tolist():
                # `flat_row` concatenates one client's tensors into a vector.
                models[row] += flat_row(outgoing.before, residual_names, row)
        # The server knows the model from before training, so only the difference from it is
        # compressed. This call overwrites `models` with what the server decodes.
        errors = self._compress_rows_in_place(outgoing, models, outgoing.before, names, is_active)
        # `unflatten` splits the rows into tensors with the shapes of those in `outgoing.after`.
        outgoing.store(unflatten(models, outgoing.after, names))
        # `altered` is the mask of the changed updates. Compression can lengthen an update, so
        # central differential privacy clips these updates again when they reach the server.
        outgoing.altered = is_active
        if has_feedback:
            _store_rows(outgoing, errors, residual_names, is_active)

    def _update_estimates(self, outgoing: Outgoing, names: list[str]) -> None:
        """Update CHOCO-SGD's public estimate x̂ of each sender's model x: x̂ += compress(x − x̂)."""
        step = outgoing.clients.step
        ids = np.asarray(outgoing.clients.ids)
        # In the order "adapt" (adapt-then-combine), x is the trained model. In the order "combine"
        # (combine-then-adapt), it is the model from before training.
        models = flatten(outgoing.after if step.order == "adapt" else outgoing.before, names)
        num_messages = step.message_counts.at(ids)  # how many messages each client sends
        is_sending = num_messages > 0
        # `inside` selects the names with a prefix and removes that prefix.
        old_estimates = outgoing.before.inside(ESTIMATE)
        self._compress_rows_in_place(outgoing, models, old_estimates, names, is_sending)
        new_estimates = models  # The call above has replaced each sender's x by its new x̂.
        _store_rows(outgoing, new_estimates, [f"{ESTIMATE}.{name}" for name in names], is_sending)

        # The engine normally counts one copy of the correction per message as traffic. If the
        # neighbours change between rounds, however, a later neighbour needs every correction to x̂,
        # including this one. Setting `audience` makes the engine count a copy for each of them.
        if "neighbours" not in outgoing.cache:  # This dict lasts for the whole run.
            outgoing.cache["neighbours"] = count_possible_neighbours(
                outgoing.clients.run, outgoing.warnings
            )
        neighbour_counts = outgoing.cache["neighbours"]
        if neighbour_counts is not None:
            outgoing.audience = np.maximum(num_messages, neighbour_counts[ids] * is_sending)

    def _compress_rows_in_place(
        self,
        outgoing: Outgoing,
        models: torch.Tensor,
        known_models: Payload,
        names: list[str],
        is_selected: np.ndarray,
    ) -> torch.Tensor:
        """Replace the selected clients' flattened models by what receivers would decompress.

        Clients compress only the difference from `known_models`, which the receivers already have.
        Each selected row of `models` becomes known + compress(row − known), in place.

        Return the compression errors, which are the old rows minus the new ones.
        """
        errors = torch.zeros_like(models)
        # The inherited `_per_client` returns a function of (vector, client ID). That function calls
        # `self.compress` with the client's random generator, and checks the result's shape.
        compress = self._per_client(outgoing, "compress")
        # This context seeds the global random generators, which a user's `compress` may draw from.
        with outgoing.hooks.seed_hook(self, "compress", outgoing.clients):
            for row in np.flatnonzero(is_selected).tolist():
                difference = models[row] - flat_row(known_models, names, row)
                compressed = compress(difference, int(outgoing.clients.ids[row]))
                torch.sub(difference, compressed, out=errors[row])
                # The result equals known + compressed. In this form, lossless compression leaves
                # the row exactly as it was, without rounding errors.
                models[row] -= errors[row]
        return errors

    def _stand_ins(self, run: RunSettings, step: Step, sent: Sequence[str]) -> dict[str, str]:
        """Map each parameter's name to the name of its estimate x̂, or return {} with a server.

        An example is {"fc.weight": "kept.compression.estimate.fc.weight"}. The engine then puts the
        estimate into the client's message as "fc.weight", so the neighbours aggregate x̂ and not x.
        """
        names = [] if has_server(run, step) else parameters(sent)
        return {name: f"{ESTIMATE}.{name}" for name in names}

    def _after_merge(self, neighbourhood: Near, merged: Payload, hooks: Hooks) -> Payload:
        """Take CHOCO-SGD's consensus step in gossip, and return the receivers' new parameters.

        A receiver's model x becomes x + γ (merge(x̂) − x̂), where x̂ is its own estimate and γ is
        the consensus step size. `merged` holds merge(x̂), the aggregate of the senders' estimates.
        The engine overwrites the entries of `merged` with those of the result.

        `neighbourhood` holds the inputs of the aggregation. Its `before` and `payload` have the
        receivers' own tensors from before and after training, and `received` has the messages.
        """
        new_models = Payload()
        gamma = self.gamma or self.default_gamma
        # `_before_custom_merge`, below, sets this flag if it has already taken the step.
        has_consensus_step = getattr(neighbourhood, "_has_consensus_step", False)
        if has_consensus_step or has_server(neighbourhood.run, neighbourhood.step):
            return new_models
        trained_first = neighbourhood.step.order == "adapt"
        models = neighbourhood.payload if trained_first else neighbourhood.before
        isolated_rows = _isolated_receivers(neighbourhood)
        for name in neighbourhood.received.trained:
            # `estimate`, `merged[name]` and `models[name]` all have the shape (receivers, …).
            estimate = neighbourhood.payload[f"{ESTIMATE}.{name}"]
            # `lerp` gives x̂ + γ (merge(x̂) − x̂), and adding x − x̂ gives the formula above.
            new_models[name] = estimate.lerp(merged[name], gamma) + (models[name] - estimate)
            for row in isolated_rows:  # These keep their models exactly, without rounding errors.
                new_models[name][row] = models[name][row]
        return new_models

    def _before_custom_merge(self, neighbourhood: Any) -> None:
        """Take the consensus step in advance, for a method with its own `Algorithm.aggregate`.

        That hook expects to receive models, but the messages hold the senders' estimates x̂ⱼ. Each
        x̂ⱼ is therefore replaced by the model x + γ (x̂ⱼ − x̂), where x and x̂ are the receiver's.
        A weighted mean of these models is x + γ (mean(x̂ⱼ) − x̂), which is the consensus step.

        `neighbourhood` is a `Near`, as in `_after_merge`, but it has only one receiver.
        """
        if has_server(neighbourhood.run, neighbourhood.step):
            return
        gamma = self.gamma or self.default_gamma
        payload = neighbourhood.payload
        trained_first = neighbourhood.step.order == "adapt"
        models = payload if trained_first else neighbourhood.before
        # `sender_estimates` has the shape (senders, …). The receiver's model and estimate have the
        # shape (1, …), and are broadcast over the senders.
        neighbourhood.received = neighbourhood.received | {
            name: models[name] + gamma * (sender_estimates - payload[f"{ESTIMATE}.{name}"])
            for name, sender_estimates in neighbourhood.received.trained.items()
        }
        # If the hook calls `super().aggregate()`, the engine also calls `_after_merge`. `Near` has
        # this flag to keep that method from taking the step a second time.
        neighbourhood._has_consensus_step = True


def _isolated_receivers(neighbourhood: Near) -> list[int]:
    """Return the rows of the receivers that give no weight to any sender but themselves."""
    # `senders` and `ids` are the IDs of the senders and of the receivers. The mixing weights and
    # both masks have the shape (receivers, senders).
    is_other = neighbourhood.senders != torch.tensor(neighbourhood.ids)[:, None]
    mixes_with_other = (neighbourhood.weights != 0) & is_other
    return np.flatnonzero(~mixes_with_other.any(dim=1)).tolist()


def _store_rows(
    outgoing: Outgoing, values: torch.Tensor, names: list[str], is_selected: np.ndarray
) -> None:
    """Store the selected rows of `values` as the tensors `names`; other clients keep theirs."""
    for row in np.flatnonzero(~is_selected).tolist():
        values[row] = flat_row(outgoing.before, names, row)
    outgoing.store(unflatten(values, outgoing.before, names))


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


def _zero_except(update: torch.Tensor, indices: np.ndarray | torch.Tensor) -> torch.Tensor:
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
            return _zero_except(update, update.abs().argsort(descending=True, stable=True)[:k])
        magnitudes = update.abs().numpy()  # On a CPU, selection is much faster than sorting.
        return _zero_except(update, np.flatnonzero(select_largest(magnitudes, k)))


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
        sparse = _zero_except(update, rng.choice(count, k, replace=False, shuffle=False))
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
        # The update is padded with zeros and split into blocks, one per row.
        padding = -len(update) % QUANTIZATION_BLOCK
        blocks = torch.nn.functional.pad(update, (0, padding)).view(-1, QUANTIZATION_BLOCK)
        # The levels are −top, −top + 1, …, top, such as ±0.5 and ±1.5 with two bits. A block's
        # scale maps its largest magnitude to `top`, and a value is decoded as level · scale.
        top = (2**self.bits - 1) / 2
        scale = blocks.abs().amax(1, keepdim=True) / top

        # Stochastic rounding gives the level floor(u + value / scale + top) − top, where u is
        # uniform in [0, 1). To save memory, `levels` starts as u and is changed in place.
        levels = torch.from_numpy(rng.random(blocks.shape, np.float32))
        levels = levels.to(blocks, non_blocking=True)
        levels.addcdiv_(blocks, scale.where(scale > 0, 1))  # A block of zeros is divided by 1.
        levels.add_(top).floor_().sub_(top).clamp_(-top, top)
        levels.view(-1)[len(update) :] = 0  # The padding must not affect the scale below.

        if self.error_feedback:
            # The scale ⟨block, levels⟩ / ‖levels‖² minimizes a block's squared error. The error is
            # then no longer than the block itself, so the residuals stay bounded. The denominator's
            # lower bound, 0.25, is the square of the smallest level.
            scale = ((blocks * levels).sum(1) / levels.square().sum(1).clamp(min=0.25))[:, None]
        return levels.mul_(scale).view(-1)[: len(update)]

    def size(self, count: int) -> int:
        """Return the bytes of `count` quantized values, with one float32 scale per 512 values."""
        scales = math.ceil(count / QUANTIZATION_BLOCK) if self.bits < 32 else 0
        return math.ceil(count * self.bits / 8) + 4 * scales
