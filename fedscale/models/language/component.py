"""Language models of the hub as values of `backbone.name`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from fedscale.models.language import library
from fedscale.models.named import OfHub
from fedscale.models.problem import Problem
from fedscale.models.specs import Source, Weights
from fedscale.part import RunSettings

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset


class Language(OfHub):
    """An encoder, which tells texts' classes, or a causal model, which predicts the next token."""

    pictures: ClassVar[bool] = False
    texts: ClassVar[bool] = True

    length: Annotated[int, Field(ge=2, le=1_000_000)] = 128
    """Tokens of a text at most, more are cut off; of the next token's task: of a piece."""

    patch: ClassVar[int] = 1

    @property
    def model(self) -> Source:
        """What is known of it."""
        found: Source = self.source[0]
        return found

    def check(self, run: RunSettings) -> None:
        """Refuse the other kind's task, more tokens than the model reads, data without labels."""
        super().check(run)
        task, facts = run.task.key, run.data.facts
        if self.model.causal != (task == "tokens"):
            does, other = "tells the classes of texts", "classes"
            if self.model.causal:
                does, other = "predicts the next token", "tokens"
            raise ValueError(f"task.name={task}: {self.display_name} {does}; allowed: {other}")
        prompts = run.prompts.held if run.prompts else 0
        if 0 < self.model.longest < self.length + prompts:
            beside = f", {prompts} of them prompts" if prompts else ""
            raise ValueError(
                f"backbone.length={self.length}: {self.display_name} reads "
                f"{self.model.longest:,} tokens{beside}; allowed: 2 to "
                f"{self.model.longest - prompts}"
            )
        if facts and not facts.labelled and not self.model.causal:
            raise ValueError(
                f"data.name={run.data.name}: has texts without labels; allowed: data.label=NAME, "
                "or a causal model and task.name=tokens"
            )
        if run.prompts and run.prompts.key != "all":
            raise ValueError(
                f"{run.prompts.as_setting}: is for pictures; allowed: prompts.name=all"
            )
        if run.prompts and run.prompts.start != "noise":
            raise ValueError(
                f"prompts.start={run.prompts.start}: is for pictures; before texts prompts begin "
                "as words (prompts.start=noise)"
            )
        if self.model.causal and self.train == "head":
            raise ValueError(
                "backbone.train=head: the head has a word's vector for each token, as "
                "the first layer has; allowed: prompts, lora, all"
            )

    def reading_key(self, run: RunSettings) -> tuple[Any, ...]:
        """The length of pieces or texts."""
        return self.length, run.task.key

    def read(self, run: RunSettings, data: Dataset) -> tuple[Dataset, str]:
        """Return texts as tokens, by the model's own tokenizer."""
        from fedscale.data.custom import cached
        from fedscale.models.language import tokenization

        tokenizer, causal = library.tokenizer(self.model), self.model.causal
        found = tokenization.tokens(data, tokenizer, not causal, cached.root() / "tokens")
        if not causal:
            return tokenization.classified(data, found, tokenizer, self.length)
        end = tokenization.end_of(tokenizer)
        return tokenization.continued(data, found, end, len(tokenizer), self.length)

    def encoded(self, texts: Sequence[str]) -> np.ndarray:
        """Return texts as the model is given them: cut off after `length` tokens."""
        from fedscale.models.language import inference

        return inference.tokens(self.model, texts, self.length)

    def written(self, network: Any, prompts: Any, text: str, **how: Any) -> str:
        """Return a text and how a causal model goes on; how: as of `generate` of transformers."""
        if not self.model.causal:
            return super().written(network, prompts, text)
        from fedscale.models.language import inference

        return inference.written(self.model, network.model, prompts, text, **how)

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """As a frozen transformer, or as a network."""
        return *self._kind.learner_key(self, run), self.length

    def arrays(self) -> Weights:
        """Load the weights."""
        self.unchanged()
        return library.arrays(self.model, self.weights, self.sha256)

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Return it as a network for tokens."""
        from fedscale.models.language import full

        found = library.build(self.model, weights)
        return full.network(found, self.model.causal, classes, self.train)

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Any:
        """Return the learner of prompts, or of many clients' networks."""
        if self.train != "prompts":
            return self._kind.learner(self, run, problem, precision, device)
        from fedscale.models.language import prompted
        from fedscale.models.prompted.learner import PromptLearner
        from fedscale.models.prompted.promptless import Promptless

        found = library.build(self.model, problem.weights)
        joined: Any = prompted.PromptedLanguageModel(found, precision=precision, device=device)
        if self.model.causal:
            return prompted.NextToken(joined, run.task)
        kind: Any = prompted.Classifier
        if not run.prompts.held:
            kind, joined = PromptLearner, Promptless(joined)
        return kind(joined, normalise=run.head.normalise, task=run.task)
