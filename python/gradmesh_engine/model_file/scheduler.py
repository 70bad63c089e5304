"""The learning rate scheduler that the model's file defines."""

import inspect
from array import array
from typing import Any

import torch
from torch.optim.lr_scheduler import CyclicLR, LRScheduler, OneCycleLR, ReduceLROnPlateau

from ..compat.torch import mark_stepped
from ..errors import UsageError
from ..node.program import Program
from ..user_functions import signature_of
from .findings import Findings

_USAGE = "def scheduler(optimizer, steps), which returns a torch.optim.lr_scheduler.LRScheduler"
_NAMES = ("scheduler", "lr_scheduler")
# The settings of a parameter group that schedulers change.
_SETTINGS = ("lr", "momentum", "betas", "weight_decay")


class FileScheduler:
    """Makes the settings of an optimizer's groups a function of the job's progress, so that a scheduler has no state to save or share.

    A trainer that joins steps the scheduler up to the job's position. The settings are recorded, because a job can also go back.
    """

    def __init__(self, scheduler: Any, optimizer: torch.optim.Optimizer, interval: str | None, was_told_steps: bool) -> None:
        if isinstance(scheduler, ReduceLROnPlateau):
            raise UsageError("ReduceLROnPlateau is not supported, because it needs a score; use a scheduler of steps, or --early-stop")
        if not isinstance(scheduler, LRScheduler) or scheduler.optimizer is not optimizer:
            raise UsageError(f"the scheduler is of type {type(scheduler).__name__} or has another optimizer; define it as {_USAGE}")
        self.name = type(scheduler).__name__
        self.interval = interval or "step"
        self._is_interval_known = interval is not None or was_told_steps or isinstance(scheduler, OneCycleLR | CyclicLR)
        self._scheduler, self._groups = scheduler, optimizer.param_groups
        # A trainer that joins steps the scheduler before its optimizer, which PyTorch would warn of.
        mark_stepped(optimizer)
        # OneCycleLR raises an error after its last step, and a job takes more steps than planned if it loses trainers.
        self._length: int | None = scheduler.total_steps if isinstance(scheduler, OneCycleLR) else None
        self._settings = [(group, key) for group in self._groups for key in _SETTINGS if group.get(key) is not None]
        self._history = array("d", self._read())
        self._width = len(self._history)

    def seek(self, step: int, epoch: int) -> None:
        """Gives the groups the settings that they have after so many steps and whole epochs."""
        position = step if self.interval == "step" else epoch
        position = position if self._length is None else min(position, self._length - 1)
        recorded = len(self._history) // self._width
        # Most schedulers compute a rate from the one before.
        self._write(min(position, recorded - 1))
        for _ in range(recorded, position + 1):
            self._scheduler.step()
            self._history.extend(self._read())

    def warnings(self, findings: Findings) -> list[str]:
        notes = []
        if not self._is_interval_known:
            notes.append(f'{self.name} is stepped after every batch; set scheduler_interval = "step" to confirm that, or to "epoch"')
        planned = findings.steps if self.interval == "step" else findings.epochs
        if self._length is not None and planned != self._length:
            outcome = "keeps its last rate from then on" if planned > self._length else "does not finish its cycle"
            notes.append(
                f"{self.name} has {self._length} steps and the job about {planned}, so it {outcome}; "
                "define scheduler(optimizer, steps) to get the job's number"
            )
        return notes

    def _read(self) -> list[float]:
        values = (group[key] for group, key in self._settings)
        return [float(number) for value in values for number in (value if isinstance(value, tuple | list) else [value])]

    def _write(self, position: int) -> None:
        numbers = iter(self._history[position * self._width : (position + 1) * self._width])
        for group, key in self._settings:
            group[key] = tuple(next(numbers) for _ in group[key]) if isinstance(group[key], tuple | list) else next(numbers)


def defines_scheduler(program: Program) -> bool:
    return any(isinstance(value, LRScheduler) or inspect.isfunction(value) for value in map(program.value, _NAMES))


def find_scheduler(program: Program, optimizer: torch.optim.Optimizer, returned: Any, findings: Findings) -> FileScheduler | None:
    """Returns the scheduler that optimizer() has `returned` or stored in a global variable, or the one that scheduler() makes."""
    interval = program.value("scheduler_interval")
    if interval not in (None, "step", "epoch"):
        raise UsageError(f'scheduler_interval in {program.file} must be "step" or "epoch", not {interval!r}')
    if returned is not None:
        return FileScheduler(returned, optimizer, interval, False)
    for value in map(program.value, _NAMES):
        if inspect.isfunction(value):
            arguments = [optimizer, findings.epochs if interval == "epoch" else findings.steps]
            required = [p for p in signature_of(value).parameters.values() if p.default is p.empty or p.name == "steps"]
            if len(required) not in (1, 2):
                raise UsageError(f"'{value.__name__}' in {program.file} has other arguments; define it as {_USAGE}, or rename it")
            return FileScheduler(value(*arguments[: len(required)]), optimizer, interval, len(required) == 2)
        # Diffusion models have a noise scheduler of the same name, which has no optimizer.
        if hasattr(value, "optimizer"):
            return FileScheduler(value, optimizer, interval, False)
    if any("initial_lr" in group for group in optimizer.param_groups):
        raise UsageError(f"optimizer() creates a scheduler that would never be stepped; return both as a pair, or define it as {_USAGE}")
    return None
