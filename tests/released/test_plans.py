"""Sweep definitions keep their planned runs, and refused ones keep their reason.

Each line of `plans.jsonl` has a definition and its outcome. After adding a definition or correcting
a wrong plan, update the outcomes with `python tests/released/test_plans.py`, and review the diff.
"""

import hashlib
import json
from pathlib import Path

import fedscale as fs
from fedscale.sweep import shipped
from fedscale.sweep.planning.plan import Plan

PINS = Path(__file__).with_name("plans.jsonl")
FLAGS = {"scale": "offline", "num_samples": None, "seeds": (0,), "dry_run": True}


def plan_of(definition):
    if "script" in definition:
        sweep = shipped.load(shipped.scripts()[definition["script"]])
    else:
        sweep = fs.Sweep(**definition["sweep"])
    search = "optuna" if sweep.search else "grid"
    return Plan.make(*sweep._with_arguments(definition.get("command", []), search=search, **FLAGS))


def outcome(definition):
    """Return the setting over which a sweep is refused, or a hash of its run IDs and row names."""
    try:
        plan = plan_of(definition)
    except fs.ConfigError as error:
        return {"refused": str(error).partition("=")[0]}
    runs = [*plan.grid, *((run, "") for run in (plan.space.examples() if plan.space else ()))]
    rows = [(run.run_id, label, run.case) for run, label in runs]
    digest = hashlib.sha256(json.dumps(rows).encode()).hexdigest()
    return {"runs": len(rows), "first": rows[0][0], "all": digest[:12]}


def read_pins():
    return [json.loads(line) for line in PINS.read_text().splitlines()]


def test_every_definition_has_its_pinned_outcome():
    pins = read_pins()
    assert len(pins) > 150
    assert [pin | {"outcome": outcome(pin)} for pin in pins] == pins


if __name__ == "__main__":
    lines = [json.dumps(pin | {"outcome": outcome(pin)}) for pin in read_pins()]
    PINS.write_text("\n".join(lines) + "\n")
