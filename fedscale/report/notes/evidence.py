"""What the notes of any table know about its runs: their effort, tuning and caveats.

To add a caveat, add a function to `CHECKS`. Every table then marks the rows or cells of the runs
that the function names, in all formats. A paper leaves out the remedy after a semicolon.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property

import pandas as pd

from fedscale.report.notes import effort, lucky_leads, merged, privacy
from fedscale.report.notes.overlap import overlapping_splits
from fedscale.report.notes.untested_folds import untested_folds
from fedscale.store import current
from fedscale.store.io import files
from fedscale.store.searches import caveats, stability
from fedscale.store.searches.tuning import Selection


@dataclass(frozen=True, eq=False)
class Evidence:
    """The results behind a table. All mappings are by run ID."""

    rounds: pd.DataFrame
    runs: pd.DataFrame
    selections: Mapping[str, Selection] = field(default_factory=dict)
    """The search that chose each tuned run's values."""
    folders: Mapping[str, files.Place] = field(default_factory=dict)
    """The folder of each run's sweep."""

    @cached_property
    def efforts(self) -> dict[str, effort.Effort]:
        """The effort of the completed runs."""
        trials = {run_id: len(selection.best) for run_id, selection in self.selections.items()}
        return effort.measure(self.rounds, self.runs, trials)

    @cached_property
    def _findings(self) -> list[Mapping[str, str]]:
        return [check(self) for check in CHECKS]

    @cached_property
    def paper_wording(self) -> dict[str, str]:
        """How a paper words the caveats that address the author; "" leaves one out."""
        wording = {}
        for check, found in zip(CHECKS, self._findings, strict=True):
            for text in {*found.values()}:
                wording[text] = _PAPER_WORDING.get(check, _without_remedy)(text)
        return {text: new for text, new in wording.items() if new != text}

    def caveats(self, run_ids: Collection[str]) -> list[str]:
        """Return the sentences that qualify a row or cell with these runs."""
        counts = Counter(
            found[run_id] for found in self._findings for run_id in run_ids if run_id in found
        )
        return [text.replace(SHARE, f"{count} of {len(run_ids)}") for text, count in counts.items()]


SHARE = "{share}"
"""In a caveat, this becomes the number of affected runs in the row or cell, as in "2 of 5"."""
_REMEDY = re.compile(r"; .*?(?=\.(?: |$))")


def _unstable_winners(evidence: Evidence) -> dict[str, str]:
    """Find the test runs in which tuned values made the training loss spike or diverge."""
    tuned = {run_id for run_id, selection in evidence.selections.items() if selection.chosen}
    if not tuned:
        return {}
    runs = evidence.runs
    # A loss that has exploded in the first round shows no spike, but the run has warned of it.
    has_exploded = runs["warnings"].astype(str).str.contains(caveats.EXPLODED_LOSS, regex=False)
    unstable = {*runs.loc[has_exploded | (runs["status"] == "diverged"), "run_id"]}
    unstable |= stability.unstable_run_ids(evidence.rounds)
    text = (
        f"The tuned values are unstable: the training loss spiked or diverged in {SHARE} test "
        "runs, so the result may understate the method."
    )
    return dict.fromkeys(unstable & tuned, text)


def _failed_trials(evidence: Evidence) -> dict[str, str]:
    """Find the test runs whose values were chosen by a search in which trials have failed."""
    return {
        run_id: (
            f"{selection.failed_trials} of {len(selection.best)} tuning trials failed; repeating "
            "the command tries them again."
        )
        for run_id, selection in evidence.selections.items()
        if selection.failed_trials
    }


def _stale_code(evidence: Evidence) -> dict[str, str]:
    """Find the runs whose code or data has been edited since, and say how to rerun them."""
    runs = evidence.runs
    if current.COLUMN not in runs:
        return {}
    stale = runs[["run_id", "method"]][runs[current.COLUMN] == current.STALE]
    folders = stale["run_id"].map(evidence.folders)
    found: dict[str, str] = {}
    for (folder, _), run_ids in stale["run_id"].groupby([folders, stale["method"]], observed=True):
        notes = current.StoredSweep(str(folder)).stale_notes(run_ids.tolist())
        found |= dict.fromkeys(run_ids, " ".join(notes))
    return found


def _other_versions(evidence: Evidence) -> dict[str, str]:
    return merged.conflicts(evidence.runs, evidence.folders)


def _lucky_leads(evidence: Evidence) -> dict[str, str]:
    return lucky_leads.lucky_leads(evidence.rounds, evidence.runs, evidence.selections)


def _without_remedy(caveat: str) -> str:
    return _REMEDY.sub("", caveat)


Check = Callable[[Evidence], Mapping[str, str]]
_PAPER_WORDING: dict[Check, Callable[[str], str]] = {
    _stale_code: lambda _: "These results come from an earlier version of the code or data.",
    _other_versions: lambda _: "",
    _lucky_leads: lucky_leads.for_paper,
}
CHECKS: list[Check] = [
    _stale_code,
    _other_versions,
    lambda evidence: overlapping_splits(evidence.runs, evidence.selections, evidence.folders),
    _unstable_winners,
    _lucky_leads,
    _failed_trials,
    lambda evidence: untested_folds(evidence.runs),
    lambda evidence: privacy.caveats(evidence.rounds, evidence.runs),
]
"""Each function returns a sentence of plain text for every run that it concerns."""
