"""Stops a child process of an unchanged script at its first optimizer step, because no trainer can adapt it. It would train alone."""

from __future__ import annotations

import functools
import json
import os
import sys
from typing import Any

from .writers import after_import


def install(variable: str) -> None:
    """`variable` has the value that script/process/launchers.py sets."""
    trainer, report = json.loads(variable)
    # A trainer that restarts keeps its id and its environment.
    if trainer != os.getpid():
        stop = functools.partial(_stop, report, sys.argv[1:])
        after_import("torch.optim.optimizer", lambda module: module.register_optimizer_step_pre_hook(stop))


def _stop(report: str, arguments: list[str], *_: Any) -> None:
    if not os.path.isdir(os.path.dirname(report)):
        # The trainer has attached meanwhile, so this is not the script's training.
        return
    main = sys.modules["__main__"]
    child = {
        "module": getattr(main.__spec__, "name", None),
        # A process of multiprocessing runs the launcher's own file.
        "file": getattr(main, "__file__", None) if main.__name__ == "__main__" else None,
        "arguments": arguments,
        "ranks": os.environ.get("WORLD_SIZE", "1"),
    }
    own = f"{report}.{os.getpid()}"
    with open(own, "w") as file:
        json.dump(child, file)
    os.replace(own, report)
    os._exit(2)
