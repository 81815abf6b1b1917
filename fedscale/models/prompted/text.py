"""Prompts before a text tower: PromptFL and FedOTP.

PromptFL: Guo et al. 2022, arXiv:2208.11625. FedOTP: Li et al. 2024, arXiv:2403.00041. Both are made
for CLIP, whose text tower g turns a prompt p and the name of class k into the class vector
w_k = g(p, c_k). Images never meet the prompts: p moves the class vectors and nothing else.

timm has CLIP's image tower alone. So g is a stand-in at both scales, see `prompted.tower`.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any, ClassVar

from fedscale.models import resolve  # noqa: F401
from fedscale.models.base import Backbone, Prompts
from fedscale.models.problem import Problem
from fedscale.models.specs import OWN
from fedscale.part import Fraction, Positive, RunSettings, Step


class Text(Prompts):
    """softmax over k of cos(h, g(p, c_k)) / τ; h is the image's feature, p has `count` tokens."""

    key: ClassVar[str] = "text"
    needs: ClassVar[Set[str]] = {"classes"}

    tau: Positive = 0.05
    """τ. CLIP's is 0.01."""

    def suited(self, backbone: Backbone) -> Text:
        """They join texts: whatever reads the pictures does not matter."""
        return self

    def check(self, run: RunSettings) -> None:
        """Refuse what belongs to a classifier beside the class vectors."""
        name = self.as_setting
        if not self.count:
            raise ValueError(f"prompts.count=0: must be at least 1 when {name}")
        if self.start != "noise":
            raise ValueError(f"prompts.start={self.start}: {name} joins texts; allowed: noise")
        if run.head.key != "trained" or run.head.normalise:
            word = (
                "normalise=True" if run.head.key == "trained" else f"name={run.head.display_name}"
            )
            raise ValueError(
                f"head.{word}: {name} makes the classifier; allowed: head.name=trained"
            )
        if run.merge.head != "mixed":
            raise ValueError(f"merge.head={run.merge.head}: must be mixed when {name}")

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """The tower is drawn with the run's seed."""
        return self.key, *self.model_dump().values(), run.seed

    def learner(
        self, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Any:
        """Return the learner of text prompts."""
        from fedscale.models.prompted import tower

        return tower.TextLearner.of(run, problem, module, precision, device)


class Aligned(Text):
    """A common prompt and one of the client's own share out an image's patches by transport.

    With s_vi = cos(h_v, w_ki) of V patches and the two class vectors, the logit of class k is
    Σ T_vi s_vi / τ, where T minimises Σ T_vi (1 − s_vi) + ε Σ T_vi (log T_vi − 1) among plans with
    Σ_i T_vi ≤ 1/V and Σ_v T_vi = γ/2. T is held fixed when prompts are trained.
    """

    key: ClassVar[str] = "aligned"

    gamma: Fraction = 0.8
    """γ, the share of the patches that prompts must account for."""
    epsilon: Positive = 0.1
    """ε."""

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Keep the clients' own prompts."""
        return (f"{OWN}.",)

    def learner(
        self, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Any:
        """Return the learner of both prompts."""
        from fedscale.models.prompted import tower

        return tower.AlignedLearner.of(run, problem, module, precision, device)
