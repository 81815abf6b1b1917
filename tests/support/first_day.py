"""Run the guide's cluster commands against the mock of AWS, with simulated GPUs.

The commands come from the guide's text, and cluster.yaml changes only in its bucket's name. The
sweeps on the cluster get smaller data, a smaller model and fewer rounds. Nothing is installed:
`pip` does nothing, and all machines use this environment.
"""

import re
import shutil
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.support import cloud, gpu_turns, tiny_datasets
from tests.support.launcher import create_machine

GUIDE = cloud.ROOT / "docs/guide/clusters.md"
REFERENCE = cloud.ROOT / "docs/reference/clusters.md"
SCRIPT = "sweeps/dfrost_eps.py"
SHRUNKEN = {
    "data.name": "fashion",
    "data.clients": 6,
    "data.train_size": 40,
    "data.test_size": 20,
    "backbone.name": "timm:test_vit",
    "backbone.weights": "random",
    "backbone.image_size": 32,
    "rounds": 2,
}
PATIENCE_S = 1200
"""The sweep counts as stuck if no GPU has worked for so long."""
DRIVER_OUTPUT = "ray exec cluster.yaml 'tmux capture-pane -p -J -S -'"
"""The manual's command that prints the driver's output."""
HOOK_CHECK = (
    "ray exec cluster.yaml 'echo warnings: $PYTHONWARNINGS; "
    "cd ~/fedscale && fedscale run fedavg local.name=mine.py:Mine --dry-run'"
)
"""Loads a class with a misspelt hook, in the environment that Ray gives a command."""
MISSPELT_HOOK = """
import fedscale as fs

class Mine(fs.Local):
    def train(self, clients):
        return clients.fit().params

    def recieve(self, neighbourhood, merged):
        return merged
"""
AWS = '''#!{python}
"""`aws s3 sync BUCKET/PREFIX FOLDER`, for machines without the AWS CLI."""
import sys
from pathlib import Path

import boto3

_, service, action, source, target = sys.argv
assert (service, action) == ("s3", "sync")
bucket, _, prefix = source.removeprefix("s3://").partition("/")
for item in boto3.resource("s3").Bucket(bucket).objects.filter(Prefix=prefix + "/"):
    if not item.key.endswith("/"):
        path = Path(target, Path(item.key).relative_to(prefix))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(item.get()["Body"].read())
'''


@dataclass
class Day:
    """What a rehearsal leaves behind."""

    outputs: dict[str, str]
    """What each command printed."""
    results: Path
    """The laptop's copy of the results."""
    instances: list[dict]
    runs_per_gpu: list[int]
    longest_pause_s: float

    def output_of(self, part):
        (output,) = [text for command, text in self.outputs.items() if part in command]
        return output


def guide_commands():
    """Return the guide's recipe, with the copy of a dataset and `HOOK_CHECK` after `ray up`."""
    recipe = _commands_beside("ray up", GUIDE)
    started = recipe.index("ray up -y cluster.yaml") + 1
    copy_dataset = _commands_beside("ray rsync-up", REFERENCE)
    return [*recipe[:started], *copy_dataset, HOOK_CHECK, *recipe[started:]]


def _commands_beside(command, page):
    blocks = re.findall(r"```sh\n(.*?)```", page.read_text(), re.S)
    (block,) = [text for text in blocks if command in text]
    return [line for line in block.splitlines() if not line.startswith("#")]


def shrink(command, settings):
    """Add `settings` to a sweep on the cluster, except for those that the command sets itself."""
    if not command.startswith("ray exec"):
        return command
    added = [f"{key}={value}" for key, value in settings.items() if f" {key}=" not in command]
    return command.replace(SCRIPT, " ".join([SCRIPT, *added]))


