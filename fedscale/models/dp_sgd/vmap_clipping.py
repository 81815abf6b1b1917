"""Sum clipped per-sample gradients with `torch.func.vmap(grad(...))` on an ordinary module.

Under vmap, the model sees one sample at a time, so no sample can affect another's gradient. vmap
rejects some code, such as a branch on a tensor's value, and silently skips other code, such as a
parameter's gradient hook. A trial therefore compares it with one backward pass per sample.
"""

from __future__ import annotations

import random
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Literal
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap

from fedscale.core.machine import is_out_of_memory
from fedscale.core.part import RunSettings
from fedscale.core.payload import Payload
from fedscale.core.torch_internals import tensor_hooks
from fedscale.models.base import plain_path_reason
from fedscale.models.client_module import ClientModule
from fedscale.models.fast.fused_sgd import clipping_factors
from fedscale.models.full.dropout import ClientDropout, NoDropout, rng_state
from fedscale.models.full.network import use_math_attention
from fedscale.models.full.plain import NetworkPath
from fedscale.models.full.stacked import Stacked
from fedscale.models.memory import pass_size
from fedscale.models.seeding import seed_rng

MAX_GRADIENT_VALUES = {"cpu": 2**23, "cuda": 2**27}
"""The total size of the per-sample gradients of one pass."""
_TRIAL_TOLERANCE = 1e-3
_TRIAL_PERTURBATION = 0.02

_Randomness = Literal["same", "different"]
"""The option of vmap. With "same", `ClientDropout` draws each sample's masks from its own seed. A
model that draws any other random numbers needs "different"."""
_trial_results: WeakKeyDictionary[Stacked, _Randomness | None] = WeakKeyDictionary()


