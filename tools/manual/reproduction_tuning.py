"""Tune a row of the cpu scale with an ordinary tuned sweep, and keep the outcome in the package."""

from __future__ import annotations

import re

import fedscale as fs
from fedscale.config.run import run_id_of
from fedscale.papers import tuned
from fedscale.papers.declaration import Paper, Tuning
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.trials import tuned_cell
from fedscale.report.tables import final_rounds
from fedscale.store.io import files
from fedscale.store.searches.trials import VALIDATION
from fedscale.store.searches.tuning import Selection, read

TRIALS = 16
RANGE_FACTOR = 20
"""Every setting is searched up to this factor below and above its starting value."""


def tune(paper: Paper, tuning: Tuning, results: str) -> tuned.Search:
    """Run or resume a row's race in the folder `results`, then store and return its outcome."""
    row = tuning.rows[0]
    experiments = Experiments(paper, "cpu")
    cell = tuned_cell(experiments, row)
    seed = experiments.seeds[0]
    ranges = {
        key: fs.Axis(low=start / RANGE_FACTOR, high=start * RANGE_FACTOR, log=True)
        for key, start in tuning.start.items()
    }
    settings = cell.config.flat()
    declared = {key: value for key, value in cell.settings.items() if key in settings}
    fixed = {key: settings[key] for key in tuning.fixed}
    sweep = fs.Sweep(
        cell.config.method,
        name=re.sub(r"\W+", "-", f"{experiments.name} {row.lower()}").strip("-"),
        overrides={**declared, **fixed, **tuning.start},
        grid=ranges,
        seeds=[seed],
        tune=TRIALS,
        tune_overrides={"eval_every": cell.config.rounds},
    )
    sweep.run(scale="paper", workers=0, results=results)
    folder = files.join(results, sweep.name)
    selections = read(folder)
    if len(selections) != 1 or selections[0].failed_trials:
        raise fs.ConfigError(
            f"{folder}: this is not one complete race; repeat the command, or delete the folder if "
            "it has a race with other settings"
        )
    (selection,) = selections
    search = tuned.Search(
        chosen=selection.chosen,
        run_id=run_id_of({**selection.content, "seed": seed}),
        trials=_trials(selection, folder + VALIDATION),
    )
    tuned.store(paper, row, search)
    return search


def _trials(selection: Selection, folder: str) -> list[tuned.Trial]:
    """Return the trials with their scores at the seed that all of them share."""
    runs = fs.load(folder, "runs", {"run_id": selection.trial_runs})
    runs = runs[runs["seed"] == runs["seed"].min()].set_index("run_id")
    scores = final_rounds(fs.load(folder)).set_index("run_id")[selection.metric].to_dict()
    return [
        tuned.Trial(values={key: run[key] for key in selection.chosen}, score=scores.get(run_id))
        for run_id, run in runs.to_dict("index").items()
    ]
