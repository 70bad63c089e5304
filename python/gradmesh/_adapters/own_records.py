"""Finds the records of a script's objects: the attributes to which the code for a batch only adds, such as a list of losses.

That code cannot depend on them, so each trainer may compute its part, and the job combines the changes as it does in an attached loop.
"""

import ast
import inspect
import textwrap
from collections import Counter, deque
from collections.abc import Iterable
from numbers import Number
from typing import Any

import torch

from gradmesh_engine.introspection import is_numpy_array

from .own_code import mentioned_names

# The job looks into dictionaries of up to this size.
_MAX_ENTRIES = 1024
_FIRST_PROCESS = ("is_world_process_zero", "is_local_process_zero", "is_global_zero")


class Records:
    """Those of one object, which may inherit their first values from its class.

    Args:
        indexed: Whether the code adds to the items of an attribute, and not to itself, by its name.
    """

    def __init__(self, owner: Any, indexed: dict[str, bool]) -> None:
        self._owner, self._indexed = owner, indexed
        self.names = set(indexed)

    def read(self) -> dict[str, Any]:
        """Leaves out the values in which the job would miss a change."""
        found = {name: inspect.getattr_static(self._owner, name, None) for name in self.names}
        return {name: value for name, value in found.items() if _is_followed(value, self._indexed[name])}

    def write(self, name: str, value: Any) -> None:
        vars(self._owner)[name] = value


def only_added_to(definitions: Iterable[Any]) -> dict[str, bool]:
    """Returns the attributes that some functions or classes use only as in `self.total += value` or `self.losses[name].append(value)`.

    Each maps to whether it has an index there.
    """
    uses, additions, indexed = Counter[str](), Counter[str](), set[str]()
    for definition in definitions:
        if not (nodes := _nodes_of(definition)):
            return {}
        uses.update(node.attr for node in nodes if isinstance(node, ast.Attribute))
        indexed.update(node.value.attr for node in nodes if isinstance(node, ast.Subscript) and isinstance(node.value, ast.Attribute))
        additions.update(filter(None, map(_added_to, nodes)))
    return {name: name in indexed for name, count in additions.items() if count == uses[name]}


def carried_into_results(definitions: Iterable[Any]) -> set[str]:
    """Returns the attributes that some functions update from their own value, and on which what one of them returns may depend."""
    trees = [nodes for definition in definitions if (nodes := _nodes_of(definition))]
    updated = {name for nodes in trees for node in nodes for name in _updated_by(node)}
    return {name for name in updated if any(_reaches_result(name, nodes) for nodes in trees)}


def _updated_by(node: ast.AST) -> set[str]:
    match node:
        case ast.AugAssign(target=ast.Attribute(attr=name)):
            return {name}
        case ast.Assign(targets=[ast.Attribute(attr=name)], value=value):
            return {name} & _names_in(value, ast.Load)
    return set()


def _reaches_result(name: str, nodes: list[ast.AST]) -> bool:
    """Follows assignments and conditions. The result counts as a variable with the name `return`."""
    flows = []
    for node in nodes:
        if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.Return | ast.If | ast.While):
            source = getattr(node, "test", None) or getattr(node, "value", None)
            targets = _names_in(node, ast.Store) | {"return" for inner in ast.walk(node) if isinstance(inner, ast.Return)}
            flows.append((_names_in(source, ast.Load) if source else set(), targets))
    reached = {name}
    while further := {target for sources, targets in flows if sources & reached for target in targets} - reached:
        reached |= further
    return "return" in reached


def _names_in(tree: ast.AST, context: type[ast.AST]) -> set[str]:
    nodes = (node for node in ast.walk(tree) if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, context))
    return {node.id if isinstance(node, ast.Name) else node.attr for node in nodes}


def measures_on_first_process(definitions: Iterable[Any]) -> bool:
    """Returns whether some functions may log or record a value only if their rank is 0. One that only prints or uploads there does not."""
    asking = [own for own in definitions if not mentioned_names(own).isdisjoint(_FIRST_PROCESS)]
    return any(not (nodes := _nodes_of(own)) or any(map(_may_guard_measure, nodes)) for own in asking)


def _may_guard_measure(node: ast.AST) -> bool:
    def asks(part: ast.AST) -> bool:
        return any(isinstance(inner, ast.Attribute) and inner.attr in _FIRST_PROCESS for inner in ast.walk(part))

    def may_measure(inner: ast.AST) -> bool:
        match inner:
            case ast.Return() | ast.Call(func=ast.Attribute(attr="update") | ast.Attribute(value=ast.Name(id="self"))):
                return not asks(inner) or isinstance(inner, ast.Return)
        return _added_to(inner) is not None

    if isinstance(node, ast.Assign | ast.AnnAssign | ast.Return):
        return asks(node)
    return isinstance(node, ast.If | ast.BoolOp) and asks(getattr(node, "test", node)) and any(map(may_measure, ast.walk(node)))


def _nodes_of(definition: Any) -> list[ast.AST]:
    """Returns none if the source is unknown."""
    try:
        return list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(getattr(definition, "fget", definition))))))
    except OSError, TypeError, SyntaxError:
        return []


def _is_followed(value: Any, is_indexed: bool) -> bool:
    if type(value).__module__ in ("builtins", "collections") and isinstance(value, dict):
        return len(value) <= _MAX_ENTRIES and all(type(key) in (int, str) and _is_followed(item, False) for key, item in value.items())
    if isinstance(value, list | deque):
        return not is_indexed
    return isinstance(value, Number) or type(value) is torch.Tensor or is_numpy_array(value)


def _added_to(node: ast.AST) -> str | None:
    match node:
        case ast.AugAssign(target=target, op=ast.Add()) | ast.Call(func=ast.Attribute(value=target, attr="append" | "extend")):
            while isinstance(target, ast.Subscript):
                target = target.value
            return target.attr if isinstance(target, ast.Attribute) else None
    return None
