"""Compare D-FROST with its baselines on ViT-B/32, then vary the prompts' drift and ε."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import click
import pandas as pd

import fedscale as fs
from analysis.drift import data, figure
from analysis.drift.components import DomainClasses, MeasuredMean
from fedscale.config import parse_overrides
from fedscale.merge.ot import OT
from fedscale.report.differences import half_width
from fedscale.sweep.options import run_command

SETTINGS: dict[str, object] = {
    "backbone.name": "hf:google/vit-base-patch32-224-in21k",
    "backbone.image_size": 96,
    "precision": "float32",
    "prompts.start": "noise",
    "data": DomainClasses(clients=6),
    # The paper's 5-regular graph is complete for six clients. A server with equal weights computes
    # the same model, and evaluates it only once.
    "regime.name": "server",
    "regime.average": "uniform",
    "rounds": 3,
    "local.steps": 6,
    "local.batch_size": 8,
    "eval_every": 1000,
    "cpus_per_worker": 1,
}
"""The changes to the paper scale."""

AVERAGING = "davg_adam_pt"
PAPER_EPSILON = 0.01
ADAM_RANGES = {
    "local.lr": fs.Axis(low=0.003, high=0.1, log=True),
    "local.prompt_lr": fs.Axis(low=0.0003, high=0.03, log=True),
}
MOMENTUM_RANGES = {
    "local.lr": fs.Axis(low=0.03, high=3, log=True),
    "local.prompt_lr": fs.Axis(low=0.0005, high=0.05, log=True),
}
"""With the gradients of the first steps, these ranges give steps about as long as Adam's."""
FIXED_AGGREGATION = {"merge.epsilon": PAPER_EPSILON, "merge.lam": 0.001, "merge.limit": 240}
"""Every method tunes only its two learning rates. The limit bounds the cost of PFPT's matching."""

PILOT_SEED = 0
FIRST_TEST_SEED = 11
"""No default or range was chosen with this seed or the following ones."""
PROMPT_RATES = (0.01, 0.03, 0.1)
"""With the pilot's seed, these give drifts of about 1, 3 and 10."""
EPSILON_FACTORS = (0.5, 1.3)
"""Multiples of the critical ε, which grows with the drift, so that no fixed grid would suit.

With the pilot's seed, the first moves mass between drifted prompts, and the second collapses them.
"""


def method_table(rounds: pd.DataFrame, num_seeds: int) -> pd.DataFrame:
    """Return each method's tuned rates, accuracy and paired lead over averaging, in percent."""
    table = rounds.groupby("method", observed=True)[["local.lr", "local.prompt_lr"]].first()
    completed = rounds[rounds["status"] == "completed"].sort_values("round")
    final = completed.pivot_table("accuracy_mean", "seed", "method", "last", observed=True)
    scores = 100 * final.reindex(columns=table.index)
    leads = scores.sub(scores[AVERAGING], axis=0)
    return table.assign(
        diverged=num_seeds - scores.count(),
        accuracy=scores.mean(),
        std=scores.std(),
        lead=leads.mean(),
        interval=[half_width(leads[method], len(table) - 1) for method in table.index],
    )


