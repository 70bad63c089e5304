"""Keeps a spare from importing anything but released packages. Other code may read the clock or the job when it is imported."""

import contextlib
import functools
import glob
import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import NoReturn

_ALWAYS_RELEASED = {*sys.stdlib_module_names, "gradmesh", "gradmesh_engine"}


class _Finder:
    def __init__(self, refuse: Callable[[str], NoReturn]) -> None:
        self._refuse = refuse

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec is not None and spec.has_location and spec.origin is not None and not is_released(name, spec.origin):
            self._refuse(f"needs {name}, which is not from a released package")
        return spec


@contextlib.contextmanager
def only_releases(refuse: Callable[[str], NoReturn]) -> Iterator[None]:
    """Calls `refuse` with the rest of a sentence about an import, before a module that is editable, local or from Git can run."""
    finder = _Finder(refuse)
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)


def is_released(module: str, file: str) -> bool:
    """Whether a module's file belongs to Python, or was installed from an index or by conda."""
    if module.partition(".")[0] in _ALWAYS_RELEASED or file.startswith(os.path.join(os.path.dirname(os.__file__), "_sysconfigdata")):
        return True
    for folder in sys.path:
        if os.path.isabs(folder) and file.startswith(os.path.join(folder, "")):
            path = file.removeprefix(os.path.join(folder, ""))
            released, others = _contents_of(folder)
            if _top_of(path) in released and path not in others:
                return True
    return False


@functools.cache
def _contents_of(folder: str) -> tuple[set[str], set[str]]:
    """Returns the top-level names of a folder's releases, and the files of its other distributions, which may share a namespace."""
    released: set[str] = set()
    others: set[str] = set()
    for metadata in map(Path, glob.glob(os.path.join(glob.escape(folder), "*.*-info"))):
        files = [line.partition(",")[0] for line in _read(metadata / "RECORD").splitlines()]
        if _is_from_source(metadata):
            others.update(files)
        elif files or folder.endswith("-packages"):
            # Conda and Debian may leave out the list of files. Elsewhere, metadata without one is that of a checkout.
            released.update(map(_top_of, files or [*_read(metadata / "top_level.txt").split(), metadata.name]))
    return released, others


def _is_from_source(metadata: Path) -> bool:
    """Conda builds all of its releases from folders."""
    text = _read(metadata / "direct_url.json")
    if not text or _read(metadata / "INSTALLER").strip() == "conda":
        return False
    with contextlib.suppress(ValueError):
        return not re.fullmatch(r"https?://.*\.whl", json.loads(text).get("url", ""))
    return True


def _top_of(path: str) -> str:
    return re.split(r"[-./]", path, maxsplit=1)[0].lower()


def _read(path: Path) -> str:
    try:
        return path.read_text("utf-8", "replace")
    except OSError:
        return ""
