"""The HTML report's reasons why the trials of a tuned sweep have won or lost."""

import optuna
from optuna.trial import TrialState, create_trial

from fedscale.report.search import verdicts
from fedscale.report.search.tuned import TunedSearch
from fedscale.store.searches.tuning import Selection


def reasons(scores, direction="maximize", **result):
    study = optuna.create_study(direction=direction)
    for number, score in enumerate(scores, 1):
        state = TrialState.FAIL if score is None else TrialState.COMPLETE
        attributes = {"trial": number, "run_ids": []}
        study.add_trial(create_trial(state=state, value=score, user_attrs=attributes))
    selection = Selection("fedavg", "", {}, [], "loss", scores, {}, {}, **result)
    found = verdicts.of_search(TunedSearch("FedAvg", study, selection))
    return [(verdict.number, verdict.reason) for verdict in found]


def test_a_race_names_what_decided_against_each_trial():
    results = [(0.7, True), (0.9, False), (None, False), (0.6, True)]
    finalists = [
        {"trial": trial, "score": score, "stable": is_stable}
        for trial, (score, is_stable) in enumerate(results)
    ]
    assert reasons([0.5, 0.8, 0.7, 0.6, 0.95, 0.1, None], trial=0, finalists=finalists) == [
        (1, "won"),
        (2, "lost the race: its training loss spiked"),
        (3, "lost the race: a further seed failed or diverged"),
        (4, "lost the race: a worse mean"),
        (5, "no finalist: its training loss spiked"),
        (6, "no finalist: a worse score"),
        (7, "failed or diverged"),
    ]


def test_without_a_race_the_lowest_loss_comes_first():
    expected = [(2, "won"), (3, "tied with the winner"), (1, "a worse score")]
    assert reasons([0.9, 0.2, 0.2], "minimize", trial=1) == expected
