"""Records the updates of a port for original.py, and what they owe to random numbers.

The first steps are stored with their weights and gradients. The port then trains on for a limited time, so that most short scripts reach
their end, and its gradients are stored for as long as they are small.
"""

import atexit
import contextlib
import dataclasses
import functools
import itertools
import json
import os
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from ..compat.torch import set_initial_seed
from ..data.batches import are_equal
from ..data.generators import States, set_states, states_of
from ..data.iterated_loader import IteratedLoader
from ..data.reader import data_loader_in
from ..script.job import Job
from ..script.loaders.samples import Samples, StepLayout
from ..script.own_generators import OwnGenerators
from ..script.state.script_state import ScriptState
from ..script.step import Step, StepRunner
from ..script.trainers.stages import Stage
from .draws import Draws, fingerprint, generators_of, read_seeded
from .files import latest_checkpoints, written_files
from .records import Plan
from .updates import UpdateWatcher

_MAX_UPDATES = 100_000
# The gradients after the plan's steps may take this much of the disk.
_MAX_LATER_BYTES = 2**28


class PortRecorder(UpdateWatcher):
    """`output_dir` is the job's folder for results."""

    def __init__(self, folder: Path, output_dir: str) -> None:
        super().__init__(Draws())
        self._folder, self.plan = folder, Plan.read(folder)
        self._result_folders = [os.getcwd(), output_dir]
        self._deadline = float("inf")
        self._started_ns = 0
        # What is kept of each update, how many of them are stored with their weights, and how many with their gradients.
        self._course: list[dict[str, Any]] = []
        self._stored = self._followed = self._later_bytes = 0
        # Whether the verification has ended the script, and whether any stage has stopped itself.
        self.is_cut_short = self.has_stopped = False
        # The limits of the latest stage, and the number of steps after which it ends unless it stops early.
        self._epochs = 0
        self._max_steps: int | None = None
        self._planned_steps = 0
        self.uses_own_generator = False
        self._record: dict[str, Any] = {}
        self._loader: DataLoader[Any] | None = None
        self._micro_batch_size: int | None = None
        # The steps of all stages, and their batches. The phases of a batch are several steps.
        self._steps = self._batches = 0
        # What the next update begins: a stage, or an epoch with its `order`.
        self._beginnings: dict[str, Any] = {}

    def begin_stage(self, epochs: int, max_steps: int | None, steps: int) -> None:
        self._epochs, self._max_steps, self._planned_steps = epochs, max_steps, self._steps + steps
        self._beginnings["begins_stage"] = True

    def begin_step(self, step: Step, samples: Samples, order: States) -> None:
        """Runs before the script gets the step. `order` has the states of the generators that have shuffled its epoch."""
        self._loader, self._micro_batch_size = data_loader_in(samples.loader), samples.layout.micro_batch_size
        if step.index == 0:
            self._beginnings["order"] = order
        self._batches += step.phase == 0
        self.draws.key, self.draws.next_key = self._batches, self._batches + (step.phase + 1 == samples.layout.phases)
        self.draws.seed()

    def watch_step(self, step: Step, micro_batches: Generator[Any]) -> Generator[Any]:
        self._steps += 1
        self.is_thorough = self._steps <= self.plan.steps
        if self._steps == self.plan.steps:
            self._deadline = time.monotonic() + self.plan.seconds
        # In the original, each batch continues from what the script has drawn above the inner loop.
        states = states_of({}) if self.draws.is_enabled else {}
        with contextlib.closing(micro_batches):
            for batch in micro_batches:
                self.is_in_trial = step.is_trial
                self.draws.seed()
                set_states({}, states)
                self.draws.begin_pass()
                yield batch
        self.is_in_trial = False
        self.draws.seed()

    @property
    def is_overdue(self) -> bool:
        return self._steps + 1 < self._planned_steps and (time.monotonic() >= self._deadline or self.updates >= _MAX_UPDATES)

    def before_update(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        if self.updates == 0:
            (marker := self._folder / "started").touch()
            self._started_ns = marker.stat().st_mtime_ns
        is_random = self.noise.is_random or self.uses_own_generator
        facts = {"step": self._steps, "is_random": is_random, "key": self.draws.key, "next_key": self.draws.next_key}
        summary = {name: value for name, value in state.items() if name not in ("weights", "modules")}
        self._course.append(facts | summary | self._beginnings)
        self._beginnings = {}
        if self.is_thorough or self._later_bytes + sum(parameter.nbytes for parameter in parameters) <= _MAX_LATER_BYTES:
            # An optimizer may change the gradients in place.
            gradients = [None if parameter.grad is None else parameter.grad.to("cpu", copy=True) for parameter in parameters]
            self._record = state | facts | {"gradients": gradients, "shapes": [list(parameter.shape) for parameter in parameters]}

    def after_update(self, weights: list[Any]) -> None:
        if self._record and self._followed == self.updates:
            torch.save(self._record | {"updated": weights}, path := self._folder / f"update-{self.updates}.pt")
            self._followed += 1
            self._stored += self.is_thorough
            self._later_bytes += 0 if self.is_thorough else path.stat().st_size
        self._record = {}

    def summarize(self) -> None:
        """Runs when the script has ended, because it reads from the loader."""
        self.draws.note_other_draws()
        files = written_files(self._result_folders, self._started_ns)
        torch.save(self._course, self._folder / "course.pt")
        torch.save({} if self.is_cut_short else latest_checkpoints(files), self._folder / "checkpoints.pt")
        facts = {
            "updates": self.updates,
            "stored": self._stored,
            "followed": self._followed,
            "is_cut_short": self.is_cut_short,
            "has_stopped": self.has_stopped,
            "epochs": self._epochs,
            "max_steps": self._max_steps,
            "micro_batch_size": self._micro_batch_size,
            "printed": self.printed,
            "files": list(files),
            "shares_draws": self.draws.is_enabled,
            "other_draws": list(self.draws.between),
            "loader_draws": None if self._loader is None else _draws_of(self._loader),
        }
        (self._folder / "port.json").write_text(json.dumps(facts))


@functools.cache
def _recorder_for(folder: Path, output_dir: str) -> PortRecorder:
    """All stages of a script share it."""
    recorder = PortRecorder(folder, output_dir)
    recorder.install()
    atexit.register(recorder.summarize)
    return recorder


class _RunningGenerators(OwnGenerators):
    """Lets the script's own generators run on from one batch to the next, as the original's do."""

    def __init__(self, state: ScriptState, recorder: PortRecorder) -> None:
        super().__init__(state, is_sharded=False)
        self._recorder = recorder

    @contextlib.contextmanager
    def micro_batch(self, *key: object) -> Iterator[None]:
        before = [(generator, generator.get_state()) for generator in self._found.values()]
        yield
        self._recorder.uses_own_generator |= not all(torch.equal(generator.get_state(), state) for generator, state in before)


class _RecordedRunner(StepRunner):
    recorder: PortRecorder

    def run(self, step: Step, samples: Samples) -> Generator[Any]:
        randomness = self._state.randomness
        states = randomness.state_at(self._state.position.epoch)["generators"] if step.index == 0 else {}
        self.recorder.begin_step(step, samples, {name: states[name] for name in randomness.order_sources if name in states})
        return self.recorder.watch_step(step, super().run(step, samples))


class PortJob(Job):
    """The job of a script that is to be compared with its original."""

    def __init__(self, folder: Path, stage: Stage) -> None:
        self.recorder = _recorder_for(folder, stage.trainer.output_dir)
        super().__init__(stage)

    def _enter(self, stage: Stage) -> None:
        super()._enter(stage)
        self.runner = runner = _RecordedRunner(stage)
        runner.recorder = self.recorder
        runner.own_generators = _RunningGenerators(stage.state, self.recorder)
        stage.state.randomness.after_epoch_seed = self._continue_generators
        self._has_begun = False
        self._epoch_states: States | None = None

    def steps_with(self, loader: Any, layout: StepLayout) -> Iterator[Step]:
        self.recorder.draws.is_enabled &= not isinstance(loader, IteratedLoader)
        size = layout.micro_batch_size and (self.recorder.plan.micro_batch_size or layout.micro_batch_size)
        return super().steps_with(loader, dataclasses.replace(layout, micro_batch_size=size))

    def _wait_for_step(self) -> bool:
        assert self._limits is not None and self._samples is not None
        if not self._has_begun:
            self._has_begun = True
            self.recorder.begin_stage(self._limits.epochs, self._limits.max_steps, self._state.planned_steps(self._samples.size.steps))
        self.recorder.draws.note_other_draws()
        if self.recorder.is_overdue:
            # It still takes this step, because a script expects no empty epoch.
            self.recorder.is_cut_short = True
            self.stop()
        return super()._wait_for_step()

    def _end_step_loop(self) -> None:
        """The generators run on from one epoch's code to the next, as the original's do."""
        draws, loop = self.recorder.draws, self._step_loop
        draws.note_other_draws()
        if loop is not None and loop.step is None:
            # The original's loader has ended here.
            draws.seed()
        if draws.has_updated:
            self._epoch_states = states_of({})
        super()._end_step_loop()

    def _continue_generators(self) -> None:
        if not self.recorder.draws.is_enabled:
            return
        if self._epoch_states is not None:
            set_states({}, self._epoch_states)
            return
        # The job must still notice if the first epoch sets the seed that the script has set before.
        seed = torch.initial_seed() >> 1
        set_states({}, self._state.randomness.state_at(0)["generators"])
        set_initial_seed(seed)

    def end_loops(self) -> None:
        was_training = self._is_training
        super().end_loops()
        if was_training:
            assert self._limits is not None
            self.recorder.has_stopped |= self._state.position.epoch < self._limits.epochs and not self._is_at_limit
            self.recorder.draws.seed()


def _draws_of(loader: DataLoader[Any]) -> str | None:
    """Returns whether reading a batch draws numbers that both scripts get ("shared"), "other" ones, or none."""
    dataset, generators = loader.dataset, generators_of(loader.dataset, loader.collate_fn)
    is_stream = isinstance(dataset, IterableDataset)

    def read(indices: list[Any]) -> Any:
        if isinstance(dataset, IterableDataset):
            return loader.collate_fn(list(itertools.islice(dataset, len(indices))))
        read_batch = getattr(dataset, "__getitems__", None)
        return loader.collate_fn(read_batch(indices) if read_batch else [dataset[index] for index in indices])

    # The sampler of a stream has no length, and so no truth value.
    indices = [] if loader.batch_sampler is None else next(iter(loader.batch_sampler), [])
    before = fingerprint({} if is_stream else generators)
    try:
        if are_equal(read(indices), read(indices)) and fingerprint({} if is_stream else generators) == before:
            return None
        return "shared" if not is_stream and are_equal(*(read_seeded(indices, generators, read) for _ in range(2))) else "other"
    except Exception:
        # A dataset may work only in its workers. Other inputs are then reported as a difference.
        return None
