"""Every name that the README, the guide and the reference show exists in the package."""

import inspect
import pkgutil
import re
from functools import cache
from pathlib import Path

import click
import pytest

import fedscale as fs
from fedscale.config import BASES, benchmarks
from fedscale.config.methods import METHODS
from fedscale.config.settings import choices
from fedscale.core.install import shipped_scripts
from fedscale.core.introspection.classes import is_builtin_class, subclasses
from tools.manual import reference

ROOT = Path(__file__).parents[2]
PAGES = [
    ROOT / "README.md",
    ROOT / "docs/index.md",
    *sorted(ROOT.glob("docs/guide/*.md")),
    *sorted(ROOT.glob("docs/reference/*.md")),
]
USERS_SETTINGS = {
    "algorithm.api_token",
    "loss.label_smoothing",
    "optimizer.alpha",
    "optimizer.betas",
} | {
    f"metric.{option}"
    for option in ("average", "beta", "labels", "pos_label", "weights", "zero_division")
}
"""Examples of the settings of a user's class or function, whose code the manual omits."""
FILE_ENDINGS = "py|csv|json|md|npz|png|yaml|safetensors|parquet|tex|sh"


def is_importable(name):
    try:
        pkgutil.resolve_name(re.sub(r"^fs\b", "fedscale", name))
    except ImportError, AttributeError:
        return False
    return True


def can_be_imported(statement):
    module, names = re.fullmatch(r"from (\S+) import (.+)", statement).groups()
    return all(is_importable(f"{module}.{name}") for name in names.split(", "))


def is_python_name(name):
    """A field of a pydantic class is no attribute of the class."""
    owner, _, member = name.rpartition(".")
    fields = getattr(getattr(fs, owner.removeprefix("fs."), None), "model_fields", ())
    return is_importable(name) or member in fields


def takes_arguments(call):
    name, arguments = re.fullmatch(r"fs\.(\w+)\((.*)\)", call).groups()
    function = getattr(fs, name)
    parameters = inspect.signature(function).parameters
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return True
    return {*re.findall(r"(?:^|, )(\w+)=", arguments)} <= {*parameters}


@cache
def settings():
    keys = {key for method in METHODS for key in fs.preset(method).flat()}
    for slot, base in BASES.items():
        choices(base)  # This imports the built-in components.
        for component in filter(is_builtin_class, [base, *subclasses(base)]):
            keys |= {f"{slot}.{name}" for name in (*component.model_fields, base.selector)}
    return keys


def is_setting(key):
    """The manual's own classes and model functions declare further settings."""
    name = key.partition(".")[2]
    declaration = re.compile(rf"^    {name}: .+ = |^def .*\b{name}=", re.M)
    is_declared = any(declaration.search(text) for text in texts().values())
    return key in settings() or key in USERS_SETTINGS or is_declared


@cache
def commands():
    return {context.command_path: context.command for context in reference.commands()}


def is_command(line):
    """Check the line's command, and the options that it gives to that command."""
    words = line.split()
    paths = (" ".join(words[:length]) for length in (3, 2))
    command = next((commands()[path] for path in paths if path in commands()), None)
    if command is None:
        return words[1] in ("--help", "--version") or words[1:] == ["runs"]
    parameters = command.get_params(click.Context(command))
    options = {name for option in parameters for name in (*option.opts, *option.secondary_opts)}
    return {word for word in words if re.fullmatch(r"--[a-z-]+", word)} <= options


def is_extra(name):
    return f"\n{name} = [" in (ROOT / "pyproject.toml").read_text()


KINDS = {
    "Python name": (
        rf"(?<![\w/.-])(?:fs|fedscale)(?:\.(?!(?:{FILE_ENDINGS})\b)\w+)+",
        is_python_name,
    ),
    "import": (r"from fedscale[\w.]* import \w+(?:, \w+)*", can_be_imported),
    "argument": (r"\bfs\.\w+\([^()\n]*=[^()\n]*\)", takes_arguments),
    "setting": (rf"(?<![\w./])((?:{'|'.join(BASES)})\.[a-z]\w*)=", is_setting),
    "command": (r"(?:^    |`)(fedscale [a-z-][^`#|&\n]*)", is_command),
    "sweep": (r"python sweeps/(\w+)\.py", lambda name: name in shipped_scripts()),
    "benchmark": (r"--benchmark ([a-z][\w-]*)(?=[\s`])", lambda name: name in benchmarks.names()),
    "extra": (r"\.\[(\w+)\]", is_extra),
}
"""How each kind of name appears in the manual, and the test of whether one exists."""


@cache
def texts():
    return {str(page.relative_to(ROOT)): page.read_text(encoding="utf-8") for page in PAGES}


@pytest.mark.parametrize("kind", KINDS)
def test_the_names_in_the_manual_exist(kind):
    pattern, exists = KINDS[kind]
    shown = {
        (page, name) for page, text in texts().items() for name in re.findall(pattern, text, re.M)
    }
    assert shown
    assert [f"{page}: {name}" for page, name in sorted(shown) if not exists(name)] == []


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("Python name", "`fs.Transport`"),
        ("import", "from fedscale.merge.ot import OT, Transport"),
        ("argument", 'fs.load("results", filter={})'),
        ("setting", "`local.momentum=0.9`"),
        ("command", "    fedscale sweep fedavg --resume"),
        ("sweep", "python sweeps/dfrost_cost.py"),
        ("benchmark", "`--benchmark fmnist-ring`"),
        ("extra", 'pip install ".[plotly]"'),
    ],
)
def test_a_missing_name_is_found(kind, text):
    pattern, exists = KINDS[kind]
    (name,) = re.findall(pattern, text, re.M)
    assert not exists(name)
