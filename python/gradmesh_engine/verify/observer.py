"""A job that records what its script does, and brings about the failures that the command has planned."""

import contextlib
import dataclasses
import itertools
import math
import os
import signal
import time
import uuid
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

import torch
from torch import nn
from torch.utils.data import IterableDataset

from ..compat.torch import BatchNorm, without_compiling
from ..data.reader import data_loader_in
from ..node.program import python_generator_states
from ..script.job import Job
from ..script.loaders.samples import Samples, StepLayout
from ..script.objects.attached import FrameworkState
from ..script.step import Step, StepRunner
from ..script.trainers.stages import Stage
from ..step.loss_check import tolerance_of
from ..step.noise import ConstantNoise
from ..user_code import user_variables
from . import LATER_STAGES
from .gradients import follow_gradients
from .port import PortJob
from .printed import watching_output
from .records import Plan, Record
from .values import Values, leaves
from .variables import unattached_values

# The steps are spread over this many epochs, so that the code between two epochs runs before and after each failure.
_EPOCHS = 4
_POLL_SECONDS = 0.02


class Observer:
    """Writes the records of one trainer."""

    def __init__(self, folder: Path, stage: Stage) -> None:
        self.plan = Plan.read(folder)
        self._folder, self._attached, self._trainer = folder, stage.state.attached, stage.trainer
        self._role = "joined" if self.plan.role == "first" and (folder / "killed").exists() else self.plan.role
        self._process, self._numbers = uuid.uuid4().hex, itertools.count()
        self._noise = ConstantNoise()
        self._draws_in_python = False
        if self._role == "joined":
            _wait_until((folder / "continue-joining").exists)

    def record(self, step: int, kind: Literal["gradient", "log", "print", "state"], values: dict[str, Values]) -> None:
        attached = self._attached
        facts = {
            "device": "GPU" if attached.is_on_gpu else "CPU",
            "has_half": self._has_half,
            "draws_numbers": self._draws_in_python or self._noise.is_random,
            "normalizes_batches": any(isinstance(layer, BatchNorm) and layer.training for layer in attached.model.modules()),
        }
        Record(self._process, self._role, self._trainer.is_main, step, kind, values, facts).write(self._folder, next(self._numbers))

    @property
    def _has_half(self) -> bool:
        return self._noise.has_half or any(slot.tensor.element_size() < 4 for slot in self._attached.slots)

    def record_state(self, step: int) -> None:
        attached, variables = self._attached, user_variables()
        names = {id(value): name for name, value in reversed(variables.items())}
        values: dict[str, Values] = {
            "parameters": dict(leaves("", {slot.name: slot.tensor for slot in attached.slots})),
            "buffers": dict(leaves("", dict(attached.model.named_buffers()))),
            "optimizers": {},
            "objects": {},
        }
        others = [value for value in (*attached.others, attached.framework) if value is not None]
        for index, value in enumerate(others):
            is_unique = sum(type(other) is type(value) for other in others) == 1
            name = names.get(id(value), type(value).__name__ + ("" if is_unique else str(index)))
            state = value.comparable_state() if isinstance(value, FrameworkState) else value.state_dict()
            values["optimizers" if isinstance(value, torch.optim.Optimizer) else "objects"].update(leaves(name, state))
        modules = [module for module in (attached.model, *others) if isinstance(module, nn.Module)]
        shared = [tensor for module in modules for tensor in (*module.parameters(), *module.buffers())]
        values["variables"] = unattached_values(variables, [*(value for value in others if value not in modules), *shared])
        self.record(step, "state", values)

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Encloses the script's code for a part of a batch. Dropout depends on how the batch is divided, so it is made constant."""
        before = python_generator_states()
        with without_compiling(), self._noise:
            yield
        self._draws_in_python |= python_generator_states() != before

    def kill_if_due(self, step: int) -> None:
        if step != self.plan.kill_after or not self._trainer.is_main or (self._folder / "killed").exists():
            return
        _wait_until(lambda: len(list(self._folder.glob(f"reached-{step}-*"))) >= self.plan.trainers)
        (self._folder / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)

    def reach_end_of_step(self, step: int) -> None:
        """Runs after the code between two steps. The group changes only here, because `job.mean` is not exact while it does."""
        if self.plan.role == "first":
            (self._folder / f"reached-{step}-{self._process}").touch()
        if step in self.plan.pauses:
            _wait_until((self._folder / f"continue-{step}").exists)

    def follow_reference(self, step: Step) -> None:
        """Records how far a step's gradient is from that of the reference, and then replaces it with that."""
        number, parameters = step.number + 1, {slot.name: slot.tensor for slot in self._attached.slots}
        path = self._folder / f"gradient-{number}.pt"
        if self._role == "reference":
            gradients = {name: parameter.grad for name, parameter in parameters.items() if parameter.grad is not None}
            torch.save((gradients, step.loss), path)
            self.record(number, "gradient", {"loss": {"step.loss": step.loss}})
        elif path.exists():
            gradients, loss = torch.load(path, map_location="cpu", mmap=True, weights_only=True)
            tolerance = tolerance_of("gradient", self._attached.is_on_gpu, self._has_half)
            error, worst = follow_gradients(list(parameters.values()), [gradients.get(name) for name in parameters], tolerance)
            self.record(number, "gradient", {"loss": {"step.loss": step.loss}, "error": {list(parameters)[worst]: error}})
            step.loss = loss


