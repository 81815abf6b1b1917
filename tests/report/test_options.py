"""A report's options reach every table and figure."""

import ast
from pathlib import Path

import pytest

import fedscale.report

ROOT = Path(fedscale.report.__file__).parent
PASSED = ("options", "page")


def optional_position(function):
    """Return the position of a function's optional `options` or `page`, or None without one."""
    positional = [each.arg for each in function.args.args if each.arg not in ("self", "cls")]
    keywords = zip(function.args.kwonlyargs, function.args.kw_defaults, strict=True)
    if any(each.arg in PASSED and default for each, default in keywords):
        return float("inf")
    with_default = positional[len(positional) - len(function.args.defaults) :]
    return next((positional.index(name) for name in with_default if name in PASSED), None)


def calls(function):
    """Yield the name, positional arguments and keywords of each call, also through `partial`."""
    for node in ast.walk(function):
        if isinstance(node, ast.Call):
            called, *arguments = [node.func, *node.args]
            if ast.unparse(called) == "partial":
                called, *arguments = arguments
            yield ast.unparse(called), arguments, {each.arg for each in node.keywords}


@pytest.mark.slow
def test_a_function_with_options_never_lets_another_fall_back_to_the_defaults():
    """The other function would ignore `--last` or `--objective` without any error."""
    defined = [
        (path.stem, node)
        for path in ROOT.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef)
    ]
    positions = {each.name: optional_position(each) for _, each in defined}
    positions |= {f"{module}.{each.name}": optional_position(each) for module, each in defined}
    positions |= {"SweepView": float("inf"), "SweepView.load": 1}
    forgotten = []
    for _, function in defined:
        parameters = {each.arg for each in (*function.args.args, *function.args.kwonlyargs)}
        if parameters.isdisjoint([*PASSED, "view"]):
            continue
        for name, arguments, keywords in calls(function):
            position = positions.get(name)
            if position is not None and len(arguments) <= position and not keywords & {*PASSED}:
                forgotten.append(f"{function.name} calls {name}")
    assert forgotten == ["lead_report calls lead_curve"]  # `report` adds them to that partial.
