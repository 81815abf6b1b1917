"""Give custom code the hash that it had in Python 3.11, which recorded the fixtures up to 0.14.

A code hash covers bytecode. `recorded_hashes.json` maps the hash of each recorded component in
today's Python to its hash in Python 3.11. A change to the hashing therefore still fails the tests:
the new hash is not in that file.
"""

import json
import sys
from pathlib import Path

from fedscale.identity import fingerprint
from fedscale.identity.translation import translated

RECORDED = json.loads(Path(__file__).with_suffix(".json").read_text())


def use_recorded_hashes(monkeypatch):
    def as_recorded(component, code):
        return translated(component, RECORDED.get(code, code))

    monkeypatch.setattr(fingerprint, "translated", as_recorded)


def use_hashes_of(release, monkeypatch):
    """Let `fs.preset` give a release's run IDs, whichever Python has recorded them."""
    if getattr(release, "python", None) != list(sys.version_info[:2]):
        use_recorded_hashes(monkeypatch)
