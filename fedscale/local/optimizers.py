"""Client optimizers that update many clients at once.

The leading dimension of every tensor indexes clients. `init` and `update` treat clients
independently, so updating only the first rows equals training those clients alone.

The optimizer state, `moments`, is a flat dictionary of tensors (a `Payload`). For the parameter
NAME, it has Adam's moments under `m.NAME` and `v.NAME`, or the momentum buffer under `b.NAME`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any, ClassVar, Union

from fedscale.core import seeds
from fedscale.core.lazy import torch
from fedscale.core.part import (
    Clients,
    NotNegative,
    Part,
    Positive,
    Probability,
    RunSettings,
    declaring_class,
)
from fedscale.core.payload import Payload, per_client
from fedscale.local.write_back import write_back

PROXIMAL = (5e-5, 1e-4)
"""The proximal coefficients μ from which `Mixed` samples a client's value (SSD-FL, section VI)."""
MOMENTUM = (0.8, 0.85)
"""The momentum factors ρ from which `Mixed` samples a client's value (SSD-FL, section VI)."""
_MIN_WEIGHTS_ALONE = 2**16
"""From this size on, `Mixed` updates one client's parameter at a time, within the CPU's cache."""

Tensors = Mapping[str, "torch.Tensor"]
Rates = Mapping[str, float]
Steps = Union[int, "torch.Tensor"]
"""A step count: one int for all clients, or a tensor (C,) with one count per client."""

RESOLVERS: list[Callable[[Any], type[Optimizer] | None]] = []
"""Functions that return the component class for a value such as `torch.optim.RMSprop`, or None."""


class Optimizer(Part):
    """Base class of client optimizers. Subclasses implement `update`, and `init` if stateful.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> class SignSGD(fs.Optimizer):
        ...     def update(self, params, grads, moments, rates, step):
        ...         for name, p in params.items():
        ...             p -= rates[name] * grads[name].sign()
        >>> params, grads = {"w": torch.zeros(1, 2)}, {"w": torch.tensor([[3.0, -0.1]])}
        >>> SignSGD().update(params, grads, fs.Payload(), {"w": 0.5}, step=1)
        >>> params["w"].tolist()
        [[-0.5, 0.5]]
    """

    slot: ClassVar[str] = "optimizer"
    others: ClassVar[str] = "or of torch.optim.Optimizer"

    carry: bool = False
    """Keep the optimizer state across rounds instead of resetting it."""
    weight_decay: NotNegative = 0.0
    """L2 penalty coefficient, applied as in `torch.optim.SGD` and `Adam`."""
    max_grad_norm: NotNegative = 0.0
    """Clip each client's mini-batch gradient to this L2 norm; 0 disables clipping."""

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Return the component class for a `torch.optim` optimizer's class, name or factory.

        `found` is the value that the user supplied. Return None if it is not recognized.
        """
        return next(filter(None, (resolve(found) for resolve in RESOLVERS)), None)

    @property
    def _takes_closure(self) -> bool:
        """Whether a step evaluates the loss as often as it chooses, as one of L-BFGS does."""
        return False

    @property
    def _builds_torch_optimizer(self) -> bool:
        """Whether each client gets an instance of a `torch.optim.Optimizer`."""
        return False

    @property
    def _takes_model(self) -> bool:
        """Whether the user's function builds that instance from a module, not from parameters."""
        return False

    @property
    def _has_own_groups(self) -> bool:
        """Whether the user's code builds the optimizer, and may form parameter groups."""
        return False

    @property
    def _group_options(self) -> dict[str, Any]:
        """The options that a scheduler finds in a parameter group, under PyTorch's names."""
        return {"weight_decay": self.weight_decay}

    def decayed(self, params: Payload, grads: Payload) -> Payload:
        """Return the gradients with the L2 weight decay term added.

        A subclass that declares its own `weight_decay` setting gets the gradients unchanged and
        must apply the decay itself.
        """
        # `declaring_class` returns the class that defines the setting, such as `AdamW`.
        if not self.weight_decay or declaring_class(type(self), "weight_decay") is not Optimizer:
            return grads
        return grads + params * self.weight_decay

    def init(self, params: Tensors, clients: Clients | None = None) -> Payload:
        """Return the initial optimizer state; every tensor has a leading client dimension.

        Args:
            params: the parameters to train.
            clients: the client context, or None for server-side training.
        """
        return Payload()

    def update(
        self, params: Tensors, grads: Tensors, moments: Payload, rates: Rates, step: Steps
    ) -> None:
        """Take one step, updating the parameters and the optimizer state in place.

        Args:
            params: the parameters, by name.
            grads: their gradients.
            moments: the optimizer state created by `init`.
            rates: the learning rate of each parameter.
            step: the number of this step since `init`, from 1; an int or one value per client.
        """
        raise NotImplementedError(
            f"the optimizer {type(self).__name__} has no update method; implement update(), which "
            "takes one optimizer step in place"
        )

    def _update_in_place(
        self, params: Payload, grads: Tensors, moments: Payload, rates: Rates, step: Steps
    ) -> None:
        """Call `update`, which may also assign new tensors instead of changing the given ones."""
        new_params = Payload(params)
        new_moments = Payload(moments)
        self.update(new_params, grads, new_moments, rates, step)
        # This copies any tensors that `update` has replaced into the original ones.
        write_back((params, new_params), (moments, new_moments))

    def perturb(self, params: Payload, grads: Payload) -> Payload | None:
        """Return perturbed parameters at which to recompute the gradient, as in SAM, or None."""
        return None

    def effective_steps(self, steps: torch.Tensor) -> torch.Tensor:
        """Return each client's effective number of steps, which is `steps` without momentum.

        It is the distance that a parameter moves if its gradient and learning rate are both 1.
        """
        return steps


