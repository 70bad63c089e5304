"""Finds the sources of editable packages, and makes their copies importable on another node."""

import compileall
import importlib.util
import os
import shutil
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlparse

from .distributions import is_site, origin_of
from .formats import read
from .installer import Installer
from .libraries import glibc_needed_by, is_library, links_torch

# It comes before the node's packages, but after the script's folder, like the editable installs that it stands for.
FINDER = """import importlib.machinery, importlib.util, os, sys

MODULES = {modules!a}


class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in MODULES:
            return None
        site = os.path.dirname(__file__)
        earlier = importlib.machinery.PathFinder.find_spec(name, sys.path[: sys.path.index(site)] if site in sys.path else [])
        return None if earlier and earlier.origin else importlib.util.spec_from_file_location(name, MODULES[name])


sys.meta_path.insert(0, Finder)
"""


def find_sources(installed: list[dict[str, Any]], roots: list[Path]) -> list[dict[str, Any]]:
    """Returns the editable installs and the other folders on the path, as `Source` of jobs/python/packages-core.ts with absolute paths."""
    sources = []
    for package in installed:
        if package.get("source") == "editable":
            metadata = Path(package["metadata"])
            folder = Path(unquote(urlparse((origin_of(metadata) or {})["url"]).path)).resolve()
            own = [root for root in roots if root.resolve().is_relative_to(folder)]
            roots = [root for root in roots if root not in own]
            names = [package["name"].replace("-", "_"), *read(metadata / "top_level.txt").split()]
            sources.append({**source_in(folder, own, names), "metadata": str(metadata), "name": package["name"]})
    sources += [source_in(root.resolve(), [root], []) for root in roots]
    # Each node has its own gradmesh and its own PyTorch.
    return [source for source in sources if (source["modules"] or source["roots"]) and not {"gradmesh", "torch"} & set(source["modules"])]


def source_in(folder: Path, roots: list[Path], names: list[str]) -> dict[str, Any]:
    """Python itself is asked where each module is, because every build backend has its own way to tell it."""

    def is_inside(text: str) -> bool:
        # A project's folder often holds its virtual environment too.
        path = Path(text).resolve()
        return os.path.isabs(text) and path.is_relative_to(folder) and not any(map(is_site, [path, *path.parents]))

    modules, found_roots = {}, [root.resolve() for root in roots]
    for name in sorted({*names, *(entry.name.partition(".")[0] for root in roots for entry in root.iterdir())}):
        spec = importlib.util.find_spec(name) if name.isidentifier() and not name.startswith("__") else None
        if spec is not None and spec.origin and is_inside(spec.origin):
            modules[name] = os.path.realpath(spec.origin)
        elif spec is not None and not spec.origin:
            # A namespace package is found through its parent folder.
            parents = map(os.path.dirname, spec.submodule_search_locations or [])
            found_roots += [Path(parent).resolve() for parent in parents if is_inside(parent)]
    found: dict[str, Any] = {"folder": str(folder), "roots": list(dict.fromkeys(map(str, found_roots))), "modules": modules}
    packages = [Path(file).parent for file in modules.values() if Path(file).name.startswith("__init__.")]
    libraries = [*(Path(file) for file in modules.values() if is_library(file)), *(path for own in packages for path in own.rglob("*.so"))]
    if glibc := glibc_needed_by(libraries):
        found["glibc"] = glibc
    return found | ({"isCompiled": True, "extendsTorch": links_torch(libraries)} if libraries else {})


def link_sources(installer: Installer, files: str, sources: list[dict[str, Any]]) -> None:
    """Makes the copies of editable packages importable without building them, which would need an index."""
    import importlib.metadata

    modules = {name: os.path.join(files, path) for source in sources for name, path in source["modules"].items()}
    installer.write("__gradmesh_sources.py", FINDER.format(modules=modules))
    roots = "".join(f"{os.path.join(files, root)}\n" for source in sources for root in source["roots"])
    installer.write("zzz_sources.pth", f"import __gradmesh_sources\n{roots}")
    for metadata in (source["metadata"] for source in sources if "metadata" in source):
        copy = shutil.copytree(os.path.join(files, metadata), os.path.join(installer.site, os.path.basename(metadata)))
        for command in importlib.metadata.Distribution.at(copy).entry_points.select(group="console_scripts"):
            path = os.path.join(installer.folder, "bin", os.path.basename(command.name))
            load = f"importlib.metadata.EntryPoint('', {command.value!a}, '').load()"
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o755), "w") as file:
                file.write(f"#!{installer.python}\nimport importlib.metadata, sys\nsys.exit({load}())\n")
    for path in modules.values():
        # A file with a syntax error is reported when the script imports it.
        if os.path.basename(path) == "__init__.py":
            compileall.compile_dir(os.path.dirname(path), quiet=2)
