"""Multi-node clusters: worker placement, rejected requests and timeouts.

The GPUs are only declared to Ray, so placement is real but nothing computes on them.
"""

import json
import os
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import fedscale
from fedscale.cluster import capacity, local, sessions
from fedscale.cluster.capacity import Machine
from fedscale.cluster.deaths import take_last_output
from fedscale.cluster.stacks import this_process
from fedscale.cluster.unattended import OutputCapture
from fedscale.config import ConfigError
from fedscale.engine import client_actors
from tests.algorithms.examples import Noisy, Picky, network
from tests.support import tabular
from tests.support.cluster import SMALL_NODE, private_cluster
from tests.support.tiny_run import KEYS, config

HEAD = Machine(2, 0)
GPU = Machine(4, 1)


@pytest.fixture(scope="module", autouse=True)
def loopback():
    """Keep all test nodes on the loopback interface."""
    with local.loopback_only():
        yield


@pytest.fixture(scope="module")
def nodes():
    """A head of 2 CPUs and two machines of 4 CPUs and 1 declared GPU."""
    with private_cluster(num_cpus=2) as started:
        started.add_node(num_cpus=4, num_gpus=1, memory=4 * 10**9, **SMALL_NODE)
        started.add_node(num_cpus=4, num_gpus=1, memory=4 * 10**9, **SMALL_NODE)
        yield started


@pytest.fixture(scope="module")
def cluster(nodes):
    """The nodes, with this process attached as a sweep would be."""
    place = sessions.resolve(nodes.address)
    with sessions.session(place):
        yield nodes


def layout(workers, gpus="auto", cpus=1, clients=100):
    return config(
        **{"data.partition": "iid", "data.clients": clients, "graph.degree": 4},
        workers=workers,
        gpus_per_worker=gpus,
        cpus_per_worker=cpus,
    )


def packed(machines, cpus, share):
    """Count the workers that fit by placing them one at a time; the reference implementation."""
    count = 0
    for machine in machines:
        free, gpus = machine.cpus, [1.0] * int(machine.gpus)
        while free >= cpus and count < 10_000:
            candidates = [i for i, left in enumerate(gpus) if left >= min(share, 1) - 1e-9]
            if share and len(candidates) < max(1, int(share)):
                break
            for i in candidates[: max(1, int(share)) if share else 0]:
                gpus[i] -= min(share, 1)
            free, count = free - cpus, count + 1
    return count


@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    st.lists(st.builds(Machine, st.integers(0, 9), st.integers(0, 4)), max_size=4),
    st.integers(1, 4),
    st.sampled_from([0, 1, 2, 3, 0.5, 0.3333, 0.25, 0.1666, 0.1]),
)
def test_fitting_matches_sequential_placement(machines, cpus, share):
    assert capacity.count_fitting_workers(machines, cpus, share) == packed(machines, cpus, share)


@pytest.mark.parametrize(
    ("requested", "machines", "share"),
    [
        (layout(6, "0.4"), [Machine(8, 2)], 0.3333),
        (layout(10, "0.6"), [Machine(16, 8)], 0.5),
        (layout(48, "0.18"), [Machine(64, 8)], 0.1666),
        (layout(16), [Machine(16, 2)], 0.125),
        (layout(2), [HEAD, GPU, GPU], 1.0),
        (layout(2), [HEAD], 0.0),
        (layout(2, "0"), [HEAD, GPU], 0.0),
        (layout(3, "2"), [Machine(4, 5), Machine(4, 3)], 2.0),
    ],
)
def test_gpu_fractions_that_fit(requested, machines, share):
    assert capacity.check_fit(requested, machines) == share


