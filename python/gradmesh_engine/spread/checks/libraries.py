"""Finds what a part's Python code depends on outside its module's snapshot, so that a steady part can tell if that has changed.

That is the classes and the globals of the libraries whose functions it enters, and the environment's variables. A part that asks the
operating system for anything, such as the time or a file, is always traced.
"""

import builtins
import contextlib
import gc
import operator
import sys
import types
from collections.abc import Collection, Iterable, Iterator
from itertools import chain
from typing import Any

import torch

from ...compat.torch_calls import MEMBER_ACCESS, environment_variables
from ..copies.snapshot import IMMUTABLE_TYPE, Snapshot, global_names, is_engine_file

# The native functions of these standard modules compute from their arguments alone.
_PURE_MODULES = {
    *("builtins", "math", "cmath", "operator", "functools", "itertools", "collections", "contextvars", "abc", "sys", "warnings", "thread"),
    *("re", "sre", "weakref", "typing", "types", "struct", "bisect", "heapq", "unicodedata", "string"),
}
# These read a tensor's values without an operator.
_HIDDEN_READS = {"tolist", "numpy", "__dlpack__", "_to_dlpack", "apply_", "map_"}
# Of a larger module, only the names that the code uses are watched, and of a larger container nothing.
_MAX_ENTRIES = 512
_FUNCTION_PARTS = operator.attrgetter("__code__", "__defaults__", "__kwdefaults__")


class Surroundings:
    """Some dictionaries, lists and functions of libraries, with what they held when a part was traced."""

    def __init__(self) -> None:
        self._containers: dict[int, Any] = {}
        self._variables: dict[tuple[int, str], dict[str, Any]] = {}
        self._functions: dict[int, types.FunctionType] = {}
        self._modules_seen: set[tuple[int, frozenset[str]]] = set()
        self._codes: set[types.CodeType] = set()
        self._add_container(environment_variables())
        self._add_class(torch.Tensor)
        self._record()

    def has_changed(self) -> bool:
        now = self._read()
        return len(now) != len(self._items) or not all(map(operator.is_, now, self._items))

    def extend(self, profile: Profile, state: Snapshot) -> None:
        """Also watches what a profile has seen. Nothing that is watched already may have changed."""
        for code, variables in profile.functions.items():
            if code not in self._codes:
                self._codes.add(code)
                for name in global_names(code):
                    self._add_variable(variables if name in variables else vars(builtins), name, code, state)
                    self._variables[id(variables), name] = variables
        for kind in {*profile.classes, *map(type, state.objects.values())}:
            self._add_class(kind)
        self._record()

    def _record(self) -> None:
        self._owners, self._names = list(self._variables.values()), [name for _, name in self._variables]
        self._items = self._read()

    def _read(self) -> list[Any]:
        """Lists all contents without a loop in Python. The collector's view of a dictionary has its values."""
        variables = map(dict.get, self._owners, self._names)
        parts = chain.from_iterable(map(_FUNCTION_PARTS, self._functions.values()))
        return [*gc.get_referents(*self._containers.values()), *variables, *parts]

    def _add_variable(self, owner: dict[str, Any], name: str, code: types.CodeType, state: Snapshot) -> None:
        self._variables[id(owner), name] = owner
        value = owner.get(name)
        if isinstance(value, types.ModuleType):
            self._add_module(value, code, state)
        elif id(value) not in state.seen:
            self._add_value(value)

    def _add_module(self, module: types.ModuleType, code: types.CodeType, state: Snapshot) -> None:
        variables, names = vars(module), frozenset(code.co_names)
        if (id(module), names) in self._modules_seen or module is sys:
            return
        self._modules_seen.add((id(module), names))
        self._add_container(variables)
        for name in names & variables.keys():
            self._add_variable(variables, name, code, state)

    def _add_value(self, value: Any, depth: int = 2) -> None:
        if isinstance(value, type):
            self._add_class(value)
        elif isinstance(value, types.FunctionType):
            self._functions[id(value)] = value
        elif isinstance(value, dict | list | set):
            self._add_container(value)
        elif depth > 0 and not isinstance(value, types.ModuleType | torch.Tensor | torch.nn.Module):
            self._add_class(type(value))
            with contextlib.suppress(AttributeError):
                attributes = object.__getattribute__(value, "__dict__")
                self._add_container(attributes)
                for inner in list(attributes.values()) if len(attributes) <= _MAX_ENTRIES else ():
                    self._add_value(inner, depth - 1)

    def _add_class(self, kind: type) -> None:
        for base in kind.__mro__:
            [attributes] = gc.get_referents(vars(base))
            # gradmesh itself patches `Parameter` whenever trainers hold gradients.
            if not (base.__flags__ & IMMUTABLE_TYPE or base is torch.nn.Parameter or id(attributes) in self._containers):
                self._containers[id(attributes)] = attributes
                # A class may keep a registry, such as that of attention functions.
                for name, value in attributes.items():
                    if type(value) in (dict, list, set) and not name.startswith("__"):
                        self._add_container(value)

    def _add_container(self, container: Any) -> None:
        if type(container) is not types.MappingProxyType and len(container) <= _MAX_ENTRIES:
            self._containers[id(container)] = container


class Profile:
    """The Python functions that a block enters, apart from those of gradmesh and what its `handlers` call."""

    def __init__(self, handlers: Collection[types.CodeType]) -> None:
        self.functions: dict[types.CodeType, dict[str, Any]] = {}
        self.classes: set[type] = set()
        # The first access to each parameter, buffer and child, in order.
        self.accesses: dict[tuple[int, str], torch.nn.Module] = {}
        self._natives: dict[tuple[Any, str], None] = {}
        self._handlers = handlers
        self._inside: types.FrameType | None = None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        sys.setprofile(self._note)
        try:
            yield
        finally:
            sys.setprofile(None)

    def is_pure(self) -> bool:
        """Whether the same state and the same operators' results lead to the same run."""
        reads_gradients = any("grad" in code.co_names and not _is_pytorch(variables) for code, variables in self.functions.items())
        return not reads_gradients and all(_is_pure(owner, name) for owner, name in self._natives)

    def _note(self, frame: types.FrameType, event: str, native: Any) -> None:
        if self._inside is not None:
            if frame is self._inside and event == "return":
                self._inside = None
        elif event == "call":
            code = frame.f_code
            if code in self._handlers:
                self._inside = frame
            elif code is MEMBER_ACCESS:
                module, name = map(frame.f_locals.get, code.co_varnames[:2])
                self.accesses.setdefault((id(module), name), module)  # type: ignore[arg-type]
            if code not in self.functions and not is_engine_file(code.co_filename):
                self.functions[code] = frame.f_globals
                self.classes.update(_class_of(frame.f_locals.get(name)) for name in code.co_varnames[: min(1, code.co_argcount)])
        elif event == "c_call":
            self._natives[native.__module__ or _class_of(native.__self__), native.__name__] = None


def _class_of(value: Any) -> type:
    return value if isinstance(value, type) else type(value)


def _is_pytorch(variables: dict[str, Any]) -> bool:
    return str(variables.get("__name__")).partition(".")[0] == "torch"


def _is_pure(owner: str | type, name: str) -> bool:
    """Takes a native function's module, or the class of its object."""
    bases: Iterable[type] = () if isinstance(owner, str) else (base for base in owner.__mro__ if name in vars(base))
    module = owner if isinstance(owner, str) else next(iter(bases), type).__module__
    package = module.partition(".")[0]
    if package == "torch":
        return name not in _HIDDEN_READS
    return package not in sys.stdlib_module_names or package.lstrip("_") in _PURE_MODULES or name == "sleep"
