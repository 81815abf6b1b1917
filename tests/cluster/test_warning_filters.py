"""fedscale's warnings reach the user of a command, although `ray exec` ignores all warnings."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import warnings

import fedscale as fs

class Mine(fs.Local):
    def train(self, clients):
        return clients.fit().params

    def recieve(self, neighbourhood, merged):
        return merged

class Noisy(fs.Sweep):
    def check(self, request):
        warnings.warn("another library's noise")

"""
COMMAND = 'Noisy("fedavg", seeds=1, overrides={"local": Mine()}).main()'
ENDINGS = {
    "command": COMMAND,
    "own filter": f'warnings.filterwarnings("ignore", "fedscale never calls"); {COMMAND}',
    "python": 'fs.preset("fedavg", local=Mine())',
}


@pytest.mark.slow_except("command")
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_command_names_a_misspelt_hook_unless_the_user_filters_it(tmp_path, ending):
    (tmp_path / "mine.py").write_text(PROGRAM + ENDINGS[ending])
    done = subprocess.run(
        [sys.executable, "mine.py", "--no-train"],
        env=os.environ | {"PYTHONWARNINGS": "ignore"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert ("did you mean receive()?" in done.stderr) == (ending == "command"), done.stderr
    assert "noise" not in done.stderr and "Traceback" not in done.stderr
