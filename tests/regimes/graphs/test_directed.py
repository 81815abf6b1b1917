"""The directed topologies have the arcs of their definitions."""

from fedscale.regimes.graphs.directed import Exponential


def arcs(graph, round):
    return set(map(tuple, graph.arcs(8, round).tolist()))


def with_distances(*distances):
    return {(node, (node + distance) % 8) for node in range(8) for distance in distances}


def test_the_one_peer_exponential_graph_doubles_its_distance_in_every_round():
    for round, distance in enumerate([1, 2, 4, 1], start=1):
        assert arcs(Exponential(), round) == with_distances(distance)


def test_the_static_exponential_graph_has_all_distances():
    assert arcs(Exponential(one_peer=False), 2) == with_distances(1, 2, 4)