@dataclass(frozen=True)
class Experiment:
    """The three stages, whose sweeps reuse or resume their stored runs."""

    settings: Mapping[str, object]
    seeds: Sequence[int]
    results: Path

    def compare_methods(self, trials: int) -> pd.DataFrame:
        """Tune and test the four methods; return one row per method."""
        groups: Sequence[tuple[str, Sequence[str], dict[str, fs.Axis], dict[str, float]]] = (
            ("drift_adam", ("dfrost", AVERAGING, "pfpt_pp"), ADAM_RANGES, FIXED_AGGREGATION),
            ("drift_momentum", ("dfedavgm_pt",), MOMENTUM_RANGES, {}),
        )
        tested = []
        for name, methods, ranges, fixed in groups:
            sweep = fs.Sweep(
                methods,
                name=name,
                grid=ranges,
                tune=trials,
                seeds=self.seeds,
                overrides={**fixed, **self.settings},
            )
            # Divergence is a result here, which the table counts.
            tested.append(self._run(sweep, accepted=("completed", "diverged")))
        return method_table(pd.concat(tested), len(self.seeds))

    def critical_epsilons(self, head_lr: float, rates: Sequence[float]) -> dict[float, float]:
        """Measure each prompt learning rate's critical ε in one round, without the test set."""
        pilot = {"local.lr": head_lr, "merge": MeasuredMean(), "rounds": 1, "data.validation": 0.05}
        settings = {**self.settings, **pilot}
        settings.pop("data.test_size", None)  # A validation run refuses this setting.
        sweep = fs.Sweep(
            AVERAGING,
            name="drift_pilot",
            grid={"local.prompt_lr": rates},
            seeds=[PILOT_SEED],
            overrides=settings,
        )
        rounds = self._run(sweep)
        return dict(zip(rounds["local.prompt_lr"], rounds["critical_epsilon"], strict=True))

    def vary_drift(self, head_lr: float, critical: Mapping[float, float]) -> pd.DataFrame:
        """Test averaging and every ε at each prompt learning rate; return one row per run."""
        cases = {}
        rule_of_case = {}
        for rate in sorted(critical):
            rules: dict[str, fs.Merge] = {
                figure.BASELINE: MeasuredMean(),
                f"ε = {PAPER_EPSILON} (paper)": OT(epsilon=PAPER_EPSILON),
            }
            for factor in EPSILON_FACTORS:
                rules[f"{factor} × critical ε"] = OT(epsilon=factor * critical[rate])
            for rule, merge in rules.items():
                case = f"{rule}, prompt rate {rate:g}"
                cases[case] = {"local.prompt_lr": rate, "merge": merge}
                rule_of_case[case] = rule
        overrides = {**self.settings, "local.lr": head_lr}
        sweep = fs.Sweep(
            AVERAGING, name="drift", cases=cases, seeds=self.seeds, overrides=overrides
        )
        rounds = self._run(sweep).sort_values("round")
        rounds["rule"] = rounds["case"].map(rule_of_case)
        by_run = rounds.groupby(["local.prompt_lr", "rule", "seed"], observed=True)
        # Later rounds would measure the drift against a spread that drift has already enlarged.
        first = by_run[["drift"]].first()
        final = by_run[["run_id", "merge.epsilon", "accuracy_mean", "prompt_spread"]].last()
        return final.join(first).join(by_run["merge_transported"].mean()).reset_index()

    def _run(self, sweep: fs.Sweep, accepted: Sequence[str] = ("completed",)) -> pd.DataFrame:
        """Run a sweep and return its rounds, or stop if it has a gap that would bias a mean."""
        sweep.run(scale="paper", workers=0, results=str(self.results))
        runs = sweep.runs
        if not runs["status"].isin(accepted).all() or {*runs["method"]} != {*sweep.methods}:
            sys.exit(f"error: {sweep.name} has unfinished runs; fix the cause above and run again")
        return sweep.rounds


@click.command(context_settings={"show_default": True})
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.argument("overrides", nargs=-1)
@click.option("--results", default="results", type=click.Path(file_okay=False, path_type=Path))
@click.option("--trials", default=6, type=click.IntRange(1), help="Validation trials per method.")
@click.option("--num-seeds", default=3, type=click.IntRange(1), help="Number of test seeds.")
@click.option(
    "--prompt-lr",
    "rates",
    default=PROMPT_RATES,
    multiple=True,
    type=click.FloatRange(0, min_open=True),
    help="A prompt learning rate of the drift sweep; repeat the option for several.",
)
def main(
    folder: Path,
    overrides: Sequence[str],
    results: Path,
    trials: int,
    num_seeds: int,
    rates: Sequence[float],
) -> None:
    """Compare D-FROST with its baselines on ViT-B/32, then vary the prompts' drift and ε.

    FOLDER holds cifar10.parquet (columns image, label and split) and mnist.npz (x, y, x_test and
    y_test). Fashion-MNIST is the built-in dataset fmnist. OVERRIDES are KEY=VALUE settings for all
    runs. Repeat the command to resume.
    """
    dataset = results / "three_domains.npz"
    settings = {**SETTINGS, "data.name": str(dataset), **parse_overrides(overrides)}
    data.prepare(folder, dataset)
    seeds = range(FIRST_TEST_SEED, FIRST_TEST_SEED + num_seeds)
    experiment = Experiment(settings, seeds, results)
    methods = experiment.compare_methods(trials)
    methods.to_csv(results / "drift_methods.csv")
    print(methods.to_string(float_format="{:.3g}".format))
    head_lr = float(methods["local.lr"][AVERAGING])
    critical = experiment.critical_epsilons(head_lr, rates)
    table = results / "drift.csv"
    experiment.vary_drift(head_lr, critical).to_csv(table, index=False)
    print(f"wrote:   {table}")
    figure.save(table)


if __name__ == "__main__":
    sys.exit(run_command(main))
