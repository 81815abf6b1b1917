"""List a release's public interface: `python offered.py > VERSION/offered.jsonl`.

Run it with the released code. `test_names` checks that nothing has been removed since.
"""

import inspect
import json

import click
from pydantic import BaseModel

import fedscale as fs
from fedscale.cli import cli
from fedscale.config import BASES, preset
from fedscale.config.settings import choices
from fedscale.methods import METHODS
from fedscale.records.schemas import SCHEMAS
from fedscale.sweep.options import sweep_options

HOOKS = """batched called check columns deploy describe describes draw fits home idle init initial
measure merge named perturb rate receive serve server share slot steps suits survey surveys total
train unused update watches weigh aggregate clip_update cohort_aware compress corrupt craft device
ignored_settings in_unit losses message_bytes needs not_sent relabel sample_cohort sample_noise
scores search_space size survey_each_step takes targets unused_slots""".split()  # noqa: SIM905
"""Members that custom components override or read."""


INTERNAL = """blocks cases_at check config content cpus from_flags own_parts points reference_points
request serves stream""".split()  # noqa: SIM905
"""Members of runs and sweeps that only the package calls."""


BENCHMARKS = {
    "mnist": "fedavg",
    "niid-fmnist": "fedavg",
    "fmnist-server": "fedavg",
    "fmnist-ring": "dpsgd",
    "fmnist-personal": "ditto",
    "fmnist-server-v2": "fedavg",
    "fmnist-ring-v2": "dpsgd",
    "fmnist-personal-v2": "ditto",
    "fmnist-server-v3": "fedavg",
    "fmnist-ring-v3": "dpsgd",
    "fmnist-personal-v3": "ditto",
}
"""The benchmarks with stored baselines, each with a method whose run ID on it is listed."""


def parameters(function):
    """Return a function's parameters: those with a default end in "=", keywords begin with ","."""
    before = {"KEYWORD_ONLY": ",", "VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}
    called = function.__init__ if isinstance(function, type) else function
    earlier = getattr(called, "_earlier_keywords", {})  # It accepts these as well.
    return [
        before.get(each.kind.name, "")
        + earlier.get(each.name, each.name)
        + "=" * (each.default is not each.empty)
        for each in inspect.signature(function).parameters.values()
        if each.name != "self"
    ]


def public_members(kind):
    """Return each public member's parameters, or None if it is not a method."""
    names = getattr(kind, "model_fields", {}) or getattr(kind, "__dataclass_fields__", {})
    inner = {*INTERNAL, *dir(dict), *dir(BaseModel)}
    names = {*names, *(name for name in dir(kind) if name[0] != "_" and name not in inner)}
    return {
        name: parameters(value) if inspect.isfunction(value := getattr(kind, name, None)) else None
        for name in sorted(names)
    }


def offered():
    """Return what this version offers."""
    from fedscale.local.clients import Clients, Near

    commands = {f"fedscale {name}": each for name, each in cli.commands.items()}
    for prefix, group in list(commands.items()):
        if isinstance(group, click.Group):
            commands |= {f"{prefix} {name}": each for name, each in group.commands.items()}
    commands["a sweep script"] = sweep_options("", "", (), (0,), 0, int)
    public = {name: getattr(fs, name) for name in fs.__all__}
    parts = {name: kind for name, kind in public.items() if kind in BASES.values()}
    others = public.keys() - parts - {"Payload", "Client", "Server", "Update"}
    others = {name for name in others if not name.endswith("Error")}
    components = {slot: choices(base) for slot, base in BASES.items()}
    components["algorithm"] |= {n: fs.Algorithm._import(n) for n in fs.Algorithm._lazy_names()}
    objects = (fs.Run, fs.RunConfig, fs.Payload, fs.Sweep, fs.Step, Clients, Near)
    objects += (fs.Algorithm, fs.Client, fs.Server, fs.Update, fs.Benchmark, fs.To)
    return {
        "functions": {name: parameters(public[name]) for name in others},
        "objects": {kind.__name__: public_members(kind) for kind in objects},
        "parts": {n: sorted(w for w in HOOKS if hasattr(kind, w)) for n, kind in parts.items()},
        "settings": {
            f"{slot}.{base.selector}={name}": list(kind.model_fields)
            for slot, base in BASES.items()
            for name, kind in components[slot].items()
        },
        "columns": {table: schema.names for table, schema in SCHEMAS.items()},
        "flags": {
            name: [flag for each in command.params for flag in each.opts if flag[0] == "-"]
            for name, command in commands.items()
            if not isinstance(command, click.Group)
        },
        "runs": {
            f"{m} {scale}": preset(m, scale).run_id
            for m in METHODS
            for scale in ("offline", "paper")
        }
        | {f"{m} {name}": preset(m, benchmark=name).run_id for name, m in BENCHMARKS.items()},
    }


if __name__ == "__main__":
    for topic, entries in offered().items():
        for name, entry in sorted(entries.items()):
            print(json.dumps([topic, name, entry]))
