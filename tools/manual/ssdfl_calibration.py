"""Choose the initialization and learning rate of SSD-FL's CNN, which its paper does not state.

    python -m tools.manual.ssdfl_calibration run --hardware "one Xeon core"
    python -m tools.manual.ssdfl_calibration render

Only the baseline pDFL trains, at full size, on validation data and with seeds that no test uses.
Each finished run is recorded at once, so the command can continue on another machine.
"""

from __future__ import annotations

import json
import math
import re
import sys
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

import click
import pandas as pd

import fedscale as fs
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.results import first_crossing
from fedscale.papers.ssdfl import PAPER, UNCALIBRATED
from fedscale.store.io import files
from fedscale.sweep.options import run_command
from tools.manual.markdown import markdown_table
from tools.manual.published import SIDE_EXPERIMENTS, SUMMARIES

RECORD = SUMMARIES / "reproductions" / "ssdfl-calibration.json"
PAGE = SIDE_EXPERIMENTS
BLOCK = re.compile(r"(<!-- calibration -->\n).*?(<!-- end -->)", re.S)

TARGET = 65
POSITION = ("pDFL", "τr = 3", "mild", f"{TARGET} %")
PUBLISHED_CYCLES = PAPER.items[0].published[POSITION]
MIN_CYCLES, MAX_CYCLES = 6, 9
"""A candidate is acceptable if its mean accuracy reaches the target within these cycles."""
SEEDS = (100, 101, 102)


class Candidate(NamedTuple):
    """The values of `backbone.conv_init` and `local.lr`."""

    conv_init: str
    lr: float

    def config(self, seed: int) -> fs.RunConfig:
        """Return the run of table 1's pDFL with these values, scored on validation data."""
        declared = Experiments(UNCALIBRATED).cell(PAPER.items[0], POSITION).config
        changes = {
            "backbone.conv_init": self.conv_init,
            "local.lr": self.lr,
            "data.validation": 0.1,
            "rounds": MAX_CYCLES,
            "cpus_per_worker": 1,
            "seed": seed,
        }
        return declared.replace(changes)


CANDIDATES = (
    Candidate("he", 0.01),
    Candidate("he", 0.005),
    Candidate("he", 0.02),
    Candidate("pytorch", 0.01),
)


@dataclass
class Calibration:
    """The finished runs."""

    hardware: list[str] = field(default_factory=list)
    accuracies: dict[str, list[float]] = field(default_factory=dict)
    """The average model's validation accuracy in percent, by run ID and from cycle 1 on."""

    @classmethod
    def load(cls) -> Calibration:
        """Read the record, which is empty before the first run has finished."""
        return cls(**json.loads(RECORD.read_text("utf-8"))) if RECORD.exists() else cls()

    def save(self) -> None:
        """Write the record, with one line per run."""
        text = json.dumps(asdict(self)).replace("], ", "],\n ")
        files.write_bytes(str(RECORD.parent), RECORD.name, f"{text}\n".encode())

    def curves(self, candidate: Candidate) -> pd.DataFrame:
        """Return a candidate's accuracy by cycle, with one column per finished seed."""
        run_ids = {seed: candidate.config(seed).run_id for seed in SEEDS}
        finished = {seed: run for seed, run in run_ids.items() if run in self.accuracies}
        by_seed = {seed: self.accuracies[run] for seed, run in finished.items()}
        return pd.DataFrame(by_seed, index=range(1, MAX_CYCLES + 1))

    def cycles(self, candidate: Candidate) -> float:
        """Return where the mean over the finished seeds reaches the target, or infinity."""
        return first_crossing(self.curves(candidate).mean(axis="columns"), TARGET)

    @property
    def missing(self) -> list[fs.RunConfig]:
        """The runs that have not finished, in the order of training."""
        configs = [candidate.config(seed) for candidate in CANDIDATES for seed in SEEDS]
        return [config for config in configs if config.run_id not in self.accuracies]

    def choice(self) -> Candidate | None:
        """Return the acceptable candidate nearest to the published cycles, once all have run."""
        if self.missing:
            return None
        distances = {}
        for candidate in CANDIDATES:
            cycles = self.cycles(candidate)
            if MIN_CYCLES <= cycles <= MAX_CYCLES:
                distances[candidate] = abs(cycles - PUBLISHED_CYCLES)
        return min(distances, key=distances.__getitem__, default=None)


