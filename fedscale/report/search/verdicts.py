"""Say why each trial of a tuned sweep's search has won or lost."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from fedscale.report import tables
from fedscale.report.search.tuned import TunedSearch
from fedscale.store.searches.tuning import Finalist

if TYPE_CHECKING:
    from optuna.trial import FrozenTrial


class Verdict(NamedTuple):
    """The result of one trial."""

    number: int
    """It counts from 1, as in the column `trial`."""
    values: Mapping[str, Any]
    run_ids: Sequence[str]
    """The trial's own runs, without those of the race."""
    score: float | None
    race_score: float | None
    """The mean over all seeds, if the trial is a finalist and has completed them."""
    has_won: bool
    reason: str


def of_search(search: TunedSearch) -> list[Verdict]:
    """Return the verdicts: the winner's, the other finalists', and then the rest by score."""
    from optuna.study import StudyDirection

    trials = {trial.user_attrs["trial"]: trial for trial in search.study.get_trials(deepcopy=False)}
    sign = 1 if search.study.direction == StudyDirection.MAXIMIZE else -1
    judge = _Judge(search, trials, sign)

    def rank(verdict: Verdict) -> tuple[bool, bool, bool, float]:
        score = verdict.score if verdict.race_score is None else verdict.race_score
        is_finalist = verdict.number in judge.finalists
        return not verdict.has_won, not is_finalist, score is None, -sign * (score or 0)

    return sorted(map(judge.verdict, trials), key=rank)


def _score(trial: FrozenTrial) -> float | None:
    from optuna.trial import TrialState

    return trial.value if trial.state == TrialState.COMPLETE else None


class _Judge:
    """Infers the reasons from a search's stored result. Its trials are numbered from 1."""

    def __init__(self, search: TunedSearch, trials: Mapping[int, FrozenTrial], sign: int) -> None:
        self._selection = selection = search.selection
        self._trials = trials
        self._sign = sign
        self.finalists: dict[int, Finalist] = {}
        self._winner = self._inherited = 0
        if selection and selection.trial is not None:
            self.finalists = {each["trial"] + 1: each for each in selection.finalists}
            self._winner = selection.trial + 1
            self._inherited = len(selection.best) if selection.inherited_from else 0

    def verdict(self, number: int) -> Verdict:
        trial = self._trials[number]
        finalist = self.finalists.get(number)
        reason = self._reason(number)
        if self._selection and number == self._inherited:
            baseline = tables.method_title(self._selection.inherited_from)
            reason += f"; it has the values of {baseline}'s winner"
        return Verdict(
            number,
            values=trial.params,
            run_ids=trial.user_attrs["run_ids"],
            score=_score(trial),
            race_score=finalist["score"] if finalist else None,
            has_won=number == self._winner,
            reason=reason,
        )

    def _reason(self, number: int) -> str:
        from optuna.trial import TrialState

        trial = self._trials[number]
        score = _score(trial)
        if number == self._winner:
            return "won"
        if score is None:
            return "pruned or stopped" if trial.state == TrialState.PRUNED else "failed or diverged"
        if not self._winner:
            return "no winner is recorded"
        if number in self.finalists:
            return f"lost the race: {self._why_finalist_lost(self.finalists[number])}"
        if self.finalists:
            return f"no finalist: {self._why_no_finalist(score)}"
        winner = self._trials.get(self._winner)
        return "tied with the winner" if winner and score == _score(winner) else "a worse score"

    def _why_finalist_lost(self, finalist: Finalist) -> str:
        winner = self.finalists.get(self._winner)
        if finalist["score"] is None:
            return "a further seed failed or diverged"
        if winner is None or winner["score"] is None:
            return "a worse mean"
        lead = self._sign * (finalist["score"] - winner["score"])
        if not finalist["stable"] and (winner["stable"] or lead > 0):
            return "its training loss spiked"
        return "a worse mean" if lead < 0 else "an equal mean, and the earlier trial wins"

    def _why_no_finalist(self, score: float) -> str:
        qualified = (self.finalists.keys() & self._trials.keys()) - {self._inherited}
        scores = (_score(self._trials[number]) for number in qualified)
        leads = [self._sign * (score - other) for other in scores if other is not None]
        # Only a spike ranks a trial below one with a worse score.
        if any(lead > 0 for lead in leads):
            return "its training loss spiked"
        return "an equal score, and the earlier trial goes on" if 0 in leads else "a worse score"
