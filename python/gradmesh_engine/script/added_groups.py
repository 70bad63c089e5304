"""Lets a script call `add_param_group` during its training, as gradual unfreezing does."""

import ast
import linecache
import traceback
from typing import Any

from torch import nn
from torch.optim import Optimizer

from ..compat.torch import ignore_repeated_groups
from .counters import is_own

_METHOD = "add_param_group"


def may_add_groups() -> bool:
    """Whether the script's file has such a call in a loop over epochs, or in a function that it calls there.

    The arenas cannot grow later, and places for all parameters would cost any other script much memory.
    """
    path = next((frame.filename for frame in reversed(traceback.extract_stack()) if is_own(frame.filename)), "")
    source = "".join(linecache.getlines(path))
    if _METHOD not in source:
        return False
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except SyntaxError:
        # The file has been edited since the script started.
        return False
    called = {name for node in nodes if isinstance(node, ast.For) and "epochs" in _calls_in(node.iter) for name in _calls_in(node)}
    functions = {node for node in nodes if isinstance(node, ast.FunctionDef)}
    while reached := {function for function in functions if function.name in called}:
        functions -= reached
        called.update(*map(_calls_in, reached))
    return _METHOD in called


def _calls_in(tree: ast.AST) -> set[str]:
    targets = [node.func for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return {getattr(target, "attr", getattr(target, "id", "")) for target in targets}


def add_saved_groups(optimizer: Optimizer, saved: dict[str, Any], names: list[str], model: nn.Module) -> None:
    """Adds the groups that only a saved state has. `names` are those of the parameters in all of its groups."""
    known = len(optimizer.param_groups)
    start = sum(len(group["params"]) for group in optimizer.param_groups)
    for group in saved.get("param_groups", [])[known:]:
        end = start + len(group["params"])
        optimizer.param_groups.append({"params": [model.get_parameter(name) for name in names[start:end]]})
        start = end
    if len(optimizer.param_groups) > known:
        # A trainer that joins runs the code at the top of its epoch, although its state has the groups from there already.
        ignore_repeated_groups(optimizer, [set(group["params"]) for group in optimizer.param_groups[known:]])
