"""Run the workload as a plain PyTorch loop in two processes. Usage: loop.py WORKLOAD RESULT"""

import sys
import time
from multiprocessing import get_context

import workload

PROCESSES = 2


def train_clients(path, state, round, clients):
    """Return the sum of the clients' weights after a round."""
    work = workload.load(path)
    updates = [work.train(state, round, client) for client in clients]
    return {name: sum(update[name] for update in updates) for name in state}


def main(path, result):
    """Run all rounds."""
    work, ends = workload.load(path), []
    state = work.first
    groups = [range(start, work.clients, PROCESSES) for start in range(PROCESSES)]
    with get_context("spawn").Pool(PROCESSES) as pool:
        for round in range(work.rounds):
            sums = pool.starmap(train_clients, [(path, state, round, group) for group in groups], 1)
            state = {name: sum(part[name] for part in sums) / work.clients for name in state}
            ends.append(time.perf_counter())
    workload.save(result, ends, state)


if __name__ == "__main__":
    main(*sys.argv[1:])
