"""What the trainers of a verification write down, in a folder that they share with the command."""

import json
import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import torch

from .values import Values

# The trainer of the reference run, one of the other run's first trainers, the one that joins after the kill, or one of the resumed job.
# The trainer of the run that is compared with the unported script is the `port`.
Role = Literal["port", "reference", "first", "joined", "resumed"]


@dataclass
class Plan:
    """What the command wants of the current job. cli/verify/runs.ts writes it."""

    role: Role
    steps: int
    trainers: int
    # The main trainer is killed in the step after this one.
    kill_after: int | None = None
    # After these steps, the trainers wait until the command has arranged the join or the stop.
    pauses: list[int] = field(default_factory=list)
    # The port trains on for this long after its `steps`.
    seconds: float = 0
    # The port's micro-batches get this size instead of their own.
    micro_batch_size: int | None = None

    @classmethod
    def read(cls, folder: Path) -> Plan:
        fields: dict[str, Any] = json.loads((folder / "plan.json").read_text())
        return cls(**{re.sub("[A-Z]", r"_\g<0>", name).lower(): value for name, value in fields.items()})


@dataclass
class Record:
    """What one trainer has seen at one point.

    Attributes:
        step: The number of steps whose gradients are complete.
        kind: The `gradient` of that step, a call of `log` or `print` after it, or the `state` when the next step begins.
        values: The values of each group, such as `parameters` or `variables`.
    """

    process: str
    role: Role
    is_main: bool
    step: int
    kind: Literal["gradient", "log", "print", "state"]
    values: dict[str, Values]
    # What may explain a difference.
    facts: dict[str, Any] = field(default_factory=dict)

    def write(self, folder: Path, number: int) -> None:
        path = folder / "records" / f"{self.process}-{number:06}"
        # A trainer may be killed at any time.
        torch.save(vars(self), path.with_suffix(".part"))
        os.replace(path.with_suffix(".part"), path.with_suffix(".pt"))


def read_records(folder: Path) -> list[Record]:
    """Returns all records in the order of their steps."""
    records = [Record(**torch.load(path, weights_only=True)) for path in sorted((folder / "records").glob("*.pt"))]
    return sorted(records, key=lambda record: (record.step, ("gradient", "log", "print", "state").index(record.kind), not record.is_main))
