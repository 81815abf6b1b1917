"""Draw random sweeps, and store their results without training.

`store` returns what it has planted, so that a test can compute the right table from it.
"""

import json
from dataclasses import dataclass
from itertools import product

import numpy as np
import pandas as pd
from optuna.distributions import FloatDistribution, IntDistribution

import fedscale as fs
from fedscale.report.values import order, swept_references
from fedscale.store.parquet import packs
from fedscale.store.parquet import store as results
from fedscale.store.searches import tuning
from fedscale.sweep.search.optuna_study import Study
from tests.support import records

NAME = "s"
LABEL = "Baseline"
RATE = "local.lr"
EPOCHS = "local.epochs"
COMPONENT = "compression.name"
KINDS = ("grid", "search", "tuned", "folds")
REFERENCES = ("none", "inside", "outside")
METHODS = ("fedavg", "fedprox", "scaffold")
CONDITIONS = {"data.alpha": (0.1, 1.0), "data.name": ("mnist", "fashion")}
UNSWEPT_ALPHA = 5.0
FOLDS = 3
REPEATS = 3
ROUNDS = 2


@dataclass(frozen=True)
class Design:
    """What a user would declare, and how many of its configurations lose runs."""

    kind: str
    methods: tuple
    axes: dict
    """The values of each key of the grid."""
    reference: dict | None
    """The reference's method and its values of the swept keys."""
    seeds: int
    num_lost: int
    repeats: int = 1
    trials: int = 0
    seed: int = 0
    """The seed of the scores and of the lost runs."""
    has_tie: bool = False
    """Whether the two best complete configurations have the same scores, at different seeds."""

    @property
    def keys(self):
        return [EPOCHS, RATE] if self.kind == "search" else [*self.axes]

    @property
    def condition(self):
        return next((key for key in self.axes if key in CONDITIONS), None)

    @property
    def has_swept_reference(self):
        """Whether the reference is also a point of the grid, or the search's first trial."""
        return bool(self.reference) and self.reference["method"] in self.methods

    @property
    def points(self):
        keys = ["method", *self.axes]
        combinations = product(self.methods, *self.axes.values())
        return [dict(zip(keys, values, strict=True)) for values in combinations]


def draw(number):
    """Return a design. Twelve consecutive numbers have each kind with each kind of reference."""
    rng = np.random.default_rng(number)
    kind = KINDS[number % len(KINDS)]
    role = REFERENCES[number % len(REFERENCES)]
    options = {"seeds": int(rng.choice([2, 3, 3, 4, 5])), "num_lost": int(rng.integers(3))}
    options["has_tie"] = number % 5 in (0, 1, 4)
    if kind == "search":
        reference = None if role == "none" else {"method": "fedavg", RATE: 0.05, EPOCHS: 1}
        if role == "outside":
            reference["method"] = "fedadam"
        trials = int(rng.integers(4, 8))
        return Design(kind, METHODS[:1], {}, reference, trials=trials, seed=number, **options)

    methods = tuple(rng.permutation(METHODS)[: rng.integers(1, 4)].tolist())
    axes = {}
    if rng.random() < 0.6:
        condition = str(rng.choice([*CONDITIONS]))
        axes[condition] = CONDITIONS[condition]
    if kind == "tuned":
        methods = METHODS[: max(2, len(methods))]
        if rng.random() < 0.4:
            options |= {"repeats": REPEATS, "seeds": 2 * REPEATS}
    elif len(methods) == 1 or rng.random() < 0.5:
        axes[RATE] = (0.01, 0.03, 0.1)[: 2 if kind == "folds" else rng.integers(2, 4)]
    if kind != "tuned" and len(axes) < 2 and number % 7 in (1, 4):
        axes[COMPONENT] = ("topk", "none")

    reference = None
    if role != "none":
        reference = {key: values[rng.integers(len(values))] for key, values in axes.items()}
        reference["method"] = methods[0] if role == "inside" else "fedadam"
    if role == "outside" and "data.alpha" in axes and rng.random() < 0.4:
        reference["data.alpha"] = UNSWEPT_ALPHA
    return Design(kind, methods, axes, reference, seed=number, **options)


def store(design, root):
    """Write a results folder. Return a row per run, in which only a completed run has a score."""
    writer = _Writer(design, root)
    if design.kind == "search":
        writer.write_search()
    else:
        writer.write_grid()
    writer.declare()
    packs.pack(root, NAME)
    return pd.DataFrame(writer.planted)


