"""Asynchronous runs on Ray survive the loss of a worker in the middle of a wave."""

import pytest

from tests.engine.test_worker_loss import kill_before, pool, start  # noqa: F401
from tests.regimes.timing.support import column, execute
from tests.support.tabular import config
from tests.support.tiny_run import finish, same


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "stage"), [("fedbuff", "apply_updates"), ("adpsgd", "mix_peers")]
)
def test_killed_worker_changes_nothing(pool, method, stage, tmp_path, monkeypatch):  # noqa: F811
    expected = execute(config(method, workers=2))
    session = start(pool, expected.config, tmp_path)
    session.advance()
    killed = kill_before(monkeypatch, pool, stage)
    assert same(finish(session).payload(), expected.payload())
    assert killed and column(session) == column(expected)
