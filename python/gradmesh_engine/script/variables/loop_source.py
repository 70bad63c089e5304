"""Reads from the source of a script's inner loop, and of the functions and classes that it uses, how it assigns its variables."""

import ast
import functools
import inspect
import linecache
import textwrap
from collections.abc import Iterable
from types import FrameType, FunctionType
from typing import Any, Literal

from ...user_code import has_user_class, is_user_file
from .liveness import live_names
from .places import Path

# Whether a value is added to, is computed from its earlier value in another way, or is replaced whatever it was.
Kind = Literal["added", "dependent", "replaced"]
_CLOCKS = {"time", "perf_counter", "monotonic", "now"}
_EXTREMES = {"max", "min", "amax", "amin", "maximum", "minimum"}
# These functions of NumPy change their first argument, as does the method `at` of a ufunc.
_IN_PLACE = {"copyto", "put", "putmask", "place", "put_along_axis", "fill_diagonal"}


class LoopSource:
    """Create it while a frame waits for a micro-batch, or else with the names of the values to which a framework's pass only adds.

    Attributes:
        mentioned: The names of all variables in that code.
        assigned: The variables, attributes and keys that it assigns or whose items it assigns, by their last names.
        temporary: The variables that each pass assigns before it reads them.
        written: The last names of the values that it changes in place, through their items, an operator such as `+=`, or a call of NumPy.
        knows_trials: Whether it reads `is_trial`.
        takes_extremes: Whether it calls a function such as `max`.
    """

    def __init__(self, frame: FrameType | None, added: Iterable[str] = ()) -> None:
        self.mentioned: set[str] = set()
        self.written: set[Any] = set()
        self.temporary: set[str] = set()
        self.assigned: dict[Any, Kind] = dict.fromkeys(added, "added")
        self.reads_clock = self.knows_trials = self.takes_extremes = False
        if frame is not None:
            self._read_loop(frame)

    def _read_loop(self, frame: FrameType) -> None:
        loops = (node for node in _nodes_of_file(frame.f_code.co_filename) if isinstance(node, ast.For))
        loop = next((loop for loop in loops if loop.lineno <= frame.f_lineno <= (loop.iter.end_lineno or 0)), None)
        nodes = [] if loop is None else [node for part in (loop.target, *loop.body) for node in ast.walk(part)]
        stored = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        self.temporary = stored - live_names(frame.f_code, frame.f_lasti, is_after=True)
        self.assigned = dict.fromkeys(stored, "replaced")
        variables = {**frame.f_globals, **frame.f_locals}
        # The list grows by the definitions that the code leads to.
        for node in nodes:
            self._note(node)
            if isinstance(node, ast.Name) and node.id not in self.mentioned:
                self.mentioned.add(node.id)
                nodes += [] if node.id in stored else _nodes_of_definition(variables.get(node.id))

    def kind_of(self, path: Path) -> Kind | None:
        if len(path) == 2 and path[1] in self.temporary:
            return "replaced"
        names = (key.removeprefix(".") if isinstance(key, str) else key for key in reversed(path[1:]))
        return next((self.assigned[name] for name in names if name in self.assigned), None)

    def writes(self, path: Path) -> bool:
        """Whether it changes the value at a path in place."""
        return any(key.removeprefix(".") in self.written for key in path[1:] if isinstance(key, str))

    def _note(self, node: ast.AST) -> None:
        if isinstance(node, ast.Call):
            self.reads_clock |= _last_name(node.func) in _CLOCKS
            self.takes_extremes |= _last_name(node.func) in _EXTREMES
            self.written.update(map(_last_name, _changed_by(node)))
        elif isinstance(node, ast.Attribute):
            self.knows_trials |= node.attr == "is_trial"
        elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
            self.written.add(_last_name(node))
        elif isinstance(node, ast.AugAssign):
            self.written.add(_last_name(node.target))
            self._assign(node.target, "added" if isinstance(node.op, ast.Add | ast.Sub) else "dependent")
        elif isinstance(node, ast.Assign):
            for target in (each for whole in node.targets for each in getattr(whole, "elts", [whole])):
                value = node.value
                is_sum = isinstance(value, ast.BinOp) and isinstance(value.op, ast.Add)
                terms = (value.left, value.right) if isinstance(value, ast.BinOp) and is_sum else ()
                if any(_is_same(target, term) for term in terms):
                    self._assign(target, "added")
                else:
                    has_index = isinstance(target, ast.Subscript) and not isinstance(target.slice, ast.Constant)
                    self._assign(target, "dependent" if has_index or any(_is_same(target, own) for own in ast.walk(value)) else "replaced")

    def _assign(self, target: ast.AST, kind: Kind) -> None:
        """The method that resets a counter assigns it too."""
        name = _last_name(target)
        before = self.assigned.get(name, "replaced")
        self.assigned[name] = before if kind == "replaced" or before == "dependent" else kind


