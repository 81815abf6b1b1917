"""Every preset's run ID is pinned.

After adding a method, update the pins with `python tests/released/test_presets.py`.
"""

import json
from pathlib import Path

import fedscale as fs
from fedscale.config import scales
from fedscale.config.methods import METHODS, SCALES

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
        "list a changed default in CHANGELOG.md, then update the pins"
    )


def test_stating_an_earlier_default_gives_the_earlier_run_id():
    restored = fs.preset("fedopal", **{"local.prompt_lr": 0.02})
    assert restored.run_id == "fedopal-s0-b1c2440487e8"


if __name__ == "__main__":
    PINS.write_text(json.dumps(run_ids(), indent=1) + "\n")
