"""Text-encoder prompts: PromptFL and FedOTP.

PromptFL (Guo et al. 2022, arXiv:2208.11625) and FedOTP (Li et al. 2024, arXiv:2403.00041) are
designed for CLIP, whose text encoder g maps a prompt p and the name of class k to the class
embedding w_k = g(p, c_k). Prompts affect only these embeddings, not the image features.

timm provides only CLIP's image encoder, so g is a random substitute at every scale; see
`prompted.tower`.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any, ClassVar

from fedscale.models.base import Backbone, Prompts
from fedscale.models.problem import Problem
from fedscale.models.specs import PERSONAL_PROMPT_PREFIX
from fedscale.part import Fraction, Positive, RunSettings, Step


class Text(Prompts):
    """PromptFL: tunes text prompts and classifies images by similarity to the class embeddings.

    The logit of class k is cos(h, g(p, c_k)) / τ for image features h and `count` prompt tokens p.
    """

    key: ClassVar[str] = "text"
    needs: ClassVar[Set[str]] = {"classes"}

    tau: Positive = 0.05
    """Softmax temperature τ. CLIP uses 0.01."""

    def suited(self, backbone: Backbone) -> Text:
        """Return these settings unchanged: text prompts do not depend on the image backbone."""
        return self

    def check(self, run: RunSettings) -> None:
        """Reject settings that need visual prompts or a separate classifier head."""
        name = self.as_setting
        if not self.count:
            raise ValueError(
                f"prompts.count=0: must be at least 1 when {name}, because only the prompts are "
                "trained"
            )
        if self.start != "noise":
            raise ValueError(
                f"prompts.start={self.start}: {name} cannot start from image patches; "
                "use prompts.start=noise"
            )
        if run.head.key != "trained" or run.head.normalise:
            word = (
                "normalise=True" if run.head.key == "trained" else f"name={run.head.display_name}"
            )
            raise ValueError(
                f"head.{word}: {name} derives the classifier from the prompts; "
                "use head.name=trained and head.normalise=False"
            )
        if run.merge.head != "mixed":
            raise ValueError(
                f"merge.head={run.merge.head}: must be mixed when {name}, because text prompts "
                "have no separate classifier head; set merge.head=mixed"
            )

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the model cache key: the prompt settings and the text encoder's random seed."""
        return self.key, *self.model_dump().values(), run.seed

    def learner(
        self, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Any:
        """Create the PromptFL learner."""
        from fedscale.models.prompted import tower

        return tower.TextLearner.of(run, problem, module, precision, device)


class Aligned(Text):
    """FedOTP: matches image patches to a global and a personalized prompt by optimal transport.

    With s_vi = cos(h_v, w_ki) of V patches and the two class vectors, the logit of class k is
    Σ T_vi s_vi / τ, where T minimises Σ T_vi (1 − s_vi) + ε Σ T_vi (log T_vi − 1) among plans with
    Σ_i T_vi ≤ 1/V and Σ_v T_vi = γ/2. T is held fixed when prompts are trained.
    """

    key: ClassVar[str] = "aligned"

    gamma: Fraction = 0.8
    """Fraction γ of the patches' total mass that is transported to the prompts."""
    epsilon: Positive = 0.1
    """Entropic regularization ε of the optimal transport problem."""

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return the name prefix of the personalized prompts, which clients never send."""
        return (f"{PERSONAL_PROMPT_PREFIX}.",)

    def learner(
        self, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Any:
        """Create the FedOTP learner, which trains global and personalized prompts."""
        from fedscale.models.prompted import tower

        return tower.AlignedLearner.of(run, problem, module, precision, device)
