"""How many seeds a point needs: intervals that hold although one looks after every seed.

The usual 95 % interval is meant for a number of seeds that was fixed beforehand. Who looks after
every seed and stops as soon as 0 is outside of it finds a difference where there is none in far
more than 5 % of the cases. Here Student's interval is taken at a smaller level, such that all looks
of all comparisons together are wrong in at most 5 % of the sweeps (Armitage, McPherson and Rowe,
"Repeated significance tests on accumulating data", 1969; Jennison and Turnbull, "Repeated
confidence intervals for group sequential clinical trials", 1984). `benchmarks/deciding.py` shows it
by simulated sweeps.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import pandas as pd
from scipy.special import stdtrit

from fedscale.records import files
from fedscale.report.differences import comparisons

ASKED = "_until.json"
"""File of a sweep's folder that says how its seeds were chosen: its intervals follow from that."""

FIRST, LAST = 3, 30
"""Seeds after which one looks for the first and for the last time."""
ERROR = 0.05
"""Share of sweeps without any difference in which one may be found."""
_LEVELS = {
    1e-4: 6.93e-6,
    2e-4: 1.42e-5,
    5e-4: 3.84e-5,
    1e-3: 8.22e-5,
    2e-3: 1.76e-4,
    5e-3: 4.75e-4,
    1e-2: 1.02e-3,
    2e-2: 2.22e-3,
    5e-2: 6.40e-3,
}
"""Error of all looks together → the level of each; from 4,000,000 series of normal numbers."""

Word = Literal["better", "worse", "equal", "known", "undecided", "open", "not completed", ""]


@dataclass(frozen=True)
class Verdict:
    """What the seeds so far say of a point's difference to another one.

    `equal`: all seeds have one difference. `known`: to within the asked width, with 0 inside.
    `undecided`: not even the last look is likely to tell. `open`: more seeds are needed. "": it is
    the one that others are set beside.
    """

    word: Word
    half_width: float


def half_width(deviation: float, seeds: int, count: int = 1) -> float:
    """Return half of the interval of a mean difference, for any look from the third seed on.

    Args:
        deviation: standard deviation of the differences over seeds.
        seeds: how many there are.
        count: comparisons of the sweep; together they are wrong in 5 % of the sweeps.
    """
    if seeds < FIRST:
        return math.inf
    errors, levels = np.log([*_LEVELS]), np.log([*_LEVELS.values()])
    error = math.log(max(ERROR / max(count, 1), min(_LEVELS)))
    level = math.exp(np.interp(error, errors, levels))
    return float(stdtrit(seeds - 1, 1 - level / 2)) * deviation / math.sqrt(seeds)


def judge(differences: Sequence[float], within: float, count: int = 1) -> Verdict:
    """Judge a point by its differences to another one at the same seeds.

    Args:
        differences: one per seed.
        within: half of an interval that is narrow enough; 0 = only the sign is asked for.
        count: as of `half_width`.
    """
    seeds = len(differences)
    if seeds < FIRST:
        return Verdict("open", math.inf)
    mean, deviation = float(np.mean(differences)), float(np.std(differences, ddof=1))
    if deviation < 1e-12:  # methods that draw nothing: more seeds say the same
        word: Word = "equal" if abs(mean) < 1e-12 else "better" if mean > 0 else "worse"
        return Verdict(word, 0.0)
    width = half_width(deviation, seeds, count)
    if abs(mean) > width:
        return Verdict("better" if mean > 0 else "worse", width)
    if width <= within:
        return Verdict("known", width)
    hopeless = abs(mean) + deviation / math.sqrt(seeds) < half_width(deviation, LAST, count)
    if seeds >= LAST or (not within and hopeless):
        return Verdict("undecided", width)
    return Verdict("open", width)


@dataclass(frozen=True)
class Standing:
    """A setting's runs, those that they are set beside, and what the seeds so far say."""

    runs: pd.DataFrame
    others: pd.DataFrame
    verdict: Verdict


def standings(runs: pd.DataFrame, keys: Sequence[str], within: float) -> list[Standing]:
    """Judge every setting of a sweep.

    Args:
        runs: one row per run: as of `comparisons`, with run_id, status and difference.
        keys: configuration keys that make a setting.
        within: half of an interval of the score that is narrow enough; 0 = until the sign shows.
    """
    pairs = comparisons(runs, keys)
    settings = [
        [group for _, group in some.groupby(["name", *keys], dropna=False)] for some, _ in pairs
    ]
    # Which one is the best shows only while the seeds come: any two may be compared.
    fixed = bool(runs["reference"].any())
    count = sum(len(some) - 1 if fixed else len(some) * (len(some) - 1) // 2 for some in settings)
    standings = list[Standing]()
    for (_, others), some in zip(pairs, settings, strict=True):
        for group in some:
            if others.empty or group.index.isin(others.index).all():
                verdict = Verdict("", math.nan)
            elif group["status"].isin(["diverged", "failed"]).any():
                verdict = Verdict("not completed", math.nan)
            else:
                verdict = judge([*group["difference"].dropna()], within, count)
            standings.append(Standing(group, others, verdict))
    return standings


def judged(runs: pd.DataFrame, keys: Sequence[str], within: float) -> pd.DataFrame:
    """Return the verdict of each run's setting, by run: its word, and the interval's half width."""
    verdicts = pd.DataFrame({"verdict": "", "half_width": math.nan}, index=runs.index)
    for standing in standings(runs, keys, within):
        verdict = standing.verdict
        verdicts.loc[standing.runs.index, ["verdict", "half_width"]] = (
            verdict.word,
            verdict.half_width,
        )
    return verdicts


def remember(folder: str, within: float) -> None:
    """Note in a sweep's folder that its seeds were chosen by what the first ones said."""
    files.write_bytes(folder, ASKED, json.dumps({"within": within}).encode())


def remembered(folder: files.Place) -> float | None:
    """Return `within` of a sweep whose seeds were chosen so; None = they were fixed beforehand."""
    content = files.read_bytes(folder, ASKED)
    return None if content is None else float(json.loads(content)["within"])