def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(_POLL_SECONDS)


class ObservedRunner(StepRunner):
    observer: Observer

    def run(self, step: Step, samples: Samples) -> Generator[Any]:
        self.observer.record_state(step.number)
        self.observer.kill_if_due(step.number)
        with contextlib.closing(super().run(step, samples)) as micro_batches:
            for batch in micro_batches:
                with self.observer.computing() if samples.layout.ranks is None and not step.is_trial else contextlib.nullcontext():
                    yield batch
        self.observer.follow_reference(step)


def observed_job(folder: str, stage: Stage, is_first: bool) -> Job:
    """Returns the job for a call of `attach`."""
    if Plan.read(Path(folder)).role == "port":
        return PortJob(Path(folder), stage)
    return ObservedJob(folder, stage) if is_first else Job(stage)


def end_before_later_stage(folder: str, job: Job) -> None:
    """Only a port goes on to its next stage, and only if it has had the time to finish the previous one."""
    if not isinstance(job, PortJob) or job.recorder.is_cut_short:
        Path(folder, LATER_STAGES).touch()
        raise SystemExit


class ObservedJob(Job):
    """The job of a script under `mesh verify`."""

    def __init__(self, folder: str, stage: Stage) -> None:
        super().__init__(stage)
        self.runner = runner = ObservedRunner(stage)
        # A trainer that differs has to take part, so that its records show the cause.
        runner.probes.is_enabled = False
        self._observer = runner.observer = Observer(Path(folder), stage)
        self._shortens_epochs = False
        self._output = contextlib.ExitStack()
        self._output.enter_context(watching_output(self._note_line))

    def _note_line(self, text: str) -> None:
        """Reading `self.step` would keep a trainer that joins from skipping steps."""
        if self.trainer.is_main and self.runner.computing is None and self._is_training:
            self._observer.record(self._state.steps_taken, "print", {"printed": {"text": text}})

    def steps(self, *args: Any, **kwargs: Any) -> Iterator[Step]:
        # A framework counts the steps of an epoch itself, and its adapter does not call this.
        self._shortens_epochs = True
        return super().steps(*args, **kwargs)

    def steps_with(self, loader: Any, layout: StepLayout) -> Iterator[Step]:
        if self._shortens_epochs and self._limits is not None:
            steps = math.ceil(self._observer.plan.steps / min(self._limits.epochs, _EPOCHS))
            if isinstance(data_loader_in(loader).dataset, IterableDataset):
                layout = dataclasses.replace(layout, steps_per_epoch=min(steps, layout.steps_per_epoch or steps))
            else:
                layout = dataclasses.replace(layout, max_batches=math.ceil(steps / layout.phases) * layout.batches)
        return super().steps_with(loader, layout)

    def log(self, values: Mapping[str, Any]) -> None:
        super().log(values)
        # Inside the inner loop, a value is meant to describe one trainer's samples.
        if self.trainer.is_main and self.runner.computing is None:
            self._observer.record(self.step, "log", {"logged": dict(leaves("", {name: float(value) for name, value in values.items()}))})

    def _wait_for_step(self) -> bool:
        self._observer.reach_end_of_step(self.step)
        return super()._wait_for_step()

    def end_loops(self) -> None:
        if self._is_training:
            self._observer.record_state(self.step)
        super().end_loops()
