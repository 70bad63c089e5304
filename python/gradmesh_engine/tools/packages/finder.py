"""Has a package installed when Python first imports it, or when its command first runs.

deferred.py copies this file into an environment, whose every process then imports it. Until a package is installed, it also answers for
its metadata, so that a library that looks for optional packages finds the same ones as on the submitting node.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import os
import sys
import time

# The modules that only an installation needs are imported late, because this file runs at each start of Python.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

# The programs that install must see the environment as it is.
OFF_VARIABLE = "GRADMESH_INSTALLING"
# A library that only looks for a package causes no new attempt to install it for this long.
OPTIONAL_RETRY_SECONDS = 3600
# This module notes the folders of libraries such as TensorFlow and ONNX whenever an optimizer is made, and reads nothing in them.
_LISTS_FOLDERS = "torch._dynamo.trace_rules"
_SITE = os.path.dirname(__file__)
_FOLDER = os.path.normpath(os.path.join(_SITE, "../../../deferred"))


def _load(name: str) -> dict[str, Any]:
    import json

    with open(os.path.join(_FOLDER, name)) as file:
        return dict(json.load(file))


def _install(names: list[str], is_used: bool) -> None:
    """Asks a worker of this node, and waits. jobs/python/deferred.ts is the other side."""
    import json
    import socket

    sockets = os.path.join(_FOLDER, "sockets")
    ancestors = _ancestors()
    # A name is PID-HOST, because machines may share a home folder. The worker that has started this process logs to the right job.
    entries = [entry for entry in os.listdir(sockets) if entry.partition("-")[2] == os.uname().nodename[:40]]
    for entry in sorted(entries, key=lambda entry: (*ancestors, entry.partition("-")[0]).index(entry.partition("-")[0])):
        descriptor = os.open(sockets, os.O_RDONLY)
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                # The script may have set a default timeout. A socket's path has at most 107 bytes.
                connection.settimeout(None)
                connection.connect(f"/proc/self/fd/{descriptor}/{entry}" if sys.platform == "linux" else os.path.join(sockets, entry))
                connection.sendall(json.dumps({"names": names, "isUsed": is_used}).encode() + b"\n")
                if connection.recv(1):
                    break
        except OSError:
            # That worker has ended. If none is left, the import reports the missing package.
            pass
        finally:
            os.close(descriptor)
    importlib.invalidate_caches()


def _ancestors() -> list[str]:
    found = [str(os.getppid())]
    try:
        while True:
            with open(f"/proc/{found[-1]}/stat") as file:
                found.append(file.read().rpartition(")")[2].split()[1])
    except OSError:
        return found


def _promised(names: list[str]) -> list[str]:
    """Returns those of some packages that are not installed, but sure to be when they are used. It tries to install the doubtful ones."""
    state = _load("state.json")
    attempts = {name: state["failed"].get(name, {}).get("time", 0) for name in {*names} & {*state["pending"]} - {*state["unlisted"]}}
    sure = [name for name in attempts if name in state["certain"] and not attempts[name]]
    if doubtful := [name for name in attempts if name not in sure and time.time() - attempts[name] > OPTIONAL_RETRY_SECONDS]:
        _install(doubtful, is_used=False)
    return sure


class _PromisedSpec(importlib.machinery.ModuleSpec):
    """Says that a module exists. The module is installed once anything else is asked about it."""

    def __init__(self, name: str, owners: list[str]) -> None:
        self.name = name
        self._owners = owners

    def __getattr__(self, attribute: str) -> Any:
        if owners := vars(self).pop("_owners", None):
            _install(owners, is_used=True)
            spec = importlib.machinery.PathFinder.find_spec(self.name)
            if spec is None:
                raise ModuleNotFoundError(f"No module named {self.name!r}", name=self.name)
            vars(self).update(vars(spec))
        return object.__getattribute__(self, attribute)


class Finder:
    """It comes before the node's packages, but after the script's folder. `owners` has the packages of each top-level module."""

    def __init__(self, owners: dict[str, list[str]]) -> None:
        self._owners = owners
        self._plan: dict[str, Any] = {}

    def find_spec(self, name: str, path: object = None, target: object = None) -> importlib.machinery.ModuleSpec | None:
        if name not in self._owners:
            return None
        pending = [owner for owner in _load("state.json")["pending"] if owner in self._owners[name]]
        if not pending:
            return None
        earlier = importlib.machinery.PathFinder.find_spec(name, sys.path[: sys.path.index(_SITE)] if _SITE in sys.path else [])
        if earlier is not None and earlier.origin:
            return None
        caller = sys._getframe(2)
        if caller.f_code.co_name == "_find_and_load_unlocked":
            _install(pending, is_used=True)
            return None
        if caller.f_back is not None and caller.f_back.f_globals.get("__name__") == _LISTS_FOLDERS:
            return importlib.machinery.ModuleSpec(name, None, origin=os.path.join(_SITE, name, "__init__.py"))
        promised = _promised(pending)
        return _PromisedSpec(name, promised) if promised else None

    def find_distributions(self, context: Any = None) -> Iterator[Any]:
        import re

        if context is not None and _SITE not in context.path:
            return
        if context is not None and context.name:
            names = _promised([re.sub(r"[-_.]+", "-", context.name).lower()])
        else:
            state = _load("state.json")
            names = [name for name in state["pending"] if name not in state["failed"] and name not in state["unlisted"]]
        if names:
            self._plan = self._plan or _load("plan.json")
            yield from (_promised_distribution(self._plan["packages"][name]) for name in names)


def _promised_distribution(package: dict[str, Any]) -> Any:
    import importlib.metadata

    name = package["name"]
    headers = [f"Name: {name}", f"Version: {package['version']}", *(f"Requires-Dist: {line}" for line in package.get("requires", []))]
    texts = {
        "METADATA": "\n".join(["Metadata-Version: 2.1", *headers]),
        "top_level.txt": "\n".join(package.get("modules", [])),
        "entry_points.txt": package.get("entryPoints"),
    }

    class Promised(importlib.metadata.Distribution):
        def read_text(self, filename: str) -> str | None:
            return texts.get(filename)

        def locate_file(self, path: Any) -> Any:
            import pathlib

            _install([name], is_used=True)
            return pathlib.Path(_SITE, path)

    return Promised()


def run_command(owner: str) -> None:
    """Becomes the command whose stand-in has been started. If the installation has not replaced that, the node's own command serves."""
    _install([owner], is_used=True)
    path = os.path.abspath(sys.argv[0])
    if owner not in _load("state.json")["pending"]:
        with open(path, "rb") as file:
            if __name__.encode() not in file.read(4096):
                os.execv(path, sys.argv)
    for folder in os.get_exec_path():
        other = os.path.join(folder, os.path.basename(path))
        if os.access(other, os.X_OK) and not os.path.samefile(other, path):
            os.execv(other, sys.argv)
    sys.exit(f"{os.path.basename(path)} cannot be started, because {owner} cannot be installed on this node")


def start(owners: dict[str, list[str]]) -> None:
    # An environment on top of this one reads its .pth files more than once.
    if OFF_VARIABLE not in os.environ and not any(isinstance(finder, Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, Finder(owners))
