"""With several CPUs, other processes read the same batches ahead, and none outlives the run."""

import multiprocessing
import os
import signal
import socket

import numpy as np
import pytest
import torch
from torch.utils.data import (
    DataLoader,
    Dataset,
    WeightedRandomSampler,
    default_collate,
    get_worker_info,
)

import fedscale as fs
from fedscale.core import inherited_files
from fedscale.data.custom.lazy_samples import LazySamples
from fedscale.data.generators import global_states
from fedscale.local import prefetching
from tests.support import tabular

pytestmark = [
    pytest.mark.usefixtures("cache"),
    pytest.mark.skipif(not inherited_files.can_list_open_files(), reason="needs Linux"),
]

(X, Y), TEST = tabular.dataset(120)


class Noisy(Dataset):
    def __len__(self):
        return len(X)

    def sample(self, index):
        return X[index]

    def __getitem__(self, index):
        noise = torch.randn(6) + float(np.random.rand())
        return torch.tensor(self.sample(index)) + 0.1 * noise, Y[index]


def configure(train, method="fedavg", **keys):
    defaults = {"local.batch_size": 16, "rounds": 2, "eval_every": 1, "data.scale": "none"}
    defaults["regime.participation"] = 1
    return tabular.config(method, 3, data=(train, TEST), **defaults | keys)


@pytest.fixture
def own_reads(monkeypatch):
    """The number of samples in each random read of this process."""
    sizes = []
    draw = LazySamples.draw

    def counting(self, rows, seeds):
        if seeds is not None:
            sizes.append(len(rows))
        return draw(self, rows, seeds)

    monkeypatch.setattr(LazySamples, "draw", counting)
    return sizes


@pytest.fixture(autouse=True)
def start_at_once_and_leave_no_process(monkeypatch):
    monkeypatch.setattr(prefetching, "_SAMPLES_BEFORE_START", 0)
    monkeypatch.setattr(prefetching, "_MIN_TASK_SECONDS", 0)
    before = set(multiprocessing.active_children())
    yield
    assert set(multiprocessing.active_children()) <= before


def assert_same_with_two_cpus(config, own_reads):
    expected = fs.run(config).payload
    own_reads.clear()
    states = global_states()
    actual = fs.run(config.replace({"cpus_per_worker": 2})).payload
    assert global_states() == states
    tabular.assert_close(actual, expected, tolerance=0)


class OwnLoader(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model, loader=client.loader(indices=range(1, client.num_samples)))
        return {"model": client.model.state_dict()}


class Interleaving(fs.Algorithm):
    def client_update(self, client, message):
        next(iter(client.loader()))
        pairs = zip(client.loader(), client.loader(batch_size=5), strict=False)
        client.train(client.model, loader=[batch for pair in pairs for batch in pair])
        return {"model": client.model.state_dict()}


PRIVATE = {"privacy.name": "dp_sgd", "privacy.noise": 1.0}


@pytest.mark.slow_except("fedavg-keys0")
@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("fedavg", {"data.local_test": 0.2, "data.train_size": 90}),
        ("scaffold", {"fast_paths": False}),
        ("fedavg", PRIVATE),
        (OwnLoader, {"data.partition": "iid"}),
    ],
)
def test_other_processes_read_the_same_batches(method, keys, own_reads):
    assert_same_with_two_cpus(configure(Noisy(), method, **keys, **{"local.epochs": 1}), own_reads)
    assert len(own_reads) == 3  # Two tasks are timed, and one is compared.


def test_a_samplers_draws_are_read_ahead(own_reads):
    loader = DataLoader(Noisy(), sampler=WeightedRandomSampler(1 + Y, 200))
    assert_same_with_two_cpus(configure(loader, **{"local.epochs": 1}), own_reads)
    assert len(own_reads) == 3


def mixup(items):
    x, y = default_collate(items)
    share = torch.rand(())
    targets = torch.nn.functional.one_hot(y, tabular.CLASSES)
    return share * x + (1 - share) * x.roll(1, 0), share * targets + (1 - share) * targets.roll(
        1, 0
    )


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", OwnLoader])
def test_batches_are_read_ahead_before_a_collate_fn_mixes_them(method, own_reads):
    sampler = WeightedRandomSampler(1 + Y, 200)
    loader = DataLoader(Noisy(), 16, sampler=sampler, collate_fn=mixup)
    config = configure(loader, method, rounds=1, **{"data.partition": "iid"})
    assert config.batch_transform is not None
    assert config.data.load().train._sampling.epoch_length == 200
    assert_same_with_two_cpus(config, own_reads)
    assert len(own_reads) == 3


def test_samples_that_are_quick_to_read_start_no_process(monkeypatch):
    monkeypatch.setattr(prefetching, "_MIN_TASK_SECONDS", 60)
    before = multiprocessing.active_children()
    seen = []
    config = configure(Noisy(), cpus_per_worker=2)
    fs.run(config, on_measure=lambda row: seen.append(multiprocessing.active_children()))
    assert seen[-1] == before


