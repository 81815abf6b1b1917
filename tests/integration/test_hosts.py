"""A sweep on hosts that share no disk or network interface, with its results on SeaweedFS."""

import re

import pytest

import fedscale as fs
from tests.support import hosted_sweep, hosts
from tests.support.inline_tune import without_table

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

OPTIONS = "--tune 3 --tuner tpe --seeds 0-1 local.lr=0.001..1:log"


@pytest.fixture
def network():
    if reason := hosts.missing_prerequisite():
        pytest.skip(reason)
    with hosts.isolated_network() as started:
        yield started


def test_one_command_survives_a_bad_node_an_outage_and_a_reboot(network, tmp_path):
    with without_table():
        expected = hosted_sweep.run_undisturbed(tmp_path, OPTIONS)
    head, store, good, bad = map(network.add, ("head", "store", "w1", "w2"))
    hosted_sweep.set_up_head(head.disk)
    hosted_sweep.set_up_worker(good.disk, pause=0.5)
    store.start_s3()
    head.start_ray(cpus=0)
    good.start_ray()
    bad.start_ray()

    driver = hosted_sweep.Driver(head, hosts.s3_uri(), OPTIONS)
    assert driver.wait_for("run 1/"), driver.output
    store.disconnect()
    assert driver.wait_for("has a storage error"), driver.output
    store.connect()
    assert driver.wait_for("run 2/"), driver.output
    good.kill()
    good.boot()
    good.start_ray()

    results = driver.download()
    assert len(re.findall(r"node w2 \(\S+\) gets no runs: it lacks labtools", driver.output)) == 1
    hosted_sweep.assert_same_results(results, expected)
    assert set(fs.load(results / "main-validation", "runs")["host"]) == {"w1"}
