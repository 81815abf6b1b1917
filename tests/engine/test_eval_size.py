"""Evaluation on a sample of the test set (`data.eval_size`), and its confidence interval."""

import numpy as np
import pandas as pd
import pyarrow.parquet as pq
import pytest

from fedscale.config import ConfigError
from fedscale.engine import blocks
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.worker import ClientWorker
from fedscale.store.parquet import reading
from fedscale.tasks.metrics import population
from tests.support import records
from tests.support.tiny_run import config, finish, orchestrator, problem, untimed

pytestmark = pytest.mark.usefixtures("small_transformers")

EVERY = {"rounds": 4, "eval_every": 1}


def tables(run):
    return {name: untimed(pd.DataFrame(run.tables[name])) for name in ("rounds", "clients")}


def equal(a, b):
    for name, table in tables(a).items():
        pd.testing.assert_frame_equal(table, tables(b)[name], check_exact=True)


@pytest.fixture(scope="module")
def whole():
    return finish(orchestrator(config(**EVERY)))


@pytest.fixture(scope="module")
def sampled():
    return finish(orchestrator(config(**EVERY, **{"data.eval_size": 30})))


@pytest.mark.slow
def test_a_sample_as_large_as_the_test_set_is_the_test_set(whole):
    images = len(problem().dataset.test)
    for size in (images, 10 * images):
        equal(finish(orchestrator(config(**EVERY, **{"data.eval_size": size}))), whole)
    assert {row["accuracy_ci"] for row in whole.tables["rounds"]} == {0.0}


def test_the_last_round_scores_all_images(whole, sampled):
    ours, theirs = tables(sampled)["rounds"], tables(whole)["rounds"]
    pd.testing.assert_series_equal(ours.iloc[-1], theirs.iloc[-1], check_exact=True)
    assert (ours["accuracy_ci"][:-1] > 0).all()
    assert (ours["accuracy_mean"][:-1] != theirs["accuracy_mean"][:-1]).any()
    assert ours["loss"].equals(theirs["loss"])  # training does not depend on it


def test_a_round_scores_the_images_that_the_seed_draws(sampled):
    """Accuracy and interval from plain loops over the clients and the images of the round."""
    run = orchestrator(sampled.config)
    run.advance()
    worker, payload = run.pool.workers[0], run.payload()
    rows = np.sort(sampled.config.stream("evaluation", 1).choice(40, 30, replace=False))
    tests = worker.evaluator(1).tests
    assert np.array_equal(tests.labels, problem().dataset.test.labels[rows])
    one = {k: v for k, v in payload.items() if k in ("prompts", "head.weight", "head.bias")}
    logits = worker.learner.logits(blocks.tensors(one, "cpu"), worker.test_inputs[rows])
    correct = (
        np.array([[int(row.argmax()) for row in per_client] for per_client in logits])
        == tests.labels.numpy()
    )
    row = sampled.tables["rounds"][0]
    assert row["accuracy_mean"] == pytest.approx(correct.mean())
    shares = [np.mean(image) for image in correct.T]
    variance = sum((share - np.mean(shares)) ** 2 for share in shares) / 29
    error = (variance / 30 * (1 - 30 / 40)) ** 0.5
    assert row["accuracy_ci"] == pytest.approx(2.04523 * error, rel=1e-5)  # Student's t, 29


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3])
def test_sampled_evaluation_is_exact_after_resuming_on_any_number_of_workers(
    tmp_path, sampled, workers
):
    c = sampled.config.replace({"workers": workers})

    def begin(resume):
        pool = InlinePool(1, "cpu")
        pool.workers += [ClientWorker() for _ in range(workers - 1)]
        sink = Sink(str(tmp_path), "tiny")
        return RoundOrchestrator(c, problem(), problem().dataset, pool, sink, resume)

    begin(False).advance()
    finish(begin(True))
    for name, plain in tables(sampled).items():
        stored = reading.load(tmp_path / "tiny", name)[plain.columns]
        plain = plain.where(plain.notna(), np.nan)
        if workers > 1 and name == "rounds":  # Each worker sums its own share of this column.
            np.testing.assert_allclose(stored.pop("disagreement"), plain.pop("disagreement"), 1e-12)
        pd.testing.assert_frame_equal(stored, plain, check_dtype=False, check_exact=True)


@pytest.mark.slow_except("0.0")
@pytest.mark.parametrize("alike", [0.0, 0.5, 1.0])
def test_interval_has_95_percent_coverage(alike):
    """Cover independent, partly correlated and identical clients."""
    rng, images, clients = np.random.default_rng(0), 2000, 10
    easy = rng.random(images) < 0.7
    per_client = rng.random((clients, images)) < 0.7
    correct = np.where(rng.random(images) < alike, easy, per_client).mean(0)
    covered = 0
    for _ in range(2000):
        values = correct[rng.choice(images, 400, replace=False)]
        covered += abs(values.mean() - correct.mean()) <= population.confidence_half_width(
            values, images
        )
    assert 0.935 < covered / 2000 < 0.965


def test_interval_is_not_empty_when_all_predictions_are_wrong():
    assert population.confidence_half_width(np.zeros(10), 160) == pytest.approx(0.3085, abs=1e-4)
    assert population.confidence_half_width(np.zeros(160), 160) == 0


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"data.eval_size": 1}, r"^data\.eval_size=1: evaluating on one sample gives no"),
        ({"data.eval_size": -1}, r"^data\.eval_size=-1: .*greater than or equal to 0"),
    ],
)
def test_invalid_sizes_are_rejected(keys, message):
    with pytest.raises(ConfigError, match=message):
        config(**{**EVERY, **keys})


def test_older_records_have_no_interval(tmp_path):
    name = records.write(tmp_path, "old", records.config())
    for path in (tmp_path / "old" / "_live" / name).glob("rounds*.parquet"):
        pq.write_table(pq.ParquetFile(path).read().drop_columns(["accuracy_ci"]), path)
    stored = reading.load(tmp_path / "old")
    assert len(stored) and stored["accuracy_ci"].isna().all()
