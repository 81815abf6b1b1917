"""Score generated answers by ROUGE-L and exact match."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from types import SimpleNamespace

import numpy as np

_UNSPACED = r"\p{Han}\p{lb=ID}\p{lb=CJ}\p{lb=SA}\p{Javanese}\p{Balinese}\p{Buginese}"
"""The characters of scripts without spaces between words, such as Chinese, Japanese and Thai."""
_CHARACTER = rf"[\p{{L}}&&[{_UNSPACED}]]"
"""A letter of such a script. In version 1 of the `regex` syntax, `&&` intersects two sets."""
_TOKEN = rf"(?V1){_CHARACTER}\p{{M}}*|(?:[[\p{{L}}\p{{N}}]--{_CHARACTER}]\p{{M}}*)+"
"""One such letter, or a run of other letters (L) and digits (N), with any combining marks (M)."""


def answer_scores(answers: Sequence[str], references: Sequence[str]) -> np.ndarray:
    """Return each answer's ROUGE-L F1 and whether it is exact, as (2, answers)."""
    from rouge_score.rouge_scorer import RougeScorer

    scorer = RougeScorer(["rougeL"], tokenizer=SimpleNamespace(tokenize=_tokenize))
    pairs = list(zip(map(_normalize, references), map(_normalize, answers), strict=True))
    rouge = [scorer.score(reference, answer)["rougeL"].fmeasure for reference, answer in pairs]
    is_exact = [reference.split() == answer.split() for reference, answer in pairs]
    return np.array([rouge, is_exact], float)


def _normalize(text: str) -> str:
    """Fold case and Unicode variants, and remove invisible characters inside words."""
    folded = unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", text).casefold())
    # A zero-width space separates words. The Turkish İ folds to i with a combining dot.
    visible = folded.replace("\u200b", " ").replace("i\u0307", "i")
    # The category "Cf" holds format characters, such as the soft hyphen.
    return "".join(character for character in visible if unicodedata.category(character) != "Cf")


def _tokenize(text: str) -> list[str]:
    """Split a text into words with their combining marks, or characters in unspaced scripts.

    The tokenizer of `rouge-score` gives the same result for ASCII, but discards other letters.
    """
    import regex  # type: ignore[import-untyped]

    return list(regex.findall(_TOKEN, text))
