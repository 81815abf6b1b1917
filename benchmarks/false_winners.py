"""Count how often a cross-validation names a winner where there is none, and finds a planted one.

Command: python benchmarks/false_winners.py [--datasets 400] [--patients 300]

Two logistic regressions of scikit-learn, trained by SGD, stand in for two methods. Each reads its
own ten features. The five folds and the intervals are fedscale's. In "noise", the labels are coin
flips. In "tie", both sets of features are equally informative. In "seed matters", they are too, but
training starts from large random weights, which the folds of a seed share. In the planted
scenarios, the second set is more informative, and only that winner counts. The true difference is
measured on 5,000 new patients. A table has three seeds, unless its name says otherwise. The
interval over seeds ignores the choice of patients, and that over folds ignores the initial weights.
"""

from __future__ import annotations

import sys
from collections import defaultdict

import click
import numpy as np
import sklearn
from sklearn.linear_model import SGDClassifier

from fedscale.data.partition.fold_assignment import assign_folds
from fedscale.report.table.samples import RunValue, Sample, collect, with_differences
from fedscale.report.values.cross_validation import Folds

FOLDS = Folds(total=5, tested=(0, 1, 2, 3, 4))
SEEDS = (0, 1, 2)
FEATURES = 10
SCENARIOS = {
    "noise": (0, 0, 0),
    "tie": (1, 1, 0),
    "planted, small": (1, 1.6, 0),
    "planted, large": (1, 2.4, 0),
    "seed matters": (2, 2, 3),
}
"""The distance between the classes' means in each method's features, and the standard deviation of
the initial weights."""
TABLES = {"1 seed": 1, "2 seeds": 2, "table": 3}
TOLERATED_RATE = 0.05


def draw(labels: np.ndarray, distance: float, rng: np.random.Generator) -> np.ndarray:
    """Return normal features whose means differ between the classes by `distance`."""
    shift = (labels[:, None] - 0.5) * distance / np.sqrt(FEATURES)
    return rng.normal(size=(len(labels), FEATURES)) + shift


def cross_validate(
    labels: np.ndarray, folds: np.ndarray, distance: float, scale: float, rng: np.random.Generator
) -> tuple[list[RunValue], float]:
    """Return a method's runs, and the accuracy of its last model on new patients."""
    features = draw(labels, distance, rng)
    shape = (len(SEEDS), FEATURES)
    initial_weights = rng.normal(0, scale, shape) if scale else np.zeros(shape)
    runs = []
    for fold in FOLDS.tested:
        is_test = folds == fold
        for seed in SEEDS:
            model = SGDClassifier(
                "log_loss", learning_rate="constant", eta0=0.01, max_iter=5, tol=None
            )
            model.set_params(random_state=seed)
            model.fit(features[~is_test], labels[~is_test], coef_init=initial_weights[seed].copy())
            accuracy = float(np.mean(model.predict(features[is_test]) == labels[is_test]))
            runs.append(RunValue(f"{seed}-{fold}", seed, "completed", accuracy, fold=fold))
    new_labels = rng.integers(2, size=5000)
    true_accuracy = np.mean(model.predict(draw(new_labels, distance, rng)) == new_labels)
    return runs, float(true_accuracy)


def cell(runs: list[RunValue], num_seeds: int = len(SEEDS)) -> Sample:
    """Return the cell of a table with the first seeds."""
    return collect([run for run in runs if run.seed in SEEDS[:num_seeds]], None, FOLDS)


def winner(first: Sample, second: Sample, is_adaptive: bool = False) -> int:
    """Return 1 if a table stars the second method as better, −1 as worse, and otherwise 0."""
    cells = with_differences({1: first, 2: second}, {2: 1}, comparisons=1, is_adaptive=is_adaptive)
    mean, half_width = cells[2].difference
    return int(np.sign(mean)) if abs(mean) > half_width else 0


def winner_over_folds(first: Sample, second: Sample) -> int:
    """Return the `winner` by the interval over folds alone."""
    by_fold = second.folds.minus(first.folds)
    mean = second.mean - first.mean
    return int(np.sign(mean)) if abs(mean) > by_fold.half_width(1) else 0


def rates(scenario: str, datasets: int, patients: int) -> tuple[dict[str, float], float]:
    """Return each interval's share of datasets with a winner, and the mean true difference."""
    *distances, scale = SCENARIOS[scenario]
    winners: dict[str, list[int]] = defaultdict(list)
    true_differences = []
    for number in range(datasets):
        rng = np.random.default_rng([[*SCENARIOS].index(scenario), number])
        labels = rng.integers(2, size=patients)
        folds = assign_folds(FOLDS.total, labels, sites=None, groups=None)
        first_runs, first_truth = cross_validate(labels, folds, distances[0], scale, rng)
        second_runs, second_truth = cross_validate(labels, folds, distances[1], scale, rng)
        true_differences.append(second_truth - first_truth)
        for name, num_seeds in TABLES.items():
            winners[name].append(winner(cell(first_runs, num_seeds), cell(second_runs, num_seeds)))
        first = cell(first_runs)
        second = cell(second_runs)
        winners["--until"].append(winner(first, second, is_adaptive=True))
        winners["over seeds"].append(winner(Sample(first.by_seed), Sample(second.by_seed)))
        one_seed = cell(first_runs, 1), cell(second_runs, 1)
        winners["over the folds of 1 seed"].append(winner_over_folds(*one_seed))
        print(f"\r{scenario}: {number + 1} of {datasets}", end="", file=sys.stderr)
    print("\r", end="", file=sys.stderr)
    counted = (1,) if distances[0] < distances[1] else (-1, 1)
    shares = {name: float(np.isin(found, counted).mean()) for name, found in winners.items()}
    return shares, float(np.mean(true_differences))


@click.command(help=__doc__)
@click.option("--datasets", default=400, show_default=True, help="Half as many are planted.")
@click.option("--patients", default=300, show_default=True)
def main(datasets: int, patients: int) -> None:
    """Print the rates of each scenario, and exit with 1 if too many winners are false."""
    sklearn.set_config(assume_finite=True, skip_parameter_validation=True)
    has_too_many = False
    for scenario, (first, second, _) in SCENARIOS.items():
        count = datasets if first == second else datasets // 2
        shares, truth = rates(scenario, count, patients)
        text = ", ".join(f"{name} {share:.1%}" for name, share in shares.items())
        print(f"{scenario} ({count} datasets, true difference {100 * truth:+.1f} points): {text}")
        standard_error = np.sqrt(TOLERATED_RATE * (1 - TOLERATED_RATE) / count)
        worst = max(shares[name] for name in TABLES)
        has_too_many |= first == second and worst > TOLERATED_RATE + 2 * standard_error
    sys.exit(int(has_too_many))


if __name__ == "__main__":
    main()