def test_the_processes_start_once_the_run_has_enough_samples(monkeypatch, own_reads):
    monkeypatch.setattr(prefetching, "_SAMPLES_BEFORE_START", 300)
    assert_same_with_two_cpus(configure(Noisy()), own_reads)
    assert 2 * 120 < sum(own_reads) < 2 * 120 + 96  # Only the first round is read here.


@pytest.mark.slow
def test_loaders_may_be_abandoned_or_interleaved(own_reads):
    assert_same_with_two_cpus(configure(Noisy(), Interleaving), own_reads)


class Archive(Noisy):
    file = None

    def sample(self, index):
        self.file.seek(24 * index)
        os.sched_yield()
        return np.frombuffer(self.file.read(24), np.float32)


def test_processes_do_not_share_the_offset_of_an_open_file(tmp_path, monkeypatch, own_reads):
    X.tofile(tmp_path / "samples")
    with open(tmp_path / "samples", "rb", buffering=0) as file:
        monkeypatch.setattr(Archive, "file", file)
        assert_same_with_two_cpus(configure(Archive(), rounds=1), own_reads)
    assert len(own_reads) == 3


class Remote(Noisy):
    sockets = ()

    def sample(self, index):
        client, server = self.sockets
        client.sendall(bytes([index]))
        return X[server.recv(1)[0]]


def test_a_dataset_with_an_open_connection_is_read_in_this_process(monkeypatch, own_reads):
    client, server = socket.socketpair()
    with client, server:
        monkeypatch.setattr(Remote, "sockets", (client, server))
        assert_same_with_two_cpus(configure(Remote()), own_reads)
    assert sum(own_reads[2:]) == 2 * 2 * 120


class WorkerAware(Noisy):
    def sample(self, index):
        return X[index] + (get_worker_info() is not None)


def test_a_dataset_that_differs_in_a_loader_process_is_read_in_this_process(own_reads):
    assert_same_with_two_cpus(configure(WorkerAware(), rounds=1), own_reads)


@pytest.mark.timeout(60)
@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
def test_a_process_may_end_while_it_asks_whether_to_stop(own_reads, monkeypatch):
    calls = []

    def is_set(event):
        calls.append(os.getpid())
        with event._cond:
            if get_worker_info() is not None and calls.count(os.getpid()) > 1:
                signal.pause()  # The process is ended while it holds the lock.
        return False

    monkeypatch.setattr("multiprocessing.synchronize.Event.is_set", is_set)
    assert_same_with_two_cpus(configure(WorkerAware(), rounds=1), own_reads)


class WithSigtermAction(WorkerAware):
    """Acts like a process that has not yet installed PyTorch's handler of SIGTERM."""

    def __init__(self, action):
        super().__init__()
        self.action = action

    def sample(self, index):
        if get_worker_info() is not None:
            signal.signal(signal.SIGTERM, signal.Handlers[self.action])
        return super().sample(index)


@pytest.mark.slow
@pytest.mark.parametrize("action", ["SIG_IGN", "SIG_DFL"])
def test_a_process_ends_without_an_error_whatever_sigterm_does(action, own_reads, monkeypatch):
    if action == "SIG_IGN":  # No process would end in any time.
        monkeypatch.setattr(prefetching, "_SECONDS_TO_END", 0.1)
    assert_same_with_two_cpus(configure(WithSigtermAction(action), rounds=1), own_reads)


class Files(Noisy):
    def __init__(self, folder):
        self.path = folder / "samples.npy"
        np.save(self.path, X)

    def sample(self, index):
        return np.load(self.path)[index]


@pytest.mark.parametrize(
    ("change", "message"),
    [(os.remove, "cannot be read on"), (lambda path: np.save(path, -X), "has changed during")],
)
def test_an_error_in_a_loader_process_is_one_line(change, message, tmp_path):
    dataset = Files(tmp_path)
    config = configure(dataset, cpus_per_worker=2)
    with pytest.raises(Exception, match=message) as caught:
        fs.run(config, on_measure=lambda row: row["round"] and change(dataset.path))
    assert "\n" not in str(caught.value)


class Hanging(Noisy):
    def sample(self, index):
        worker = get_worker_info()
        if worker is not None:
            os.kill(os.getpid(), signal.SIGINT)
            if worker.id == 0:
                os.kill(os.getppid(), signal.SIGINT)
            signal.pause()
        return X[index]


def test_ctrl_c_ends_processes_that_hang(capfd):
    config = configure(Hanging(), cpus_per_worker=2)
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            fs.run(config)
    finally:
        signal.signal(signal.SIGINT, handler)
    assert "Traceback" not in capfd.readouterr().err
