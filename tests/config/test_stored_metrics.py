"""A stored run's scikit-learn metric is restored by its name, and no other code is."""

from functools import partial, wraps

import pytest
from sklearn import metrics

import fedscale as fs
from fedscale.config import from_json

AUC = {"metric.name": "sklearn.metrics:roc_auc_score"}


@wraps(metrics.recall_score)
def wrapped_recall(*arguments, **options):
    return 100 * metrics.recall_score(*arguments, **options)


def test_a_metric_of_scikit_learn_is_restored_with_its_options():
    config = fs.preset("fedavg", **AUC, **{"metric.average": "weighted"})
    assert from_json(config.json_text()).run_id == config.run_id


@pytest.mark.parametrize("metric", [wrapped_recall, partial(metrics.f1_score, labels=[1])])
def test_a_wrapper_must_be_passed_again(metric):
    with pytest.raises(fs.ConfigError, match="pass it again"):
        from_json(fs.preset("fedavg", metric=metric).json_text())


@pytest.mark.slow
@pytest.mark.usefixtures("cache", "without_ray")
def test_a_later_sweep_inherits_the_metric(tmp_path):
    keys = {"data.name": "synthetic", "data.clients": 2, "backbone.name": "linear", "rounds": 1}
    fs.Sweep("fedavg", name="tuned", seeds=1, tune=2, **keys, **AUC).run(results=str(tmp_path))
    later = fs.Sweep("fedavg", name="later", seeds=1, start_from=str(tmp_path / "tuned"))
    later.run(results=str(tmp_path))
    assert fs.load(tmp_path / "later", "final")["roc_auc_score"].notna().all()


class OwnMerge(fs.Merge):
    def merge(self, near):
        return near.mean()


class OwnLocal(fs.Local):
    pass


def test_one_error_names_all_missing_custom_components():
    config = fs.preset("fedavg", merge=OwnMerge(), local=OwnLocal())
    with pytest.raises(fs.ConfigError, match="pass it again as local=…, merge=…"):
        from_json(config.json_text())
