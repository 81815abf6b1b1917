"""The gradient of DP-SGD: clip each sample's gradient, add noise to their sum, and average.

A learner already keeps its clients' gradients apart. Any learner therefore yields per-sample
gradients if each sample is passed to it as a client of its own. There are two shortcuts:
`GhostClipping` for the models whose layers it knows, and `VmapClipping` for most other modules.

Opacus's own hooks need one real module per client, which prompts and batched clients do not have.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.containers.mappings import without
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.part import Clients
from fedscale.core.payload import BUFFERS, DRAWS, Payload, per_client
from fedscale.local import custom_loss
from fedscale.local.criterion import Criterion
from fedscale.local.poisson import PoissonSchedule
from fedscale.models.client_axis import count_clients
from fedscale.models.dp_sgd.ghost_clipping import GhostClipping
from fedscale.models.dp_sgd.vmap_clipping import choose_vmap
from fedscale.models.fast.fused_sgd import clipping_factors
from fedscale.models.full.stacked import Stacked, fast_passes
from fedscale.models.group_loss import GroupLoss
from fedscale.models.inspection.spectral_norm import iterate_singular_vectors
from fedscale.models.learner import Batch
from fedscale.models.memory import pass_size, retry_with_smaller_passes

MAX_COPIED_WEIGHTS = {"cpu": 2**21, "cuda": 2**27}
"""The total size of the samples' copies of the model in one call of the learner."""
MIN_GHOST_VALUES = 2**16
"""If a batch's per-sample gradients are smaller, one pass for all clients beats both shortcuts."""


