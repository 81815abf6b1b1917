"""Compare the `--prune` rules by the best configuration found and the rounds trained.

Command: python benchmarks/pruning.py [--samples N] [--at-once N] [--curves FILE.json]

A grid of learning rates and momenta is trained once for each of 5 seeds. The searches then replay
these learning curves, so they are fast and see the same data. Each seed also seeds Optuna's
sampler.
"""

from __future__ import annotations

import json
from itertools import product
from pathlib import Path

import click
import numpy as np
import optuna
from scipy.stats import t

import fedscale
from fedscale.sweep.planning.request import PRUNING_RULES
from fedscale.sweep.search.optuna_study import optuna_study

ROUNDS = 27
RATES = [float(f"{10 ** (power / 3):.3g}") for power in range(-12, 1)]
MOMENTA = [0.0, 0.5, 0.8, 0.9, 0.95]
SEEDS = range(5)
SETTINGS = {"backbone.name": "mlp", "data.clients": 4, "data.train_size": 600}
SETTINGS |= {"rounds": ROUNDS, "eval_every": 1, "workers": 0, "cpus_per_worker": 1}

Curves = dict[str, list[float]]
"""`seed rate momentum` → accuracy after each round."""


def record(curves: Curves, path: Path | None) -> None:
    """Train the runs whose learning curves are missing."""
    for seed, rate, momentum in product(SEEDS, RATES, MOMENTA):
        name = f"{seed} {rate} {momentum}"
        if name not in curves:
            keys = {**SETTINGS, "local.lr": rate, "optimizer.momentum": momentum}
            run = fedscale.run(fedscale.preset("fedavg", seed=seed, **keys), address="local")
            curves[name] = run.rounds["accuracy_mean"].round(4).tolist()
            if path:
                path.write_text(json.dumps(curves))


def search(
    curves: Curves, seed: int, rule: str, samples: int, at_once: int
) -> tuple[int, float, float]:
    """Replay a search of `samples` trials, `at_once` at a time; an empty rule disables pruning.

    Returns:
        The rounds trained, the best accuracy, and the best trial's mean accuracy over all seeds.
    """
    study = optuna_study("max", seed, rule, ROUNDS)
    busy: list[tuple[optuna.Trial, str]] = []
    started = trained = 0
    while started < samples or busy:
        while started < samples and len(busy) < at_once:
            trial, started = study.ask(), started + 1
            rate = RATES[trial.suggest_int("rate", 0, len(RATES) - 1)]
            momentum = MOMENTA[trial.suggest_int("momentum", 0, len(MOMENTA) - 1)]
            trial.set_user_attr("point", f"{rate} {momentum}")
            busy.append((trial, f"{seed} {rate} {momentum}"))
        for trial, name in [*busy]:
            step = len(study.trials[trial.number].intermediate_values)
            trained += 1
            trial.report(curves[name][step], step + 1)
            if step + 1 == ROUNDS:
                study.tell(trial, curves[name][-1])
            elif trial.should_prune():
                study.tell(trial, state=optuna.trial.TrialState.PRUNED)
            else:
                continue
            busy.remove((trial, name))
    point = study.best_trial.user_attrs["point"]
    over_seeds = np.mean([curves[f"{other} {point}"][-1] for other in SEEDS])
    return trained, study.best_value, float(over_seeds)


@click.command(help=__doc__)
@click.option("--samples", default=32, show_default=True, help="Trials per search.")
@click.option("--at-once", default=4, show_default=True, help="Concurrent trials.")
@click.option("--curves", type=click.Path(path_type=Path), help="Cache file for the curves.")
def main(samples: int, at_once: int, curves: Path | None) -> None:
    """Print each rule's mean results and its difference from a search without pruning."""
    cached: Curves = json.loads(curves.read_text()) if curves and curves.exists() else {}
    record(cached, curves)
    t_factor = t.ppf(0.975, len(SEEDS) - 1) / len(SEEDS) ** 0.5
    unpruned = np.array([search(cached, seed, "", samples, at_once) for seed in SEEDS])
    for rule in ("", *PRUNING_RULES):
        results = np.array([search(cached, seed, rule, samples, at_once) for seed in SEEDS])
        rounds, best, over_seeds = results.mean(axis=0)
        gain = 100 * (results - unpruned)[:, 2]
        print(
            f"{rule or 'none':<10} {rounds:5.0f} rounds, best {100 * best:.1f} %, over all seeds "
            f"{100 * over_seeds:.1f} % ({gain.mean():+.1f} ± {t_factor * gain.std(ddof=1):.1f})"
        )


if __name__ == "__main__":
    main()
