"""Loads in this process what each fork would otherwise load for itself."""

import gc
import importlib
import tempfile
from pathlib import Path

import conftest  # noqa: F401

from .cases import Case
from .runner import run_here
from .source import Shape


def warm_up() -> None:
    for name in ("sharded", "pipeline"):
        importlib.import_module(f"gradmesh_engine.script.splits.{name}")
    gc.freeze()
    port = Case(("adamw", "clip-norm"), Shape(micro_batch_size=4)).script(is_port=True)
    with tempfile.TemporaryDirectory() as folder:
        error = run_here(port, Path(folder, "port"))
    assert error is None, error
    gc.collect()
