"""The base class of server optimizers.

A subclass implements the hooks `init` and `update`. The engine calls them through `initial` and
`apply`, which store the optimizer's state beside the model's parameters in one `Payload`. A
`Payload` is a dict of named tensors that supports elementwise arithmetic.
"""

from __future__ import annotations

from collections.abc import Set
from typing import ClassVar

from fedscale.core.part import Clients, Part, Positive, RunSettings, overrides_hook
from fedscale.core.payload import Payload

SERVER_STATE = "kept.server"
"""The name prefix of the optimizer's state in a payload. Entries under `kept.` are never sent."""


class ServerOptimizer(Part):
    """Update the global model from the aggregated client update (FedOpt, Reddi et al. 2021).

    Subclasses implement `update`, and `init` if they have state. Every tensor has a leading client
    axis. Untrained tensors, such as BatchNorm statistics, are only averaged.

    Examples:
        >>> import fedscale as fs
        >>> class SignServer(fs.ServerOptimizer):
        ...     def update(self, params, delta, state, round):
        ...         signs = {name: self.lr * value.sign() for name, value in delta.items()}
        ...         return params + signs, state
        >>> fs.preset("fedavg", server=SignServer(lr=0.01)).server.lr
        0.01
    """

    slot: ClassVar[str] = "server"  # This is the prefix of the settings, as in `server.lr`.
    needs: ClassVar[Set[str]] = {"server"}  # The communication protocol must have a server.
    _supports_gpu: ClassVar[bool] = True

    lr: Positive = 1.0
    """Server learning rate."""

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the search range for the server learning rate, from 1/30 to 30 times its value."""
        return {"lr": f"{self.lr / 30:.3g}..{self.lr * 30:.3g}:log"}

    def init(self, params: Payload) -> Payload:
        """Return the optimizer's state before round 1."""
        return Payload()

    def update(
        self, params: Payload, delta: Payload, state: Payload, round: int
    ) -> tuple[Payload, Payload]:
        """Return the new global parameters and the new optimizer state.

        Args:
            params: the global parameters before the round.
            delta: the aggregated client model minus `params`.
            state: the state returned by `init` or by the previous update.
            round: the number of the round, from 1.
        """
        return params + self.lr * delta, state

    def initial(self, clients: Clients) -> Payload:
        """Return the initial optimizer state, named `kept.server.*` so that it is checkpointed."""
        # `trained` selects the trainable parameters, and `under` adds a prefix to all names.
        return Payload(self.init(clients.trained)).under(SERVER_STATE)

    def apply(self, clients: Clients, before: Payload, merged: Payload) -> Payload:
        """Update the global model and return its new parameters and the new optimizer state.

        The update direction is the aggregated client model `merged` minus the previous global model
        `before`.
        """
        params = Payload({name: before[name].clone() for name in merged.trained})
        # Personal parameters, such as a client's own head, are trained but not aggregated.
        personal = {name for name in before.trained if name not in params}
        state = Payload()
        for entry, value in before.only(SERVER_STATE).items():  # `only` selects by name prefix.
            # A state tensor has the name of its parameter, such as "head.weight", or adds one
            # prefix to it, such as "m.head.weight" for a momentum.
            name = entry.removeprefix(f"{SERVER_STATE}.")
            _, _, unprefixed_name = name.partition(".")
            is_personal = name in personal or unprefixed_name in personal
            if not is_personal:
                state[name] = value.clone()
        params, state = self.update(params, merged.trained - params, state, clients.step.round)
        return Payload(params) | Payload(state).under(SERVER_STATE)

    def check(self, run: RunSettings) -> None:
        """Reject runs that have no global model for the optimizer to update."""
        # The prompts, or else the backbone, decide whether all clients start from the same values.
        initializer = run.prompts or run.backbone
        # Each key describes a conflict for the error message, and its value says whether the run
        # has that conflict.
        conflicts = {
            "the clients do not train": not run.trains,
            "regime.average=none": getattr(run.regime, "average", "") == "none",
            f"{initializer.slot}.init=per_client": getattr(initializer, "init", "") == "per_client",
            # The aggregation rule (`run.merge`) must update the existing global parameters. PFPT
            # instead builds a new set of prompts, and a rule with a `finalize` hook, such as DENSE,
            # builds the global model after the last round.
            run.merge.as_setting: run.merge.key == "pfpt" or overrides_hook(run.merge, "finalize"),
        }
        for conflicting_setting, applies in conflicts.items():
            if applies:
                raise ValueError(
                    f"{self.as_setting}: the server optimizer has no global model to optimize when "
                    f"{conflicting_setting}; remove the server.* settings"
                )
