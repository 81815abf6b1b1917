"""A checkpoint gives back the state that was saved, also if that state needs shards."""

import numpy as np
import pytest

from fedscale.engine.checkpointing import Checkpointer
from fedscale.engine.client_actors import InlinePool
from fedscale.store.checkpoints import checkpoint, state
from tests.support import tabular
from tests.support.tiny_run import finish, same

CLIENTS, WIDTH = 8, 256


class Population:
    """The state of one worker's clients, which all start at zero, and its checkpoints."""

    def __init__(self, root, pool):
        zeros = {name: np.zeros((1, WIDTH), np.float32) for name in ("model", "control")}
        self.store = pool.workers[0].state = state.ClientStore(range(CLIENTS), zeros)
        self.checkpointer = Checkpointer(pool, [range(CLIENTS)], (str(root), "sweep", "run"))
        self.folder = root / "sweep"
        self.round = 0

    def set(self, name, value, clients=range(CLIENTS)):
        rows = np.full((len(clients), WIDTH), value, np.float32)
        self.store.write({name: (np.array(clients), rows)})

    def save(self, counts=None, is_best=False):
        """Save the next round, and return the checkpoint as it is read from the files."""
        self.round += 1
        self.checkpointer.save(self.round, {}, {}, counts or {}, is_best=is_best)
        return checkpoint.read(str(self.folder), "run")


@pytest.fixture
def population(tmp_path, monkeypatch):
    monkeypatch.setattr(state, "SHARD_BYTES", 2048)
    pool = InlinePool(1, "cpu")
    yield Population(tmp_path, pool)
    pool.close()


def values(saved, name):
    """Return one number per client, because all values in a client's row are equal."""
    return saved.payload[name][:, 0].tolist()


def test_a_checkpoint_appends_only_the_changed_clients(population):
    population.set("model", 1)
    first = population.save()
    population.set("model", 2, clients=[3])
    second = population.save()
    assert list(second.shards.rows)[:-1] == list(first.shards.rows)
    assert values(second, "model") == [1, 1, 1, 2, 1, 1, 1, 1]


def test_rows_that_became_shared_are_not_restored(population):
    population.set("model", 1, clients=[3])
    population.set("control", 2)
    population.save()
    population.store.share({"model": np.full((1, WIDTH), 5, np.float32)})
    saved = population.save()
    assert values(saved, "model") == [5] * CLIENTS
    assert values(saved, "control") == [2] * CLIENTS


def test_the_best_round_keeps_its_shards_when_the_checkpoint_is_rewritten(population):
    population.set("model", 1)
    best = population.save(is_best=True)
    population.set("model", 2)
    latest = population.save()
    assert latest.shards.rows.keys().isdisjoint(best.shards.rows)
    assert values(latest, "model") == [2] * CLIENTS
    assert values(latest.result(), "model") == [1] * CLIENTS


@pytest.mark.parametrize("largest", [255, 256, 70_000])
def test_sample_counts_in_a_shard_keep_their_values(population, largest):
    counts = np.linspace(0, largest, CLIENTS * 100).astype(np.int64).reshape(CLIENTS, 100)
    saved = population.save({"labels": counts})
    assert saved.shards.facts
    np.testing.assert_array_equal(saved.facts["labels"], counts)


def test_recorded_rounds_are_replayed_after_the_workers_lose_their_state():
    run = tabular.start(tabular.config("scaffold"))
    run.advance()
    run._restore(None)
    assert same(finish(run).payload(), finish(tabular.start(run.config)).payload())
