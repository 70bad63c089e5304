"""Trains, tests and applies neural networks on a gradmesh cluster.

import gradmesh

with gradmesh.start() as mesh:
    run = mesh.train("lenet", "digits", epochs=2)
    predictions = mesh.predict(run)
"""

import importlib
from typing import TYPE_CHECKING, Any

from ._attach import attach, build, one_at_a_time, spread
from ._errors import (
    ActorError,
    AuthenticationError,
    DeadlineError,
    GradmeshError,
    GradmeshWarning,
    InvalidParametersError,
    JobError,
    NotFoundError,
    OutcomeUnknownError,
    OverloadedError,
    TooLargeError,
    UnreachableError,
)
from ._export import export

if TYPE_CHECKING:
    from ._actors import MapProgress, Outcome, Task, Tasks
    from ._client import Client, connect, start
    from ._data import Data
    from ._remote.classes import actor
    from ._remote.executor import Executor
    from ._remote.functions import Function, function
    from ._remote.tasks import SpawnedCall
    from ._results import JobStatus, Report, Run, read_metrics

__all__ = [
    "ActorError",
    "AuthenticationError",
    "Client",
    "Data",
    "DeadlineError",
    "Executor",
    "Function",
    "GradmeshError",
    "GradmeshWarning",
    "InvalidParametersError",
    "JobError",
    "JobStatus",
    "MapProgress",
    "NotFoundError",
    "Outcome",
    "OutcomeUnknownError",
    "OverloadedError",
    "Report",
    "Run",
    "SpawnedCall",
    "Task",
    "Tasks",
    "TooLargeError",
    "UnreachableError",
    "actor",
    "attach",
    "build",
    "connect",
    "export",
    "function",
    "one_at_a_time",
    "read_metrics",
    "spread",
    "start",
]

# These modules import pandas or cloudpickle, which a node that only runs training scripts need not have.
_LAZY = {
    **dict.fromkeys(("Client", "connect", "start"), "._client"),
    **dict.fromkeys(("JobStatus", "Report", "Run", "read_metrics"), "._results"),
    **dict.fromkeys(("MapProgress", "Outcome", "Task", "Tasks"), "._actors"),
    "Data": "._data",
    **dict.fromkeys(("Function", "function"), "._remote.functions"),
    "actor": "._remote.classes",
    "Executor": "._remote.executor",
    "SpawnedCall": "._remote.tasks",
}


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module 'gradmesh' has no attribute '{name}'")
    return getattr(importlib.import_module(_LAZY[name], __name__), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *_LAZY})