class PrivateGradients:
    """Computes the noisy gradients of a group of clients for the steps of one round.

    All sequences have one item per client that trains, in the order of the schedule.
    """

    def __init__(
        self,
        clients: Clients,
        schedule: PoissonSchedule,
        names: Sequence[str],
        criterion: Criterion | None = None,
    ) -> None:
        """Prepare the gradients of the parameters `names`; any others are frozen."""
        run: Any = clients.run
        self.names = names
        self.criterion = criterion
        self.learner: Any = clients.model
        self.clip_norm: float = run.privacy.clip
        order = schedule.order[: np.count_nonzero(schedule.steps)]
        sampling = schedule.sampling
        multipliers = run.privacy._multipliers(run, sampling, clients.ids)
        self.noise_stds = self.clip_norm * multipliers[order]
        device = self.learner.device
        self.expected_sizes = torch.tensor(sampling.expected_batch_sizes[order], device=device)
        mean_sizes = schedule.drawn[order] / schedule.steps[order]
        self.mean_sizes = torch.tensor(mean_sizes, dtype=torch.float32, device=device)

        self.is_secret = isinstance(clients._privacy_seed, seeds.SecretSeed)
        stream = partial(seeds.component_stream, clients._privacy_seed, round=clients.step.round)
        ids = [clients.ids[place] for place in order]
        self.noise_rngs = [stream("<DP-SGD noise>", client=client) for client in ids]
        self.dropout_rngs = [stream("<DP-SGD dropout>", client=client) for client in ids]

        # With text prompts, the text encoder runs on all class names for every copy of the model.
        self.is_copy_costly = bool(run.prompts) and run.prompts.key in ("text", "aligned")
        params = {name: rows[0] for name, rows in clients.trained.items()}
        batch_size = min(run.local.batch_size, clients.max_samples)
        gradient_values = batch_size * sum(value.numel() for value in params.values())
        is_large = gradient_values >= MIN_GHOST_VALUES
        ghost_clipping = GhostClipping.of(self.learner, params) if is_large else None
        self.shortcut = ghost_clipping or choose_vmap(self.learner, run, is_large)
        if self.shortcut and criterion:
            self.shortcut.summed_loss = criterion.sum_of_samples

    def __call__(self, state: Payload, batch: Batch) -> tuple[Payload, Tensor]:
        """Return the noisy gradients and the losses of the clients that have steps left.

        A client's losses average to the mean over the samples of its round, or NaN without any.
        """
        batch_sizes = batch.counts
        clipped_sums = partial(self._clipped_sums, state, batch, self._dropout_seeds(batch_sizes))
        grads, loss_sums = retry_with_smaller_passes(clipped_sums, self.learner.device)
        self._add_noise(grads, len(batch_sizes))
        self._update_spectral_norms(state)
        unfinished = slice(len(batch_sizes))
        # The actual batch size depends on the data, so it must not scale the gradient.
        for grad in grads.values():
            grad.div_(per_client(self.expected_sizes[unfinished], grad))
        return grads, loss_sums / self.mean_sizes[unfinished]

    def _dropout_seeds(self, batch_sizes: Any) -> Tensor | None:
        """Return one seed per sample, or None if the model draws no random numbers."""
        if not self.learner.random:
            return None
        pairs = zip(self.dropout_rngs, batch_sizes, strict=False)
        drawn = [rng.integers(2**62, size=size) for rng, size in pairs]
        return torch.from_numpy(np.concatenate(drawn))

    def _clipped_sums(
        self, state: Payload, batch: Batch, dropout_seeds: Tensor | None
    ) -> tuple[Payload, Tensor]:
        """Return each client's sum of clipped per-sample gradients, and its sum of losses."""
        batch_sizes = batch.counts
        sums = Payload({name: state[name].new_zeros(state[name].shape) for name in self.names})
        loss_sums = torch.zeros(len(batch_sizes), device=self.learner.device)
        add = self._add_by_shortcut if self.shortcut else self._add_by_copies
        add(sums, loss_sums, state, batch, dropout_seeds)
        return sums, loss_sums

    def _add_by_copies(
        self,
        sums: Payload,
        loss_sums: Tensor,
        state: Payload,
        batch: Batch,
        dropout_seeds: Tensor | None,
    ) -> None:
        """Give each sample a copy of its client's model, and add that copy's clipped gradient."""
        inputs, labels, batch_sizes = batch
        all_owners = torch.from_numpy(np.arange(len(batch_sizes)).repeat(batch_sizes))
        all_owners = all_owners.to(self.learner.device, non_blocking=True)
        models = Payload(without(state, DRAWS))
        limit = self._copies_per_call(models)
        for samples in batch_slices(len(all_owners), limit):
            owners = all_owners[samples]
            copies = Payload({name: rows.index_select(0, owners) for name, rows in models.items()})
            if dropout_seeds is not None:
                copies[DRAWS] = dropout_seeds[samples].clone()
            grads, losses = self._sample_gradients(copies, inputs[samples], labels[samples])
            grads = {name: grad for name, grad in grads.items() if name in sums}
            factors = clipping_factors(grads.values(), self.clip_norm)
            for name, grad in grads.items():
                sums[name].index_add_(0, owners, grad.mul_(per_client(factors, grad)))
            loss_sums.index_add_(0, owners, losses.float())
            del copies, grads  # Free the memory for the next call.

    def _sample_gradients(self, copies: Payload, x: Tensor, y: Tensor) -> tuple[Any, Tensor]:
        """Return the gradients and the loss of each sample, which has its own row of `copies`."""
        counts = [1] * len(y)
        if self.criterion is None:
            grads, losses = self.learner.gradients(copies, x, y, counts, pad=1)
            return grads, losses
        loss = GroupLoss(self.criterion.of_clients, places=range(len(y)))
        if passes := fast_passes(self.learner):
            return passes.gradients(copies, x, y, counts, loss=loss)
        return custom_loss.gradients(self.learner, loss, copies, x, y, counts)

    def _copies_per_call(self, models: Payload) -> int:
        if self.is_copy_costly:
            return 1
        device = self.learner.device
        limit = pass_size(MAX_COPIED_WEIGHTS["cpu" if device.type == "cpu" else "cuda"], device)
        return max(1, limit // sum(rows[0].numel() for rows in models.values()))

    def _add_by_shortcut(
        self,
        sums: Payload,
        loss_sums: Tensor,
        state: Payload,
        batch: Batch,
        dropout_seeds: Tensor | None,
    ) -> None:
        assert self.shortcut is not None
        inputs, labels, batch_sizes = batch
        limit = self.shortcut.samples_per_pass(state.at(slice(1)))
        for client, samples in _passes(batch_sizes, limit):
            model = state.at(slice(client, client + 1))
            seeds = [] if dropout_seeds is None else dropout_seeds[samples].tolist()
            loss_sums[client] += self.shortcut.add_clipped_gradients(
                sums.at(client), model, inputs[samples], labels[samples], self.clip_norm, seeds
            )

    def _update_spectral_norms(self, state: Payload) -> None:
        """Take the step's power iteration, even if a batch is empty.

        The samples' passes change only copies of the buffers, so that no data can reach these.
        """
        if not (isinstance(self.learner, Stacked) and self.learner.network._buffer_paths):
            return
        path = self.learner._network_path
        buffers = state.only(BUFFERS)
        for client in range(count_clients(state)):
            with path.open(state, client) as lent:
                path.set_mode(lent, training=True, size=1)
                iterate_singular_vectors(lent.module)
                lent.store(buffers, client)

    def _add_noise(self, sums: Payload, num_clients: int) -> None:
        if not self.noise_stds.any():
            return
        # The order of a payload's names can change when a run resumes.
        names = sorted(sums)
        sizes = [sums[name][0].numel() for name in names]
        noise = torch.empty(sum(sizes), device=self.learner.device)
        parts = dict(zip(names, noise.split(sizes), strict=True))
        for client in range(num_clients):
            _fill_standard_normal(noise, self.noise_rngs[client], self.is_secret)
            for name, part in parts.items():
                sums[name][client].view(-1).add_(part, alpha=self.noise_stds[client])


def _passes(batch_sizes: Sequence[int], limit: int) -> Iterator[tuple[int, slice]]:
    """Yield each client with slices of at most `limit` of its samples in the joined batches."""
    for client, stop in enumerate(accumulate(batch_sizes)):
        for start in range(stop - batch_sizes[client], stop, limit):
            yield client, slice(start, min(start + limit, stop))


def _fill_standard_normal(noise: Tensor, rng: np.random.Generator, is_secret: bool) -> None:
    if noise.device.type == "cpu":
        # PyTorch's CPU generator uses only 32 bits of its seed, so a long run would repeat noise.
        rng.standard_normal(dtype=np.float32, out=noise.numpy())
    elif is_secret:  # The 64-bit seed of a GPU's generator could be searched.
        noise.copy_(torch.from_numpy(rng.standard_normal(len(noise), np.float32)))
    else:
        generator = torch.Generator(noise.device).manual_seed(int(rng.integers(2**63)))
        noise.normal_(generator=generator)
