"""Every preset is pinned, and a changed default comes with the keys that restore it.

After adding a method, update the pins with `python tests/released/test_presets.py`.
"""

import json
from pathlib import Path

import pandas as pd
import pytest

import fedscale as fs
from fedscale.config import scales
from fedscale.config.methods import METHODS, SCALES
from fedscale.sweep.migrations.older_runs import CHANGED_DEFAULTS, match_older_runs

HERE = Path(__file__).parent
PINS = HERE / "presets.json"


def run_ids():
    """Return each preset's run ID. A bundled model stands in for the one that is downloaded."""
    pins = {}
    for method in METHODS:
        for scale in scales(method):
            settings = SCALES[METHODS[method].family][scale]
            model = [
                f"{key}={value}" for key, value in settings.items() if key.startswith("backbone.")
            ]
            config = fs.preset(method, scale, {"backbone.name": "skills"} if model else {})
            pins[f"{method} {scale}"] = " ".join([config.run_id, *model])
    return pins


def test_presets_are_unchanged():
    assert run_ids() == json.loads(PINS.read_text()), (
        "list a changed default in migrations/older_runs.py and CHANGELOG.md, then update the pins"
    )


def stored_by_ff312ef(method):
    old_id = {"fedopal": "fedopal-s0-b1c2440487e8", "pfpt": "pfpt-s0-0caad4127331"}[method]
    return old_id, pd.DataFrame({"run_id": [old_id], "config": ["{}"]})


def test_runs_from_before_a_correction_are_reported_and_not_reused(tmp_path):
    _, stored = stored_by_ff312ef("pfpt")
    (message,) = match_older_runs(str(tmp_path), "s", [fs.preset("pfpt")], stored)
    assert "trained again" in message and message.endswith("merge.loops=5")


def test_the_printed_keys_restore_the_old_run(tmp_path):
    old_id, stored = stored_by_ff312ef("fedopal")
    (message,) = match_older_runs(str(tmp_path), "s", [fs.preset("fedopal")], stored)
    assert message.endswith("add: local.prompt_lr=0.02")
    restored = fs.preset("fedopal", **{"local.prompt_lr": 0.02})
    assert restored.run_id == old_id
    assert not match_older_runs(str(tmp_path), "s", [fs.preset("fedopal"), restored], stored)


@pytest.mark.parametrize(("key", "old", "current", "methods"), CHANGED_DEFAULTS)
def test_changed_defaults_state_the_current_values(key, old, current, methods):
    for method in methods:
        assert fs.preset(method).flat()[key] == current != old


if __name__ == "__main__":
    PINS.write_text(json.dumps(run_ids(), indent=1) + "\n")
