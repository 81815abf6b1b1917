"""The backbone component for Hugging Face language models."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from fedscale.models.language import library
from fedscale.models.named import OfHub
from fedscale.models.problem import Problem
from fedscale.models.specs import LanguageModelSpec, Weights
from fedscale.part import RunSettings

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset


class Language(OfHub):
    """A pretrained encoder for text classification, or a causal model for next-token prediction."""

    pictures: ClassVar[bool] = False
    texts: ClassVar[bool] = True

    length: Annotated[int, Field(ge=2, le=1_000_000)] = 128
    """Sequence length in tokens. Longer texts are truncated, or split for next-token prediction."""

    patch: ClassVar[int] = 1

    @property
    def model(self) -> LanguageModelSpec:
        """The model's configuration and the location of its weights."""
        source: LanguageModelSpec = self.source[0]
        return source

    def check(self, run: RunSettings) -> None:
        """Reject a task, sequence length, dataset or prompt type that the model cannot use."""
        super().check(run)
        task, facts = run.task.key, run.data.facts
        if self.model.causal != (task == "tokens"):
            kind, supported = "a text encoder", "classification"
            if self.model.causal:
                kind, supported = "a causal language model", "causal_lm"
            raise ValueError(
                f"task.name={task}: {self.display_name} is {kind}; use task.name={supported}"
            )
        prompts = run.prompts.held if run.prompts else 0
        if 0 < self.model.longest < self.length + prompts:
            including = f", including {prompts} prompts" if prompts else ""
            raise ValueError(
                f"backbone.length={self.length}: {self.display_name} accepts at most "
                f"{self.model.longest:,} tokens{including}; use a length from 2 to "
                f"{self.model.longest - prompts}"
            )
        if facts and not facts.labelled and not self.model.causal:
            raise ValueError(
                f"data.name={run.data.name}: the texts have no labels; set data.label=NAME, "
                "or use a causal model with task.name=causal_lm"
            )
        if run.prompts and run.prompts.key != "all":
            raise ValueError(
                f"{run.prompts.as_setting}: these prompts need a vision model; use prompts.name=all"
            )
        if run.prompts and run.prompts.start != "noise":
            raise ValueError(
                f"prompts.start={run.prompts.start}: this initialization needs a vision model; "
                "use prompts.start=noise, which samples token embeddings"
            )
        if self.model.causal and self.train == "head":
            raise ValueError(
                "backbone.train=head: a causal language model has no separate classifier to "
                "train; use prompts, lora or all"
            )

    def reading_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the tokenized dataset's cache key: the sequence length and the task."""
        return self.length, run.task.key

    def read(self, run: RunSettings, data: Dataset) -> tuple[Dataset, str]:
        """Tokenize the dataset with the model's tokenizer; return it with a note for the user."""
        from fedscale.data.custom import cached
        from fedscale.models.language import tokenization

        tokenizer, causal = library.load_tokenizer(self.model), self.model.causal
        tokens = tokenization.tokenize_dataset(
            data, tokenizer, not causal, cached.root() / "tokens"
        )
        if not causal:
            return tokenization.classification_dataset(data, tokens, tokenizer, self.length)
        end = tokenization.separator_id(tokenizer)
        return tokenization.next_token_dataset(data, tokens, end, len(tokenizer), self.length)

    def encoded(self, texts: Sequence[str]) -> np.ndarray:
        """Tokenize texts for inference, truncating them to `length` tokens."""
        from fedscale.models.language import inference

        return inference.encode_texts(self.model, texts, self.length)

    def written(self, network: Any, prompts: Any, text: str, **how: Any) -> str:
        """Return `text` and its continuation; `how` is passed to transformers' `generate`."""
        if not self.model.causal:
            return super().written(network, prompts, text)
        from fedscale.models.language import inference

        return inference.generate_text(self.model, network.model, prompts, text, **how)

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the learner's cache key, including the sequence length."""
        return *self._kind.learner_key(self, run), self.length

    def arrays(self) -> Weights:
        """Verify and load the weights as NumPy arrays."""
        self.unchanged()
        return library.load_weights(self.model, self.weights, self.sha256)

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Build a trainable module that maps token IDs to logits."""
        from fedscale.models.language import full

        model = library.build(self.model, weights)
        return full.wrap_for_training(model, self.model.causal, classes, self.train)

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Any:
        """Create the learner for prompt tuning or fine-tuning, depending on `train`."""
        if self.train != "prompts":
            return self._kind.learner(self, run, problem, precision, device)
        from fedscale.models.language import prompted
        from fedscale.models.prompted.learner import PromptLearner
        from fedscale.models.prompted.promptless import Promptless

        model = library.build(self.model, problem.weights)
        backbone: Any = prompted.PromptedLanguageModel(model, precision=precision, device=device)
        if self.model.causal:
            return prompted.NextToken(backbone, run.task)
        learner_class: Any = prompted.Classifier
        if not run.prompts.held:
            learner_class, backbone = PromptLearner, Promptless(backbone)
        return learner_class(backbone, normalise=run.head.normalise, task=run.task)
