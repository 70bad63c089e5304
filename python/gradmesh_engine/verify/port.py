"""Records the updates of a port for original.py, and whether they depend on random numbers that differ from stock PyTorch's."""

import contextlib
import itertools
import json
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
from .records import Plan
from .updates import UpdateWatcher


class PortRecorder(UpdateWatcher):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._record: dict[str, Any] = {}
        self._loader: DataLoader[Any] | None = None
        self._steps = 0
        self._is_first_epoch = True
        self._has_drawn = False

    def watch_step(self, step: Step, samples: Samples, micro_batches: Generator[Any, None, None]) -> Iterator[Any]:
        self._loader = data_loader_in(samples.loader)
        self._is_first_epoch = step.index == self._steps
        self._steps += 1
        with contextlib.closing(micro_batches):
            for batch in micro_batches:
                self.is_in_trial = step.is_trial
                before = _all_generator_states()
                yield batch
                self._has_drawn |= _all_generator_states() != before

    @contextlib.contextmanager
    def constant_noise(self) -> Iterator[None]:
        """Noise that has been replaced must not look like a draw."""
        with torch.random.fork_rng([torch.cuda.current_device()] if torch.cuda.is_initialized() else []), self.noise:
            yield

    def before_update(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        # An optimizer may change the gradients in place.
        gradients = [None if parameter.grad is None else parameter.grad.to("cpu", copy=True) for parameter in parameters]
        self._record = state | {
            "gradients": gradients,
            "shapes": [list(parameter.shape) for parameter in parameters],
            "step": self._steps,
            "is_first_epoch": self._is_first_epoch,
            "has_drawn": self._has_drawn or self.noise.is_random,
        }

    def after_update(self, weights: list[Any]) -> None:
        torch.save(self._record | {"updated": weights}, self._folder / f"update-{self.updates}.pt")
        self._record = {}

    def summarize(self) -> None:
        """Runs when the script has ended, because it reads from the loader."""
        facts = {
            "updates": self.updates,
            "is_cut_short": self._steps >= Plan.read(self._folder).steps or (self._folder / LATER_STAGES).exists(),
            "has_random_order": self._loader is not None and _has_random_order(self._loader),
            "has_random_samples": self._loader is not None and _has_random_samples(self._loader),
        }
        (self._folder / "port.json").write_text(json.dumps(facts))


def _all_generator_states() -> object:
    return generator_states(), torch.cuda.is_initialized() and torch.cuda.get_rng_state().tolist()


def _has_random_order(loader: DataLoader[Any]) -> bool:
    """Whether the order comes from a global generator."""
    before = generator_states()
    next(iter(loader.batch_sampler or ()), None)
    return generator_states() != before


def _has_random_samples(loader: DataLoader[Any]) -> bool:
    dataset, indices = loader.dataset, next(iter(loader.batch_sampler or ()), [])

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
