"""Finds the variables in which a script's inner loop counts, and which it then reads as if they covered the samples of all trainers."""

import ast
import linecache
import math
import re
from collections.abc import Iterable, Iterator, Sequence

from ...user_code import user_frames
from .several_passes import is_collective, job_names


def find_partial_counters(changes: Sequence[dict[str, float]], tolerance: float) -> list[str]:
    """Returns their names. Call it while the script waits for a micro-batch.

    Args:
        changes: How much the trials of a batch and of its halves have changed the script's numbers, by their paths. Without them,
            only a statement such as `total += loss.item()` shows a counter.
    """
    frames, jobs = user_frames(), job_names()
    trees = {path: _parse(path) for path in {frame.f_code.co_filename for frame in frames}}
    tree = trees[frames[0].f_code.co_filename] if frames else None
    loop = None if tree is None else _loop_at(tree, frames[0].f_lineno)
    if tree is None or loop is None or any(is_collective(node, jobs) for node in ast.walk(loop)):
        return []
    names = _incremented(loop)
    updated = _updated(loop)
    whole, *halves = changes if len(changes) == 3 else [{}]
    for path, change in whole.items():
        name = _name_in(path)
        adds_up = math.isclose(change, sum(half.get(path, 0) for half in halves), rel_tol=tolerance)
        if change != 0 and (adds_up or name in updated):
            names.add(name)
    function, local_names = _function_around(tree, loop), frames[0].f_code.co_varnames
    read = [name for name in names - _assigned(loop) if _is_read(name, function if name in local_names else tree, loop)]
    averaged = _averaged(filter(None, trees.values()), jobs) if read else set()
    return sorted(name for name in read if name.rpartition(".")[2] not in averaged)


def _parse(path: str) -> ast.AST | None:
    try:
        return ast.parse("".join(linecache.getlines(path)))
    except SyntaxError:
        # The file has changed since it was loaded, or is not Python's own source.
        return None


def _loop_at(tree: ast.AST, line: int) -> ast.For | None:
    loops = (node for node in ast.walk(tree) if isinstance(node, ast.For))
    return next((loop for loop in loops if loop.lineno <= line <= (loop.iter.end_lineno or 0)), None)


def _function_around(tree: ast.AST, loop: ast.For) -> ast.AST:
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and loop in ast.walk(node)]
    return functions[-1] if functions else tree


def _name_in(path: str) -> str:
    """Returns the variable at the start of a path. An attribute of `self` counts as a variable."""
    match = re.match(r"(self\.)?\w+", path)
    return match[0] if match else ""


def _name_of(node: ast.AST) -> str:
    return _name_in(ast.unparse(node))


def _updated(loop: ast.For) -> set[str]:
    """Returns the variables in statements such as `meter.update(loss)`."""
    values = (node.value for node in ast.walk(loop) if isinstance(node, ast.Expr))
    return {_name_of(value.func) for value in values if isinstance(value, ast.Call) and (value.args or value.keywords)}


def _mentions(node: ast.AST, name: str) -> bool:
    return any(isinstance(each, ast.Name | ast.Attribute) and ast.unparse(each) == name for each in ast.walk(node))


def _incremented(loop: ast.For) -> set[str]:
    """Returns the variables that the loop adds to. An attribute may be a buffer, and adding a constant only counts the passes."""
    names = set()
    for node in ast.walk(loop):
        if isinstance(node, ast.AugAssign) and not isinstance(node.value, ast.Constant) and not isinstance(node.target, ast.Attribute):
            names.add(_name_of(node.target))
        elif isinstance(node, ast.Assign):
            names.update(target.id for target in node.targets if isinstance(target, ast.Name) and _mentions(node.value, target.id))
    return names


def _assigned(loop: ast.For) -> set[str]:
    """Returns the variables that each pass of the loop assigns anew."""
    names: set[str] = set()
    for node in ast.walk(loop):
        if isinstance(node, ast.Assign):
            names.update(name for target in node.targets for name in _stored(target) if not _mentions(node.value, name))
        elif isinstance(node, ast.For | ast.NamedExpr | ast.AnnAssign):
            names.update(_stored(node.target))
        elif isinstance(node, ast.withitem) and node.optional_vars is not None:
            names.update(_stored(node.optional_vars))
    return names


def _stored(target: ast.AST) -> Iterator[str]:
    return (
        ast.unparse(node) for node in ast.walk(target) if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Store)
    )


def _is_read(name: str, scope: ast.AST, loop: ast.For) -> bool:
    inside = set(ast.walk(loop))
    places = (node for node in ast.walk(scope) if isinstance(node, ast.Name | ast.Attribute) and node not in inside)
    return any(isinstance(node.ctx, ast.Load) and ast.unparse(node) == name for node in places)


def _words(nodes: Iterable[ast.AST]) -> set[str]:
    found = [each for node in nodes for each in ast.walk(node)]
    return {each.id for each in found if isinstance(each, ast.Name)} | {each.attr for each in found if isinstance(each, ast.Attribute)}


def _averaged(trees: Iterable[ast.AST], jobs: set[str]) -> set[str]:
    """Returns the names whose values can reach a call of `job.mean`, through assignments, arguments and results."""
    nodes = [node for tree in trees for node in ast.walk(tree)]
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    # Each has some names, and the expressions from which those get their values.
    flows: list[tuple[set[str], list[ast.AST]]] = []
    for node in nodes:
        if isinstance(node, ast.Assign):
            flows.append((_words(node.targets), [node.value]))
        elif isinstance(node, ast.For | ast.comprehension):
            flows.append((_words([node.target]), [node.iter]))
        elif isinstance(node, ast.FunctionDef):
            flows.append(({node.name}, [each for each in ast.walk(node) if isinstance(each, ast.Return)]))
            if any(is_collective(each, jobs) for each in ast.walk(node)):
                flows.append(({own.arg for own in node.args.args}, [call for call in calls if node.name in _words([call.func])]))
    names = _words(value for call in calls if is_collective(call.func, jobs) for value in (*call.args, *call.keywords))
    while reached := _words(value for targets, values in flows if (targets & names) - {"self"} for value in values) - names:
        names |= reached
    return names
