"""Commands do not import large libraries that they do not use."""

import subprocess
import sys

import pytest

from tests.support.records import write_sweep

TRAINING = {"torch", "ray", "optuna"}
PLOTTING = {"matplotlib", "plotly"}
UNUSED_IN_TRAINING = {"torch._dynamo", "sympy", "torchvision", "timm", "scipy", *PLOTTING}
TINY = "data.name=synthetic backbone.name=linear data.clients=2 data.synthetic_samples=50 rounds=1"


def imported_by(program, folder):
    """Return the modules that a new process holds after running `program`."""
    code = f"import sys\nfolder = sys.argv[1]\n{program}\nprint(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code, folder], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines()[-1].split())


def command(words):
    return f"from fedscale.cli.main import cli, run_command\nassert not run_command(cli, {words})"


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    root = tmp_path_factory.mktemp("results")
    write_sweep(root, epsilons=(0.1, 1.0), seeds=(0, 1))
    return root


def test_loading_a_table_imports_no_components(results):
    modules = imported_by("import fedscale as fs\nfs.load(folder)", results)
    assert "pandas" in modules
    assert not modules & {"fedscale.config", "scipy", *TRAINING, *PLOTTING}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "unused"),
    [
        ("import fedscale as fs\nfs.load(folder, 'final')", {"scipy", *TRAINING, *PLOTTING}),
        (command("['report', folder, '--html']"), {"matplotlib", *TRAINING}),
        (command("['watch', folder, '--once']"), {"scipy", *TRAINING, *PLOTTING}),
        (command("['--help']"), {"pandas", "scipy", *TRAINING, *PLOTTING}),
        (command(f"'run fedavg {TINY}'.split()"), {"ray", *UNUSED_IN_TRAINING}),
        ("import fedscale.sweep.trial, fedscale.engine.worker", {"optuna", *UNUSED_IN_TRAINING}),
    ],
    ids=["final", "html", "watch", "help", "run", "trial"],
)
def test_a_command_imports_only_what_it_uses(program, unused, results):
    assert not imported_by(program, results) & unused


@pytest.mark.slow
def test_a_process_that_has_imported_triton_ends_without_a_report_of_leaks():
    pytest.importorskip("triton")
    program = "from fedscale.core.lazy import quick_imports\nwith quick_imports(): import triton"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
