"""Finds calls in a script's source, where the job has to prepare for them before they happen."""

import ast
import functools
import linecache


def calls_during_epochs(path: str, method: str) -> bool:
    """Whether a file has such a call in a loop over epochs, or in a function that it calls there."""
    nodes = _nodes_of(path, method)
    called = {name for node in nodes if isinstance(node, ast.For) and "epochs" in _calls_in(node.iter) for name in _calls_in(node)}
    functions = {node for node in nodes if isinstance(node, ast.FunctionDef)}
    while reached := {function for function in functions if function.name in called}:
        functions -= reached
        called.update(*map(_calls_in, reached))
    return method in called


@functools.cache
def may_rewind(path: str, name: str) -> bool:
    """Whether a file may seed the generator in this variable or attribute again, or save and restore its state."""
    methods = ("manual_seed", "get_state", "set_state", "clone_state")
    nodes = _nodes_of(path, *methods)
    repeated: list[ast.AST] = [node for node in nodes if isinstance(node, ast.For | ast.While)]
    # A function that creates a generator seeds it for the first time.
    repeated += [node for node in nodes if isinstance(node, ast.FunctionDef) and "Generator" not in _calls_in(node)]
    owners = [node.value for tree in repeated for node in ast.walk(tree) if isinstance(node, ast.Attribute) and node.attr in methods]
    # Any variable may hold it, such as the argument of a function.
    return any(owner.id != "torch" if isinstance(owner, ast.Name) else getattr(owner, "attr", "") == name for owner in owners)


def _nodes_of(path: str, *words: str) -> list[ast.AST]:
    """Parses a file only if it has one of the words."""
    source = "".join(linecache.getlines(path))
    try:
        return list(ast.walk(ast.parse(source))) if any(word in source for word in words) else []
    except SyntaxError:
        # The file has been edited since the script started.
        return []


def _calls_in(tree: ast.AST) -> set[str]:
    targets = [node.func for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return {getattr(target, "attr", getattr(target, "id", "")) for target in targets}
