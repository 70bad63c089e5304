"""Finds the variables that a function may still read before it assigns them. All others hold only intermediate results."""

import dis
import functools
from collections.abc import Iterator
from types import CodeType

_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD")
_JUMPS = {*dis.hasjrel, *dis.hasjabs}
_KINDS = ("_FAST", "_NAME", "_GLOBAL", "_DEREF")


@functools.cache
def live_names(code: CodeType, offset: int, *, is_after: bool = False) -> frozenset[str]:
    """Returns those of the instruction at an offset, or of the one after it. Exception handlers are left out."""
    lines = list(dis.get_instructions(code))
    numbers = {line.offset: number for number, line in enumerate(lines)}
    live: list[frozenset[str]] = [frozenset()] * (len(lines) + 1)
    before = None
    while live != before:
        before = live.copy()
        for number, line in reversed(list(enumerate(lines))):
            names = frozenset() if line.opname.startswith(_ENDS) else live[number + 1]
            if line.opcode in _JUMPS:
                names |= live[numbers[line.argval]]
            stored, loaded = _accesses(line)
            live[number] = names.union(loaded).difference(stored) if stored or loaded else names
    return live[max(number for start, number in numbers.items() if start <= offset) + is_after]


@functools.cache
def names_read_elsewhere(code: CodeType) -> frozenset[str]:
    """Returns the variables of a module or a function that the functions inside it can read at any time."""
    if code.co_name != "<module>":
        return frozenset(code.co_cellvars)
    return frozenset(line.argval for inner in _inside(code) for line in dis.get_instructions(inner) if line.opname == "LOAD_GLOBAL")


def _inside(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _inside(constant)


def _accesses(line: dis.Instruction) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the names that an instruction stores, and those that it then loads. It can have two."""
    if not any(kind in line.opname for kind in _KINDS) or line.opname == "LOAD_FAST_AND_CLEAR":
        return (), ()
    names = line.argval if isinstance(line.argval, tuple) else (line.argval,)
    stores = line.opname.count("STORE_")
    return names[:stores], names[stores:] if "LOAD_" in line.opname else ()
