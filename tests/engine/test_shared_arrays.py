"""A sweep's driver holds and sends each dataset and each model once."""

import pickle
from dataclasses import replace

import numpy as np
import pytest
from rich.console import Console

import fedscale as fs
from fedscale.engine.problems import load_problem, problem_key
from fedscale.engine.shared_arrays import DistinctArrays, fetch_arrays, put_problems
from fedscale.models.problem import ModelFiles
from fedscale.sweep.execution.interrupt import StopHandler
from fedscale.sweep.execution.shared_problems import SearchedProblems
from fedscale.sweep.tune_runner import load_problems

SMALL = {"data.name": "fashion", "data.train_size": 100, "data.clients": 2}
SMALL |= {"data.partition": "iid", "regime.participation": 1, "rounds": 1}


def config(**settings):
    return fs.preset("fedavg", overrides=SMALL | {"backbone.name": "nano"} | settings)


class Reference(int):
    """After a Ray session has ended in a process, real references cannot be serialized there."""


@pytest.fixture
def store(without_ray, monkeypatch):
    """Stand in for Ray's object store, and return its pickled objects."""
    import ray

    objects = {}

    def put(value):
        reference = Reference(len(objects))
        objects[reference] = pickle.dumps(value)
        return reference

    monkeypatch.setattr(ray, "ObjectRef", Reference)
    monkeypatch.setattr(ray, "put", put)
    monkeypatch.setattr(ray, "get", lambda reference: pickle.loads(objects[reference]))
    return objects


def copies_in(store, array):
    return sum(content.count(array.tobytes()) for content in store.values())


def largest_weight(problem):
    return max(problem.weights.values(), key=np.size)


def test_runs_share_the_images_and_weights_that_they_have_in_common():
    changes = [{}, {"backbone.name": "mlp"}, {"data.validation": 0.2}, {"data.train_size": 200}]
    runs = [config(**settings) for settings in changes]
    problems = load_problems(runs, StopHandler(Console()))
    first, other_model, validating, larger = (problems[problem_key(run)] for run in runs)
    images = first.dataset.train.images[0]
    assert other_model.dataset.train.images[0] is images
    assert validating.dataset.test.images[0] is images
    assert len(larger.dataset.train.images[0]) == 200
    assert largest_weight(larger) is largest_weight(first)


def test_only_arrays_with_the_same_bytes_and_layout_are_shared():
    original = np.zeros((400, 400), np.float32)
    original[0, 0] = np.nan
    signed = original.copy()
    signed[-1, -1] = -0.0
    arrays = DistinctArrays()
    for array in (original, signed, original.view(np.int32), np.asfortranarray(original)):
        assert arrays.add(array) is array
    assert arrays.add(original.copy()) is original


def test_each_array_is_sent_once_and_arrives_unchanged(store):
    import ray

    problem = load_problem(config(**{"data.validation": 0.2}))
    references = put_problems([problem, replace(problem, grey=False)], num_nodes=2)
    references += put_problems([load_problem(config())], num_nodes=2, earlier=references)
    images = problem.dataset.train.images[0]
    assert copies_in(store, images) == copies_in(store, largest_weight(problem)) == 1

    first, second, third = (fetch_arrays(ray.get(reference)) for reference in references)
    assert (first.grey, second.grey, len(third.dataset.train)) == (True, False, 100)
    np.testing.assert_equal(first.weights, problem.weights)
    np.testing.assert_equal(first.dataset.train.images[0], images)
    np.testing.assert_equal(first.dataset.train.rows, problem.dataset.train.rows)
    assert first.dataset.test.images[0] is first.dataset.train.images[0]


def test_a_search_over_data_sends_its_model_once(store):
    problem = load_problem(config())
    (known,) = put_problems([problem], num_nodes=2)
    searched = SearchedProblems({problem_key(config()): known}, num_nodes=2)
    references = {searched.reference(config(**{"data.train_size": size})) for size in (80, 90)}
    assert len(references & store.keys()) == 2
    assert copies_in(store, largest_weight(problem)) == 1


@pytest.mark.parametrize("num_nodes", [1, 2])
def test_a_language_models_files_are_sent_once_and_only_to_other_nodes(store, tmp_path, num_nodes):
    content = np.random.default_rng(0).random(10**5)
    content.tofile(tmp_path / "weights")
    problem = replace(load_problem(config()), model_files=ModelFiles(tmp_path, ("weights",), ""))
    put_problems([problem, problem], num_nodes)
    assert copies_in(store, content) == num_nodes - 1


@pytest.mark.slow
def test_trials_and_test_runs_share_their_data(store, tmp_path):
    sweep = fs.Sweep("fedavg", seeds=[0], tune=2, overrides=SMALL | {"backbone.name": "mlp"})
    sweep.run(results=str(tmp_path / "results"))
    assert sweep.table()["runs"].tolist() == [1]
    assert copies_in(store, load_problem(config()).dataset.train.images[0]) == 1
