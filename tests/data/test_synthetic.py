"""Synthetic(α, β): its distributions, its identity and its use in runs."""

import numpy as np
import pytest
from scipy import stats

import fedscale as fs
from fedscale.config import from_json
from fedscale.data.builtin.synthetic import Synthetic, describe
from fedscale.data.catalogue import DataUnavailableError
from fedscale.engine.problems import problem_key

KEYS = {"data.name": "synthetic", "backbone.name": "mlp"}


def test_client_sizes_are_lognormal_and_shrink_for_large_populations():
    train, test = Synthetic(5000).sizes()
    assert np.abs(train - 0.9 * (train + test)).max() < 1
    expected = np.random.default_rng(1).lognormal(4, 2, 5000).astype(int) + 50
    assert stats.ks_2samp(train + test, expected).pvalue > 0.01
    train, test = Synthetic(200_000).sizes()
    assert (train + test).mean() == pytest.approx(20, rel=0.05) and train.min() == test.min() == 1
    assert "data.synthetic_samples" in describe(Synthetic(200_000)).notes[0]


@pytest.mark.parametrize("beta", [0.0, 2.0])
def test_distributions_match_a_plain_implementation(beta):
    train = Synthetic(300, 1.0, beta).generate().train
    rows = np.searchsorted(train.clients, np.arange(300))[:, None] + np.arange(40)
    x, variances = train.images[0][rows], np.arange(1, 61) ** -1.2
    np.testing.assert_allclose(x.var(axis=1, ddof=1).mean(axis=0), variances, rtol=0.06)
    assert x.mean(axis=(1, 2)).std() == pytest.approx(np.sqrt(beta**2 + 1 / 60), rel=0.15)
    assert x.mean(axis=1).var(axis=1, ddof=1).mean() == pytest.approx(1, rel=0.05)
    rng, expected = np.random.default_rng(0), []
    for _ in range(300):
        u, v = rng.normal(), rng.normal(rng.normal(0, beta), 1, 60)
        samples = rng.normal(v, np.sqrt(variances), (40, 60))
        logits = samples @ rng.normal(u, 1, (60, 10)) + rng.normal(u, 1, 10)
        expected.append(np.bincount(logits.argmax(axis=1)).max())
    majorities = [np.bincount(labels).max() for labels in train.labels[rows]]
    assert stats.ks_2samp(majorities, expected).pvalue > 0.01


@pytest.mark.parametrize("iid", [False, True])
def test_both_splits_are_labelled_by_the_clients_model(iid):
    spec = Synthetic(1100, iid=iid, samples=4)
    models = np.concatenate([batch for _, batch, _ in spec._distributions()])
    assert len(np.unique(models[:, 0, 0])) == (1 if iid else 1100)
    dataset = spec.generate()
    for split in (dataset.train, dataset.test):
        logits = np.einsum("nf,nfk->nk", split.images[0], models[split.clients, :-1])
        assert np.array_equal((logits + models[split.clients, -1]).argmax(axis=1), split.labels)
    assert not {*map(bytes, dataset.train.images[0])} & {*map(bytes, dataset.test.images[0])}


def test_a_clients_data_depends_on_neither_the_population_nor_alpha():
    small, large = Synthetic(5).generate().train, Synthetic(9, alpha=3.0).generate().train
    assert np.array_equal(small.images[0], large.images[0][: len(small)])
    assert np.array_equal(small.labels, large.labels[: len(small)])
    assert "does not change the labels" in describe(Synthetic(9, alpha=3.0)).notes[0]


@pytest.mark.parametrize(
    "change",
    [
        {"data.clients": 12},
        {"data.synthetic_beta": 0.5},
        {"data.synthetic_iid": True},
        {"data.synthetic_samples": 9},
    ],
)
def test_parameters_identify_the_dataset(change):
    base = fs.preset("fedavg", **KEYS)
    assert (base.data.key, base.data.clients) == ("natural", 30)
    changed = from_json(base.json_text()).replace(change)
    assert changed.run_id == fs.preset("fedavg", **KEYS, **change).run_id != base.run_id
    assert problem_key(changed) != problem_key(base)
    assert problem_key(changed.replace({"data.partition": "iid"})) == problem_key(changed)
    assert len(changed.data.load().train) == changed.data.dataset_metadata.train


def test_a_local_folder_named_synthetic_takes_precedence(cache, tmp_path):
    (tmp_path / "synthetic").mkdir()
    rows = "".join(f"{i / 100},{i % 2}\n" for i in range(100))
    (tmp_path / "synthetic" / "train.csv").write_text("a,label\n" + rows)
    data = fs.preset("fedavg", **KEYS).data
    assert data.key == "dirichlet" and data.load().num_classes == 2


def test_dataset_larger_than_memory_is_rejected():
    with pytest.raises(DataUnavailableError, match="does not fit in memory"):
        Synthetic(10**6, samples=10**6).generate()


def test_fedavg_learns_the_iid_variant():
    keys = {"data.synthetic_iid": True, "data.synthetic_samples": 100, "local.lr": 0.3}
    config = fs.preset("fedavg", rounds=10, **KEYS, **keys)
    labels = config.data.load().test.labels
    majority = np.bincount(labels).max() / len(labels)
    assert fs.run(config).summary["accuracy_mean"] > majority + 0.1
