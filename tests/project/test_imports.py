"""Commands do not import large libraries that they do not use."""

import re
import subprocess
import sys

import pytest

from tests.support.records import write_sweep

TRAINING = {"torch", "ray", "optuna"}
PLOTTING = {"matplotlib", "plotly"}
UNUSED_IN_TRAINING = {"torch._dynamo", "sympy", "torchvision", "timm", "scipy", *PLOTTING}
TINY = "data.name=synthetic backbone.name=linear data.clients=2 data.synthetic_samples=50 rounds=1"


def imported_by(programs, folder):
    """Run programs in one new process, and return the modules that it holds after each."""
    steps = (f"{program}\nprint('\\nmodules:', *sys.modules)" for program in programs)
    code = "\n".join(["import sys", "folder = sys.argv[1]", *steps])
    done = subprocess.run([sys.executable, "-c", code, folder], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return [set(line.split()) for line in re.findall(r"^modules:(.*)", done.stdout, re.M)]


def command(words):
    return f"from fedscale.cli.main import cli, run_command\nassert not run_command(cli, {words})"


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    root = tmp_path_factory.mktemp("results")
    write_sweep(root, epsilons=(0.1, 1.0), seeds=(0, 1))
    return root


def test_loading_a_table_imports_no_components(results):
    (modules,) = imported_by(["import fedscale as fs\nfs.load(folder)"], results)
    assert "pandas" in modules
    assert not modules & {"fedscale.config", "scipy", *TRAINING, *PLOTTING}


READING_COMMANDS = {
    command("['--help']"): {"pandas", "scipy", *TRAINING, *PLOTTING},
    "import fedscale as fs\nfs.load(folder, 'final')": {"scipy", *TRAINING, *PLOTTING},
    command("['watch', folder, '--once']"): {"scipy", *TRAINING, *PLOTTING},
    command("['report', folder, '--html']"): {"matplotlib", *TRAINING},
}
TRAINING_COMMANDS = {
    command(f"'run fedavg {TINY}'.split()"): {"ray", *UNUSED_IN_TRAINING},
    "import fedscale.sweep.trial, fedscale.engine.worker": {"optuna", *UNUSED_IN_TRAINING},
}


@pytest.mark.slow
@pytest.mark.parametrize("unused", [READING_COMMANDS, TRAINING_COMMANDS], ids=["read", "train"])
def test_a_command_imports_only_what_it_uses(unused, results):
    """The commands share a process, so the one that needs the fewest libraries comes first."""
    for program, modules in zip(unused, imported_by(unused, results), strict=True):
        assert not modules & unused[program], program


@pytest.mark.slow
def test_a_process_that_has_imported_triton_ends_without_a_report_of_leaks():
    pytest.importorskip("triton")
    program = "from fedscale.core.lazy import quick_imports\nwith quick_imports(): import triton"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
