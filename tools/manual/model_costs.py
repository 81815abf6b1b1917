"""Measure the papers' models for `fedscale reproduce`: `python -m tools.manual.model_costs`."""

import json
from dataclasses import asdict

from rich.progress import track

from fedscale.config import RunConfig
from fedscale.papers import PAPERS
from fedscale.papers.report.experiments import Experiments
from fedscale.sweep.estimates import downloads, model_cost


def runs_by_name() -> dict[str, RunConfig]:
    """Return one run for each model and dataset of the papers, at their full scale."""
    runs = {}
    for paper in PAPERS.values():
        for run, _ in Experiments(paper, seeds=(0,)).runs(paper.items).values():
            runs[model_cost.name_in_record(run)] = run
    return runs


if __name__ == "__main__":
    with downloads.hub_offline():
        costs = {name: model_cost.measure(run) for name, run in track(runs_by_name().items())}
    rows = [f"{json.dumps(name)}: {json.dumps(asdict(cost))}" for name, cost in costs.items()]
    model_cost.RECORD.write_text("{\n" + ",\n".join(rows) + "\n}\n", encoding="utf-8")
