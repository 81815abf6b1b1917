"""Architecture rules: layered imports, no cycles and confined heavy libraries."""

import ast
import inspect
import subprocess
import sys
from functools import lru_cache
from pathlib import Path

import networkx as nx
import pytest

from fedscale.config.slots import BASES
from fedscale.models.learner import Learner

pytestmark = pytest.mark.slow  # These tests share the syntax trees of all modules.

ROOT = Path(__file__).parents[2]
LAYERS = [
    "core",
    "store",
    "tasks",
    "identity",
    "data",
    "benchmarks",
    "models",
    "local",
    "heads",
    "merge",
    "regimes",
    "updates",
    "algorithms",
    "config",
    "cluster",
    "report",
    "engine",
    "saved",
    "sweep",
    "papers",
    "cli",
]
"""The packages from bottom to top. Each imports only from those before it."""
LEVEL = {name: level for level, name in enumerate(LAYERS)}
PUBLIC_MODULES = {
    "fedscale",
    "fedscale.data.catalogue",
    "fedscale.data.scenes",
    "fedscale.merge.ot",
    "fedscale.report",
    "fedscale.report.simulated_time",
    "fedscale.sweep",
}


def name_of(path: Path) -> str:
    words = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(words[:-1] if words[-1] == "__init__" else words)


def subpackage(module: str) -> str:
    """Return a module's top-level subpackage."""
    return module.split(".")[1] if "." in module else ""


def python_files(folder: str) -> list[Path]:
    return sorted((ROOT / folder).rglob("*.py"))


MODULES = {name_of(path): path for path in python_files("fedscale")}
KNOWN = set(MODULES)


@lru_cache(None)
def syntax_tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


def teardown_module():
    syntax_tree.cache_clear()  # Every full garbage collection would otherwise visit all nodes.


@lru_cache(None)
def imports(path: Path, types: bool = False) -> frozenset[str]:
    """Return a file's imports, including those in functions and, optionally, for annotations."""
    imported, pending = set(), [syntax_tree(path)]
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
        pending += (part for part in ast.iter_child_nodes(node) if not isinstance(part, ast.expr))
    return frozenset(imported)


def libraries(path: Path) -> set[str]:
    return {name.split(".")[0] for name in imports(path)}


def internal_imports():
    """Return (importer, imported) pairs, including the imports for annotations."""
    return [
        (module, name)
        for module, path in MODULES.items()
        for name in sorted(imports(path, types=True))
        if subpackage(module) and name.startswith("fedscale.")
    ]


def assert_none(violations, rule):
    """Fail with the rule and all of its violations, one per line."""
    violations = list(violations)
    assert not violations, "\n".join([f"{rule}:", *violations])


def test_imports_point_down():
    assert_none(
        (
            f"{module} imports {name}"
            for module, name in internal_imports()
            if LEVEL[subpackage(name)] > LEVEL[subpackage(module)]
        ),
        "A module may not import from a higher layer",
    )


def test_the_packages_form_no_cycle():
    """This holds whatever `LAYERS` says. Imports in functions and for annotations count too."""
    pairs = {(subpackage(module), subpackage(name)) for module, name in internal_imports()}
    graph = nx.DiGraph(pair for pair in pairs if pair[0] != pair[1])
    assert {*graph} == {*LAYERS}
    assert [group for group in nx.strongly_connected_components(graph) if len(group) > 1] == []


def test_the_package_imports_no_other_folder_of_the_repository():
    folders = {"analysis", "sweeps", "tests", "tools"}
    assert_none(
        (module for module, path in MODULES.items() if libraries(path) & folders),
        f"User files may shadow {sorted(folders)}, which these modules import",
    )


def test_every_module_has_a_layer():
    assert {subpackage(name) for name in KNOWN} - {""} == set(LEVEL)


def import_cycles(*, types: bool) -> list[set[str]]:
    """Return the groups of modules that import each other, directly or through others."""
    graph = nx.DiGraph(
        (module, name) for module, path in MODULES.items() for name in imports(path, types) & KNOWN
    )
    assert not list(nx.selfloop_edges(graph))
    return [group for group in nx.strongly_connected_components(graph) if len(group) > 1]


def test_there_are_no_import_cycles_at_run_time():
    """Imports in functions count too."""
    assert import_cycles(types=False) == []


def test_annotations_close_only_one_cycle_of_two_files():
    """A hook's `run` has components, whose hooks take a `run`, so these two need each other."""
    assert import_cycles(types=True) == [{"fedscale.core.part", "fedscale.core.component_types"}]


