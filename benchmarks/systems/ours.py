"""Run the workload in fedscale with two workers. Usage: ours.py WORKLOAD RESULT"""

import sys
import time

import numpy as np

import fedscale as fs
from fedscale.config import from_json


def main(path, result):
    """Run all rounds, evaluating a few images after each."""
    with np.load(path) as saved:
        run, ends = from_json(str(saved["run"])), []
    done = fs.run(run, address="local", on_measure=lambda _: ends.append(time.perf_counter()))
    np.savez(result, ends=ends, **{name: value[0] for name, value in done.payload.items()})


if __name__ == "__main__":
    main(*sys.argv[1:])
