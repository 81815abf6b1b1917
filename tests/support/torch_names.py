"""List the private names in `torch_internals`, and hide one from that module alone."""

import ast
import inspect
import re
import sys
from contextlib import contextmanager

from fedscale.core import torch_internals

SOURCE = inspect.getsource(torch_internals)
# A word with one leading underscore, or the object in "module:object".
PRIVATE = re.compile(r"(?<!\w)_[A-Za-z]\w*|(?<=\w:)\w+")


def places(tree):
    """Yield each node that can refer to a name of PyTorch, with the field that holds the name."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            yield node, "attr"
        elif isinstance(node, ast.FunctionDef) and node.col_offset > 4:  # an overriding method
            yield node, "name"
        elif isinstance(node, ast.Constant) and re.fullmatch(r"[\w.:]+", str(node.value)):
            yield node, "value"


NAMES = {
    name
    for node, field in places(ast.parse(SOURCE))
    for name in PRIVATE.findall(str(getattr(node, field)))
} - {"_hooks"}  # a suffix


def replace_everywhere(old, new):
    """Replace the definitions in the namespace `old` wherever fedscale has imported them."""
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] == "fedscale":
            namespace = vars(module)
            for key in namespace.keys() & old.keys():
                if namespace[key] is old[key] and not key.startswith("__"):
                    namespace[key] = new[key]


@contextmanager
def hidden(*names):
    """Import the module again with `names` misspelled, as if PyTorch had renamed them."""
    pattern = re.compile(rf"\b({'|'.join(names)})\b")
    tree = ast.parse(SOURCE)
    for node, field in places(tree):
        if isinstance(text := getattr(node, field), str):
            setattr(node, field, pattern.sub(r"\1_gone", text))
    original = dict(vars(torch_internals))
    changed = dict(original)
    exec(compile(tree, torch_internals.__file__, "exec"), changed)
    replace_everywhere(original, changed)
    try:
        yield
    finally:
        replace_everywhere(changed, original)