class _Writer:
    def __init__(self, design, root):
        self.design = design
        self.root = root
        self.folder = root / NAME
        self.rng = np.random.default_rng([1, design.seed])
        self.planted = []
        self.selections = []
        self.tied_scores = None

    def write_grid(self):
        design = self.design
        points = design.points
        if design.reference and not design.has_swept_reference:
            points.append(design.reference)
        # One configuration of each experiment keeps all its runs, so the best one is unambiguous.
        if len(design.methods) > 1:
            losable = [point for point in points if point["method"] != design.methods[-1]]
        else:
            key = RATE if RATE in design.axes else COMPONENT
            losable = [point for point in points if point[key] != design.axes[key][-1]]
        lost = [losable[index] for index in self.rng.permutation(len(losable))[: design.num_lost]]
        tied = self.choose_tied([point for point in points if point not in lost])
        for point in points:
            self.write_point(point, loses=point in lost, is_tied=point in tied)
        if self.selections:
            tuning.write(self.folder, self.selections)

    def choose_tied(self, candidates):
        """Choose two of the complete configurations, in the same experiment if there is one."""
        key = self.design.condition
        if key:
            candidates = [point for point in candidates if point[key] == candidates[-1][key]]
        return candidates[-2:] if self.design.has_tie else []

    def write_search(self):
        design = self.design
        space = {RATE: FloatDistribution(0.001, 1, log=True), EPOCHS: IntDistribution(1, 5)}
        about = {"metric": "accuracy_mean", "seeds": [*range(design.seeds)]}
        first = (
            {key: design.reference[key] for key in space} if design.has_swept_reference else None
        )
        study = Study(self.folder, space, "max", design.seed, about, first=first)
        lost = self.rng.permutation(design.trials)[: design.num_lost]
        tied = self.choose_tied([number for number in range(design.trials) if number not in lost])
        for _ in range(design.trials):
            number = study.next()
            point = {"method": design.methods[0], **study.points[number]}
            runs = self.write_point(point, loses=number in lost, is_tied=number in tied)
            for run in runs:
                run["trial"] = number + 1
            study.tell(number, float(np.mean([run["score"] for run in runs])))
        if design.reference and not design.has_swept_reference:
            self.write_point(design.reference, loses=self.rng.random() < 0.2)

    def declare(self):
        """Store the order of the grid's values and the reference's roles, as a sweep does."""
        design = self.design
        order.save(self.folder, {"method": design.methods, **design.axes})
        run_ids = [run["run_id"] for run in self.planted if run["name"] == LABEL]
        cases = dict.fromkeys(run_ids if design.has_swept_reference else [], "")
        swept_references.add(self.folder, cases, even_if_empty=bool(design.reference))

    def write_point(self, point, loses, is_tied=False):
        """Store the runs of one configuration. If it loses some, the others score highest."""
        design = self.design
        label = LABEL if point == design.reference else ""
        mean = self.rng.uniform(0.8, 0.9) if loses else self.rng.uniform(0.3, 0.7)
        spread = self.rng.choice([0.002, 0.02])
        folds = range(FOLDS if design.kind == "folds" else 1)
        fold_shifts = self.rng.normal(0, self.rng.choice([0.0, 0.01]), len(folds))
        seed_shifts = self.rng.normal(0, spread, design.seeds)
        num_lost = self.rng.integers(1, design.seeds + 1) if loses else 0
        lost_seeds = self.rng.permutation(design.seeds)[:num_lost]
        lost = {(seed, self.rng.choice(folds)) for seed in lost_seeds}

        shape = (design.seeds, len(folds))
        scores = mean + seed_shifts[:, None] + fold_shifts + self.rng.normal(0, 0.001, shape)
        if is_tied:  # The other order of the seeds gives the mean another rounding error.
            scores += 0.76 - mean
            self.tied_scores = scores if self.tied_scores is None else self.tied_scores[::-1]
            scores = self.tied_scores

        settings = {key: point[key] for key in design.keys}
        base = fs.preset(point["method"], rounds=ROUNDS, eval_every=1, **settings)
        configs = self.tune(base, label) if design.kind == "tuned" else [base]
        runs = []
        for seed, fold in product(range(design.seeds), folds):
            repeat = seed % design.repeats
            changes = {"data.folds": FOLDS, "data.fold": fold} if design.kind == "folds" else {}
            config = configs[repeat].replace({"seed": seed, **changes})
            score = float(scores[seed, fold])
            status = "completed"
            if (seed, fold) in lost:
                status = str(self.rng.choice(["diverged", "failed"]))
            self.write_run(config, label, status, score)
            facts = {"run_id": config.run_id, "name": label or point["method"], "status": status}
            sample = {"seed": seed, "fold": fold, "repeat": repeat}
            result = score if status == "completed" else np.nan
            runs.append(point | facts | sample | {"score": result})
        self.planted += runs
        return runs

    def tune(self, base, label):
        """Return each search's winner, and store a run of an earlier winner that no view shows."""
        winners = []
        for repeat in range(self.design.repeats):
            chosen = {RATE: round(self.rng.uniform(0.2, 0.9), 6)}
            winner = base.replace(chosen)
            seeds = range(repeat, self.design.seeds, self.design.repeats)
            selection = tuning.Selection(
                name=label or base.method,
                condition=" ".join(f"{key}={base.flat()[key]}" for key in self.design.axes),
                chosen=chosen,
                at_edge=[],
                metric="accuracy_mean",
                best=[0.4, 0.5],
                defaults={RATE: base.local.lr},
                content=winner.content(),
                repeat=repeat,
                seeds=[*seeds] if self.design.repeats > 1 else [],
            )
            self.selections.append(selection)
            winners.append(winner)
        self.write_run(base.replace({RATE: 0.15}), label, "completed", 0.99)
        return winners

    def write_run(self, config, label, status, score):
        """A diverged run keeps the score of its first round, and a failed run has no round."""
        stored = json.loads(config.json_text())
        record = records.run_record(stored, status, label, run_id=config.run_id)
        results.write_run(self.root, NAME, record)
        rows = [records.round_row(1, score + 0.01), records.round_row(ROUNDS, score)]
        if rows := rows[: {"completed": ROUNDS, "diverged": 1, "failed": 0}[status]]:
            results.write_rows(self.root, NAME, config.run_id, "rounds", rows)
