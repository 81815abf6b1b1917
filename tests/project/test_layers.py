"""Architecture rules: layered imports, no cycles, confined heavy libraries, short functions."""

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
    {
        "part",
        "payload",
        "lazy",
        "seeds",
        "metrics",
        "records",
        "machine",
        "tasks",
        "steps",
        "install",
    },
    {"identity"},
    {"graphs", "data", "models"},
    {"local"},
    {"merge", "heads", "regimes", "server_optimizers", "updates"},
    {"timing"},
    {"methods"},
    {"config"},
    {"placement", "engine", "report"},
    {"sweep"},
    {"cli"},
    {"compat"},
]
"""The layers from bottom to top. Subpackages in one layer may import each other."""
LEVEL = {name: level for level, names in enumerate(LAYERS) for name in names}
COMPAT_LEAVES = {
    f"fedscale.compat.{name}" for name in ("decorators", "locations", "members", "renames")
}
SHARED = {*COMPAT_LEAVES, "fedscale.install", "fedscale.records.keys"}
"""Modules that import only each other, so that every layer may use them."""


def modules():
    return sorted(PACKAGE.rglob("*.py"))


def name_of(path: Path) -> str:
    words = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(words[:-1] if words[-1] == "__init__" else words)


def subpackage(module: str) -> str:
    """Return the top-level module or subpackage of fedscale that a module belongs to."""
    return module.split(".")[1] if "." in module else ""


KNOWN = {name_of(path) for path in modules()}


@lru_cache(None)
def imports(path: Path, types: bool = False) -> frozenset[str]:
    """Return a file's imports, including those in functions and, optionally, for annotations."""
    imported, pending = set(), [ast.parse(path.read_text())]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test) and not types:
            pending += node.orelse
            continue
        if isinstance(node, ast.Import):
            imported |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            full = {f"{node.module}.{alias.name}" for alias in node.names}
            imported |= {name if name in KNOWN else node.module for name in full}
        pending += ast.iter_child_nodes(node)
    return frozenset(imported)


def libraries(path: Path) -> set[str]:
    return {name.split(".")[0] for name in imports(path)}


each_module = pytest.mark.parametrize("path", modules(), ids=name_of)


@each_module
def test_imports_point_down(path):
    importer = subpackage(name_of(path))
    for name in imports(path, types=True) - SHARED:
        if not importer or not name.startswith("fedscale."):
            continue
        target = subpackage(name)
        assert LEVEL[target] <= LEVEL[importer], (
            f"{importer} imports {name}, which is in a higher layer"
        )
    assert not libraries(path) & {"analysis", "sweeps", "tests"}, "user files may shadow these"


def test_shared_modules_import_only_each_other():
    for path in modules():
        if name_of(path) in SHARED:
            assert imports(path, types=True) & KNOWN <= SHARED


def test_every_module_has_a_layer():
    assert {subpackage(name) for name in KNOWN} - {""} == set(LEVEL)


def test_there_are_no_import_cycles():
    """Function-level and annotation imports count. The package's lazy exports do not."""
    graph = nx.DiGraph(
        (name_of(path), name)
        for path in modules()
        for name in imports(path, types=name_of(path) != "fedscale") & KNOWN
    )
    assert not list(nx.selfloop_edges(graph))
    groups = [group for group in nx.strongly_connected_components(graph) if len(group) > 1]
    assert not groups, [nx.find_cycle(graph.subgraph(group)) for group in groups]


@pytest.mark.parametrize("path", sorted((PACKAGE / "records").glob("*.py")), ids=lambda p: p.name)
def test_records_stand_alone(path):
    assert {subpackage(name) for name in imports(path) - SHARED if name.startswith("fedscale")} <= {
        "",
        "records",
    }
    assert not libraries(path) & {"torch", "ray"}


@each_module
def test_ray_is_imported_in_few_places(path):
    if "ray" in libraries(path):
        assert subpackage(name_of(path)) in {"identity", "placement", "engine", "sweep"}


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
    assert len(list(PACKAGE.glob("*.py"))) <= 10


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
    ours = {name for name in imports(path) - SHARED if name.split(".")[0] == "fedscale"}
    assert {subpackage(name) for name in ours} <= {"", "records", "config", "report", "tasks"}
    assert not libraries(path) & {"torch", "ray"}


@pytest.mark.parametrize("path", sorted((ROOT / "sweeps").glob("*.py")), ids=lambda p: p.name)
def test_sweep_scripts_are_short(path):
    lines = [line for line in path.read_text().splitlines() if line.strip()]
    assert len(lines) <= 40
