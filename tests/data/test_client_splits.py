"""Public data, local test sets, unseen clients and distribution shifts, before any training."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.config import ConfigError
from fedscale.data.partition import partitioning
from fedscale.data.partition.partitioning import Partition, hold_out_rows
from fedscale.data.show import PartitionSummary
from fedscale.engine import problems

SMALL = {"data.clients": 8, "data.train_size": 400, "data.min_size": 5}
LOCAL = {"data.local_test": 0.25}


def prepare(keys, base=SMALL):
    run = fs.preset("fedavg", "offline", base | keys)
    problem = problems.load_problem(run)
    problems.check_partition(run, problem.dataset)
    return run, problem, *problems.partition_data(run, problem.dataset)


def images(split, rows):
    return next(split.groups(rows))[1]


@pytest.mark.parametrize("chunk", [4, 1000])
def test_each_client_holds_out_its_share_and_keeps_a_sample(chunk, monkeypatch):
    monkeypatch.setattr(partitioning, "_CHUNK", chunk)
    sizes = np.array([0, 1, 2, 3, 10, 100, 0])
    parts = Partition.from_sizes(np.arange(sizes.sum()), sizes)
    for fraction, expected in ((0.25, [0, 0, 1, 1, 3, 25, 0]), (0.99, [0, 0, 1, 2, 9, 99, 0])):
        kept, held_out = hold_out_rows(parts, fraction, np.random.default_rng(0))
        assert held_out.sizes.tolist() == expected
        for rows, *sides in zip(parts, kept, held_out, strict=True):
            assert sorted(np.concatenate(sides)) == rows.tolist()
    assert np.ptp(hold_out_rows(parts, 0.25, np.random.default_rng(0))[1][5]) > 50


def test_local_test_sets_come_from_the_same_partition_and_tuning_never_sees_them():
    whole = prepare({})[2]
    _, problem, parts, facts = prepare(LOCAL)
    tuning = prepare(LOCAL | {"data.validation": 0.2})[2]
    for client in range(8):
        assert sorted([*parts[client], *parts.held_out[client]]) == whole[client].tolist()
        assert sorted([*tuning[client], *tuning.held_out[client]]) == parts[client].tolist()
        labels = problem.dataset.train.labels[parts[client]]
        assert facts["labels"][client].tolist() == np.bincount(labels, minlength=10).tolist()
    assert facts["samples"].tolist() == parts.sizes.tolist()


def test_public_samples_and_unseen_clients_are_disjoint_from_training():
    run, problem, parts, facts = prepare(LOCAL | {"data.public": 50, "data.unseen_clients": 3})
    split, public = problems.public_samples(run, problem)
    assert split is problem.dataset.train
    assert (len(public), len(parts), len(facts["samples"]), len(parts.training)) == (50, 8, 8, 11)
    everything = [public, parts.indices, parts.training[8:].indices, parts.held_out.indices]
    assert sorted(np.concatenate(everything)) == list(range(400))
    assert problems.public_samples(*prepare({})[:2]) is None


def test_another_dataset_is_public_in_the_models_format_and_identified_by_content(tmp_path):
    rng, path, ids = np.random.default_rng(0), tmp_path / "public.npz", []
    for _ in range(2):
        x = rng.integers(0, 256, (40, 12, 12, 3), np.uint8)
        np.savez(path, x=x, y=np.arange(40) % 2)
        run, problem, parts, _ = prepare({"data.public": str(path)})
        ids.append(run.run_id)
    split, rows = problems.public_samples(run, problem)
    assert images(split, rows).shape[1:] == problem.dataset.train.images[0].shape[1:]
    assert split.grey
    assert (split.labels == -100).all()
    assert len(parts.indices) == 400
    assert ids[0] != ids[1]


def test_natural_clients_are_divided_into_seen_and_unseen(tmp_path):
    rng, owners = np.random.default_rng(0), np.repeat(np.arange(6), 20)
    table = np.column_stack([rng.normal(size=120), np.arange(120) % 2, owners])
    np.savetxt(path := tmp_path / "a.csv", table, "%g", ",", header="x,label,client", comments="")
    base = {"data.name": str(path), "data.partition": "natural", "backbone.name": "linear"}
    run, problem, parts, _ = prepare(LOCAL | {"data.unseen_clients": 2}, base)
    assert run.data.clients == 4
    assert [run.replace({"data.unseen_clients": n}).data.clients for n in (0, 3)] == [6, 3]
    owners = problem.dataset.train.clients
    pairs = zip(parts.training, parts.held_out, strict=True)
    assert sorted([*{*owners[a], *owners[b]}] for a, b in pairs) == [[n] for n in range(6)]


def test_a_clients_training_and_held_out_samples_get_its_groups_shift():
    shift = {"data.client_groups": 4, "data.rotation": 90, "data.permute_labels": True}
    run, problem, parts, facts = prepare(LOCAL | shift)
    clean, shifted = problem.dataset.train, problems.shifted_problem(run, problem, parts).dataset
    assert np.bincount(parts.groups).tolist() == [2, 2, 2, 2]
    for client, group in enumerate(parts.groups):
        for rows in (parts.held_out[client], parts[client]):
            expected = np.rot90(images(clean, rows), group, (1, 2))
            assert np.array_equal(images(shifted.train, rows), expected)
            assert np.array_equal(images(shifted.train.at(rows), np.arange(len(rows))), expected)
            labels = (clean.labels[rows] + group) % 10
            assert np.array_equal(shifted.train.labels[rows], labels)
        assert facts["labels"][client].tolist() == np.bincount(labels, minlength=10).tolist()
    plain = prepare({})[1].dataset.test
    groups = (shifted.test.labels - plain.labels) % 10
    assert np.bincount(groups).tolist() == [125] * 4
    for row, image in enumerate(images(shifted.test, np.arange(40))):
        assert np.array_equal(image, np.rot90(plain.images[0][row], groups[row]))


def test_rotation_needs_no_other_shift():
    run, problem, parts, _ = prepare(LOCAL | {"data.client_groups": 4, "data.rotation": 90})
    clean = problem.dataset.train
    assert clean.grey  # A cached property must not be taken for a field.
    shifted = problems.shifted_problem(run, problem, parts).dataset.train
    expected = np.rot90(images(clean, parts[1]), parts.groups[1], (1, 2))
    assert np.array_equal(images(shifted, parts[1]), expected)


def test_label_noise_rises_with_the_group_and_spares_held_out_samples():
    keys = {"data.client_groups": 3, "data.label_noise": 0.6, "data.train_size": 6000}
    run, problem, parts, _ = prepare(LOCAL | keys)
    noisy = problems.shifted_problem(run, problem, parts).dataset.train
    wrong = noisy.labels != problem.dataset.train.labels
    rates = [wrong[parts[parts.groups == group].indices].mean() for group in range(3)]
    assert rates == pytest.approx([0, 0.3, 0.6], abs=0.05)
    assert not wrong[parts.held_out.indices].any()


def test_a_subclass_cannot_give_a_built_in_setting_another_type():
    class Tilted(fs.Data):
        rotation: float = 15.0
        public: bool = True

        def split(self, labels, clients, rng):
            return np.array_split(np.arange(len(labels)), clients)

    with pytest.raises(fs.ConfigError, match=r"Tilted\.public would also act as the built-in"):
        prepare({"data": Tilted(name="fashion", clients=4, train_size=40)}, {})


GROUPS = LOCAL | {"data.client_groups": 2}
TABLE = {"data.name": "synthetic", "backbone.name": "linear"}


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        (LOCAL | {"data.clients": 200, "data.min_size": 1}, "fewer than 2 samples.*data.min_size"),
        (LOCAL | {"data.clients": 200, "data.min_size": 2, "data.validation": 0.2}, "fewer than 3"),
        ({"data.unseen_clients": 2}, "set data.local_test"),
        ({"data.public": 400}, "none would remain"),
        ({"data.public": "fashion"}, "the clients' own samples"),
        ({"data.public": "0.1"}, "neither a number of samples"),
        (TABLE | {"data.public": "fashion"}, "shape and encoding"),
        (LOCAL | {"data.rotation": 90}, "set data.client_groups"),
        ({"data.client_groups": 2, "data.permute_labels": True}, "set data.local_test"),
        (LOCAL | {"data.client_groups": 4, "data.rotation": 180}, "the same angle"),
        (LOCAL | {"data.client_groups": 9, "data.label_noise": 0.1}, "only 8 clients"),
        (GROUPS | TABLE | {"data.rotation": 90}, "needs images"),
    ],
)
def test_bad_settings_get_one_line(keys, message):
    with pytest.raises(ConfigError, match=message) as caught:
        prepare(keys, {} if "data.name" in keys else SMALL)
    assert "\n" not in str(caught.value)


def test_data_show_describes_the_partition_of_a_run():
    keys = GROUPS | {"data.permute_labels": True, "data.unseen_clients": 2, "data.public": 10}
    run, _, parts, facts = prepare(keys)
    summary = PartitionSummary.of(run.data, run.seed)
    assert np.array_equal(summary.counts, facts["labels"])
    assert (parts.groups[:8].sum(), parts.groups[8:].sum()) == (4, 1)
    members = ", ".join(map(str, np.flatnonzero(parts.groups[:8] == 1)))
    assert f"group 1 (labels shifted by 1): clients {members}" in summary.lines()
    assert "2 unseen clients, 10 public samples" in "\n".join(summary.lines())
