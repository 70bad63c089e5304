"""Finds out which installed packages a script imports, so that a node can install them before the script starts."""

import ast
import importlib.machinery
import importlib.util
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from .distributions import is_site

_IS_MAIN = "__name__ == '__main__'"
_TRIAL_SECONDS = 120
_TRIAL = """import os, sys
for statement in sys.argv[2:]:
    try:
        exec(statement, {})
    except BaseException:
        pass
with open(sys.argv[1], "w") as file:
    file.write(" ".join({name.partition(".")[0] for name in list(sys.modules)}))
os._exit(0)
"""


def find_imports(script: str, *folders: str) -> list[str]:
    """Returns the statements with which a script and the user's own modules import installed or editable packages at their start.

    Args:
        folders: Where Python looks for the user's modules, after the script's folder.
    """
    path = [os.path.dirname(script), *folders]
    statements: dict[str, None] = {}
    pending, seen = [Path(script)], set()
    while pending:
        file = pending.pop(0)
        if file in seen:
            continue
        seen.add(file)
        for module, names, level in _imports_in(_parse(file)):
            top = module.partition(".")[0]
            root = file.parents[min(level, len(file.parents)) - 1] if level else _root_of(top, path)
            if root is not None:
                pending += _files_of(root, module, names)
                if not level and str(root) not in path:
                    statements[f"import {top}"] = None
            elif top not in sys.stdlib_module_names and top != "gradmesh":
                statements[f"from {module} import {', '.join(names)}" if names else f"import {module}"] = None
    return list(statements)


def run_imports(*statements: str) -> list[str]:
    """Returns the top-level modules that some statements load. A library chooses many of them only while it is imported."""
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "modules")
        quiet = subprocess.DEVNULL
        try:
            command = [sys.executable, "-c", _TRIAL, str(result), *statements]
            subprocess.run(command, cwd=folder, stdin=quiet, stdout=quiet, stderr=quiet, timeout=_TRIAL_SECONDS, check=False)
            return sorted(result.read_text().split())
        except subprocess.TimeoutExpired, FileNotFoundError:
            # Each node then installs these packages when its script imports them.
            return []


def _parse(file: Path) -> list[ast.stmt]:
    try:
        return ast.parse(file.read_bytes()).body
    except OSError, SyntaxError, ValueError:
        # Python reports that when it runs the file.
        return []


def _imports_in(statements: list[ast.stmt]) -> Iterator[tuple[str, list[str], int]]:
    """Yields the module, the names and the number of leading dots of each import that is sure to run."""
    for statement in statements:
        if isinstance(statement, ast.Import):
            yield from ((alias.name, [], 0) for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom):
            yield statement.module or "", [alias.name for alias in statement.names], statement.level
        elif isinstance(statement, ast.Try | ast.With) or (isinstance(statement, ast.If) and ast.unparse(statement.test) == _IS_MAIN):
            yield from _imports_in(statement.body)


def _root_of(top: str, path: list[str]) -> Path | None:
    """Returns the folder that has a module of the project or of an editable package, or None for any other module."""
    if top in sys.stdlib_module_names or top in ("gradmesh", "torch"):
        return None
    own = importlib.machinery.PathFinder.find_spec(top, path)
    # A folder without `__init__.py`, such as one named datasets, does not hide an installed package.
    spec = own if own is not None and own.origin else importlib.util.find_spec(top) or own
    places = [] if spec is None else list(spec.submodule_search_locations or filter(None, [spec.origin]))
    return Path(places[0]).parent if places and not any(map(is_site, Path(places[0]).parents)) else None


def _files_of(root: Path, module: str, names: list[str]) -> list[Path]:
    parts = module.split(".") if module else []
    stems = [*(root.joinpath(*parts[: count + 1]) for count in range(len(parts))), *(root.joinpath(*parts, name) for name in names)]
    return [file for stem in stems for file in (stem / "__init__.py", Path(f"{stem}.py")) if file.is_file()]
