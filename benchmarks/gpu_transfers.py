"""Count a round's synchronizations and copied bytes on the tests' simulated GPU.

Command: python benchmarks/gpu_transfers.py

Ten clients each take six steps on a small CNN, or on prompts under D-FROST. The counts are those of
the second round, without evaluation or a checkpoint, and bytes are given in multiples of the size
of one client's model. They say nothing about the speed on a real GPU, and do not depend on the
processor.

Round                Waits  To the GPU  To the host
fedavg                   1         0.0          0.0
scaffold                 1         0.0          0.0
ditto                    1         0.0          0.0
fedper                   3         1.0          0.0
moon                     3         1.0          0.0
fednova                  5         1.0          0.0
mime                     5         1.1          0.0
fedadam                  1         0.0          0.0
privacy                  3         1.0          0.0
median                   2         0.0          0.0
top-k                    2         0.0          0.0
dpsgd                    1         0.0          0.0
dpsgd, each batch        6         0.0          0.0
sgp                      1         0.0          0.0
qg_dsgdm                 8         1.0          0.0
dfrost                   4         0.1          0.0

The ten clients train together as one group; each further group would add its own waits. Random
crops and flips of cached images add no waits. State that exceeds the worker's share of GPU memory
is copied in both directions in every round.
"""

from __future__ import annotations

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[1]))
    from tests.support.gpu_rounds import CASES, second_round

    print(f"{'Round':20} Waits  To the GPU  To the host")
    for case in CASES:
        usage = second_round(case)
        counts = f"{usage.waits.total():5} {usage.models_to_gpu:11.1f} {usage.models_to_host:12.1f}"
        print(f"{case:20} {counts}", flush=True)