def _zero_state(params: Tensors, prefix: str) -> Payload:
    """Return a tensor of zeros for each parameter NAME, under the name `prefix.NAME`."""
    return Payload({f"{prefix}.{name}": torch.zeros_like(param) for name, param in params.items()})


class Adam(Optimizer):
    """Adam with bias correction and ε = 1e-8 (Kingma and Ba 2015)."""

    # A class's `key` is the value of `optimizer.name` that selects it.
    key: ClassVar[str] = "adam"

    beta1: Probability = 0.9
    """Decay of the first moment."""
    beta2: Probability = 0.999
    """Decay of the second moment."""

    @property
    def _group_options(self) -> dict[str, Any]:
        return {**super()._group_options, "betas": (self.beta1, self.beta2)}

    def init(self, params: Tensors, clients: Clients | None = None) -> Payload:
        """Initialize the first and second moments to zero."""
        return _zero_state(params, "m") | _zero_state(params, "v")

    def update(
        self, params: Tensors, grads: Tensors, moments: Payload, rates: Rates, step: Steps
    ) -> None:
        """Take one Adam step, updating the parameters and both moment estimates in place."""
        beta1 = self.beta1
        beta2 = self.beta2
        for name, param in params.items():
            grad = grads[name]
            exp_avg = moments[f"m.{name}"]
            exp_avg_sq = moments[f"v.{name}"]
            exp_avg.lerp_(grad, 1 - beta1)
            exp_avg_sq.mul_(beta2).addcmul_(grad, grad, value=1 - beta2)
            # `per_client` reshapes one number per client to (clients, 1, …, 1), so that it
            # broadcasts against the parameter. It returns a Python number unchanged.
            taken = per_client(step, param)
            bias_correction1 = 1 - beta1**taken
            bias_correction2 = 1 - beta2**taken
            step_size = rates[name] / bias_correction1
            denominator = exp_avg_sq.sqrt().div_(bias_correction2**0.5).add_(1e-8)
            if isinstance(step_size, torch.Tensor):  # `addcdiv_` takes no step size per client.
                param.sub_(exp_avg / denominator * step_size)
            else:
                param.addcdiv_(exp_avg, denominator, value=-step_size)


