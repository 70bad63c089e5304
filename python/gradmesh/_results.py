"""The results of the client's calls."""

import json
import os
import warnings
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from ._errors import GradmeshWarning, InvalidParametersError, NotFoundError
from ._http import Record

Split = Literal["train", "test"]

_EVENT_TYPES = {"train": "metrics", "test": "evaluation"}


@dataclass(frozen=True)
class Run:
    """A training run that has finished. `out` and `model` are the paths of its folder and its model on the server."""

    job: str
    """The id of its job."""
    out: str
    model: str
    step: int
    """The number of steps that were trained."""
    accuracy: float | None
    """The accuracy on the test split, from 0 to 1, if there is such a split and the loss defines correct predictions."""
    score: float | None = None
    """The value that a script has passed to `job.score` for this model."""


@dataclass(frozen=True)
class JobStatus:
    """A job's `state`, `message`, `step`, `epoch`, `samples`, `loss` and `accuracy`. `raw` has all keys of `mesh jobs --json`."""

    job: str
    state: str
    message: str | None
    step: int
    epoch: int
    samples: int
    loss: float | None
    accuracy: float | None
    raw: Record = field(repr=False)

    @classmethod
    def from_record(cls, record: Record) -> JobStatus:
        required = {name: record[name] for name in ("job", "state", "step", "epoch", "samples")}
        return cls(**required, message=record.get("message"), loss=record.get("loss"), accuracy=record.get("accuracy"), raw=record)

    @property
    def owner(self) -> str | None:
        """Who submitted the job."""
        return self.raw.get("owner")

    @property
    def finished(self) -> bool:
        """Whether the job has ended, successfully or not."""
        return self.state in ("done", "failed", "stopped", "skipped")


@dataclass(frozen=True, eq=False)
class Report:
    """The result of a test, with `loss`, `accuracy`, `auc`, `mae`, `rmse`, `r2` and `perplexity`.

    A metric is None if it does not apply to the model. `raw` has all keys of `mesh test --json`.
    """

    samples: int
    loss: float
    accuracy: float | None
    auc: float | None
    perplexity: float | None
    mae: float | None
    rmse: float | None
    r2: float | None
    confusion: NDArray[np.int64] | None = field(repr=False)
    """`confusion[i, j]` counts the samples of class `i` that were predicted as class `j`."""
    classes: pd.DataFrame | None = field(repr=False)
    """The precision, recall, F1 score and support of each class, indexed by its name."""
    raw: Record = field(repr=False)

    @classmethod
    def from_record(cls, record: Record) -> Report:
        metrics: dict[str, Any] = {name: record.get(name) for name in ("loss", "accuracy", "auc", "perplexity", "mae", "rmse", "r2")}
        # JSON writes a metric that is not finite as null.
        metrics |= {name: float("nan") for name, value in metrics.items() if value is None and name in record}
        confusion = np.array(record["confusion"], np.int64) if "confusion" in record else None
        classes = pd.DataFrame(record["classes"]).set_index("name") if "classes" in record else None
        return cls(samples=record["samples"], **metrics, confusion=confusion, classes=classes, raw=record)


def read_metrics(folder: str | os.PathLike[str], split: Split = "train") -> pd.DataFrame:
    """Reads the metrics of a run folder on this machine, without a server. The table is that of `Client.metrics`.

    Example::

        evaluations = gradmesh.read_metrics("runs/baseline", split="test")
    """
    path = Path(folder) / "metrics.jsonl"
    if not path.is_file():
        raise NotFoundError(f"{folder} is not a run folder: it has no metrics.jsonl")
    events, damaged = [], 0
    with path.open("rb") as lines:
        for line in filter(bytes.strip, lines):
            try:
                events.append(json.loads(line))
            except ValueError:
                damaged += 1
    if damaged:
        warnings.warn(f"skipped {damaged} of the lines of {path} because they are damaged", GradmeshWarning, stacklevel=2)
    return metrics_table(events, split)


def metrics_table(events: Iterable[Record], split: Split) -> pd.DataFrame:
    if split not in _EVENT_TYPES:
        raise InvalidParametersError(f"split must be 'train' or 'test', not {split!r}")
    rows = [event for event in events if event.get("type") == _EVENT_TYPES[split]]
    table = pd.DataFrame(rows).drop(columns="type") if rows else pd.DataFrame(columns=["job", "step", "epoch", "loss"])
    if "time" in table:
        table["time"] = pd.to_datetime(table["time"], unit="ms", utc=True)
    return table.astype({"loss": float})
