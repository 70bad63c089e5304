"""Records the updates of a port for original.py, and whether they depend on random numbers that differ from stock PyTorch's.

The first steps are stored with their gradients. The port then trains on for a limited time, so that most short scripts reach their end.
"""

import contextlib
import itertools
import json
import os
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from ..data.batches import are_equal
from ..data.reader import data_loader_in
from ..node.program import generator_states
from ..script.loaders.samples import Samples
from ..script.step import Step
from . import LATER_STAGES
from .files import written_names
from .records import Plan
from .updates import UpdateWatcher

_MAX_UPDATES = 100_000


class PortRecorder(UpdateWatcher):
    """`output_dir` is the job's folder for results."""

    def __init__(self, folder: Path, output_dir: str) -> None:
        super().__init__()
        self._folder, self._plan = folder, Plan.read(folder)
        self._result_folders = [os.getcwd(), output_dir]
        self._deadline = float("inf")
        # What is kept of each update, and how many of them are stored with their gradients.
        self._course: list[dict[str, Any]] = []
        self._stored = 0
        # Whether the verification has ended the script.
        self.is_cut_short = False
        # The script's limits, and the number of steps that it takes unless it stops early.
        self.epochs = 0
        self.max_steps: int | None = None
        self.planned_steps = 0
        self._record: dict[str, Any] = {}
        self._loader: DataLoader[Any] | None = None
        self._steps = 0
        self._is_first_epoch = True
        self._has_drawn = False

    def watch_step(self, step: Step, samples: Samples, micro_batches: Generator[Any, None, None]) -> Iterator[Any]:
        self._loader = data_loader_in(samples.loader)
        self._is_first_epoch = step.index == self._steps
        self._steps += 1
        self.is_thorough = self._steps <= self._plan.steps
        if self._steps == self._plan.steps:
            self._deadline = time.monotonic() + self._plan.seconds
        with contextlib.closing(micro_batches):
            for batch in micro_batches:
                self.is_in_trial = step.is_trial
                before = _all_generator_states()
                yield batch
                self._has_drawn = self._has_drawn or _all_generator_states() != before
        self.is_in_trial = False

    @property
    def is_overdue(self) -> bool:
        return self._steps + 1 < self.planned_steps and (time.monotonic() >= self._deadline or self.updates >= _MAX_UPDATES)

    @contextlib.contextmanager
    def constant_noise(self) -> Iterator[None]:
        """Noise that has been replaced must not look like a draw."""
        with torch.random.fork_rng([torch.cuda.current_device()] if torch.cuda.is_initialized() else []), self.noise:
            yield

    def before_update(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        facts = {"step": self._steps, "is_first_epoch": self._is_first_epoch, "has_drawn": self._has_drawn or self.noise.is_random}
        self._course.append(facts | {name: state[name] for name in ("settings", "inputs", "norm")})
        if not self.is_thorough:
            return
        # An optimizer may change the gradients in place.
        gradients = [None if parameter.grad is None else parameter.grad.to("cpu", copy=True) for parameter in parameters]
        self._record = state | facts | {"gradients": gradients, "shapes": [list(parameter.shape) for parameter in parameters]}

    def after_update(self, weights: list[Any]) -> None:
        if self.is_thorough:
            torch.save(self._record | {"updated": weights}, self._folder / f"update-{self.updates}.pt")
            self._record, self._stored = {}, self.updates + 1

    def summarize(self) -> None:
        """Runs when the script has ended, because it reads from the loader."""
        torch.save(self._course, self._folder / "course.pt")
        facts = {
            "updates": self.updates,
            "stored": self._stored,
            "is_cut_short": self.is_cut_short,
            "has_later_stages": (self._folder / LATER_STAGES).exists(),
            "has_stopped": self._steps < self.planned_steps,
            "epochs": self.epochs,
            "max_steps": self.max_steps,
            "printed": self.printed,
            "files": written_names(self._result_folders, (self._folder / "plan.json").stat().st_mtime_ns),
            "has_random_order": self._loader is not None and _has_random_order(self._loader),
            "has_random_samples": self._loader is not None and _has_random_samples(self._loader),
        }
        (self._folder / "port.json").write_text(json.dumps(facts))


def _all_generator_states() -> object:
    return generator_states(), torch.cuda.is_initialized() and torch.cuda.get_rng_state().tolist()


def _first_indices(loader: DataLoader[Any]) -> list[Any]:
    """The sampler of a stream has no length, and so no truth value."""
    return [] if loader.batch_sampler is None else next(iter(loader.batch_sampler), [])


def _has_random_order(loader: DataLoader[Any]) -> bool:
    """Whether the order comes from a global generator."""
    before = generator_states()
    _first_indices(loader)
    return generator_states() != before


def _has_random_samples(loader: DataLoader[Any]) -> bool:
    dataset, indices = loader.dataset, _first_indices(loader)

    def read() -> Any:
        if isinstance(dataset, IterableDataset):
            return loader.collate_fn(list(itertools.islice(dataset, len(indices))))
        read_batch = getattr(dataset, "__getitems__", None)
        return loader.collate_fn(read_batch(indices) if read_batch else [dataset[index] for index in indices])

    before = generator_states()
    try:
        return not are_equal(read(), read()) or generator_states() != before
    except Exception:
        # A dataset may work only in its workers. Other inputs are then reported as a difference.
        return False
