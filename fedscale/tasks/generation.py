"""Instruction tuning that also scores generated answers: `task.name=generation`."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any, ClassVar, Literal

import numpy as np

from fedscale.core.install import install_command
from fedscale.core.part import Count, RunSettings
from fedscale.core.payload import Payload
from fedscale.tasks.answer_scores import answer_scores
from fedscale.tasks.causal_lm import Tokens

SAVED_ANSWERS = 3
"""The number of generated answers that are saved for the report."""


class Generation(Tokens):
    """Next-token prediction, also evaluated by ROUGE-L and exact match of greedy answers."""

    key: ClassVar[str] = "generation"

    # The names of the metrics in the results; "right_tokens" is the token accuracy.
    measures: Literal["right_tokens perplexity rouge_l exact_match"] = (
        "right_tokens perplexity rouge_l exact_match"  # type: ignore[assignment]
    )
    answers: Count = 32
    """Number of test prompts that each distinct model answers at every evaluation."""
    max_new_tokens: Count = 64
    """Maximum length of a generated answer, in tokens."""

    def check(self, run: RunSettings) -> None:
        """Validate the run's settings, raising a ValueError if `rouge-score` is not installed."""
        super().check(run)
        if find_spec("rouge_score") is None:
            raise ValueError(
                f"{self.as_setting}: computing ROUGE-L needs the rouge-score package; install it "
                f"with: {install_command('language')}"
            )

    def check_data(self, data: Any) -> None:
        """Raise a ValueError unless the dataset consists of prompts with reference answers."""
        if not getattr(data.test, "questions", ()):
            raise ValueError(
                f"{self.as_setting} needs prompts with responses; set data.text=PROMPT+RESPONSE "
                "with your two column names, or use task.name=causal_lm"
            )

    def score_answers(
        self, learner: Any, payload: Payload
    ) -> tuple[dict[str, np.ndarray], list[list[dict[str, str]]]]:
        """Answer the test prompts with each client's model, whose parameters are in `payload`.

        Return each model's ROUGE-L and exact-match rate, and a few of its answers for the report.
        """
        scores, examples = self._score_each_answer(learner, payload)
        return {name: values.mean(1) for name, values in scores.items()}, examples

    def _score_each_answer(
        self, learner: Any, payload: Payload
    ) -> tuple[dict[str, np.ndarray], list[list[dict[str, str]]]]:
        """Return the results of `score_answers` with arrays of the shape (models, questions)."""
        # The learner runs the model, and holds the test prompts with their reference answers.
        questions = learner.questions
        scores = []
        examples = []
        num_models = len(next(iter(payload.values())))  # Every tensor has one row per model.
        for model in range(num_models):
            answers = learner.answer(payload, model, self.max_new_tokens)
            scores.append(answer_scores(answers, [question.reference for question in questions]))
            pairs = zip(questions[:SAVED_ANSWERS], answers, strict=False)
            examples.append(
                [{"prompt": q.prompt, "reference": q.reference, "answer": a} for q, a in pairs]
            )
        rouge, is_exact = np.stack(scores, axis=1)
        return {"rouge_l": rouge, "exact_match": is_exact}, examples
