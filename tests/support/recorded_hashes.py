"""Give custom code the hash that it had in Python 3.11, with which the fixtures were recorded.

A code hash covers bytecode. `recorded_hashes.json` maps the hash of each recorded component in
today's Python to its hash in Python 3.11. A change to the hashing therefore still fails the tests:
the new hash is not in that file.
"""

import json
from pathlib import Path

from fedscale.identity import fingerprint
from fedscale.identity.translation import translated

RECORDED = json.loads(Path(__file__).with_suffix(".json").read_text())


def use_recorded_hashes(monkeypatch):
    def as_recorded(component, code):
        return translated(component, RECORDED.get(code, code))

    monkeypatch.setattr(fingerprint, "translated", as_recorded)