def _changed_by(call: ast.Call) -> list[ast.expr]:
    changed = [keyword.value for keyword in call.keywords if keyword.arg == "out"]
    if not isinstance(function := call.func, ast.Attribute):
        return changed
    if function.attr == "at" or (function.attr in _IN_PLACE and _last_name(function.value) in ("np", "numpy")):
        return changed + call.args[:1]
    return [*changed, function.value] if function.attr in ("fill", "put") else changed


def _is_same(target: ast.AST, node: ast.AST) -> bool:
    return _last_name(target) == _last_name(node) and isinstance(target, ast.Name) == isinstance(node, ast.Name)


def _last_name(node: ast.AST) -> Any:
    """For `totals.get("loss", 0)`, that is the key too."""
    if isinstance(node, ast.Subscript):
        return node.slice.value if isinstance(node.slice, ast.Constant) and isinstance(node.slice.value, str) else _last_name(node.value)
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "get" and node.args:
        return _last_name(ast.Subscript(node.func.value, node.args[0]))
    return getattr(node, "attr", getattr(node, "id", None))


@functools.cache
def _nodes_of_file(path: str) -> list[ast.AST]:
    return _nodes_of("".join(linecache.getlines(path)))


def _nodes_of_definition(value: Any) -> list[ast.AST]:
    """Returns those of a function of the script, or of the methods of an object and of the objects in its attributes."""
    if isinstance(value, FunctionType):
        functions = [value]
    else:
        parts = vars(value).values() if has_user_class(value) else value.values() if type(value) is dict and len(value) < 100 else ()
        kinds = {kind for part in (value, *parts) if has_user_class(part) for kind in type(part).__mro__}
        functions = [item for kind in kinds for item in vars(kind).values() if isinstance(item, FunctionType)]
    codes = [own.__code__ for own in functions if is_user_file(own.__code__.co_filename)]
    sources = ("".join(inspect.getblock(linecache.getlines(code.co_filename)[code.co_firstlineno - 1 :])) for code in codes)
    # Their local variables are not those of the loop, unless they are declared as such.
    return [node for source in sources for node in _without_local_assignments(_nodes_of(textwrap.dedent(source)))]


def _without_local_assignments(nodes: list[ast.AST]) -> list[ast.AST]:
    declared = {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    local = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)} - declared
    local |= {node.arg for node in nodes if isinstance(node, ast.arg)}

    def is_local(node: ast.AST) -> bool:
        target = node.target if isinstance(node, ast.AugAssign) else node.targets[0] if isinstance(node, ast.Assign) else node
        return all(isinstance(each, ast.Name) and each.id in local for each in getattr(target, "elts", [target]))

    return [node for node in nodes if not is_local(node)]


def _nodes_of(source: str) -> list[ast.AST]:
    try:
        return list(ast.walk(ast.parse(source)))
    except SyntaxError:
        # The file has changed since it was loaded, or is not Python's own source.
        return []