def _format_cycles(cycles: float) -> str:
    return f"{cycles:.2f}" if math.isfinite(cycles) else f"over {MAX_CYCLES}"


def _row(calibration: Calibration, candidate: Candidate) -> list[str]:
    curves = calibration.curves(candidate)
    labels = [candidate.conv_init, f"{candidate.lr:g}", f"{curves.shape[1]} of {len(SEEDS)}"]
    if curves.empty:
        return [*labels, "–", "–", "–"]
    by_seed = [_format_cycles(first_crossing(curves[seed], TARGET)) for seed in curves]
    of_mean = _format_cycles(calibration.cycles(candidate))
    final = f"{curves.loc[MAX_CYCLES].mean():.1f}"
    return [*labels, of_mean, ", ".join(by_seed), final]


def _outcome(calibration: Calibration) -> str:
    if missing := calibration.missing:
        total = len(CANDIDATES) * len(SEEDS)
        return f"{len(missing)} of {total} runs are missing, so no candidate is chosen yet."
    chosen = calibration.choice()
    if chosen is None:
        return "No candidate is acceptable."
    return f"The rule chooses `backbone.conv_init={chosen.conv_init} local.lr={chosen.lr:g}`."


def render_page(text: str, calibration: Calibration) -> str:
    """Return the page with the calibration's table in its generated block."""
    headings = [
        "backbone.conv_init",
        "local.lr",
        "seeds",
        f"cycles until the mean reaches {TARGET} %",
        "cycles of each seed",
        f"mean accuracy after {MAX_CYCLES} cycles (%)",
    ]
    rows = [_row(calibration, candidate) for candidate in CANDIDATES]
    table = markdown_table(headings, rows)
    caption = f"*Validation data. Hardware: {'; '.join(calibration.hardware)}.*"
    block = "\n".join(["", table, "", caption, "", _outcome(calibration), "", ""])
    return BLOCK.sub(lambda match: match[1] + block + match[2], text)


def _update_page() -> None:
    PAGE.write_text(render_page(PAGE.read_text("utf-8"), Calibration.load()), "utf-8")


def _train(config: fs.RunConfig, results: str) -> list[float]:
    """Run a configuration, and return its accuracy after each cycle."""

    def show(row: dict[str, Any]) -> None:
        print(f"  cycle {row['cycle']}: {row['accuracy_averaged']:.1%}", flush=True)

    rounds = fs.run(config, results=results, on_measure=show).rounds
    accuracies = 100 * rounds["accuracy_averaged"].dropna()
    return [round(accuracy, 4) for accuracy in accuracies]


@click.group()
def main() -> None:
    """Calibrate SSD-FL's CNN on the baseline pDFL."""


@main.command()
@click.option("--results", default="results/ssdfl_calibration", help="The runs' folder.")
@click.option("--hardware", required=True, help="Where the runs are trained.")
def run(results: str, hardware: str) -> None:
    """Train and record the runs that are not recorded yet."""
    calibration = Calibration.load()
    for config in calibration.missing:
        print(f"{config.run_id}: {len(calibration.missing)} runs remain", flush=True)
        calibration.accuracies[config.run_id] = _train(config, results)
        calibration.hardware = [*dict.fromkeys([*calibration.hardware, hardware])]
        calibration.save()
        _update_page()


@main.command()
def render() -> None:
    """Update the table in tools/manual/results/README.md from the record."""
    _update_page()


if __name__ == "__main__":
    sys.exit(run_command(main))