def rehearse(root, commands, gpus, runs, real_aws_cli=False, tell=print):
    """Run `commands` in an account that grants `gpus` GPUs; the sweep in tmux has `runs` runs."""
    turns, outputs = root / "turns", {}
    with cloud.account(root, gpus) as laptop:
        _prepare(laptop, real_aws_cli)
        for command in commands:
            tell(command)
            if "--tmux" in command:
                gpu_turns.expect(turns, gpus, runs)
            outputs[command] = _type(laptop, command)
            if "--tmux" in command:
                _await_sweep(laptop, turns, tell)
                outputs[DRIVER_OUTPUT] = _type(laptop, DRIVER_OUTPUT)
        _await_shutdown(laptop)
        return Day(
            outputs=outputs,
            results=laptop.project / "results",
            instances=cloud.instances(laptop),
            runs_per_gpu=sorted(map(len, gpu_turns.runs_by_gpu(turns).values())),
            longest_pause_s=gpu_turns.longest_pause(turns),
        )


def _prepare(laptop, real_aws_cli):
    create_machine(laptop.root, laptop.home.name, **({} if real_aws_cli else {"aws": AWS}))
    (laptop.project / SCRIPT).parent.mkdir()
    shutil.copy(cloud.ROOT / SCRIPT, laptop.project / SCRIPT)
    (laptop.project / "mine.py").write_text(MISSPELT_HOOK)
    tiny_datasets.mmafedb(laptop.home / ".cache/fedscale/mmafedb", per_class=1, rare=1)
    cluster = (cloud.ROOT / "cluster.yaml").read_text()
    (laptop.project / "cluster.yaml").write_text(cluster.replace("YOUR-BUCKET", cloud.BUCKET))


def _type(laptop, command):
    command = command.replace("YOUR-BUCKET", cloud.BUCKET)
    return laptop.run("bash", "-c", f"exec 2>&1; source ~/fedscale-venv/bin/activate; {command}")


def _await_sweep(laptop, turns, tell):
    """Wait until the driver has ended, or raise with its output if the GPUs stop working."""
    num_begun = 0
    while _is_driver_alive(laptop):
        time.sleep(1)
        begun = sum(map(len, gpu_turns.runs_by_gpu(turns).values()))
        if begun > num_begun:
            num_begun = begun
            tell(f"    {num_begun} runs have begun")
        if time.time() - (turns / "log").stat().st_mtime > PATIENCE_S:
            status = _type(laptop, "ray exec cluster.yaml 'ray status'")
            raise TimeoutError(f"the GPUs idle:\n{status}\n{_type(laptop, DRIVER_OUTPUT)}")


def _is_driver_alive(laptop):
    for process in laptop.cloud.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            words = process.cmdline()
            # tmux's server keeps the arguments with which it started.
            if SCRIPT in " ".join(words) and words[0] != "tmux":
                return True
    return False


def _await_shutdown(laptop):
    """Wait until the mock has listed the instances anew."""
    listing = laptop.root / "instances.json"
    for _ in range(2):  # The first listing may have begun before the last command ended.
        listing.unlink()
        while not listing.exists():
            time.sleep(0.1)


def check(day, gpus, runs):
    """Assert that all runs completed on all GPUs, were reported, and that nothing still costs."""
    import fedscale as fs

    assert "warnings: ignore" in day.outputs[HOOK_CHECK], day.outputs[HOOK_CHECK]
    assert "did you mean receive()?" in day.outputs[HOOK_CHECK], day.outputs[HOOK_CHECK]
    assert re.search(r"mmafedb: \S+/.cache/fedscale/mmafedb", day.output_of("data fetch"))
    driver_output = day.outputs[DRIVER_OUTPUT]
    assert f"run {runs}/{runs}" in driver_output and "Traceback" not in driver_output, driver_output
    table = fs.load(day.results / "dfrost_eps", "runs")
    assert table["status"].tolist() == ["completed"] * runs
    assert set(table["device"]) == {"simulated"}
    assert len(day.runs_per_gpu) == gpus and sum(day.runs_per_gpu) == runs, day.runs_per_gpu
    assert max(day.runs_per_gpu) - min(day.runs_per_gpu) <= 1, day.runs_per_gpu
    assert f"dfrost_eps: {runs} of {runs} runs" in day.output_of("fedscale watch")
    report = day.output_of("fedscale report")
    assert "index-wise mean" in report and "dfrost_eps.png" in report, report
    assert {instance["state"] for instance in day.instances} == {"terminated"}
