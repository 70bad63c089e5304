"""Tells a script's own classes and hooks from those of its libraries, and looks at which names they use."""

import dis
import functools
import inspect
from collections.abc import Iterator
from types import CodeType
from typing import Any

_LIBRARIES = {
    *("abc", "builtins", "typing", "gradmesh", "torch", "transformers", "trl", "sentence_transformers"),
    *("lightning", "lightning_fabric", "pytorch_lightning"),
}


def is_own(definition: Any) -> bool:
    return str(getattr(definition, "__module__", "builtins")).partition(".")[0] not in _LIBRARIES


def own_classes(value: Any) -> list[type]:
    return [kind for kind in type(value).__mro__ if is_own(kind)]


def own_methods(value: Any) -> dict[str, Any]:
    """Returns the functions that the script has defined for an object, by name."""
    owners = reversed([value, *own_classes(value)])
    items = ((name, item.__func__ if inspect.ismethod(item) else item) for owner in owners for name, item in vars(owner).items())
    return {name: item for name, item in items if inspect.isfunction(item) and is_own(item)}


def mentioned_names(definition: Any) -> set[str]:
    """Returns the attributes and global variables that a function or the methods of a class use."""
    return {name for code in _code_in(definition) for name in code.co_names}


@functools.cache
def assigned_names(kind: type) -> set[str]:
    """Returns the attributes that the methods of a class assign, on any object."""
    return {line.argval for code in _code_in(kind) for line in dis.get_instructions(code) if line.opname == "STORE_ATTR"}


def reads_argument(method: Any, position: int) -> bool:
    """Whether a bound method uses the argument that it gets at a position."""
    parameters = [own for own in inspect.signature(method).parameters.values() if own.kind <= own.VAR_POSITIONAL]
    name = parameters[min(position, len(parameters) - 1)].name
    for code in _code_in(getattr(method, "__func__", method)):
        for line in dis.get_instructions(code):
            # Since Python 3.13, one instruction can load two variables.
            names = line.argval if isinstance(line.argval, tuple) else (line.argval,)
            if ("LOAD_FAST" in line.opname or line.opname == "LOAD_DEREF") and name in names:
                return True
    return False


def _code_in(definition: Any) -> Iterator[CodeType]:
    if isinstance(definition, CodeType):
        yield definition
        parts = list(definition.co_consts)
    elif isinstance(definition, type):
        parts = [item for item in vars(definition).values() if not isinstance(item, type)]
    elif isinstance(definition, property):
        parts = [definition.fget, definition.fset]
    elif inspect.isfunction(definition):
        parts = [definition.__code__, getattr(definition, "__wrapped__", None)]
    else:
        parts = []
    for part in parts:
        yield from _code_in(part)
