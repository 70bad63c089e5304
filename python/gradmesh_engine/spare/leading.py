"""Finds the imports of installed packages with which a script begins, without running anything."""

import ast
import os
import sys
import warnings
from collections.abc import Collection
from importlib.machinery import PathFinder


def leading_imports(project: str, script: str, loaded: Collection[str]) -> list[str]:
    """Returns the statements in the order in which Python runs them, up to the first other code that may have an effect.

    Args:
        script: A file of the project, the module `-m NAME` or the installed command `-x NAME`.
        loaded: The modules that the process has before the script starts, which those of the project cannot hide.
    """
    path = os.path.join(project, script)
    search = _Search(os.path.dirname(path), project, loaded)
    if script.startswith("-m "):
        parts = script.removeprefix("-m ").split(".")
        if search.is_own(parts[0]):
            search.enter(project, [*parts, "__main__"] if os.path.isdir(os.path.join(project, *parts)) else parts)
    elif not script.startswith("-x "):
        search.read(path)
    return list(dict.fromkeys(search.statements))


class _Search:
    """Each method that follows some code returns whether the search may go on after it."""

    def __init__(self, folder: str, project: str, loaded: Collection[str]) -> None:
        self.statements: list[str] = []
        self._folder, self._project, self._loaded = folder, project, loaded
        self._visited: set[str] = set()

    def read(self, path: str) -> bool:
        if path in self._visited:
            return True
        self._visited.add(path)
        try:
            # Python reports errors and warnings itself when it gets there.
            with open(path, "rb") as file, warnings.catch_warnings():
                warnings.simplefilter("ignore")
                tree = ast.parse(file.read())
        except OSError, SyntaxError, ValueError, RecursionError:
            return False
        return all(self._follow(node, os.path.dirname(path)) for node in tree.body)

    def is_own(self, name: str) -> bool:
        """Whether the name is that of a module in the script's folder. A folder without `__init__.py` hides no installed package."""
        if name in self._loaded or name in sys.stdlib_module_names:
            return False
        base = os.path.join(self._folder, name)
        return _source_of(base) is not None or (os.path.isdir(base) and PathFinder.find_spec(name) is None)

    def enter(self, folder: str, parts: list[str], names: Collection[str] = ()) -> bool:
        """Follows the import of a module of the project, and of those `names` that are its submodules."""
        for part in parts:
            folder = os.path.join(folder, part)
            source = _source_of(folder)
            if not (os.path.isdir(folder) if source is None else self.read(source)):
                return False
        if "*" in names and os.path.isdir(folder):
            return False
        return all(map(self.read, filter(None, (_source_of(os.path.join(folder, name)) for name in names))))

    def _follow(self, node: ast.stmt, folder: str) -> bool:
        if isinstance(node, ast.Import):
            return all(self._import(alias.name, []) for alias in node.names)
        if not isinstance(node, ast.ImportFrom):
            return _has_no_effect(node)
        names = [alias.name for alias in node.names]
        if node.level == 0:
            return node.module == "__future__" or self._import(node.module or "", names)
        package = os.path.normpath(os.path.join(folder, *[os.pardir] * (node.level - 1)))
        return self.enter(package, node.module.split(".") if node.module else [], names)

    def _import(self, module: str, names: list[str]) -> bool:
        parts = module.split(".")
        if self.is_own(parts[0]):
            return self.enter(self._folder, parts, names)
        if any(_source_of(os.path.join(folder, parts[0])) for folder in (self._folder, self._project)):
            return False
        self.statements.append(f"from {module} import {', '.join(names)}" if names else f"import {module}")
        return True


def _source_of(base: str) -> str | None:
    return next(filter(os.path.isfile, (os.path.join(base, "__init__.py"), f"{base}.py")), None)


def _has_no_effect(node: ast.stmt) -> bool:
    """Whether a statement is a docstring, or only names a constant or a function."""
    if isinstance(node, ast.FunctionDef):
        signature = [part for tree in (node.args, node.returns) if tree is not None for part in ast.walk(tree)]
        return not node.decorator_list and not any(isinstance(part, ast.Call) for part in signature)
    if not (isinstance(node, ast.Expr) or (isinstance(node, ast.Assign) and all(isinstance(name, ast.Name) for name in node.targets))):
        return False
    try:
        ast.literal_eval(node.value)
    except ValueError, TypeError, RecursionError:
        return False
    return True
