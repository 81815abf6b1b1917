"""Start a search again if its log has the score of an invalidated run.

Every later suggestion may depend on that score, so no part of the log is kept. The search reuses
those of its runs that still count, if it proposes them again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedscale.store.current import split_folder
from fedscale.store.io import files
from fedscale.store.searches import journal
from fedscale.sweep.migrations import set_aside

if TYPE_CHECKING:
    from fedscale.sweep.search.optuna_study import Study


def restart(study: Study, folder: str, *, writes: bool) -> None:
    """Empty a study. With `writes`, its stored log moves to the subfolder of the sweep `folder`.

    Call this before its runs are set aside, because only they show that the log is wrong.
    """
    if writes:
        _copy_log(folder, study)
    study.restart()
    if writes:
        study.forget()


def _copy_log(folder: str, study: Study) -> None:
    target = files.join(folder, set_aside.SUBFOLDER)
    if str(study.place) != folder:  # Each search of `--tune` has a folder of its own.
        target = files.join(target, "_searches", split_folder(study.place)[1])
    journal.write(target, [*journal.read(target), {"about": study.about, "events": study.events}])
