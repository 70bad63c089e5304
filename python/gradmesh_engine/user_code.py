"""Says which code is the user's: all that is neither installed, nor part of Python or of gradmesh.

The adapters need a narrower and a wider set. They share variables only of the project, which is the same on all machines. They examine
the hooks of all custom classes, because an installed library can extend a framework just as the user can.
"""

from __future__ import annotations

import functools
import linecache
import os
import sys
import sysconfig
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any, Literal

_LIBRARIES = (sysconfig.get_path("stdlib"), str(Path(__file__).parents[1] / "gradmesh"), "<")
# The modules of other packages whose objects only accumulate metrics.
_METRIC_MODULES = ("torchmetrics.", "timm.utils.metrics")
# The adapters know what the classes of these packages do.
_FRAMEWORKS = {
    *("abc", "builtins", "typing", "gradmesh", "torch", "transformers", "trl", "sentence_transformers"),
    *("lightning", "lightning_fabric", "pytorch_lightning"),
}


def is_user_file(path: str) -> bool:
    return not (path.startswith(_LIBRARIES) or "site-packages" in path or "dist-packages" in path)


def caller_of(frame: FrameType | None) -> Literal["user", "library"] | None:
    """Returns whether the user's code has made a call itself, or through a library. A library's import is neither, and nor is gradmesh."""
    caller: Literal["user", "library"] = "user"
    while frame is not None:
        owner = _owner_of(frame.f_code.co_filename)
        if owner == "user":
            return caller
        if owner == "neither":
            return None
        if owner == "library":
            caller = "library"
        frame = frame.f_back
    return None


def is_users_save(frame: FrameType | None) -> bool:
    """Returns whether the user's code is making a file itself, or with a library's function such as `save_pretrained` or `to_csv`."""
    called = "save"
    while frame is not None and (owner := _owner_of(frame.f_code.co_filename)) != "user":
        if owner == "library":
            called = frame.f_code.co_name
        frame = frame.f_back
    return frame is not None and called.startswith(("save", "to_", "dump"))


@functools.cache
def _owner_of(path: str) -> Literal["python", "library", "user", "neither"]:
    if path.startswith(("<frozen importlib", _LIBRARIES[1])):
        return "neither"
    if is_user_file(path):
        return "user"
    return "library" if "-packages" in path else "python"


def file_of(kind: type) -> str:
    return getattr(sys.modules.get(kind.__module__), "__file__", None) or "<unknown>"


def has_user_class(value: Any) -> bool:
    """Whether the attributes of an object are the user's state. The main module counts even if it is installed."""
    return not isinstance(value, type) and hasattr(value, "__dict__") and is_user_class(type(value))


def is_user_class(kind: type) -> bool:
    name = kind.__module__
    return isinstance(name, str) and (name == "__main__" or name.startswith(_METRIC_MODULES) or is_user_file(file_of(kind)))


def is_in_project(module_variables: dict[str, Any], project: str) -> bool:
    return module_variables.get("__name__") == "__main__" or str(module_variables.get("__file__")).startswith(project)


def is_custom(definition: Any) -> bool:
    """Whether a class or a function comes from outside the frameworks."""
    return str(getattr(definition, "__module__", "builtins")).partition(".")[0] not in _FRAMEWORKS


def user_frames() -> list[FrameType]:
    """Returns the user's functions among the callers, the innermost first."""
    return [frame for frame, _ in traceback.walk_stack(sys._getframe(1)) if is_user_file(frame.f_code.co_filename)]


def user_source_lines() -> Iterator[str]:
    """Yields the lines of the user's modules that have been imported."""
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(file, str) and file.endswith(".py") and os.path.isabs(file) and is_user_file(file) and "gradmesh_engine" not in name:
            yield from linecache.getlines(file)


def user_variables() -> dict[str, Any]:
    """Returns the variables of those functions. Inner ones hide outer ones."""
    variables: dict[str, Any] = {}
    for frame in user_frames():
        variables = {**frame.f_globals, **frame.f_locals, **variables}
    return {name: value for name, value in variables.items() if not name.startswith("__")}
