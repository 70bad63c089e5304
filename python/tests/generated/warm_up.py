"""Loads in this process what each fork would otherwise load for itself."""

import gc
import importlib
import os
import tempfile

import conftest  # noqa: F401

from .cases import Case
from .source import Shape


def warm_up() -> None:
    for name in ("sharded", "staged"):
        importlib.import_module(f"gradmesh_engine.script.{name}")
    gc.collect()
    gc.freeze()
    case, cwd = Case(("adamw", "clip-norm"), Shape(micro_batch_size=4)), os.getcwd()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        try:
            exec(case.script(is_port=True), {"__name__": "__main__"})
        finally:
            os.chdir(cwd)
    gc.collect()
