"""Check that two versions of the package compute the same results for every method.

Command: python benchmarks/same_numbers.py CHECKOUT

CHECKOUT is a folder with release 0.14 or a later version, for example from
`git worktree add ../before d54a5761`. Each version runs small configurations in its own process.
The run IDs, the final models and the tables `rounds` and `clients` are compared, ignoring timings
and new columns. A case is `identical`, equal up to `rounding`, or `DIFFERENT`.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import warnings
from collections import Counter
from pathlib import Path

import click
import numpy as np

ROOT = Path(__file__).resolve().parent.parent
RELEASES = ROOT / "tests/released"
TOLERANCE = 1e-4
"""The largest difference, relative to max(1, the largest value), that counts as rounding."""

SMALL = {
    "precision": "float32",
    "cpus_per_worker": 1,
    "backbone.weights": "random",
    "backbone.channels": "4-8",
    "local.epochs": 1,
    "data.test_size": 20,
}
PROMPTS = {
    "rounds": 3,
    "eval_every": 2,
    "data.clients": 8,
    "data.train_size": 20,
    "graph.degree": 3,
    "merge.steps": 5,
    "merge.loops": 3,
}
MODELS = PROMPTS | {"data.train_size": 200, "data.alpha": 1, "backbone.width": 8}
SAMPLED = {"regime.participation": 0.5}
CYCLES = {"rounds": 2, "eval_every": 1, "data.train_size": 60, "regime.tau_a": 2}
ONE_SHOT = {"data.clients": 4, "data.train_size": 40, "graph.degree": 2}
DISTILLED = {"merge.epochs": 1, "merge.generator_steps": 2, "merge.generator_width": 4}
POOL = {"prompts.pool": 5, "prompts.count": 2}

GROUPS: dict[str, dict[str, object]] = {
    "dfrost davg_adam_pt dfedavgm_pt dfedsam_pt dpsgd_pt pfpt_dec pfpt": PROMPTS,
    "dfrost_pp davg_adam_pp dfedavgm_pp dfedsam_pp dpsgd_pp": PROMPTS | POOL,
    "ssdfl sdfl pdfl stc cstc tthf": CYCLES,
    "afl fedcgs fedopal fedopal_restat": ONE_SHOT,
    "fedopal_gossip fedavg_oneshot local fedprompt promptfl fedotp": ONE_SHOT | {"rounds": 2},
    "fedpft": ONE_SHOT | {"data.partition": "extreme", "data.train_size": 200},
    "dense coboosting": ONE_SHOT | DISTILLED,
    "fedavg fedprox scaffold feddyn ditto": MODELS | SAMPLED,
    "dpsgd dfedavgm tracking d2 ntkdfl": MODELS,
}
CUSTOM = {
    "d54a5761": {
        "merge": "trimmed.py:Trimmed",
        "local": "prox.py:Prox control.py:Control",
        "regime": "pairs.py:Pairs choice.py:Choice",
    },
    "ad9028a": {
        "merge": "krum.py:Krum",
        "local": "moon.py:Moon momentum.py:ServerMomentum topk.py:TopK",
    },
}
"""The custom components of each slot, by the release whose fixture has their files."""
CASES: dict[str, dict[str, object]] = {
    **{method: settings for methods, settings in GROUPS.items() for method in methods.split()},
    **{
        f"fedavg, {name.partition(':')[2]}": MODELS
        | SAMPLED
        | {f"{slot}.name": f"{RELEASES}/{release}/parts/{name}"}
        for release, slots in CUSTOM.items()
        for slot, names in slots.items()
        for name in names.split()
    },
    "dfrost, link failures": PROMPTS | SAMPLED | {"graph.link_drop": 0.3, "merge.start": "sample"},
    "dfrost, server": PROMPTS | SAMPLED | {"regime.name": "server", "merge.start": "sample"},
    "dfrost, diagnostics": PROMPTS | {"diagnostics": True},
    "dfedavgm_pt, carried momentum": PROMPTS | {"optimizer.carry": True},
    "davg_adam_pt, personal heads": PROMPTS | {"merge.head": "local"},
    "pfpt_dec, client sampling": PROMPTS | SAMPLED,
    "ssdfl, diagnostics": CYCLES | {"diagnostics": True},
    "afl, statistics twice": ONE_SHOT | {"regime.restat": True},
    "fedavg, personal heads": MODELS | SAMPLED | {"merge.head": "local"},
    "fedavg, carried state": MODELS | SAMPLED | {"optimizer.name": "adam", "optimizer.carry": True},
    "feddyn, individual initialization": MODELS | SAMPLED | {"backbone.init": "per_client"},
}
"""Case name, which starts with the method → settings; those that a method lacks are ignored."""


def compute(folder: Path, cases: list[str], seeds: int) -> None:
    """Run the cases with the imported version of the package and save their results."""
    import fedscale as fs

    warnings.simplefilter("ignore", FutureWarning)
    for done, name in enumerate(cases):
        print(f"{folder.name}: {done}/{len(cases)} cases", end="\r", file=sys.stderr)
        arrays = {}
        for seed in range(seeds):
            settings = SMALL | CASES[name] | {"seed": seed}
            run = fs.run(fs.preset(name.partition(",")[0], "offline", settings, []))
            arrays[f"run ID|{seed}"] = np.array(run.config.run_id)
            arrays |= {f"model|{key}|{seed}": value for key, value in run.payload.items()}
            for table in ("rounds", "clients"):
                for column, values in getattr(run, table).select_dtypes("number").items():
                    if not column.endswith("seconds"):
                        arrays[f"{table}.{column}|{seed}"] = values.to_numpy(float)
        np.savez(folder / f"{name}.npz", **arrays)


def differences(before: Path, now: Path) -> dict[str, float]:
    """Return the largest relative difference of every quantity that is not identical."""
    gaps: dict[str, float] = {}
    with np.load(before) as old_arrays, np.load(now) as new_arrays:
        for key, old in old_arrays.items():
            new, gap = new_arrays.get(key), np.inf
            if old.dtype.kind == "U":
                gap = 0 if old == new else gap
            elif new is not None and np.array_equal(np.isfinite(old), np.isfinite(new)):
                old, new = old[np.isfinite(old)], new[np.isfinite(new)]
                gap = np.abs(old - new).max(initial=0) / np.abs(old).max(initial=1)
            if gap:
                name = key.partition("|")[0]
                gaps[name] = max(gaps.get(name, 0), float(gap))
    return gaps


@click.command(help=__doc__)
@click.argument("checkout", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--seeds", default=2, show_default=True, help="Number of seeds per case.")
@click.option("--only", default="", help="Run only the cases whose names contain this text.")
@click.option("--compute-into", type=click.Path(path_type=Path), hidden=True)
def main(checkout: Path, seeds: int, only: str, compute_into: Path | None) -> None:
    """Print one line per case, and exit with status 1 if any differs beyond rounding."""
    cases = [name for name in CASES if only in name]
    if compute_into is not None:
        compute(compute_into, cases, seeds)
        return
    verdicts: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as temporary:
        folders, processes = [Path(temporary, name) for name in ("before", "now")], []
        for version, folder in zip((checkout.resolve(), ROOT), folders, strict=True):
            folder.mkdir()
            options = [f"--compute-into={folder}", f"--seeds={seeds}", f"--only={only}"]
            command = [sys.executable, __file__, str(version), *options]
            environment = {**os.environ, "PYTHONPATH": str(version)}
            processes.append(subprocess.Popen(command, cwd=version, env=environment))
        if any([process.wait() for process in processes]):
            sys.exit("one of the versions failed; see the error above")
        for name in cases:
            gaps = differences(*(folder / f"{name}.npz" for folder in folders))
            worst = max(gaps.values(), default=0)
            verdict = "DIFFERENT" if worst > TOLERANCE else "rounding" if worst else "identical"
            verdicts[verdict] += 1
            print(
                f"{name}: {verdict}", *(f"{key} {gap:.0e}" for key, gap in gaps.items()), sep="; "
            )
    print(", ".join(f"{count} {verdict}" for verdict, count in verdicts.items()))
    sys.exit(verdicts["DIFFERENT"] > 0)


if __name__ == "__main__":
    main()
