"""Lists the versions of this interpreter's packages. Every job does that, so this module imports little."""

import os
import re
import sys
from collections.abc import Iterator


def list_packages() -> dict[str, str]:
    """Reads the versions from the names of the metadata folders, which is much faster than importlib.metadata."""
    packages = {"python": f"{sys.version_info.major}.{sys.version_info.minor}"}
    for name, version, _ in _distributions():
        packages.setdefault(name, version)
    return packages


def describe_for_project(project: str) -> dict[str, object]:
    """Returns the versions, and which packages and which folders on the path are parts of a project, so that they travel with it."""
    project = os.path.realpath(project)
    # An environment in the project does not travel.
    prefixes = [os.path.realpath(prefix) for prefix in (sys.prefix, sys.base_prefix)]

    def is_own(path: str) -> bool:
        real = os.path.realpath(path)
        is_installed = "-packages" in real or any(_is_inside(real, prefix) and not _is_inside(project, prefix) for prefix in prefixes)
        return os.path.isabs(path) and _is_inside(real, project) and not is_installed

    names, folders = set(), [entry for entry in sys.path if is_own(entry) and "__editable__" not in entry]
    for name, _, metadata in _distributions():
        source = _source_of(metadata)
        if is_own(source or metadata):
            names.add(name)
            folders += filter(is_own, _parents_of_modules(name, metadata) if source else [])
    inside = dict.fromkeys(os.path.relpath(os.path.realpath(folder), project) for folder in folders)
    return {"values": list_packages(), "ofProject": sorted(names), "importFolders": [folder for folder in inside if folder != "."]}


def _distributions() -> Iterator[tuple[str, str, str]]:
    """Yields the normalized name, the version and the metadata folder of each."""
    for folder in filter(os.path.isdir, sys.path):
        for entry in sorted(os.listdir(folder)):
            if match := re.fullmatch(r"(.+?)-(\d[^-]*)(-.*)?\.(dist|egg)-info", entry):
                yield re.sub(r"[-_.]+", "-", match[1]).lower(), match[2], os.path.join(folder, entry)


def _is_inside(path: str, folder: str) -> bool:
    return os.path.join(path, "").startswith(os.path.join(folder, ""))


def _read(metadata: str, name: str) -> str:
    try:
        with open(os.path.join(metadata, name), encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""


def _source_of(metadata: str) -> str | None:
    """Returns the folder of an editable installation."""
    text = _read(metadata, "direct_url.json")
    if not re.search(r'"editable":\s*true', text):
        return None
    import json
    from urllib.parse import unquote, urlparse

    return str(unquote(urlparse(json.loads(text)["url"]).path))


def _parents_of_modules(name: str, metadata: str) -> Iterator[str]:
    """Yields the folders with the top-level modules of an editable installation, which may use a finder in place of the path."""
    import importlib.util

    for module in filter(str.isidentifier, _read(metadata, "top_level.txt").split() or [name.replace("-", "_")]):
        spec = importlib.util.find_spec(module)
        path = os.path.realpath(spec.origin).removesuffix("/__init__.py") if spec and spec.origin else ""
        if os.path.basename(path).partition(".")[0] == module:
            yield os.path.dirname(path)