class VmapClipping:
    """Clips the per-sample gradients of one client at a time."""

    def __init__(self, learner: Stacked, randomness: _Randomness) -> None:
        self.learner = learner
        self.summed_loss: Callable[[Tensor, Tensor], Tensor] | None = None
        """Replaces the task's loss."""
        self.path = learner._network_path
        self.randomness = randomness

    @classmethod
    def of(cls, learner: Stacked) -> VmapClipping | None:
        """Return the shortcut if it gives the model's gradients; the trial runs once per model."""
        if learner not in _trial_results:
            with learner._network_path.keeping_generators():
                _trial_results[learner] = _try_vmap(learner)
        randomness = _trial_results[learner]
        return cls(learner, randomness) if randomness else None

    def samples_per_pass(self, model: Payload) -> int:
        """Return the largest batch for `add_clipped_gradients`."""
        device = self.learner.device
        max_values = pass_size(
            MAX_GRADIENT_VALUES["cpu" if device.type == "cpu" else "cuda"], device
        )
        gradient_values = sum(value.numel() for value in model.trained.values())
        return max(1, min(max_values // gradient_values, self.learner._samples_per_pass()))

    def add_clipped_gradients(
        self,
        totals: Mapping[str, Tensor],
        model: Payload,
        x: Tensor,
        y: Tensor,
        clip_norm: float,
        dropout_seeds: Sequence[int],
    ) -> Tensor:
        """Add each sample's clipped gradient to `totals`, and return the sum of the losses.

        `model` has one client's tensors. The gradients are those of the parameters in `totals`.
        """
        with self.path.keeping_generators():
            grads, losses = self._sample_gradients(model, list(totals), x, y, dropout_seeds)
        norms = [_norms(grad) for grad in grads.values()]
        factors = clipping_factors([torch.stack(norms, dim=1)], clip_norm)
        for name, grad in grads.items():
            totals[name].add_(torch.einsum("n,n...->...", factors, grad))
        return losses.sum()

    def _sample_gradients(
        self, model: Payload, names: list[str], x: Tensor, y: Tensor, dropout_seeds: Sequence[int]
    ) -> tuple[dict[str, Tensor], Tensor]:
        """Return the gradients of the parameters `names` and the losses, with a row per sample."""
        with _open(self.path, model) as client, use_math_attention(), warnings.catch_warnings():
            # PyTorch loops over the samples in operators without a batching rule, and warns.
            warnings.filterwarnings("ignore", "There is a performance drop")
            sample_loss = _SampleLoss(self.path, client.module, self.summed_loss)
            tensors = client.tensors()

            def loss(params: dict[str, Tensor], x: Tensor, y: Tensor, position: Tensor) -> Tensor:
                # The model may update its buffers, which `grad` allows only for its own tensors.
                others = {name: tensors[name].clone() for name in tensors.keys() - params.keys()}
                by_path = {
                    f"module.{self.path.paths[name]}": value
                    for name, value in (params | others).items()
                }
                with self._dropout(dropout_seeds, position):
                    value: Tensor = functional_call(sample_loss, by_path, (x, y))
                return value

            if dropout_seeds:
                seed_rng(dropout_seeds[0], x.device)
            per_sample = vmap(grad_and_value(loss), (None, 0, 0, 0), randomness=self.randomness)
            params = {name: tensors[name] for name in names}
            with torch.no_grad():  # `grad` differentiates anyway, and no outer graph is needed.
                grads, losses = per_sample(params, x, y, torch.arange(len(x), device=x.device))
        return grads, losses

    def _dropout(self, seeds: Sequence[int], position: Tensor) -> AbstractContextManager[object]:
        has_own_masks = seeds and self.randomness == "same"
        return ClientDropout(seeds, position) if has_own_masks else nullcontext()


def choose_vmap(learner: object, run: RunSettings, is_large: bool) -> VmapClipping | None:
    """Return the shortcut if the run allows it, and copies of the model would be slower.

    `is_large` says whether a batch's per-sample gradients have many values.
    """
    if not isinstance(learner, Stacked) or learner._backbone.alone or plain_path_reason(run):
        return None
    network = learner.network
    has_cheap_copies = not is_large or network._lora_prefixes or network._caches_features
    if has_cheap_copies and not learner.plain_reason:  # The plain path takes a pass per copy.
        return None
    return VmapClipping.of(learner)


class _SampleLoss(nn.Module):
    """The loss of one sample as a module, because `functional_call` can only call `forward`."""

    def __init__(
        self,
        path: NetworkPath,
        module: nn.Module,
        loss: Callable[[Tensor, Tensor], Tensor] | None = None,
    ) -> None:
        super().__init__()
        self.loss = loss or partial(path.summed_loss, module)
        self.path = path
        self.module = module

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        logits = self.path.forward(self.module, x[None], training=True)
        return self.loss(logits, y[None])


@contextmanager
def _open(path: NetworkPath, model: Payload) -> Iterator[ClientModule]:
    """Lend a module in training mode, and discard whatever the samples have left in it."""
    with path.open(model, row=0) as client:
        path.set_mode(client, training=True, size=1)
        yield client
        client.store({}, row=0)  # This raises an error if a shared tensor has changed.


def _norms(grad: Tensor) -> Tensor:
    """Return the norm of each row, without copying a transposed gradient as `flatten` would."""
    grad = grad.unsqueeze(-1)
    norms: Tensor = torch.linalg.vector_norm(grad, dim=tuple(range(1, grad.ndim)))
    return norms


def _try_vmap(learner: Stacked) -> _Randomness | None:
    """Return the option with which vmap gives the gradients of a per-sample loop, if it does."""
    model = _trial_weights(learner)
    try:
        with _open(learner._network_path, model) as client:
            if any(any(tensor_hooks(value)) for value in client.parameters.values()):
                return None
            randomness = _required_randomness(learner, client)
        return randomness if randomness and _agrees_with_loop(learner, model, randomness) else None
    except Exception as error:  # The model's code may fail in any way under vmap.
        if is_out_of_memory(error):
            raise
        return None


def _trial_weights(learner: Stacked) -> Payload:
    """Return perturbed initial weights, because a layer of zeros would hide wrong gradients."""
    model = learner.initial([0], init="shared")
    generator = torch.Generator().manual_seed(0)
    for name, value in model.trained.items():
        noise = torch.randn(value.shape, generator=generator).to(value)
        model[name] = value + _TRIAL_PERTURBATION * noise
    return model


@torch.no_grad()
def _required_randomness(learner: Stacked, client: ClientModule) -> _Randomness | None:
    """Return None if the model draws from Python's or NumPy's generator, which vmap cannot vary."""

    def python_states() -> tuple[object, ...]:
        _, key, position, *_ = np.random.get_state(legacy=True)
        return random.getstate(), np.asarray(key).tobytes(), position

    python_before = python_states()
    torch_before = rng_state(learner.device)
    with ClientDropout([0], place=None):
        learner._network_path.forward(client.module, learner.examples[:1], training=True)
    if python_states() != python_before:
        return None
    return "same" if rng_state(learner.device) == torch_before else "different"


def _agrees_with_loop(learner: Stacked, model: Payload, randomness: _Randomness) -> bool:
    """Compare the gradients of the trial samples without dropout, and with equal other draws."""
    path = learner._network_path
    names = list(model.trained)
    x = learner.examples
    y = learner.labels
    # This pass only shows that vmap can run the model as training does.
    VmapClipping(learner, randomness)._sample_gradients(model, names, x, y, range(len(x)))
    seed_rng(0, x.device)
    with NoDropout():
        actual, _ = VmapClipping(learner, "same")._sample_gradients(model, names, x, y, ())
    for sample in range(len(x)):
        with _open(path, model) as client, NoDropout(), torch.enable_grad():
            seed_rng(0, x.device)
            _SampleLoss(path, client.module)(x[sample], y[sample]).backward()
            found = client.gradients()
        expected = {
            name: torch.zeros_like(model[name][0]) if grad is None else grad
            for name, grad in found.items()
        }
        norms = {name: float(grad.norm()) for name, grad in expected.items()}
        # A gradient that is zero but for rounding, as for the bias of attention's keys, is ignored.
        floor = _TRIAL_TOLERANCE * max(norms.values())
        for name, grad in expected.items():
            error = float((actual[name][sample] - grad).norm())
            if not error <= _TRIAL_TOLERANCE * (norms[name] + floor):
                return False
    return True
