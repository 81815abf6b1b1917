"""Networks of a user's own, those of many clients in one pass by torch.func.vmap.

Batches of different sizes are padded where samples do not see each other; where they do (batch
norm), clients with equally many samples share a pass. What vmap cannot do (control flow that
depends on data, say) is computed client by client: the learner tries it once, on a few samples.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import torch
from torch import Tensor
from torch.func import vmap

from fedscale import seeds
from fedscale.models import passes
from fedscale.models.full.custom import Own, Unfit
from fedscale.models.full.dropout import Masks, own_draws
from fedscale.models.full.network import Network, plain_attention
from fedscale.models.full.plain import check_fit
from fedscale.models.full.preprocessing import View
from fedscale.models.full.probing import tried
from fedscale.models.learner import Learner
from fedscale.models.passes import MANY, TOGETHER, gathered
from fedscale.part import RunSettings
from fedscale.payload import DRAWS, Outputs, Payload

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset
    from fedscale.models.base import Weights

CHUNK_VALUES = {"cpu": 2**22, "cuda": 2**28}
"""Numbers that the layers put out per pass: bounds the memory of a pass (16 MB, 1 GB)."""

TRIED = 4
"""Samples with which a network is tried."""


class Stacked(Learner):
    """The `Learner` of any torch.nn.Module; its entries are told in `whole.network`.

    Attributes:
        task: what is learnt.
        notes: what the run's warnings say.
        one_by_one: whether clients are computed one by one.
        uncut_batches: whether batches are neither cut nor padded: their samples see each other.
        random: whether the network draws random numbers while it is trained.
    """

    device: torch.device
    ahead = 0  # a user's network is called in one order, whatever it keeps

    def __init__(
        self,
        part: Own,
        run: RunSettings,
        dataset: Dataset,
        grey: bool,
        weights: Weights,
        device: str,
        half: bool = False,
    ) -> None:
        """Build the network and try it; half: see `Network`.

        Raises:
            ValueError: it does not suit the data; its cause is what the network raised, if it did.
        """
        self.device, self.seed, self.task = torch.device(device), run.seed, run.task
        self.classes = run.task.outputs(dataset)
        self.view = View.of(dataset, grey and not part.coloured)
        self.part, self.weights = part, weights
        self.one_by_one, self.uncut_batches, self.random = False, False, False
        array = dataset.train.images[0]
        few = np.linspace(0, len(array) - 1, TRIED).astype(int)
        kept = self.view.inputs(dataset.train.given(array[few]), self.device)
        self.few = self.view.ready(kept)
        some = dataset.train.at(np.resize(np.arange(len(dataset.train)), len(few)))
        self.labels = torch.as_tensor(run.task.targets(some, dataset), device=self.device)
        doing = "fails while it is made"
        try:
            module = self._draw(0).to(self.device)
            self.view = replace(self.view, **part.prepare())
            x = self.view.ready(kept)
            self.notes = self.view.remarks(part.display_name, x.shape[-1])
            kind = str(x.dtype).removeprefix("torch.")
            doing = f"fails on a batch of {kind} {tuple(x.shape)}"
            self.network = Network(module, part.train, part.rank, x, self.classes, self.task)
            self.body = self._chunk()
            if (features := self.network.deepen(x)) is not None:
                kept, x = features, features
            self.network.half = half
            tried(self, kept, x)
            self.network.half = half
            if run.head.from_statistics:
                self.width = self.network.width
        except Unfit as error:
            raise ValueError(f"{part.as_setting}: {error}") from None
        except Exception as error:
            raise ValueError(f"{part.as_setting}: {doing}") from error
        if run.merge.head == "local" and self.network.head is None:
            raise ValueError(f"merge.head=local: no layer of {part.display_name} makes its output")

    def _draw(self, client: int) -> torch.nn.Module:
        rng = seeds.stream(self.seed, "weights", 0, client)
        return self.part.drawn(self.few, self.classes, self.weights, rng)

    def inputs(self, images: np.ndarray) -> Tensor:
        """Return samples as they are kept: pictures as bytes, or what the last layer reads."""
        x = self.view.inputs(images, self.device)
        if not self.network.deep:
            return x
        ready, ahead = map(self.view.ready, x.split(self.body)), MANY if self.part.pure else 0
        return torch.cat([*passes.side_by_side(self.network.read, ready, self.device, ahead)])

    def ready(self, x: Tensor) -> Tensor:
        """Return kept samples as the network is called with them."""
        return x if self.network.deep else self.view.ready(x)

    def initial(self, clients: Sequence[int], *, init: Literal["shared", "per_client"]) -> Payload:
        """Return what clients hold before round 1; per_client: weights drawn for each."""
        keys = [0 if init == "shared" else client for client in clients]
        held = {}
        for key in dict.fromkeys(keys):
            rng = seeds.stream(self.seed, "weights", 1, key)
            held[key] = self.network.held(self._draw(key), rng)
        return Payload(
            {
                name: torch.tensor(np.stack([held[key][name] for key in keys]), device=self.device)
                for name in held[keys[0]]
            }
        )

    def normalization_entries(self) -> tuple[str, ...]:
        """Return the payload names of the parameters and buffers of all BatchNorm layers."""
        network, module = self.network, self.network.module
        return tuple(
            name
            for name, path in (network.entries | network.buffers).items()
            if module.get_submodule(path.rpartition(".")[0]) in network.batch_norms
        )

    def fixed(self) -> dict[str, Tensor]:
        """Return what all clients share of the network's state."""
        held = {*self.network.entries.values(), *self.network.buffers.values()}
        state = self.network.module.state_dict()
        return {name: value for name, value in state.items() if name not in held}

    def fix(self, fixed: Mapping[str, Tensor], payload: Payload) -> None:
        """Take what `fixed` returned in another process.

        Raises:
            ValueError: it is another network's, or what clients hold is.
        """
        own = self.network.held(self.network.module, seeds.stream(0, "weights"))
        added = self.network.added
        check_fit(own, {k: value[0] for k, value in payload.items() if k not in added})
        check_fit(self.fixed(), fixed)
        state = self.network.module.state_dict()
        for name, value in fixed.items():
            state[name].copy_(value)

    def one(self, payload: Payload) -> torch.nn.Module:
        """Return the plain network of one client; payload: with a leading axis of 1."""
        module = copy.deepcopy(self.network.module)
        module.load_state_dict(self.network.state(payload))
        return module.eval()

    def gradients(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        counts: Sequence[int],
        *,
        pad: int | None = None,
        chunk: int | None = None,
    ) -> tuple[Payload, Tensor]:
        """Gradients of every client's mean loss on its own batch, and losses (C,); see `Learner`.

        Running statistics and the keys of random draws move on in `payload`.
        """
        trained = payload.trained
        grads = Payload({name: torch.zeros_like(value) for name, value in trained.items()})
        losses = torch.zeros(len(counts), device=self.device)
        keys = payload[DRAWS].tolist() if DRAWS in payload else [0] * len(counts)

        def called() -> Iterator[tuple[Tensor, Payload, Tensor]]:
            for group in passes.passes(counts, chunk or self._chunk(), self.uncut_batches):
                who = torch.tensor([piece.client for piece in group], device=self.device)
                own = Payload({name: v[who].requires_grad_() for name, v in trained.items()})
                buffers = self.buffers(payload, who)
                x, y = gathered(inputs, labels, group)
                self.network.set_mode(True, group[0].size)
                drawn = [keys[piece.client] + piece.before for piece in group] * self.random
                logits = self._outputs(own, buffers, self.ready(x), drawn).logits
                each = self.network.losses(logits, y, [piece.size for piece in group])
                for name, k in self.network.buffers.items():
                    if name in payload:
                        payload[name][who] = buffers[k].to(payload[name].dtype)
                sizes = [counts[piece.client] for piece in group]
                yield who, own, each / torch.tensor(sizes, device=self.device)

        with own_draws(self.device, self.random):
            for who, part_grads, loss in passes.gradients(called(), self.device):
                for name, g in part_grads.items():
                    grads[name].index_add_(0, who, g)
                losses.index_add_(0, who, loss)
        if DRAWS in payload:
            payload[DRAWS] += 1
        return grads, losses

    def total(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the sum of each client's losses, (C,); see `Learner`."""
        return self.network.losses(logits, labels).double()

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the samples of a pass; see `Learner`."""
        return self._chunk() // TOGETHER

    @torch.no_grad()
    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Return every client's logits (C, B, K) of the same samples, as in use."""
        self.network.set_mode(False, len(inputs))
        count, x = len(next(iter(payload.values()))), self.ready(inputs)
        buffers = self.buffers(payload, torch.arange(count, device=self.device))
        return self._outputs(payload.trained, buffers, x, [], shared=True).logits

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Return every client's logits and features; see `Learner`."""
        self.network.set_mode(training, inputs.shape[1])
        buffers = self.buffers(payload, torch.arange(len(inputs), device=self.device))
        keys = payload[DRAWS].tolist() if training and self.random else []
        with own_draws(self.device, self.random):
            seen = self._outputs(payload.trained, buffers, self.ready(inputs), keys)
        for name, k in self.network.buffers.items():
            if training and name in payload:
                payload[name].copy_(buffers[k])
        return Outputs(seen.logits, seen.features.flatten(2).float())

    def features(
        self, payload: Payload, inputs: Tensor, client: int
    ) -> Iterator[tuple[slice, Tensor]]:
        """Yield (rows of inputs, what the last layer reads of them (b, d)) in chunks."""
        for start in range(0, len(inputs), self._chunk()):
            part = slice(start, start + self._chunk())
            yield part, self.network.features(self.ready(inputs[part].to(self.device)))

    def buffers(self, payload: Payload, who: Tensor) -> dict[str, Tensor]:
        """Return what `Network.call` takes as the clients' buffers, as copies."""
        added = self.network.added
        buffers = {low: payload[name][who] for name, low in added.items() if name in payload}
        for name, k in self.network.buffers.items():
            own = self.network.module.get_buffer(k)
            held = payload[name][who] if name in payload else own.expand(len(who), *own.shape)
            buffers[k] = held.to(own.dtype, copy=True)
        return buffers

    def _outputs(
        self,
        own: Mapping[str, Tensor],
        buffers: Mapping[str, Tensor],
        x: Tensor,
        keys: Sequence[int],
        shared: bool = False,
    ) -> Outputs:
        """Return what all make of x: (C, B, …), or (B, …) if it is shared."""

        def one(own: Any, buffers: Any, x: Tensor, place: Tensor) -> Outputs:
            with Masks(keys, place) if keys else nullcontext():
                return self.network.call(own, buffers, x)

        count = len(next(iter(own.values())))
        places = torch.arange(count, device=x.device)
        if not self.one_by_one and count > 1:
            axes = (0, 0, None if shared else 0, 0)
            with plain_attention():
                together: Outputs = vmap(one, axes, randomness="same")(
                    dict(own), dict(buffers), x, places
                )
            return together
        rows = []
        for c in range(count):
            if keys:
                torch.manual_seed(keys[c])  # of all that draws, dropout has its masks
            mine, counted = ({k: v[c] for k, v in each.items()} for each in (own, buffers))
            rows.append(one(mine, counted, x if shared else x[c], places[c]))
        return Outputs(*map(torch.stack, zip(*rows, strict=True)))

    def _chunk(self) -> int:
        values = CHUNK_VALUES.get(self.device.type, CHUNK_VALUES["cuda"])
        return max(1, values // self.network.values)
