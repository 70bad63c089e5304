"""Stands in for a job's project while a spare imports, and says later whether the real one would have changed those imports."""

import os
import re
import sys
from collections.abc import Iterator
from importlib.machinery import PathFinder
from typing import Any

from .reads import need_job


def add_script_folders(project: str, path: str) -> None:
    """Lets a script import its modules."""
    sys.path.insert(0, os.path.dirname(path))
    # Python would not search the project's top folder, so that must not hide an installed package.
    if project not in sys.path:
        sys.path.append(project)


class _EmptyFolder:
    """The finder of an entry of `sys.path`. It notes the modules that Python would have sought in the real folder."""

    def __init__(self, real: str) -> None:
        self.real = real
        self.sought: set[str] = set()

    def find_spec(self, fullname: str, target: object = None) -> None:
        self.sought.add(fullname)

    def iter_modules(self, _prefix: str = "") -> list[Any]:
        need_job()
        return []


class _Arguments(list[str]):
    """The value of `sys.argv`. Only its first element is known."""

    def __getitem__(self, index: Any) -> Any:
        if index != 0:
            need_job()
        return super().__getitem__(index)

    def __len__(self) -> int:
        need_job()
        return super().__len__()

    def __iter__(self) -> Iterator[str]:
        need_job()
        return super().__iter__()

    def __contains__(self, word: object) -> bool:
        need_job()
        return super().__contains__(word)

    def copy(self) -> list[str]:
        return list(self)


class AbsentProject:
    """Gives `sys.path` and `sys.argv` the form that they have in a job.

    Args:
        project: The project's copy in the job's private folder, whose root is `root`.
        path: The script's file.
        own: A folder for empty folders.
    """

    def __init__(self, project: str, root: str, path: str, own: str) -> None:
        # The entry of an editable installation of the project becomes the job's copy.
        original = os.path.join(project.removeprefix(root), "")
        sys.path[:] = [project if os.path.join(entry, "") == original else entry for entry in sys.path]
        add_script_folders(project, path)
        self._folders: dict[str, _EmptyFolder] = {}
        # The paths in the project that the imports have looked for.
        self.missed: list[str] = []
        for index, entry in enumerate(sys.path):
            if entry in (project, os.path.dirname(path)):
                empty = sys.path[index] = os.path.join(own, f"path-{index}")
                os.makedirs(empty, exist_ok=True)
                sys.path_importer_cache[empty] = self._folders[empty] = _EmptyFolder(entry)
        sys.argv = self._arguments = _Arguments([path])

    def difference(self) -> str | None:
        """Returns how the project would have changed the imports."""
        for folder in self._folders.values():
            names = os.listdir(folder.real)
            for name in sorted(folder.sought & {name.partition(".")[0] for name in names}):
                spec = PathFinder.find_spec(name, [folder.real])
                # A folder without `__init__.py` counts only if no ordinary package has its name.
                installed = PathFinder.find_spec(name) if spec is not None and spec.origin is None else None
                if spec is not None and (installed is None or installed.origin is None):
                    return f"a package looks for the module {name}, which the project has"
            for name in names:
                if name.endswith((".egg-info", ".dist-info")) and _may_be_read(os.path.join(folder.real, name), folder.sought):
                    return f"a package may read the project's {name}"
        return None

    def appear(self, arguments: list[str]) -> None:
        sys.path[:] = [self._folders[entry].real if entry in self._folders else entry for entry in sys.path]
        # A library may have kept this list.
        self._arguments.extend(arguments)
        # One of them may be the result of an earlier job, which the job brings only if it sees the search.
        for path in self.missed:
            os.path.exists(path)


def _may_be_read(metadata: str, sought: set[str]) -> bool:
    """Whether the metadata of a distribution describes a module that was imported, or declares plug-ins."""
    if re.split(r"[-.]", os.path.basename(metadata))[0].lower() in {name.lower() for name in sought}:
        return True
    try:
        with open(os.path.join(metadata, "entry_points.txt"), "rb") as file:
            return not set(re.findall(rb"^\s*\[(.*)\]", file.read(), re.MULTILINE)) <= {b"console_scripts", b"gui_scripts"}
    except OSError:
        return False
