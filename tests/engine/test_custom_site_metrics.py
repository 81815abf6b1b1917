"""Scores by site leave the results of custom tasks, metrics and logs as they are without sites."""

from typing import ClassVar

import numpy as np
import pytest
import torch

import fedscale as fs
from tests.engine.test_site_metrics import config, final, patients

pytestmark = pytest.mark.usefixtures("cache")

SEEN = []


def accumulated(labels, predicted):
    SEEN.extend(labels == predicted)
    return np.mean(SEEN)


def _remember(score, best=[0.0]):  # noqa: B006
    best[0] = max(best[0], score)
    return best[0]


def best_so_far(labels, predicted):
    return _remember(np.mean(labels == predicted))


def bootstrapped(labels, predicted):
    return np.random.choice(labels == predicted, len(labels)).mean()


class Smoothed(fs.Metric):
    columns = ("smoothed", "hits")
    calls: ClassVar[int] = 0

    def measure(self, labels, logits):
        type(self).calls += 1
        hits = np.mean(labels == logits.argmax(1))
        self._mean = 0.5 * getattr(self, "_mean", 0) + 0.5 * hits
        return {"smoothed": self._mean + self.calls, "hits": hits}


@pytest.mark.slow_except("accumulated")
@pytest.mark.parametrize("name", ["accumulated", "best_so_far", "bootstrapped", "smoothed"])
def test_a_metrics_state_is_not_changed_by_the_sites(name, monkeypatch):
    def run():
        SEEN.clear()
        _remember.__defaults__[0][0] = 0.0
        Smoothed.calls = 0
        np.random.seed(0)
        return fs.run(config(patients(), metric=globals().get(name) or Smoothed(), eval_every=1))

    with_sites = run()
    monkeypatch.setattr("fedscale.engine.evaluation.evaluator.Evaluator._measures_sites", False)
    assert with_sites.rounds[name].tolist() == run().rounds[name].tolist()
    clients = final(with_sites)
    if name == "bootstrapped":
        assert clients.loc["bern", "bootstrapped_own"] > 0
    else:
        assert f"{name} depends on its earlier calls" in with_sites.summary["warnings"]
        assert clients.filter([f"{name}_own"]).isna().all(axis=None)
    if name == "smoothed":
        assert clients["hits_own"].equals(clients["accuracy_own"])


def test_a_saved_file_has_the_whole_test_set(tmp_path):
    def saved(labels, predicted):
        np.save(tmp_path / "labels.npy", labels)
        return np.mean(labels == predicted)

    rows = patients()
    clients = final(fs.run(config(rows, metric=saved)))
    assert len(np.load(tmp_path / "labels.npy")) == (rows["split"] == "test").sum()
    assert clients["saved_own"].equals(clients["accuracy_own"])


class Screening(fs.Classification):
    measures: str = "accuracy sensitivity odds"

    def scores(self, outputs, labels):
        return torch.stack([outputs.argmax(-1), labels], -1).float()

    def final_scores(self, scores, labels):
        return (scores[..., 0] == scores[..., 1]).astype("f4")

    def pooled_measures(self, scores):
        found = [[predicted for predicted, label in model.tolist() if label] for model in scores]
        return {"sensitivity": np.array([sum(hits) / len(hits) for hits in found])}

    def extra_measures(self, scores, losses, data):
        return {"odds": np.array([scores.item() / (1 - scores.item())])}


def test_a_task_that_fails_on_single_sites_completes():
    rows = patients()
    run = fs.run(config(rows, task=Screening()))
    positives = rows.query("site == 'oslo' and split == 'test' and label == 1")
    sensitivities = final(run)["sensitivity_own"]
    expected = fs.load_model(run)(positives).argmax(1).float().mean().item()
    assert sensitivities["oslo"] == pytest.approx(expected)
    assert np.isnan(sensitivities["wien"])
    assert run.summary["sensitivity_own_min"] == sensitivities.min()
    assert run.summary["odds"] > 0 and "extra_measures() raises" in run.summary["warnings"]


class PositiveIfLarge(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(3, 2)

    def forward(self, x):
        x = x.flatten(1)
        return self.linear(x) + torch.tensor([0, 100]) * (x[:, :1] - 1).sign()


def ppv(labels, predicted):
    return (labels & predicted).sum() / predicted.sum()


@pytest.mark.parametrize("keys", [{}, {"data.local_test": 0.4}])
def test_a_site_that_the_predictions_leave_without_a_value_is_not_left_out(keys):
    rows = patients()
    rows["a"] = np.where(rows["site"] == "rome", 3.0, 0.0)
    settings = config(rows, metric=ppv, **keys).replace({"backbone": PositiveIfLarge()})
    run = fs.run(settings)
    assert final(run).loc["rome", "ppv_own"] > 0
    assert run.rounds[["ppv_own_min", "ppv_own_mean"]].isna().all(axis=None)
    assert "unscored_sites" in run.summary["warning_kinds"]


class Logging(fs.Algorithm):
    def client_update(self, client, message):
        x, _ = next(iter(client.loader()))
        client.log("confidence", client.model(x[:0]).mean())
        client.log("loss_own_mean", 7)
        client.train(client.model)
        return {"model": client.model.state_dict()}


def test_logged_values_keep_their_columns():
    run = fs.run(config(patients(), algorithm=Logging()))
    assert run.rounds["loss_own_mean"].tolist() == [7, 7]
    assert run.rounds["confidence"].isna().all() and run.clients["confidence"].isna().all()