class AdamW(Adam):
    """Adam with decoupled weight decay, as in `torch.optim.AdamW`."""

    key: ClassVar[str] = "adamw"

    weight_decay: NotNegative = 0.01
    """Decoupled weight decay: every step multiplies the parameters by 1 − lr · weight_decay."""

    def update(
        self, params: Tensors, grads: Tensors, moments: Payload, rates: Rates, step: Steps
    ) -> None:
        """Apply decoupled weight decay to the parameters, then take an Adam step."""
        for name, param in params.items():
            param.mul_(1 - rates[name] * self.weight_decay)
        super().update(params, grads, moments, rates, step)


class SGD(Optimizer):
    """SGD with optional momentum, as in `torch.optim.SGD` without dampening."""

    key: ClassVar[str] = "sgd"

    momentum: Probability = 0.0
    """Momentum factor; 0 disables momentum."""
    nesterov: bool = False
    """Use Nesterov's momentum."""

    @property
    def _is_nesterov(self) -> bool:
        """Whether the steps use Nesterov's momentum, which PyTorch refuses without momentum."""
        return bool(self.nesterov and self.momentum)

    @property
    def _group_options(self) -> dict[str, Any]:
        return {**super()._group_options, "momentum": self.momentum}

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return `nesterov` if it is set without momentum."""
        is_inherited = declaring_class(type(self), "nesterov") is SGD
        if is_inherited and self.nesterov and not self.momentum:
            return {"nesterov": "optimizer.momentum=0"}
        return {}

    @property
    def offers(self) -> Set[str]:
        """Tags that describe this optimizer, so that algorithms can check their compatibility.

        "plain steps" means no momentum. "mean gradients" means that a round's mean gradient can be
        recovered from the parameter change, as SCAFFOLD requires.
        """
        if not self.momentum:
            return {"plain steps", "mean gradients"}
        if self.carry:  # The parameter change then includes the momentum of earlier rounds.
            return frozenset()
        return {"mean gradients"}

    def effective_steps(self, steps: torch.Tensor) -> torch.Tensor:
        """Return each client's effective number of steps after `steps` steps with momentum.

        With momentum m, each gradient also acts in later steps, so its total weight is
        1 + m + m² + …. The result is the sum of these weights over all gradients.
        """
        m = self.momentum
        if not m:
            return steps
        # Of n gradients, the k-th last acts in k steps, so its weight is (1 − mᵏ) / (1 − m). The
        # sum over k = 1, …, n follows from m + m² + … + mⁿ = m (1 − mⁿ) / (1 − m).
        buffer_sum = (steps - m * (1 - m**steps) / (1 - m)) / (1 - m)
        # Nesterov's step is the gradient plus m times the buffer.
        return steps + m * buffer_sum if self.nesterov else buffer_sum

    def init(self, params: Tensors, clients: Clients | None = None) -> Payload:
        """Initialize the momentum buffers to zero, if momentum is enabled."""
        if not self.momentum:
            return Payload()
        return _zero_state(params, "b")

    def update(
        self, params: Tensors, grads: Tensors, moments: Payload, rates: Rates, step: Steps
    ) -> None:
        """Take one SGD step."""
        for name, param in params.items():
            direction = grads[name]
            if self.momentum:
                buffer = moments[f"b.{name}"].mul_(self.momentum).add_(direction)
                direction = direction.add(buffer, alpha=self.momentum) if self.nesterov else buffer
            param.sub_(direction, alpha=rates[name])


class SAM(SGD):
    """Adaptive sharpness-aware minimisation over `sgd` (Kwon et al. 2021, arXiv:2102.11600).

    The gradient is taken at p + e on the same batch, e = ρ·p²⊙g / (‖|p|⊙g‖ + 1e-12); the norm is
    over all trained parameters p of one client. g is the gradient at p, and ρ the radius `rho`.
    """

    key: ClassVar[str] = "sam"

    rho: Positive = 0.01
    """Radius ρ of the weight perturbation."""

    @property
    def offers(self) -> Set[str]:
        """An empty set of compatibility tags, so that algorithms that need plain SGD reject SAM.

        SCAFFOLD, for example, cannot use gradients that were computed at perturbed weights.
        """
        return frozenset()

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the search range for the perturbation radius `rho`."""
        return {"rho": "0.001..1:log"}

    def perturb(self, params: Payload, grads: Payload) -> Payload:
        """Return the parameters after SAM's ascent step, where the gradient is recomputed."""
        squares = []
        for name, param in params.items():
            scaled = (param.abs() * grads[name]).reshape(len(param), -1)
            squares.append(scaled.square().sum(dim=1))
        norms = torch.stack(squares).sum(dim=0).sqrt()
        scale = self.rho / (norms + 1e-12)
        perturbed = Payload()
        for name, param in params.items():
            perturbed[name] = param + per_client(scale, param) * param.square() * grads[name]
        return perturbed


