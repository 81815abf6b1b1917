"""PromptFL and FedOTP, which tune the prompts of a text encoder to classify images.

PromptFL (Guo et al. 2022, arXiv:2208.11625) and FedOTP (Li et al. 2024, arXiv:2403.00041) are
designed for CLIP, whose text encoder maps a prompt and a class name to a class embedding. Prompts
affect only these embeddings, not the image features.

timm provides only CLIP's image encoder, so fedscale always substitutes a small, randomly
initialized text encoder; see `prompted.tower`.

The classes here hold the `prompts.*` settings, and `prompted.tower` does the training. `key` is the
value of `prompts.name` that selects a class, and `as_setting` is that choice as text. The base
class `Prompts` defines `count` (prompts per client), `start` and `head_init` (how the prompts and
the classifier head are initialized).
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any, ClassVar

from fedscale.core.part import Fraction, Positive, RunSettings, Step
from fedscale.models.base import Backbone, Prompts
from fedscale.models.pretrained.specs import PERSONAL_PROMPT_PREFIX
from fedscale.models.problem import Problem


class Text(Prompts):
    """PromptFL: tunes text prompts and classifies images by similarity to the class embeddings.

    A logit is the cosine similarity of the image features and a class embedding, divided by `tau`.

    Deviations: the text encoder is not CLIP's. The authors' code trains with SGD and weights
    clients equally, as `optimizer.name=sgd regime.average=uniform` does; the preset has Adam and
    weights clients by their samples.
    """

    key: ClassVar[str] = "text"
    needs: ClassVar[Set[str]] = {"classes"}  # The task must be classification.

    tau: Positive = 0.05
    """Softmax temperature τ. CLIP uses 0.01."""

    def suited(self, backbone: Backbone) -> Text:
        """Return these settings unchanged: text prompts do not depend on the image backbone."""
        return self

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError for prompt or classifier settings that text prompts cannot use."""
        if not self.count:
            raise ValueError(
                f"prompts.count=0: {self.as_setting} trains only the text prompts, so there would "
                "be nothing to train; set prompts.count to at least 1"
            )
        if self.start != "noise":
            raise ValueError(
                f"prompts.start={self.start}: the text prompts of {self.as_setting} cannot be "
                "initialized from image patches; use prompts.start=noise"
            )
        if self.head_init != "zeros":
            raise ValueError(
                f"prompts.head_init={self.head_init}: {self.as_setting} has no separate classifier "
                "head to initialize; use prompts.head_init=zeros"
            )
        if run.head.key != "trained" or run.head.normalise:
            head_setting = (
                "normalise=True" if run.head.key == "trained" else f"name={run.head.display_name}"
            )
            raise ValueError(
                f"head.{head_setting}: {self.as_setting} derives the classifier from the text "
                "prompts, so the classifier head cannot be configured; use head.name=trained and "
                "head.normalise=False"
            )
        # "mixed", the default, means that classifier heads are aggregated.
        if run.merge.head != "mixed":
            raise ValueError(
                f"merge.head={run.merge.head}: {self.as_setting} has no separate classifier head "
                "to which this aggregation setting could apply; set merge.head=mixed"
            )

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return a key that is equal for runs that can reuse the same built model.

        It consists of the prompt settings and the seed, which initializes the text encoder.
        """
        # `code` is the hash of a custom subclass's source code, and "" for a built-in class.
        return self.key, *self.model_dump().values(), run.code("prompts"), run.seed

    def learner(
        self, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Any:
        """Build the object that trains and evaluates PromptFL's text prompts."""
        from fedscale.models.prompted import tower

        return tower.TextLearner.of(run, problem, module, precision, device)


class Aligned(Text):
    """FedOTP: matches image patches to a global and a personalized prompt by optimal transport.

    Each prompt gives one embedding per class. A class's logit sums the cosine similarities of the
    patches to its two embeddings, weighted by an entropic partial transport plan and divided by
    `tau`. No gradient flows through the plan.

    Deviations: the text encoder is not CLIP's. The authors' code trains with SGD
    (`optimizer.name=sgd`) instead of Adam, and reports the accuracy on each client's own test
    samples, which needs `data.local_test` here.
    """

    key: ClassVar[str] = "aligned"
    personalized: ClassVar[bool] = True

    gamma: Fraction = 0.8
    """Fraction γ of the patches' total mass that is transported to the prompts."""
    epsilon: Positive = 0.1
    """Entropic regularization ε of the optimal transport problem."""

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return the parameter-name prefix of the personalized prompts, which are never sent."""
        return (f"{PERSONAL_PROMPT_PREFIX}.",)

    def learner(
        self, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Any:
        """Build the object that trains and evaluates FedOTP's global and personalized prompts."""
        from fedscale.models.prompted import tower

        return tower.AlignedLearner.of(run, problem, module, precision, device)
