"""Compare a resumed run with an uninterrupted one, without training their common rounds twice."""

import shutil

from tests.support import tabular
from tests.support.tiny_run import finish


def whole_and_resumed(run, folder, start=tabular.start):
    """Return a finished run, and one that has resumed from a copy of its first checkpoint."""
    whole = start(run, str(folder / "whole"))
    whole.advance()
    shutil.copytree(folder / "whole", folder / "resumed")
    resumed = start(run, str(folder / "resumed"), resume=True)
    assert 0 < resumed.committed < run.total_steps
    return finish(whole), finish(resumed)