class Mixed(Optimizer):
    """Each client is randomly assigned SGD, proximal SGD or momentum SGD (SSD-FL, equation 10).

    This simulates devices with different optimizers. The proximal term pulls towards the parameters
    at the last reset of the optimizer state.
    """

    key: ClassVar[str] = "mixed"

    def check(self, run: RunSettings) -> None:
        """Reject `optimizer.carry=True`, as SSD-FL resets this optimizer in each training cycle."""
        if self.carry:
            raise ValueError(
                "optimizer.carry=True: optimizer.name=mixed must reset its state before each "
                "period of local training; set optimizer.carry=False"
            )

    def init(self, params: Tensors, clients: Clients | None = None) -> Payload:
        """Return the initial state of each client's randomly assigned SGD variant.

        The state holds the momentum buffer, the momentum and proximal coefficients, and the
        starting parameters towards which the proximal term pulls.
        """
        assert clients is not None, "the mixed optimizer is for clients only"
        # Here, ρ is the momentum and μ the proximal coefficient.
        assigned = assign_optimizers(clients.run.seed, clients.ids)
        moments = _zero_state(params, "b")
        moments["rho"] = torch.tensor([rho for _, _, rho in assigned], dtype=torch.float64)
        moments["mu"] = torch.tensor([mu for _, mu, _ in assigned], dtype=torch.float64)
        return moments | {f"start.{name}": param.clone() for name, param in params.items()}

    def update(
        self, params: Tensors, grads: Tensors, moments: Payload, rates: Rates, step: Steps
    ) -> None:
        """Take one SGD step with each client's own momentum and proximal coefficients."""
        for name, param in params.items():
            if param.device.type == "cpu" and param.shape[1:].numel() >= _MIN_WEIGHTS_ALONE:
                _update_mixed_by_client(name, param, grads[name], moments, rates[name])
                continue
            mu = per_client(moments["mu"], param)
            rho = per_client(moments["rho"], param)
            grad = grads[name] + mu * (param - moments[f"start.{name}"])
            buffer = moments[f"b.{name}"]
            buffer.mul_(rho).add_(grad)
            param.sub_(buffer, alpha=rates[name])


def _update_mixed_by_client(
    name: str, param: torch.Tensor, grad: torch.Tensor, moments: Payload, rate: float
) -> None:
    """Apply `Mixed.update` to one parameter, client by client and without the terms that are 0."""
    coefficients = zip(moments["mu"].tolist(), moments["rho"].tolist(), strict=True)
    for client, (mu, rho) in enumerate(coefficients):
        direction = grad[client]
        if mu:
            drift = param[client] - moments[f"start.{name}"][client]
            direction = drift.mul_(mu).add_(direction)
        buffer = moments[f"b.{name}"][client]
        if rho:
            buffer.mul_(rho).add_(direction)
        else:
            buffer.copy_(direction)
        param[client].sub_(buffer, alpha=rate)


def assign_optimizers(seed: int, clients: Sequence[int]) -> list[tuple[str, float, float]]:
    """Return each client's randomly assigned (optimizer name, proximal weight, momentum)."""
    names = "sgd", "prox", "momentum"
    assigned = []
    for client in clients:
        rng = seeds.stream(seed, "devices", round=0, client=client)
        name = names[rng.integers(len(names))]
        choice = rng.integers(2)  # Each coefficient has two possible values.
        mu = PROXIMAL[choice] if name == "prox" else 0.0
        rho = MOMENTUM[choice] if name == "momentum" else 0.0
        assigned.append((name, mu, rho))
    return assigned
