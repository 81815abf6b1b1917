"""Programs of earlier releases reuse their stored runs, and their tables keep their values."""

import pandas as pd
import pytest
from record_release import analysis_tables


@pytest.mark.slow
@pytest.mark.final_table(computed=False)
@pytest.mark.parametrize("version", ["b1f9b944", "d6ddcbca", "a083a885", "d54a5761"])
@pytest.mark.usefixtures("without_ray", "without_figures")
def test_tables_have_the_recorded_rows_and_columns(version, unpack_release, monkeypatch, capsys):
    release = unpack_release(version)
    monkeypatch.chdir(release.folder)
    tables = analysis_tables()
    assert "rounds in total" not in capsys.readouterr().out, "nothing is trained again"
    assert tables.keys() == release.analysis.keys()
    for name, expected in release.analysis.items():
        assert [key for key in tables[name] if key in expected] == list(expected), name
        actual = pd.DataFrame(tables[name])[list(expected)]
        pd.testing.assert_frame_equal(actual, pd.DataFrame(expected), atol=1e-6, obj=name)
