"""Optimal transport versus averaging for different numbers of local steps per round.

All runs have the same total number of steps and the same overall learning rate decay, so more
local steps mean fewer rounds.
"""

from fedscale.report import declare
from fedscale.sweep import Sweep


def lengths(total: int, end: float, *steps: int) -> dict[str, dict[str, float]]:
    """Return one case per number of local steps; learning rates decay to the fraction `end`."""
    return {
        f"{length} steps, {total // length} times": {
            "local.steps": length,
            "rounds": total // length,
            "local.decay": round(end ** (length / total), 3),
        }
        for length in steps
    }


SWEEP = Sweep(
    name="dfrost_local",
    about="Compare optimal transport with averaging for different numbers of local steps.",
    methods=("dfrost", "davg_adam_pt"),
    cases=lengths(624, 1 / 12, 12, 48, 156, 312),  # 312: five epochs
    paper_cases=lengths(25_000, 1, 25, 125, 625),
    offline={"local.epochs": 5, "eval_every": 100},
    paper={"eval_every": 100},
    report=declare("local.steps", function="lead_report", method="dfrost"),
)

if __name__ == "__main__":
    SWEEP.main()
