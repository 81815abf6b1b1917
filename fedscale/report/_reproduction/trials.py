"""Find the validation trials of a reduced scale, and the rows that still need them."""

from __future__ import annotations

from fedscale._papers import tuned
from fedscale._papers.declaration import Paper, Tuning
from fedscale.config import RunConfig
from fedscale.report._reproduction.experiments import Experiments


class Trials:
    """The trials of one tuning, which run its first row in the headline claim's column."""

    def __init__(self, paper: Paper, scale: str, tuning: Tuning) -> None:
        self.position = (tuning.rows[0], *paper.headline_claim.positions[0][1:])
        self.cell = Experiments(paper, scale).cell(paper.items[0], self.position)
        self._settings = {**paper.scales[scale].trial_settings, "cpus_per_worker": 1}
        self._tuning = tuning

    def configs(self, value: float) -> list[RunConfig]:
        """Return the runs that try a value, one for each seed."""
        settings = {**self._settings, self._tuning.key: value}
        return [self.cell.config.replace({**settings, "seed": seed}) for seed in self._tuning.seeds]


def untuned_rows(paper: Paper, scale: str) -> list[str]:
    """Return the rows whose value has not been chosen with the settings that are now declared."""
    if scale not in paper.scales:
        return []
    tunings = paper.scales[scale].tunings
    return [tuning.rows[0] for tuning in tunings if not _is_tuned(paper, scale, tuning)]


def _is_tuned(paper: Paper, scale: str, tuning: Tuning) -> bool:
    search = tuned.searches(paper).get(tuning.rows[0], {})
    if "value" not in search:
        return False
    configs = Trials(paper, scale, tuning).configs(search["value"])
    return all(config.run_id in search["trials"] for config in configs)
