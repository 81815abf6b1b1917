"""The cells and sentences with which a benchmark's stored rows are shown.

A benchmark's leaderboard is stored as `Baselines`, which the functions here take as `stored`. It
has one row per method, and further rows for controls, such as centralized training, that serve as
points of comparison. A row is normally tuned on validation data and then run with several seeds.

The functions whose names end in `_notes` yield the sentences below the table. Their argument
`title` returns the name under which a method is shown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from statistics import fmean, stdev

from fedscale.benchmarks.definition.base import Benchmark
from fedscale.store.searches import baselines, caveats, tuning
from fedscale.store.searches.baselines import Baselines
from fedscale.tasks import measures

_NOTABLE_GAIN = 0.005
"""The gain in validation score, half a percentage point, that marks a row as undertuned.

The gain is measured by a second hyperparameter search with another seed.
"""


def notes(benchmark: Benchmark, stored: Baselines, title: Callable[[str], str]) -> list[str]:
    """Return the sentences that follow the table and its footnotes."""
    from fedscale.report.values.intervals import margin_caveats  # It imports pandas.

    return [
        *_budget_notes(stored, title),
        *_tuning_notes(stored, title),
        *margin_caveats(stored.margin, measure_of(stored).percent),
        *stored.notes,
        *caveats.sentences([benchmark.name]),  # fixed remarks on some built-in benchmarks
    ]


def rivals(stored: Baselines) -> list[str]:
    """Return the rows that compete. A control that changes the experiment does not."""
    return [name for name in stored.scores if stored.controls.get(name, True)]


def tuned_values(stored: Baselines) -> dict[str, str]:
    """Return the values that tuning chose for each method, as text."""
    texts = {}
    # A selection is the result of a row's hyperparameter search, as a dict.
    for name, selection in stored.selections.items():
        settings = [
            f"{key}={value:.3g}" if isinstance(value, float) else f"{key}={value}"
            for key, value in selection["chosen"].items()
        ]
        texts[name] = ", ".join(settings)
    return texts


def measure_of(stored: Baselines) -> measures.Measure:
    """Return the name and unit of the stored scores."""
    # `conditions` holds the experiment's settings, from which the task's primary metric follows.
    primary = measures.score(stored.conditions)
    # `metric` is the column of the stored scores, such as "accuracy_mean" for the primary metric
    # "accuracy". Any other column is shown under its own name, and not as a percentage.
    if stored.metric.startswith(f"{primary.name}_"):
        return primary
    return measures.Measure(name=stored.metric, title=stored.metric)


def decimal_places(measure: measures.Measure) -> int:
    """Return the number of decimal places with which a leaderboard shows a measure."""
    return 2 if measure.percent else 3


def format_scores(stored: Baselines, scores: Sequence[float | None]) -> str:
    """Format the mean and standard deviation over seeds, and count the diverged runs.

    `scores` has one value per seed, which is None if that run has diverged.
    """
    measure = measure_of(stored)  # Its `factor` is 100 for a percentage, and otherwise 1.
    scaled_scores = [measure.factor * score for score in scores if score is not None]
    digits = decimal_places(measure)
    num_diverged = len(scores) - len(scaled_scores)
    words = []
    if scaled_scores:
        words.append(f"{fmean(scaled_scores):.{digits}f}")
    if len(scaled_scores) > 1:
        words.append(f"± {stdev(scaled_scores):.{digits}f}")
    if num_diverged:
        words.append(f"({num_diverged} diverged)")
    return " ".join(words)


def _budget_notes(stored: Baselines, title: Callable[[str], str]) -> Iterator[str]:
    """Yield the scores with twice the rounds, and say if they change the order of the methods."""
    # `doubled` has these scores, one per seed, for the simplest and the best method.
    if not stored.doubled:
        return
    rounds = stored.conditions["rounds"]
    score_phrases = [
        f"{title(name)} scores {format_scores(stored, scores)}"
        for name, scores in stored.doubled.items()
    ]
    yield f"The budget is {rounds} rounds. With twice the rounds, {' and '.join(score_phrases)}."
    scores_at_budget = {name: stored.scores[name] for name in stored.doubled}
    best_before = baselines.best_method(scores_at_budget, stored.mode)
    best_after = baselines.best_method(stored.doubled, stored.mode)
    if best_before != best_after:
        yield (
            f"{title(best_after)} then overtakes {title(best_before)}: the ranking depends on the "
            "budget."
        )


def _tuning_notes(stored: Baselines, title: Callable[[str], str]) -> Iterator[str]:
    """Yield the signs that a method's search has missed better hyperparameters."""
    if not stored.trials:  # The rows were not tuned.
        return
    at_edge = []
    unimproved_names = []
    for name, selection in stored.selections.items():
        # A selection's "at_edge" lists the settings whose chosen value is at the edge of its range.
        at_edge += [f"{title(name)} {key}" for key in selection["at_edge"]]
        if tuning.Selection(**selection).is_unimproved:  # No trial beat the starting values.
            unimproved_names.append(title(name))
    yield f"Tuned values at the edge of their range: {', '.join(at_edge) or 'none'}."
    yield from tuning.unimproved_note(unimproved_names)
    if stored.second_gains:
        yield "Second search: the gain in validation score from tuning again with another seed."
    yield from undertuned_notes(stored, title)


def second_gains(stored: Baselines) -> dict[str, str]:
    """Return how much a second search, with another seed, has improved each validation score."""
    measure = measure_of(stored)
    digits = decimal_places(measure)
    gains = stored.second_gains.items()
    return {name: f"{measure.factor * gain:+.{digits}f}" for name, gain in gains}


def undertuned_notes(stored: Baselines, title: Callable[[str], str] = str) -> Iterator[str]:
    """Yield a sentence for each row whose second search has found clearly better values."""
    is_percent = measure_of(stored).percent
    for name, text in second_gains(stored).items():
        if is_percent:
            threshold = _NOTABLE_GAIN
        else:
            # Any other score, such as a loss, must improve by that fraction of its size. The list
            # "best" has the best validation score after each trial of the search.
            tuned_score = stored.selections[name]["best"][-1]
            threshold = _NOTABLE_GAIN * abs(tuned_score)
        if threshold > 0 and stored.second_gains[name] >= threshold:
            gain = text.lstrip("+")
            if is_percent:
                gain += " points"
            yield f"A second search improved {title(name)} by {gain} on validation data."


def reference_notes(
    stored: Baselines, seeds: Sequence[int], title: Callable[[str], str]
) -> Iterator[str]:
    """Yield a sentence with the scores, on `seeds`, of the controls that change the experiment.

    Such a control, for example one with IID clients, is not a fair rival of the methods.
    """
    score_phrases = []
    # `controls` maps each control to whether it runs the benchmark's unchanged experiment.
    for name, is_comparable in stored.controls.items():
        if not is_comparable:
            # A row has one score for each of `stored.seeds`, in that order.
            scores = [stored.scores[name][stored.seeds.index(seed)] for seed in seeds]
            score_phrases.append(f"{title(name)} scores {format_scores(stored, scores)}")
    if score_phrases:
        yield f"For reference, {' and '.join(score_phrases)}."