@pytest.mark.parametrize(
    ("requested", "machines", "message"),
    [
        (layout(80, "0.18"), [Machine(99, 8)], "80 worker.* 8 GPUs.* 48 would fit.*worker=0.1"),
        (layout(17, "0.6"), [Machine(99, 8)], "16 would fit.* gpus_per_worker=0.3333"),
        (layout(2, "0.5"), [HEAD, HEAD], "0 GPUs available.* 0 would fit.* gpus_per_worker=0"),
        (layout(2, "2"), [Machine(9, 3), Machine(9, 1)], "1 would fit.* gpus_per_worker=1"),
        (layout(1, "2"), [GPU, GPU], "0 would fit"),  # two GPUs, on two machines
        (
            layout(4, "0", 2),
            [Machine(1)] * 8,
            "on one machine.* 8 × 1 CPUs; use at most cpus_per_w",
        ),
        (layout(4, "0.5", 3), [HEAD, GPU, GPU], "2 × 4 CPUs \\+ 1 GPUs.*at most workers=2"),
        (layout(1, "0.5", 9), [Machine(64), GPU], "at most cpus_per_worker=4"),
        (layout(1, "0"), [], "no CPUs"),
    ],
)
def test_oversized_request_suggests_settings_that_fit(requested, machines, message):
    with pytest.raises(ConfigError, match=message) as caught:
        capacity.check_fit(requested, machines)
    assert "\n" not in str(caught.value)


def test_suggested_settings_fit():
    with pytest.raises(ConfigError, match=r"gpus_per_worker=0.1$"):
        capacity.check_fit(layout(80, "0.18"), [Machine(99, 8)])
    assert capacity.check_fit(layout(80, "0.1"), [Machine(99, 8)]) == 0.1
    assert capacity.check_fit(layout(48, "0.18"), [Machine(99, 8)]) == 0.1666


@pytest.fixture
def stub(monkeypatch):
    """Replace the worker, which imports torch, with an actor that reports its placement."""

    class Where:
        def __init__(self, threads, device, folder):
            self.arguments = (threads, device)

        def ready(self):
            pass

        def call(self, method):
            import ray

            return ray.get_runtime_context().get_node_id(), ray.get_gpu_ids(), self.arguments

    monkeypatch.setattr(client_actors, "ClientWorkerActor", Where)


@pytest.mark.slow
def test_gpu_fractions_fill_every_gpu(cluster, stub):
    share = capacity.admit(layout(6, "0.4"), "local")
    pool = client_actors.RayPool(6, 1, share, timeout_s=60)
    try:
        result = [pool.get(pool.call(i, "where")) for i in range(6)]
    finally:
        pool.close()
    assert share == 0.3333
    assert sorted(Counter(node for node, _, _ in result).values()) == [3, 3]
    assert all(len(gpus) == 1 and reported == (1, "cuda") for _, gpus, reported in result)


@pytest.mark.slow
def test_trial_placement_group_spans_nodes(cluster):
    import ray
    from ray.util import placement_group_table, remove_placement_group

    from fedscale.sweep.trial import resources

    requested = layout(4, "0.5")
    group = resources(requested, capacity.admit(requested, "local")).to_placement_group()
    try:
        assert group.wait(60)
        placed = placement_group_table(group)["bundles_to_node_id"].values()
    finally:
        remove_placement_group(group)
    gpus = {n["NodeID"]: n["Resources"].get("GPU", 0) for n in ray.nodes()}
    assert sorted(Counter(placed).values()) == [2, 2] and all(gpus[node] == 1 for node in placed)


@pytest.mark.slow
def test_memory_reservations_limit_the_runs_on_each_node(cluster):
    from ray.util import remove_placement_group

    from fedscale.engine.footprint import MemoryEstimate
    from fedscale.sweep.trial import resources

    run, require = layout(1, "0.25"), MemoryEstimate(0, 0, 0, "lower data.clients").require
    with pytest.raises(ConfigError, match=r"memory per worker.*lower data\.clients"):
        capacity.admit_memory(run, "local", 0.25, 5 * 10**9, require)
    # The object store counts toward what fits, but cannot be reserved.
    assert capacity.admit_memory(run, "local", 0.25, 4_050_000_000, require) == 4 * 10**9
    reserved = capacity.admit_memory(run, "local", 0.25, 3 * 10**9, require)
    groups = []
    try:
        for fits in (True, True, False):  # CPUs and GPUs alone would allow eight
            groups.append(resources(run, 0.25, reserved).to_placement_group())
            assert groups[-1].wait(60 if fits else 1) == fits
    finally:
        for group in groups:
            remove_placement_group(group)


@pytest.mark.slow
def test_unplaceable_workers_time_out(cluster, stub):
    with pytest.raises(RuntimeError, match=r"workers \(each 1 CPUs, 0.5 GPUs\) did not start"):
        client_actors.RayPool(5, 1, 0.5, timeout_s=2).wait()


