"""FedProx (Li et al. 2020, arXiv:1812.06127): local training with a proximal term."""

from __future__ import annotations

from typing import ClassVar, Literal

from fedscale.core.part import Clients, NotNegative, RunSettings
from fedscale.core.payload import Payload
from fedscale.local.base import Local
from fedscale.models.prompt_advice import how_to_get_prompts


class FedProx(Local):
    """FedProx: add `mu` × (parameters − the round's initial parameters) to each gradient."""

    key: ClassVar[str] = "fedprox"
    _only_corrects_gradients: ClassVar[bool] = True

    mu: NotNegative = 0.01
    """Strength μ of the proximal term."""
    on: Literal["all", "prompts"] = "all"
    """Parameters that the proximal term applies to: all, or only prompts (FedOPAL, equation 6)."""

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError if the proximal term does not suit the run's protocol or model.

        In protocols with cycles of several steps, such as SSD-FL, the term would reset at every
        step. `local.on=prompts` requires a model with prompts.
        """
        if run.regime.cycles:
            raise ValueError(
                "local.name=fedprox: the proximal term would reset at every training step of "
                f"regime.name={run.regime.display_name}; remove local.mu, and use "
                "local.name=train with optimizer.name=mixed, whose proximal term lasts across steps"
            )
        if self.on == "prompts" and run.prompts is None:
            remedy = how_to_get_prompts(run.backbone)
            # FedOPAL's closed-form head needs the frozen transformer too.
            if not run.head.from_statistics:
                remedy += ", or use local.on=all"
            raise ValueError(
                f"{run.backbone.as_setting}: this model has no prompts, but the method trains "
                f"prompts with a proximal term (local.on=prompts); {remedy}"
            )

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return search ranges for the proximal strength `mu` and the learning rates."""
        return {**super().search_space(run), "mu": "0.001..1:log"}

    def train(self, clients: Clients) -> Payload:
        """Train locally with a proximal term that pulls towards the round's initial parameters."""
        # `clients.trained` holds the trainable parameters by name, with one row per client.
        start = clients.trained if self.on == "all" else clients.trained.only("prompts")

        def pull(grads: Payload, params: Payload, anchor: Payload) -> Payload:
            """Add the gradient of the proximal term for the parameters in `anchor`."""
            pulled = {
                name: grads[name] + self.mu * (params[name] - anchor[name]) for name in anchor
            }
            return grads | pulled

        # `fit` runs local training and calls `pull` to correct the gradients of every step. It
        # passes the extra keyword argument `anchor` on to `pull`.
        return clients.fit(clients.trained, correct=pull, anchor=start).params
