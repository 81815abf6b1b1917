"""A request for more nodes leaves no resources reserved."""

from unittest.mock import Mock

import pytest

import fedscale as fs
from fedscale.cluster import capacity

HEAD, WORKER = capacity.Machine(cpus=0), capacity.Machine(cpus=1)


@pytest.fixture
def group(monkeypatch):
    group = Mock(spec=["wait", "remove"])
    monkeypatch.setattr("ray.util.placement_group", lambda bundles: group)
    monkeypatch.setattr("ray.util.remove_placement_group", group.remove)
    return group


def test_the_group_is_not_removed_while_ray_places_it(group, monkeypatch):
    monkeypatch.setattr(capacity, "live_nodes", lambda: [HEAD, WORKER])
    capacity._grow(cpus=1, share=0, workers=1, growth_s=60, tell=print)
    assert [name for name, *_ in group.mock_calls] == ["wait", "remove"]


def test_the_group_is_removed_if_no_node_starts(group, monkeypatch):
    monkeypatch.setattr(capacity, "live_nodes", lambda: [HEAD])
    with pytest.raises(fs.ConfigError, match="could not be placed"):
        capacity._grow(cpus=1, share=0, workers=1, growth_s=0, tell=print)
    group.remove.assert_called_once_with(group)
