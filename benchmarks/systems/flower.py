"""Run the workload in Flower's simulator, with two clients at a time on one CPU each.

Usage: flower.py WORKLOAD RESULT messages|numpy
"""

import os
import sys
import time
import warnings

import numpy as np
import workload
from flwr.simulation import run_simulation

from fedscale.cluster.ray_internals import isolated_nodes


def simulate(server, client, clients, cpus):
    """Run Flower with Ray on the loopback interface and without its cloud metadata queries."""
    config = {"init_args": {"num_cpus": cpus}, "client_resources": {"num_cpus": 1, "num_gpus": 0.0}}
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
    os.environ["RAY_ADDRESS"] = "local"
    warnings.filterwarnings("error", "this Ray version is not supported")
    with isolated_nodes():
        run_simulation(server, client, clients, backend_name="ray", backend_config=config)


def messages(path, on_round):
    """Return the server and client apps for Flower's Message API."""
    from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.serverapp import ServerApp
    from flwr.serverapp.strategy import FedAvg

    work, server, client = workload.load(path), ServerApp(), ClientApp()
    names = list(work.first)

    def record(state):
        return ArrayRecord([state[name] for name in names])

    def state(record):
        return dict(zip(names, record.to_numpy_ndarrays(), strict=True))

    @server.main()
    def main(grid, context):
        everyone = {"min_train_nodes": work.clients, "min_available_nodes": work.clients}
        FedAvg(fraction_evaluate=0.0, **everyone).start(
            grid=grid,
            initial_arrays=record(work.first),
            num_rounds=work.rounds,
            evaluate_fn=lambda _, arrays: on_round(state(arrays)),
        )

    @client.train()
    def train(message, context):
        local, number = workload.load(path), int(context.node_config["partition-id"])
        round = int(message.content["config"]["server-round"]) - 1
        trained = local.train(state(message.content["arrays"]), round, number)
        counts = MetricRecord({"num-examples": local.order.shape[2]})
        return Message(
            content=RecordDict({"arrays": record(trained), "metrics": counts}), reply_to=message
        )

    return server, client


def numpy(path, on_round):
    """Return the server and client apps for Flower's NumPyClient API."""
    from flwr.client import ClientApp, NumPyClient
    from flwr.common import ndarrays_to_parameters
    from flwr.server import ServerApp, ServerAppComponents, ServerConfig
    from flwr.server.strategy import FedAvg

    work = workload.load(path)
    names = list(work.first)

    def components(context):
        strategy = FedAvg(
            fraction_evaluate=0.0,
            min_fit_clients=work.clients,
            min_available_clients=work.clients,
            initial_parameters=ndarrays_to_parameters(list(work.first.values())),
            on_fit_config_fn=lambda round: {"round": round - 1},
            evaluate_fn=lambda _, values, __: on_round(dict(zip(names, values, strict=True))),
        )
        config = ServerConfig(num_rounds=work.rounds)
        return ServerAppComponents(strategy=strategy, config=config)

    class Client(NumPyClient):
        def __init__(self, number):
            self.number = number

        def fit(self, parameters, config):
            local = workload.load(path)
            state = dict(zip(names, parameters, strict=True))
            trained = local.train(state, config["round"], self.number)
            return list(trained.values()), local.order.shape[2], {}

    def client(context):
        return Client(int(context.node_config["partition-id"])).to_client()

    return ServerApp(server_fn=components), ClientApp(client_fn=client)


def main(path, result, interface):
    """Run all rounds."""
    ends, states = [], []

    def on_round(state):
        """Record the end of a round; Flower also calls this before the first round."""
        ends.append(time.perf_counter())
        states[:] = [state]

    server, client = {"messages": messages, "numpy": numpy}[interface](path, on_round)
    clients = workload.load(path).clients
    simulate(server, client, clients, cpus=2)
    workload.save(result, ends[1:], {name: np.array(value) for name, value in states[0].items()})


if __name__ == "__main__":
    main(*sys.argv[1:])
