"""Brings along the user's modules that a function imports in its body. They are not among its globals, so no pickle has them."""

import dis
import functools
import importlib.machinery
import importlib.util
import os
import sys
import types
from collections.abc import Iterator
from typing import Any

from gradmesh_engine.user_code import is_user_file

Source = tuple[str, str, bool]
"""The path and the text of a module, and whether it is a package."""

_provided: dict[str, Source] = {}


def is_own(module: Any) -> bool:
    """Whether a module is the user's, and not an installed one."""
    variables = getattr(module, "__dict__", {})
    return variables.get("__name__") == "__main__" or _is_own_place(variables.get("__file__"), variables.get("__path__"))


def _is_own_place(file: object, folders: Any) -> bool:
    if isinstance(file, str):
        return file.endswith(".py") and is_user_file(file)
    return folders is not None and all(map(is_user_file, folders)) and len(folders) > 0


def imported_by(function: types.FunctionType) -> dict[str, Source]:
    """Returns the user's modules that a function imports, and those that they import."""
    found: dict[str, Source] = {}
    pending = list(_imports(function.__code__, function.__globals__.get("__package__")))
    while pending:
        name = pending.pop()
        if name in found or (source := _provided.get(name) or _source_of(name)) is None:
            continue
        found[name] = source
        pending += _imports(_compiled(source), name if source[2] else name.rpartition(".")[0])
    return found


@functools.lru_cache(maxsize=1024)
def _compiled(source: Source) -> types.CodeType:
    return compile(source[1], source[0], "exec", dont_inherit=True)


@functools.lru_cache(maxsize=4096)
def _imports(code: types.CodeType, package: str | None) -> tuple[str, ...]:
    return tuple(_scan(code, package))


def _scan(code: types.CodeType, package: str | None) -> Iterator[str]:
    """Yields the names that may be modules, with their packages."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for i, step in enumerate(steps):
        if step.opname != "IMPORT_NAME":
            continue
        level, names = steps[i - 2].argval, steps[i - 1].argval
        base = (package or "").rsplit(".", level - 1)[:1] if level else []
        parts = ".".join([*base, step.argval]).strip(".").split(".")
        yield from (".".join(parts[: count + 1]) for count in range(len(parts)))
        yield from (".".join([*parts, name]) for name in names or ())
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            yield from _scan(inner, package)


def _source_of(name: str) -> Source | None:
    spec = _own_spec(name)
    if spec is None:
        return None
    if spec.origin is None:
        return os.path.join(next(iter(spec.submodule_search_locations or ())), "__init__.py"), "", True
    with open(spec.origin, "rb") as file:
        return spec.origin, importlib.util.decode_source(file.read()), spec.submodule_search_locations is not None


def _own_spec(name: str) -> importlib.machinery.ModuleSpec | None:
    """Finds a module without importing its packages."""
    package = name.rpartition(".")[0]
    if name in ("", "__main__"):
        return None
    if not package:
        spec = getattr(sys.modules[name], "__spec__", None) if name in sys.modules else importlib.util.find_spec(name)
    elif (parent := _own_spec(package)) is None or parent.submodule_search_locations is None:
        return None
    else:
        # The finder would look up the parent of a namespace package among the imported modules.
        spec = importlib.machinery.PathFinder.find_spec(name.rpartition(".")[2], list(parent.submodule_search_locations))
    return spec if spec is not None and _is_own_place(spec.origin, spec.submodule_search_locations) else None


def provide(sources: dict[str, Source]) -> None:
    """Makes modules importable in a worker. If one has changed, all are imported anew."""
    if _Finder not in sys.meta_path:
        return
    if any(_provided.get(name, source) != source for name, source in sources.items()):
        for name in _provided:
            sys.modules.pop(name, None)
    _provided.update(sources)


def install_finder() -> None:
    sys.meta_path.insert(0, _Finder)


class _Finder:
    @staticmethod
    def find_spec(name: str, *_: Any) -> importlib.machinery.ModuleSpec | None:
        if name not in _provided:
            return None
        spec = importlib.machinery.ModuleSpec(name, _Finder, origin=_provided[name][0], is_package=_provided[name][2])  # type: ignore[arg-type]
        spec.has_location = True
        return spec

    @staticmethod
    def create_module(_: Any) -> None:
        return None

    @staticmethod
    def exec_module(module: types.ModuleType) -> None:
        exec(_compiled(_provided[module.__name__]), vars(module))

    @staticmethod
    def get_source(name: str) -> str:
        return _provided[name][1]
