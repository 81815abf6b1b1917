"""Imports point one way, heavy libraries stay where they belong, and modules stay short."""

import ast
import subprocess
import sys
from functools import lru_cache
from pathlib import Path

import networkx as nx
import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "fedscale"
LAYERS = [
    {"part", "payload", "lazy", "seeds", "metrics", "records", "machine", "tasks"},
    {"identity"},
    {"graphs", "data", "models"},
    {"local"},
    {"merge", "heads", "regimes"},
    {"methods"},
    {"config"},
    {"placement", "engine", "report"},
    {"sweep"},
    {"cli"},
    {"compat"},
]
"""From the bottom; the rooms and modules of one layer may use each other."""
LEVEL = {name: level for level, names in enumerate(LAYERS) for name in names}


def modules():
    return sorted(PACKAGE.rglob("*.py"))


def name_of(path: Path) -> str:
    words = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(words[:-1] if words[-1] == "__init__" else words)


def room(module: str) -> str:
    """The module or package of fedscale/ that something belongs to."""
    return module.split(".")[1] if "." in module else ""


KNOWN = {name_of(path) for path in modules()}


@lru_cache(None)
def imports(path: Path, inside: bool = True, types: bool = False) -> frozenset[str]:
    """Modules that a file imports; inside: those of its functions, types: of annotations too."""
    found, left = set(), [ast.parse(path.read_text())]
    while left:
        node = left.pop()
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test) and not types:
            left += node.orelse
            continue
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) and not inside:
            continue
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            full = {f"{node.module}.{alias.name}" for alias in node.names}
            found |= {name if name in KNOWN else node.module for name in full}
        left += ast.iter_child_nodes(node)
    return frozenset(found)


def libraries(path: Path) -> set[str]:
    return {name.split(".")[0] for name in imports(path)}


each_module = pytest.mark.parametrize("path", modules(), ids=name_of)


@each_module
def test_imports_point_down(path):
    here = room(name_of(path))
    for name in imports(path, types=True):
        if not here or not name.startswith("fedscale."):
            continue
        there = room(name)
        assert LEVEL[there] <= LEVEL[here], f"{here} imports {name}, which stands above it"
    assert not libraries(path) & {"analysis", "sweeps", "tests"}, "users have files of these names"


@each_module
def test_no_room_knows_earlier_versions(path):
    """They lead on to the rooms; only the package itself opens their doors."""
    if room(name_of(path)) not in ("", "compat"):
        assert not {name for name in imports(path) if room(name) == "compat"}


def test_every_module_has_a_layer():
    assert {room(name) for name in KNOWN} - {""} == set(LEVEL)


def circles(types: bool) -> list[list[str]]:
    """Modules that import each other."""
    graph = nx.DiGraph(
        (name_of(path), name)
        for path in modules()
        for name in imports(path, inside=False, types=types)
        if name in KNOWN
    )
    assert not list(nx.selfloop_edges(graph))
    return [sorted(each) for each in nx.strongly_connected_components(graph) if len(each) > 1]


def test_modules_import_each_other_in_no_circle():
    assert not circles(types=False)
    assert not [each for each in circles(types=True) if len(each) > 2], "types count, too"


@pytest.mark.parametrize("path", sorted((PACKAGE / "records").glob("*.py")), ids=lambda p: p.name)
def test_records_stand_alone(path):
    assert {room(name) for name in imports(path) if name.startswith("fedscale")} <= {"", "records"}
    assert not libraries(path) & {"torch", "ray"}


@each_module
def test_ray_is_imported_in_few_places(path):
    if "ray" in libraries(path):
        assert room(name_of(path)) in {"identity", "placement", "engine", "sweep"}


@each_module
def test_functions_are_short(path):
    text = path.read_text()
    long = {
        node.name: node.end_lineno - node.lineno + 1
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    assert {name: lines for name, lines in long.items() if lines > 60} == {}


def test_the_package_has_few_modules_at_its_top():
    assert len(list(PACKAGE.glob("*.py"))) <= 9


def test_a_plan_needs_no_heavy_library():
    code = (
        "import sys, fedscale.config\n"
        "fedscale.config.preset('dfrost').run_id\n"
        "print(*{name.split('.')[0] for name in sys.modules} & {'torch', 'ray', 'timm'})"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == []


@pytest.mark.parametrize("path", sorted((PACKAGE / "report").glob("*.py")), ids=lambda p: p.name)
def test_reports_read_records_and_configurations(path):
    ours = {name for name in imports(path) if name.split(".")[0] == "fedscale"}
    assert {room(name) for name in ours} <= {"", "records", "config", "report", "tasks"}
    assert not libraries(path) & {"torch", "ray"}


@pytest.mark.parametrize("path", sorted((ROOT / "sweeps").glob("*.py")), ids=lambda p: p.name)
def test_sweep_scripts_are_short(path):
    lines = [line for line in path.read_text().splitlines() if line.strip()]
    assert len(lines) <= 40
