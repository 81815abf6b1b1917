"""Fixtures and process-wide settings for all tests."""

import gc
import os
import sys
import zlib
from contextlib import suppress

# Set before NumPy and PyTorch load: thread contention makes parallel tests ten times slower.
os.environ["OMP_NUM_THREADS"] = "1"
# This is enough for a slow mirror. The Hub's HTTP client fails with a timeout of several weeks.
os.environ["HF_HUB_ETAG_TIMEOUT"] = "300"

import numpy as np
import pandas as pd
import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers
from safetensors.numpy import save_file

from fedscale.core import machine
from fedscale.core.lazy import quick_imports
from fedscale.data.custom import loading
from fedscale.data.custom.python import in_memory
from fedscale.engine import api
from fedscale.models.pretrained import registry, weights
from fedscale.models.pretrained.registry import VisionModelSpec
from fedscale.sweep.estimates import duration
from tests.support import fork_server, shortcuts

pytest_plugins = ["tests.support.folder_times", "tests.support.pairwise", "tests.support.selection"]

MEMORY_PER_PROCESS = 5 * 2**30
"""The bytes for one test process and for a Ray session that it starts."""
MAX_PROCESSES = 8
"""More do not help, because each process collects all tests, and runs whole files."""
RESULT_FOLDERS = ("benchmarks", "papers", "project", "released", "report", "store", "sweep")
"""The folders whose tests spend much of their time on result tables."""


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config):
    """Return the number of test processes, within a container's limits on cores and memory."""
    # Many slow tests wait for clusters and timeouts, so one more process keeps the cores busy.
    spare = config.option.markexpr != "not slow"
    fitting = machine.free_memory() // MEMORY_PER_PROCESS
    return max(1, min(machine.cpu_count() + spare, fitting, MAX_PROCESSES))


def pytest_configure(config):
    """Disable cloud credential look-ups, fsync and timed dry runs; use one CPU per xdist worker."""
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    # Private runs repeat in every session, and no key is created in the developer's home folder.
    os.environ["FEDSCALE_PRIVACY_KEY"] = "5eed" * 16
    # At their default priority, Ray's workers hardly advance beside a test that polls them.
    os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
    os.fsync = lambda handle: None  # slow, and no test simulates a power failure
    duration.BUDGET = 0.0
    gc.set_threshold(20_000)  # At Python's default, collections take 4 % of the tests' time.
    if hasattr(config, "workerinput"):  # pytest -n
        api.MAX_DEFAULT_CPUS = 1
    seed_hypothesis()
    shortcuts.cache_bundled_images()
    shortcuts.cache_parsed_results()
    shortcuts.cache_encoded_columns()
    shortcuts.cache_converted_runs()
    if sys.platform == "linux" and fork_server.VARIABLE not in os.environ:
        fork_server.start()  # The processes of pytest -n inherit its address.


def seed_hypothesis():
    """Give each property test the same examples in every session, and no time limit."""
    settings.load_profile("ci")
    # Hypothesis also draws literals from the project's imported modules, and has no option against
    # it. The examples would then change with unrelated edits and with the selection of tests.
    pytest.MonkeyPatch().setattr(providers, "is_local_module_file", lambda path: False)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from scanning the imported libraries again and again."""
    with quick_imports():
        return (yield)


def seed_global_generators(name):
    """Make random inputs the same in every session, but different for each test and phase.

    Python's generator stays unseeded, because Ray draws port numbers from it.
    """
    seed = zlib.crc32(name.encode())
    np.random.seed(seed)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed)


def choose_string_storage(item):
    """Let pandas keep strings in NumPy arrays, and not in Arrow's, in the slow tests of results.

    On tables of a few rows, this saves a third of a report's time. The quick tests, which cover
    every feature, keep pandas' default. So do subprocesses and the tests in other folders.
    """
    is_faster = item.get_closest_marker("slow") and item.path.parent.name in RESULT_FOLDERS
    pd.set_option("mode.string_storage", "python" if is_faster else "auto")


@pytest.hookimpl(tryfirst=True)
def pytest_collectstart(collector):
    seed_global_generators(collector.nodeid)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    choose_string_storage(item)
    seed_global_generators(f"{item.nodeid} setup")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item):
    seed_global_generators(item.nodeid)


@pytest.fixture(scope="module")
def small_transformers(tmp_path_factory):
    """Replace the bundled transformers with small, randomly initialized ones in this process."""
    from fedscale.models.prompted.bundled import BundledViT  # imports torch, which takes seconds

    file = tmp_path_factory.mktemp("small") / "weights.safetensors"

    def small(name):
        return VisionModelSpec(
            name, lambda _: BundledViT(width=32, depth=2, heads=2), 32, file=str(file)
        )

    save_file(weights.to_arrays(weights.build_random(small("small"))), file)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(registry.LIBRARIES, registry.BUNDLED_PREFIX, small)
        registry.find.cache_clear()
        yield
    registry.find.cache_clear()


@pytest.fixture
def without_ray(monkeypatch, request):
    """Run the trials of sweeps in this process, which saves about 20 seconds.

    The test's own `monkeypatch` is used, so that all replacements are undone in reverse order.
    The table at the end of a sweep is computed for earlier releases' results, and for tests that
    capture the output. The marker `final_table` overrides this, and with `figures=True` also draws
    the figures.
    """
    from tests.support.inline_tune import run_inline

    captures_output = not {"capsys", "capfd"}.isdisjoint(request.fixturenames)
    table = request.path.parent.name == "released" or captures_output
    figures = False
    if marker := request.node.get_closest_marker("final_table"):
        table = marker.kwargs.get("computed", True)
        figures = marker.kwargs.get("figures", False)
    run_inline(monkeypatch, figures, table)


@pytest.fixture
def one_cpu():
    """Confine the test and its subprocesses to one CPU.

    A local sweep then starts one trial process instead of one per CPU, each importing PyTorch.
    """
    if not hasattr(os, "sched_setaffinity"):
        yield
        return
    allowed = sorted(os.sched_getaffinity(0))
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    os.sched_setaffinity(0, {allowed[worker % len(allowed)]})
    yield
    for thread in os.listdir("/proc/self/task"):  # New threads have inherited the restriction.
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), allowed)


@pytest.fixture
def cache(monkeypatch, tmp_path):
    """Return an empty cache folder for custom datasets, and run the test in `tmp_path`."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    for name, empty in (("held", {}), ("_checked", {}), ("_logged", set())):
        monkeypatch.setattr(loading, name, empty)
    monkeypatch.setattr(in_memory, "held", loading.held)  # Both names refer to one dict.
    monkeypatch.setattr(in_memory, "sources", {})
    return tmp_path / "cache"
