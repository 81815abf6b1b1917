"""Measure the CPU time per round and the peak memory as the population grows.

Command: python benchmarks/population.py [SECTION...] [--systems NAMES] [--out FOLDER]

Every client has 20 random samples and takes two SGD steps per round. Each system runs with one
thread in its own process, and the processes alternate every few rounds. Flower and pfl-research are
installed as in peers.py. The largest case needs about 8 GB of memory.

`round_s` is the median CPU time per round, and `late/early` compares the last third of the rounds
with the first. `first_s` covers set-up and the first round, without imports and data generation.
`last_s` covers the final round with its evaluation and checkpoint. `peak_gb` includes `data_gb`.
"""

from __future__ import annotations

import json
import tempfile
from dataclasses import asdict, replace
from pathlib import Path
from statistics import mean, median
from typing import Any

import click
import pandas as pd
import peers
from systems.lockstep import Case, interleave

SCRIPTS = {
    "fedscale": "sampled_fedscale.py",
    "loop": "sampled.py",
    "pfl": "sampled_pfl.py",
    "flower": "sampled_flower.py",
}
LABELS = {"fedscale": "fedscale", "loop": "PyTorch loop", "pfl": "pfl-research", "flower": "Flower"}
COMPONENTS = peers.ROOT / "tests/released/ff312ef/parts"


def compared(case: Case, *baselines: str) -> list[Case]:
    """Return a case for fedscale and for each baseline; the slow Flower runs fewer rounds."""
    cases = [
        case,
        *(replace(case, system=name, method="fedavg", settings={}) for name in baselines),
    ]
    return [
        replace(each, blocks=3, block_rounds=1) if each.system == "flower" else each
        for each in cases
    ]


SECTIONS: dict[str, list[list[Case]]] = {
    "mlp": [
        compared(Case("mlp", clients, blocks=12, block_rounds=3), "loop", "pfl", "flower")
        for clients in (100, 10_000, 1_000_000)
    ],
    "resnet": [compared(Case("resnet18", size, blocks=2), "loop") for size in (100, 1000)],
    "logistic": [compared(Case("linear", 100_000, 1000), "loop", "pfl", "flower")],
    "scaffold": [
        [
            Case("mlp", 10_000, 10, 10, 50, method="scaffold", settings={"eval_every": 50}),
            Case("mlp", 10_000, 10, 10, 10, system="loop"),
        ]
    ],
    "gossip": [[Case("linear", size, 0, 3, method="dpsgd") for size in (1000, 10_000, 100_000)]],
    "custom": [
        [
            Case("mlp", 10_000, settings={key: f"{COMPONENTS}/{name}"})
            for key, name in (("merge.name", "trimmed.py:Trimmed"), ("local.name", "prox.py:Prox"))
        ]
    ],
}
"""Section name → groups of cases; the cases of a group are interleaved."""


def measure(cases: list[Case], envs: Path) -> list[dict[str, Any]]:
    """Run the cases interleaved and return one row for each."""
    commands = [
        [
            # fedscale configures its allocator itself, after it has loaded the data.
            *(["env", "-u", "GLIBC_TUNABLES"] if case.system == "fedscale" else []),
            peers.environment(envs, peers.SYSTEMS[case.system].requirement),
            peers.SCRIPTS / SCRIPTS[case.system],
            json.dumps(asdict(case)),
        ]
        for case in cases
    ]
    with tempfile.TemporaryDirectory() as folder:
        rows = interleave(commands, peers.process_variables(folder))
    for row in rows:
        seconds, third = row["seconds"], max(1, row["blocks"] // 3)
        row["round_s"] = median(seconds)
        row["late/early"] = mean(seconds[-third:]) / mean(seconds[:third])
        custom = [v.rpartition(":")[2] for k, v in row["settings"].items() if k.endswith(".name")]
        row["method"] = "+".join([row["method"], *custom])
    return rows


def plot(rows: list[dict[str, Any]], path: Path) -> None:
    """Plot each system's time per round and peak memory over the population."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 3.6), layout="constrained")
    time_axis, memory_axis = figure.subplots(1, 2, sharex=True)
    systems = pd.DataFrame(rows).groupby("system", sort=False)
    for (system, table), marker in zip(systems, "os^D", strict=False):
        time_axis.loglog(table.clients, 1000 * table.round_s, marker=marker, label=LABELS[system])
        memory_axis.semilogx(table.clients, table.peak_gb - table.data_gb, marker=marker)
    time_axis.set(ylabel="CPU time per round (ms)", ylim=(min(10, time_axis.get_ylim()[0]), None))
    time_axis.yaxis.set_major_formatter("{x:,.0f}")
    memory_axis.set(ylabel="Peak memory without data (GB)", ylim=(0, None))
    for axis in (time_axis, memory_axis):
        axis.set_xlabel("Clients in the population")
        axis.xaxis.set_major_formatter("{x:,.0f}")
        axis.grid(alpha=0.3)
    figure.suptitle("FedAvg, MLP with 178,000 parameters, 10 clients per round")
    figure.legend(loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(path, dpi=120)


@click.command(help=__doc__)
@click.argument("sections", nargs=-1, type=click.Choice(list(SECTIONS)))
@click.option("--systems", default=",".join(SCRIPTS), show_default=True)
@click.option("--envs", type=click.Path(path_type=Path), default=peers.ROOT / "build" / "peers")
@click.option("--out", type=click.Path(path_type=Path), default="results/population")
def main(sections: tuple[str, ...], systems: str, envs: Path, out: Path) -> None:
    """Print each section's table, and save the measurements and the figure in `out`."""
    names = set(systems.split(","))
    if unknown := names - set(SCRIPTS):
        raise click.BadParameter(f"{', '.join(unknown)}: choose from {', '.join(SCRIPTS)}")
    out.mkdir(parents=True, exist_ok=True)
    for section in sections or SECTIONS:
        rows = []
        for group in SECTIONS[section]:
            rows += measure([case for case in group if case.system in names], envs.resolve())
            (out / f"{section}.json").write_text(json.dumps(rows))
        if rows:
            table = pd.DataFrame(rows).drop(
                columns=["seconds", "settings", "blocks", "block_rounds"]
            )
            print(table.to_string(index=False, na_rep="", float_format="{:.3g}".format), flush=True)
        if section == "mlp":
            plot(rows, out / "population.png")


if __name__ == "__main__":
    main()