@pytest.mark.slow
def test_the_last_output_of_a_dead_process_comes_from_its_node(cluster):
    import ray

    @ray.remote(num_cpus=3)  # The head has too few CPUs.
    class Mortal:
        def process(self):
            return this_process()

        def die(self):
            with OutputCapture(this_process().output_file).active():
                print("last words")
                os._exit(1)

    actor = Mortal.remote()
    process = ray.get(actor.process.remote())
    assert process.node_id != ray.get_runtime_context().get_node_id()
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(actor.die.remote())
    on_lost_node = process._replace(node_id="ab" * 28)
    assert take_last_output([process, on_lost_node]) == ["last words\n", ""]


@pytest.mark.slow
def test_an_algorithm_gives_identical_results_on_two_nodes(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keys = {"algorithm": Noisy(), "backbone": network, "gpus_per_worker": "0"}
    # A node has room for one such worker only.
    run = tabular.config(**keys, cpus_per_worker=3, **{"regime.clients_per_round": 5})
    single = fedscale.run(run)
    two = fedscale.run(run, workers=2, address=cluster.address, results="out/of")
    assert two.summary["threads"] == 3  # as requested, regardless of OMP_NUM_THREADS
    assert single.server_state() == two.server_state()
    assert single.clients.equals(two.clients)
    assert single.client_state(11) == two.client_state(11)
    # Other nodes have other working directories, so the orchestrator must run on the driver's.
    stored = fedscale.load(tmp_path / "out/of/runs", "runs")
    assert stored[["run_id", "status"]].to_numpy().tolist() == [[run.run_id, "completed"]]


@pytest.mark.slow
def test_exchanges_with_chosen_neighbours_give_identical_results_on_two_nodes(cluster):
    keys = {"algorithm": Picky(), "backbone": network, "gpus_per_worker": "0", "rounds": 2}
    keys |= {"regime.mix_after": "batch", "local.batch_size": 4, "local.steps": 2}
    single = tabular.config("dpsgd", 6, cpus_per_worker=3, **keys)
    results = fedscale.run(single), fedscale.run(single, workers=2, address=cluster.address)
    assert results[0].clients.equals(results[1].clients)
    assert results[0].client_state(5)["heard"] == results[1].client_state(5)["heard"]


@pytest.mark.parametrize(
    ("requested", "message"),
    [
        (layout(5, "0.5"), "4 would fit"),
        (layout(2, "0", 5), "at most cpus_per_worker=4"),
        (layout(3, "0", 4), "at most workers=2"),
        (layout(1, "2"), "0 would fit"),
    ],
)
@pytest.mark.slow
def test_fixed_size_cluster_rejects_without_waiting(cluster, requested, message):
    with pytest.raises(ConfigError, match=message):
        capacity.admit(requested, cluster.address, pytest.fail)  # called before every wait


@pytest.fixture
def limits(monkeypatch, tmp_path):
    """Return a function that writes the autoscaler configuration as `ray up` does."""
    monkeypatch.setattr(os.path, "expanduser", lambda path: path.replace("~", str(tmp_path)))

    def write(most, least=0):
        kinds = {
            "head": {"max_workers": 0, "resources": {"CPU": 2, "GPU": 0}},
            "gpu": {
                "min_workers": least,
                "max_workers": 8,
                "resources": {"CPU": 4, "GPU": 1},
            },
        }
        text = json.dumps({"available_node_types": kinds, "max_workers": most})
        (tmp_path / "ray_bootstrap_config.yaml").write_text(text)

    return write


@pytest.mark.slow
def test_admission_waits_for_the_autoscaler(cluster, limits):
    from ray.util import placement_group, placement_group_table, remove_placement_group

    limits(most=3)
    assert capacity.max_node_count(cluster.address) == 4
    reported, three = [], layout(3, "1")
    with pytest.raises(ConfigError, match="could not be placed within 1 s on"):
        capacity.admit(three, cluster.address, reported.append, growth_s=1)
    assert len(reported) == 1 and "waiting for the cluster to grow" in reported[0]
    with pytest.raises(ConfigError, match=r"more than the 3 GPUs available.* 3 would fit"):
        capacity.admit(layout(4, "1"), cluster.address)
    with pytest.raises(ConfigError, match="2 GPUs"):  # a local session cannot scale up
        capacity.admit(three, "local")

    other_job = placement_group([{"GPU": 0.25}])  # A busy node counts toward the cluster's size.
    assert other_job.wait(60)
    with ThreadPoolExecutor() as executor:  # nodes are added by the main thread only
        requested = executor.submit(capacity.admit, three, cluster.address, growth_s=60)
        deadline = time.monotonic() + 30
        while not any(  # The autoscaler reacts to pending placement groups.
            group["state"] == "PENDING" and len(group["bundles"]) == 3
            for group in placement_group_table().values()
        ):
            assert time.monotonic() < deadline
            time.sleep(0.1)
        time.sleep(1)
        assert not requested.done()
        added = cluster.add_node(object_store_memory=100_000_000, num_cpus=4, num_gpus=1)
        assert requested.result() == 1.0
    remove_placement_group(other_job)
    cluster.remove_node(added)


@pytest.mark.slow
def test_admission_waits_for_min_workers(cluster, limits):
    limits(most=9, least=7)
    reported = []
    assert capacity.admit(layout(1, "1"), cluster.address, reported.append, join_s=0.2) == 1.0
    assert reported == ["waiting for 8 machines, at most 0 s ..."]


@pytest.mark.slow
def test_foreign_bootstrap_file_is_ignored(cluster, limits, tmp_path):
    for text in ("", "{}", "cluster_name: x", '{"available_node_types": {}}'):
        (tmp_path / "ray_bootstrap_config.yaml").write_text(text)
        assert capacity.autoscaler_nodes(cluster.address) == []


@pytest.mark.slow
def test_multi_node_sweep_requires_shared_storage(cluster, tmp_path):
    from fedscale.sweep import Request, Sweep
    from fedscale.sweep.execution import running
    from fedscale.sweep.planning.plan import Plan

    sweep = Sweep("dfrost", name="none")
    request = Request(address=cluster.address, results=str(tmp_path), seeds=(0,), overrides=KEYS)
    with pytest.raises(ConfigError, match=r"results=.*nodes; use a URI"):
        running.run(Plan.make(sweep, request))


@pytest.fixture
def foreign_servers():
    """Two non-Ray servers: one never answers, the other uses a different protocol."""
    with (
        socket.create_server(("127.0.0.1", 0)) as mute,
        socket.create_server(("127.0.0.1", 0)) as other,
    ):

        def answer():
            with suppress(OSError):  # the test is over
                while True:
                    link, _ = other.accept()
                    link.sendall(b"-ERR unknown command\r\n")
                    link.close()

        threading.Thread(target=answer, daemon=True).start()
        yield [f"127.0.0.1:{server.getsockname()[1]}" for server in (mute, other)]


@pytest.mark.slow
def test_non_ray_server_is_rejected(foreign_servers, monkeypatch, tmp_path):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    (tmp_path / "ray").mkdir()
    for address in foreign_servers:
        with pytest.raises(ConfigError, match=f"address={address}: no cluster answers there; run"):
            sessions.resolve(address)
    silent, other_program = foreign_servers
    (tmp_path / "ray" / "ray_current_cluster").write_text(other_program)
    assert sessions.resolve("auto") == "local"
    (tmp_path / "ray" / "ray_current_cluster").write_text(silent)  # It may be a busy head node.
    with pytest.raises(ConfigError, match=f"cannot join .* {silent}: no cluster answers there"):
        sessions.resolve("auto")


def test_dead_named_cluster_does_not_fall_back_to_local(monkeypatch):
    with socket.socket() as closed:  # bound, but not listening
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        monkeypatch.setenv("RAY_ADDRESS", address)
        with pytest.raises(ConfigError, match=f"RAY_ADDRESS={address}: no cluster answers there"):
            sessions.resolve("auto")
    for address in ("ray://127.0.0.1:1", "http://127.0.0.1:8265", "here", ":1", "a:0", "a:99999"):
        monkeypatch.setenv("RAY_ADDRESS", address)
        with pytest.raises(ConfigError, match=r"use auto, local or host:port"):
            sessions.resolve("auto")
    monkeypatch.setenv("RAY_ADDRESS", "local")
    assert sessions.resolve("auto") == "local"


def test_gpu_assignment_is_left_to_ray():
    for path in (Path(sessions.__file__).parent).rglob("*.py"):
        assert "CUDA_VISIBLE_DEVICES" not in path.read_text(), path
