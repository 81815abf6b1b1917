"""In a table by client, each name shows its own column, and runs that omit sites are marked."""

import pytest

import fedscale as fs
from tests.engine.test_custom_site_metrics import Logging
from tests.engine.test_site_metrics import AUC, SITES, config, final, patients

pytestmark = [pytest.mark.usefixtures("cache"), pytest.mark.slow]


def shown(results, values):
    return fs.compare(results, columns="client", values=values).to_frame()


def test_each_name_shows_its_own_column(tmp_path):
    local = final(fs.run(config(patients(), "local_only", **AUC), results=tmp_path))
    names = ["accuracy", "loss", "roc_auc_score"]
    all_names = [*names, *(f"{name}_own" for name in names)]

    def check(values):
        table = shown(tmp_path, values).loc["Local only"]
        for name in values:
            expected = local.loc[SITES, name] * (100 if "accuracy" in name else 1)
            assert [*table[name][SITES]] == pytest.approx([*expected])

    with pytest.warns(UserWarning, match="all sites; use roc_auc_score_own"):
        check(["roc_auc_score"])
    check(all_names)
    fs.run(config(patients(), **AUC), results=tmp_path)
    check(all_names)
    with pytest.warns(UserWarning, match="use accuracy_own"):
        check(["accuracy"])

    with pytest.warns(UserWarning, match="the table shows roc_auc_score_own"):
        table = fs.compare(tmp_path, columns="client", values="roc_auc_score")
    expected = shown(tmp_path, "roc_auc_score_own")["roc_auc_score_own"]
    assert table.to_frame()["roc_auc_score"].equals(expected)
    assert "local roc auc score" in table.to_markdown().lower()


def test_a_logged_value_with_the_name_of_a_statistic_is_shown(tmp_path):
    fs.run(config(patients(), algorithm=Logging()), results=tmp_path)
    with pytest.warns(UserWarning, match="the same value"):
        assert (shown(tmp_path, "loss_own_mean").to_numpy() == 7).all()
    assert fs.compare(tmp_path, values="loss_own_mean").to_frame().to_numpy().item() == 7
