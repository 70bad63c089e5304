"""Trains, tests and applies neural networks on a gradmesh cluster.

import gradmesh

with gradmesh.start() as mesh:
    run = mesh.train("lenet", "digits", epochs=2)
    predictions = mesh.predict(run)
"""

from ._attach import attach
from ._client import Client, connect, start
from ._data import Data
from ._errors import (
    AuthenticationError,
    GradmeshError,
    GradmeshWarning,
    InvalidParametersError,
    JobError,
    NotFoundError,
    OverloadedError,
    TooLargeError,
    UnreachableError,
)
from ._export import export
from ._results import JobStatus, Report, Run, read_metrics

__all__ = [
    "AuthenticationError",
    "Client",
    "Data",
    "GradmeshError",
    "GradmeshWarning",
    "InvalidParametersError",
    "JobError",
    "JobStatus",
    "NotFoundError",
    "OverloadedError",
    "Report",
    "Run",
    "TooLargeError",
    "UnreachableError",
    "attach",
    "connect",
    "export",
    "read_metrics",
    "start",
]
