"""Keeps a script from running with other variables, or other modules, than it would have in the user's shell.

files/projects/shell-variables.ts sends the variables that the project names. This module deals with those whose names the script computes,
and with secrets.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
from types import FrameType
from typing import NoReturn

from ..compat.environ import report_variable_reads
from ..user_code import caller_of

# jobs/python/node-variables.ts lists the settings that come from the node in this variable.
_OF_NODE = "GRADMESH_NODE_ENV"


def follow_shell(job_folder: str) -> None:
    """Does nothing in a job that knows no shell, such as one that an actor has submitted."""
    try:
        with open(os.path.join(job_folder, "environment.json"), "rb") as file:
            stored = json.load(file)
    except FileNotFoundError:
        return
    shell = stored.get("shell", {})
    if "others" in shell:
        report_variable_reads(_Variables(shell["others"], set(stored["values"])).before_read)
    absent = {name: folder for name, folder in shell.get("modules", {}).items() if not os.path.exists(folder)}
    if absent and "PYTHONPATH" not in stored["values"]:
        sys.meta_path.insert(0, _AbsentModules(absent))


class _Variables:
    """Hides a variable of the node's from the user's code, and stops that code if it reads one that has stayed in the shell.

    Args:
        others: A digest of each variable that has stayed there, under a key for its name.
        passed: The names that `--env` has given.
    """

    def __init__(self, others: dict[str, int], passed: set[str]) -> None:
        self._others = others
        self._given = dict(os.environ)
        self._of_node = set(self._given.get(_OF_NODE, "").split(","))
        # The names that need no further look.
        self._settled = passed

    def before_read(self, name: str | None, caller: FrameType) -> None:
        if name is None and caller_of(caller) == "user":
            # A copy of the environment reads every value, which does not say that the script uses it.
            self._settled.update(self._given)
        if name is None or name in self._settled:
            return
        digest = self._others.get(_hash_of(name).hex()[:12])
        if digest is None and name not in self._of_node:
            self._settled.add(name)
        elif caller_of(caller) == "user":
            self._settled.add(name)
            self._check(name, digest)

    def _check(self, name: str, digest: int | None) -> None:
        value = self._given.get(name)
        is_scripts_own = os.environ.get(name) != value
        if is_scripts_own or (value is not None and name not in self._of_node):
            return
        if digest is None:
            os.environ.pop(name, None)
        elif value is None or int.from_bytes(_hash_of(f"{name}={value}")[:2], "big") != digest:
            self._settled.discard(name)
            stop_script(
                f"the script reads {name}, which your shell sets, but which travels only on request; pass --env {name}, or unset it"
            )


class _AbsentModules:
    """Refuses the modules of a folder on the user's `PYTHONPATH` that this machine lacks. An installed one might be another version."""

    def __init__(self, folders: dict[str, str]) -> None:
        self._folders = folders

    def find_spec(self, name: str, *_: object) -> None:
        if name in self._folders:
            remedy = "move it into the project, or install it on each node and take it off PYTHONPATH"
            stop_script(f"your PYTHONPATH has {name} in {self._folders[name]}, which this machine lacks; {remedy}", is_of_node=True)


def _hash_of(text: str) -> bytes:
    return hashlib.sha256(os.fsencode(text)).digest()


def stop_script(message: str, is_of_node: bool = False) -> NoReturn:
    # Under `mesh run`, this package has another name, and the engine is not loaded.
    errors, stops = (sys.modules.get(f"{__name__.partition('.')[0]}.{name}") for name in ("errors", "differences"))
    if errors is None:
        raise SystemExit(f"gradmesh: {message}")
    if is_of_node:
        raise errors.IneligibleNodeError(message)
    raise errors.UsageError(message) if stops is None else stops.differences.refuse(message)
