"""Every metric of a site equals scikit-learn's on that site's own test rows."""

import numpy as np
import pandas as pd
import pytest
from sklearn import metrics

import fedscale as fs
from fedscale.engine.evaluation import global_test
from fedscale.tasks import measures

AUC = {"metric.name": "sklearn.metrics:roc_auc_score"}
SITES = ["bern", "oslo", "rome"]

pytestmark = pytest.mark.usefixtures("cache")


def patients():
    """Rome reverses the signal, Wien tests only negatives, and Zug has no test rows."""
    rng = np.random.default_rng(0)
    site = rng.permutation(np.repeat([*SITES, "wien", "zug"], [150, 90, 60, 30, 20]))
    rows = pd.DataFrame(rng.normal(size=(len(site), 3)).round(3), columns=[*"abc"])
    signal = np.where(site == "rome", -1, 1) * rows["a"] + rng.normal(0, 0.7, len(site))
    is_test = (rows.index % 3 == 0) & (site != "zug")
    label = (signal > 0) & ~(is_test & (site == "wien"))
    return rows.assign(label=label * 1, site=site, split=np.where(is_test, "test", "train"))


def config(rows, method="fedavg", **keys):
    base = {"data.client": "site", "backbone.name": "linear", "rounds": 2, "cpus_per_worker": 1}
    if method != "centralized":
        base["regime.participation"] = 1
    return fs.preset(method, data=rows, **base | keys)


def final(run):
    return run.clients.query("round == 2").set_index("client_name")


def own_rows(rows, site):
    return rows[(rows["site"] == site) & (rows["split"] == "test")]


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("case", ["fedavg", "local_only", "centralized", "ditto", "plain"])
def test_tables_show_each_saved_models_metrics_on_its_own_rows(case, tmp_path, monkeypatch):
    monkeypatch.setattr(global_test, "MAX_METRIC_LOGITS", 1)
    monkeypatch.setattr(global_test, "CLIENTS_PER_PASS", 2)
    rows = patients()
    method = "ditto" if case == "plain" else case
    run = fs.run(config(rows, method, fast_paths=case != "plain", **AUC), results=tmp_path)
    table = fs.compare(tmp_path, columns="client", values="roc_auc_score_own,loss_own,accuracy_own")
    shown = table.to_frame().iloc[0]
    areas = []
    for site in SITES:
        own = own_rows(rows, site)
        risk = fs.load_model(run, site)(own).softmax(1)[:, 1].numpy()
        areas.append(metrics.roc_auc_score(own["label"], risk))
        assert shown["roc_auc_score_own", site] == pytest.approx(areas[-1])
        assert shown["loss_own", site] == pytest.approx(
            metrics.log_loss(own["label"], risk), rel=1e-5
        )
        assert shown["accuracy_own", site] == pytest.approx(
            100 * np.mean(own["label"] == (risk > 0.5))
        )
    assert shown["roc_auc_score_own"][["wien", "zug"]].isna().all()
    assert "Undefined values are left out" in table.to_markdown()
    assert "roc_auc_score is undefined" in run.summary["warnings"]

    for statistic in ("mean", "std", "min", "max"):
        expected = getattr(np, statistic)(areas)
        assert run.summary[f"roc_auc_score_own_{statistic}"] == pytest.approx(expected)
    weighted = np.average(areas, weights=[len(own_rows(rows, site)) for site in SITES])
    assert run.summary["roc_auc_score_own_weighted"] == pytest.approx(weighted)


def sensitivity(labels, predicted):
    return int((labels & predicted).sum()) / int(labels.sum())


def recall(labels, predicted):
    return metrics.recall_score(labels, predicted)


@pytest.mark.parametrize("metric", [sensitivity, recall, metrics.recall_score])
def test_an_undefined_score_is_missing_and_not_zero(metric):
    rows = patients()
    run = fs.run(config(rows, metric=metric))
    values = final(run)[f"{metric.__name__}_own"]
    own = own_rows(rows, "oslo")
    assert values["oslo"] == recall(own["label"], fs.load_model(run)(own).argmax(1))
    assert np.isnan(values["wien"])


def test_local_test_sets_have_the_same_columns():
    rows = patients()
    rows.loc[rows["site"] == "wien", "label"] = 0
    run = fs.run(config(rows, metric=recall, **{"data.local_test": 0.4}))
    clients = final(run)
    assert np.isnan(clients.loc["wien", "recall_own"])
    assert run.summary["recall_own_mean"] == pytest.approx(clients["recall"].drop("wien").mean())


def test_each_target_has_a_score_overall_and_at_each_site():
    rows = patients().drop(columns="label")
    rows = rows.assign(max=100 + 20 * rows["a"] + rows["c"] ** 2, error=rows["b"] ** 3)
    run = fs.run(config(rows, **{"data.label": "max+error"}))
    model = fs.load_model(run)
    tests = rows[rows["split"] == "test"]
    r2 = metrics.r2_score(tests[["max", "error"]], model(tests), multioutput="raw_values")
    assert [run.summary["r2_of_max"], run.summary["r2_of_error"]] == pytest.approx(r2, abs=1e-5)
    own = own_rows(rows, "rome")
    rmse = np.sqrt(np.square(own[["max", "error"]] - model(own).numpy()).mean())
    shown = final(run).loc["rome", ["rmse_of_max_own", "rmse_of_error_own", "rmse_own"]]
    assert [*shown] == pytest.approx([*rmse, rmse.mean()], rel=1e-5)
    assert measures.direction("r2_of_error_own_min") == "max"
    assert measures.direction("rmse_of_max_own_max") == "min"


@pytest.mark.slow
def test_a_shared_models_pooled_metric_is_refused_if_the_sites_have_none(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "fedscale.engine.evaluation.evaluator.Evaluator._measures_sites", False
    )  # as in 0.9
    fs.run(config(patients(), **AUC), results=tmp_path)
    with pytest.raises(fs.ConfigError, match="not recorded per client"):
        fs.compare(tmp_path, columns="client", values="roc_auc_score")


def test_other_options_are_left_to_scikit_learn():
    metric = fs.Metric.class_for(metrics.recall_score)(pos_label=0)
    assert metric._vectorized(2) is None


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_the_worst_site_can_be_the_objective(tmp_path):
    keys = {"data": patients(), "data.client": "site", "backbone.name": "linear", "rounds": 2}
    objective = "roc_auc_score_own_min"
    sweep = fs.Sweep(
        "fedavg", name="worst", overrides=keys | AUC, objective=objective, seeds=1, tune=2
    )
    sweep.run(results=str(tmp_path))
    clients = fs.load(tmp_path / "worst", "clients").query("round == 2")
    shown = fs.compare(tmp_path, "worst").to_frame().to_numpy().item()
    assert shown == pytest.approx(clients["roc_auc_score_own"].min())
