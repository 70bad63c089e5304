"""Makes every import from the user's project find the job's copy, because the user's own files may have changed since the submission."""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import sys
from importlib import machinery
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from .journal import Journal

# It tells the script's child processes of the copy. startup/sitecustomize.py reads it.
VARIABLE = "GRADMESH_PROJECT_COPY"
# It lists the folders of the project from which the submitting node's Python imports. jobs/python/environment.ts sets it.
_FOLDERS_VARIABLE = "GRADMESH_IMPORT_FOLDERS"
_LOADERS = (
    (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
)


class SubmittedCode:
    """Redirects the entries of `sys.path`, also later ones, and the finders of editable installations.

    Args:
        copy: The project's copy in the private folder of `journal`.
    """

    def __init__(self, journal: Journal, copy: str) -> None:
        self._journal = journal
        self._copy = os.path.join(copy, "")
        self._original = os.path.join(os.path.realpath(copy.removeprefix(journal.root)), "")

    def install(self) -> None:
        if self._copy == self._original:
            return
        os.environ[VARIABLE] = json.dumps([self._journal.folder, self._copy[:-1]])
        sys.path[:] = [self._locate(entry) for entry in sys.path]
        folders = [os.path.normpath(self._copy + folder) for folder in json.loads(os.environ.get(_FOLDERS_VARIABLE, "[]"))]
        sys.path.extend(folder for folder in folders if folder not in sys.path)
        sys.path_hooks.insert(0, self._finder_of)
        for entry in [entry for entry in sys.path_importer_cache if self._is_redirected(entry)]:
            del sys.path_importer_cache[entry]
        # setuptools, Hatch, PDM, scikit-build and Meson all have this word in the module of their finder.
        sys.meta_path[:] = [_EditableFinder(finder, self) if "editable" in finder.__module__ else finder for finder in sys.meta_path]

    def redirect(self, spec: ModuleSpec | None) -> ModuleSpec | None:
        """Returns the spec of the same module in the copy."""
        if spec is None or spec.origin is None or not spec.has_location or (origin := self._locate(spec.origin)) == spec.origin:
            return spec
        folders = spec.submodule_search_locations
        located = None if folders is None else [self._locate(folder) for folder in folders]
        return importlib.util.spec_from_file_location(spec.name, origin, submodule_search_locations=located)

    def _locate(self, path: str) -> str:
        """Returns the copy's path for one in the user's project, and any other path as it is."""
        with contextlib.suppress(OSError, TypeError, ValueError):
            real = _real_path_of(path)
            is_in_project = os.path.join(real, "").startswith(self._original) and not real.startswith(self._journal.root)
            located = os.path.normpath(self._copy + real[len(self._original) :])
            # An environment in the project has not travelled. The copy has a link to it, or nothing.
            if is_in_project and "-packages" not in real and os.path.exists(located) and _real_path_of(located) != real:
                return located
        return path

    def _is_redirected(self, entry: str) -> bool:
        """A strict editable installation is a folder of links to the project's files."""
        return "__editable__" in entry or self._locate(entry) != entry

    def _finder_of(self, entry: str) -> _FolderFinder:
        """This is a hook for `sys.path_hooks`."""
        if not (self._is_redirected(entry) and os.path.isdir(self._locate(entry))):
            raise ImportError("the folder is not in the user's project")
        return _FolderFinder(self._locate(entry), self)


class _FolderFinder(machinery.FileFinder):
    def __init__(self, folder: str, code: SubmittedCode) -> None:
        super().__init__(folder, *_LOADERS)
        self._code = code

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        return self._code.redirect(super().find_spec(fullname, target))


class _EditableFinder:
    def __init__(self, finder: Any, code: SubmittedCode) -> None:
        self._finder, self._code = finder, code

    def find_spec(self, *args: Any, **kwargs: Any) -> ModuleSpec | None:
        return self._code.redirect(self._finder.find_spec(*args, **kwargs))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._finder, name)


def _real_path_of(path: str) -> str:
    """`os.path.realpath` is patched to stay in the private folder."""
    try:
        descriptor = os.open(path or os.curdir, os.O_PATH)
    except OSError:
        # Another machine than the user's may have nothing at the project's path.
        return os.path.abspath(path)
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def redirect_child_process() -> None:
    """Lets a Python program that a script has started import from the same copy."""
    folder, copy = json.loads(os.environ[VARIABLE])
    SubmittedCode(Journal(os.path.join(folder, "journal")), copy).install()
