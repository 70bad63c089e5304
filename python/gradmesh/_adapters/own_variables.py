"""Finds the state that a script's hooks keep outside their objects: in global variables, in closures and in attributes of classes."""

import contextlib
import inspect
import sys
from collections.abc import Iterable
from types import CellType, FunctionType, ModuleType
from typing import Any

from gradmesh_engine.interface import job_settings
from gradmesh_engine.user_code import is_in_project

from .own_code import mentioned_names, own_classes, own_methods


class Attributes:
    """Some of the names in a `__dict__`. Not all of them need to exist."""

    def __init__(self, namespace: Any, names: Iterable[str] = ()) -> None:
        self.namespace = namespace
        self.names = set(names)

    def read(self) -> dict[str, Any]:
        return {name: self.namespace[name] for name in sorted(self.names) if name in self.namespace}

    def write(self, name: str, value: Any) -> None:
        self.namespace[name] = value


class _Variables(Attributes):
    def read(self) -> dict[str, Any]:
        return {name: value for name, value in super().read().items() if not (name.startswith("__") or _is_definition(value))}


class _ClassVariables(_Variables):
    def __init__(self, kind: type) -> None:
        super().__init__(vars(kind))
        self._kind = kind

    def write(self, name: str, value: Any) -> None:
        setattr(self._kind, name, value)


class _Cell(Attributes):
    def __init__(self, name: str, cell: CellType) -> None:
        super().__init__(None, [name])
        self._cell = cell

    def read(self) -> dict[str, Any]:
        return {name: value for name in self.names for value in _contents(self._cell) if not _is_definition(value)}

    def write(self, name: str, value: Any) -> None:
        self._cell.cell_contents = value


def outer_variables(owners: Iterable[Any]) -> dict[str, Attributes]:
    """Returns what the owners' methods mention, and the project's functions that those call. The keys are the same on all trainers."""
    search = _Search()
    for owner in owners:
        for method in own_methods(owner).values():
            for definition in (method, *own_classes(owner)):
                search.follow(definition, mentioned_names(method))
    return search.found


def is_project_class(kind: type) -> bool:
    return is_in_project(getattr(sys.modules.get(kind.__module__), "__dict__", {}), job_settings().source)


class _Search:
    def __init__(self) -> None:
        self.found: dict[str, Attributes] = {}
        self._project = job_settings().source
        self._by_identity: dict[int, Attributes] = {}
        self._functions: set[FunctionType] = set()

    def follow(self, value: Any, names: set[str]) -> None:
        """Looks into a value that some code uses. That code mentions the `names`."""
        if isinstance(value, staticmethod | classmethod):
            self.follow(value.__func__, names)
        elif isinstance(value, FunctionType):
            self._follow_function(inspect.unwrap(value))
        elif isinstance(value, ModuleType) and is_in_project(vars(value), self._project):
            self._extend(self._add(value.__name__, vars(value), _Variables(vars(value))), names)
        elif isinstance(value, type) and is_project_class(value):
            self._extend(self._add(f"{value.__module__}.{value.__name__}", value, _ClassVariables(value)), names)

    def _follow_function(self, function: Any) -> None:
        if not isinstance(function, FunctionType) or function in self._functions or not is_in_project(function.__globals__, self._project):
            return
        self._functions.add(function)
        names, module = mentioned_names(function), function.__globals__
        variables = self._add(module["__name__"], module, _Variables(module))
        variables.names |= names
        used = [module[name] for name in sorted(names) if name in module]
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._add(function.__qualname__.partition(".<locals>")[0] + "()", cell, _Cell(name, cell))
            used += _contents(cell)
        for value in used:
            self.follow(value, names)

    def _add(self, label: str, identity: object, variables: Attributes) -> Attributes:
        if id(identity) not in self._by_identity:
            unique = f"{label}[{len(self.found)}]" if label in self.found else label
            self.found[unique] = self._by_identity[id(identity)] = variables
        return self._by_identity[id(identity)]

    def _extend(self, variables: Attributes, names: set[str]) -> None:
        if not names <= variables.names:
            variables.names |= names
            for name in sorted(names):
                self.follow(variables.namespace.get(name), names)


def _contents(cell: CellType) -> list[Any]:
    """A cell is empty until its variable is assigned."""
    with contextlib.suppress(ValueError):
        return [cell.cell_contents]
    return []


def _is_definition(value: Any) -> bool:
    return isinstance(value, ModuleType | type | FunctionType | staticmethod | classmethod | property)
