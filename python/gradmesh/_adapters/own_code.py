"""Tells a script's own classes and hooks from those of its libraries, and looks at which names they use."""

import dis
import functools
import inspect
from collections.abc import Iterable, Iterator
from types import CodeType
from typing import Any

from gradmesh_engine.user_code import is_custom
from gradmesh_engine.user_functions import signature_of


def own_classes(value: Any) -> list[type]:
    return [kind for kind in type(value).__mro__ if is_custom(kind)]


def own_methods(value: Any) -> dict[str, Any]:
    """Returns the functions that the script has defined for an object, by name."""
    owners = reversed([value, *own_classes(value)])
    items = ((name, item.__func__ if inspect.ismethod(item) else item) for owner in owners for name, item in vars(owner).items())
    return {name: item for name, item in items if inspect.isfunction(item) and is_custom(item)}


def mentioned_names(definition: Any) -> set[str]:
    """Returns the attributes and global variables that a function or the methods of a class use."""
    return {name for code in _code_in(definition) for name in code.co_names}


@functools.cache
def assigned_names(kind: Any) -> set[str]:
    """Returns the attributes that a function or the methods of a class assign, on any object."""
    return {line.argval for code in _code_in(kind) for line in dis.get_instructions(code) if line.opname == "STORE_ATTR"}


def reached_methods(owners: Iterable[Any], names: Iterable[str]) -> list[Any]:
    """Returns the script's methods and properties with these names, and those of the same objects that they may call."""
    owners = list(owners)
    unreached = {item for owner in owners for item in own_methods(owner).items()}
    unreached |= {item for owner in owners for kind in own_classes(owner) for item in vars(kind).items() if isinstance(item[1], property)}
    reached, wanted = [], set(names)
    while found := {item for item in unreached if item[0] in wanted}:
        unreached -= found
        reached += [method for _, method in found]
        wanted = {name for _, method in found for name in mentioned_names(method)}
    return reached


def uses_of_argument(method: Any, position: int) -> set[str | None]:
    """Returns the keys that a bound method looks up in the argument at a position, and None for any other use of it."""
    uses: set[str | None] = set()
    parameters = [own for own in signature_of(method).parameters.values() if own.kind <= own.VAR_POSITIONAL]
    name = parameters[min(position, len(parameters) - 1)].name
    for code in _code_in(getattr(method, "__func__", method)):
        lines = list(dis.get_instructions(code))
        for index, line in enumerate(lines):
            # One instruction can load two variables.
            names = line.argval if isinstance(line.argval, tuple) else (line.argval,)
            if ("LOAD_FAST" in line.opname or line.opname == "LOAD_DEREF") and name in names:
                uses.add(_key_in(lines[index + 1 : index + 3]) if name == names[-1] else None)
    return uses


def _key_in(lines: list[dis.Instruction]) -> str | None:
    """Returns the key if two instructions stand for `["key"]` or `.get("key"`."""
    if len(lines) < 2:
        return None
    first, second = lines
    key = second if first.argval == "get" else first if second.opname == "BINARY_SUBSCR" or second.argrepr == "[]" else None
    return key.argval if key is not None and key.opname == "LOAD_CONST" and isinstance(key.argval, str) else None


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