def declared_members(definition: ast.ClassDef) -> dict[str, str]:
    """Return a class's own attributes and methods, the latter with their signatures."""
    members = {}
    for node in ast.walk(definition):
        if isinstance(node, ast.AnnAssign):
            members[ast.unparse(node.target)] = "attribute"
        elif isinstance(node, ast.FunctionDef):
            if "property" in map(ast.unparse, node.decorator_list):
                members[node.name] = "attribute"
            else:
                members[node.name] = f"({ast.unparse(node.args)}) -> {ast.unparse(node.returns)}"
    return members


def test_the_component_types_declare_members_of_their_namesakes():
    namesakes = {base.__name__: base for base in (*BASES.values(), Learner)}
    for node in ast.walk(syntax_tree(MODULES["fedscale.core.component_types"])):
        if isinstance(node, ast.ClassDef) and node.name != "Component":
            (namesake,) = ast.parse(inspect.getsource(namesakes[node.name])).body
            assert declared_members(node).items() <= declared_members(namesake).items(), node.name


def borrowed_names(path: Path):
    """Yield the (module, name) pairs that a file imports or reads as `module.name`."""
    nodes, modules = list(ast.walk(syntax_tree(path))), {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module in KNOWN:
            for alias in node.names:
                if (name := f"{node.module}.{alias.name}") in KNOWN:
                    modules[alias.asname or alias.name] = name
                else:
                    yield node.module, alias.name
    for node in nodes:
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in modules:
            yield modules[node.value.id], node.attr


def test_an_underscore_marks_a_definition_that_only_its_own_file_uses():
    scripts = [path for name in ("analysis", "sweeps", "tools") for path in python_files(name)]
    assert_none(
        (
            f"{name_of(path)} uses {home}.{name}"
            for path in (*MODULES.values(), *scripts)
            for home, name in borrowed_names(path)
            if name[0] == "_" and name[:2] != "__"
        ),
        "A definition that files share has a plain name",
    )


def test_no_file_or_folder_has_a_leading_underscore():
    assert_none(
        (module for module in MODULES if "._" in module.removesuffix(".__main__")),
        "The public interface is what the package exports, so files need no mark",
    )


def test_the_scripts_that_users_copy_import_only_public_names():
    scripts = [*python_files("sweeps"), *python_files("analysis")]
    assert_none(
        (
            f"{path.name} imports {name}"
            for path in scripts
            if path.name != "common.py"
            for name in sorted(imports(path, types=True) - PUBLIC_MODULES - {"analysis.common"})
            if name.partition(".")[0] in ("fedscale", "analysis", "tools")
        ),
        f"A script imports only analysis.common and {sorted(PUBLIC_MODULES)}",
    )


def imports_outside(package, allowed):
    """Yield a subpackage's imports of PyTorch, Ray and subpackages that are not allowed."""
    for module, path in MODULES.items():
        if subpackage(module) != package:
            continue
        for name in sorted(imports(path)):
            library = name.partition(".")[0]
            forbidden = library == "fedscale" and subpackage(name) not in {
                "",
                "core",
                package,
                *allowed,
            }
            if forbidden or library in ("torch", "ray"):
                yield f"{module} imports {name}"


def test_the_store_stands_alone():
    assert_none(imports_outside("store", ()), "store/ uses only core/, and neither PyTorch nor Ray")


def test_reports_read_the_store_and_configurations():
    allowed = ("store", "config", "tasks")
    assert_none(imports_outside("report", allowed), f"report/ uses only core/ and {allowed}")


def test_ray_is_imported_in_few_places():
    allowed = ("identity", "cluster", "engine", "sweep")
    assert_none(
        (
            module
            for module, path in MODULES.items()
            if "ray" in libraries(path) and subpackage(module) not in allowed
        ),
        f"Only {allowed} may import Ray",
    )


def test_a_plan_needs_no_heavy_library():
    code = (
        "import sys, fedscale.config\n"
        "fedscale.config.preset('dfrost').run_id\n"
        "print(*{name.split('.')[0] for name in sys.modules} & {'torch', 'ray', 'timm'})"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == []


def test_sweep_scripts_are_short():
    assert_none(
        (
            f"{path.name} has {lines} lines"
            for path in sorted((ROOT / "sweeps").glob("*.py"))
            if (lines := sum(bool(line.strip()) for line in path.read_text().splitlines())) > 40
        ),
        "A sweep script has at most 40 non-empty lines",
    )
