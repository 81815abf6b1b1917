import networkx as nx

import fedscale as fs


class Torus(fs.Graph):
    """A two-dimensional grid with periodic boundaries."""

    width: int = 4

    def check(self, run):
        if run.data.clients % self.width:
            raise ValueError(f"graph.width={self.width} does not divide {run.data.clients} clients")

    def draw(self, clients, rng):
        lattice = nx.grid_2d_graph(self.width, clients // self.width, periodic=True)
        return nx.convert_node_labels_to_integers(lattice)
