"""Reads the batches of an IterableDataset as its loader would, but leaves them uncollated, and notes where the stream can resume."""

import copy
import itertools
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

import torch
from torch.utils.data import DataLoader, get_worker_info

from ..compat.torch import loader_attributes
from ..errors import UsageError
from ..node.program import seed_generators
from .copies import copy_sample, copy_stream
from .fingerprint import Fingerprint, fingerprint_of
from .generators import set_states, states_of
from .reader import script_workers, spawning_workers

_LOADER_SETTINGS = ("batch_size", "num_workers", "drop_last", "multiprocessing_context", "prefetch_factor", "timeout")


class Bookmark(TypedDict):
    """A place between two batches of a stream."""

    epoch: int
    # How often the stream has started again in this epoch.
    repetition: int
    # The number of earlier batches in this repetition, and in the epoch.
    index: int
    number: int
    # The stream's state in each worker.
    states: list[Any]
    # The first and the last sample of the next batch, which show whether those states lead to it.
    fingerprint: Fingerprint


class StreamBatch(NamedTuple):
    samples: list[Any]
    # The place before this batch.
    bookmark: Bookmark | None = None
    # How often the stream has started again in this epoch.
    repetition: int = 0

    def fingerprint(self) -> Fingerprint:
        return fingerprint_of([self.samples[0], self.samples[-1]])


@dataclass
class _Worker:
    """Gives the DataLoader its `worker_init_fn` and `collate_fn`. Each worker has a copy."""

    own_init: Callable[[int], None] | None
    states: list[Any] | None
    interval: int | None
    batches: int = 0

    def start(self, index: int) -> None:
        if self.own_init is not None:
            self.own_init(index)
        if self.states is not None:
            state, generators = self.states[index]
            _stream_of_worker().load_state_dict(state)
            set_states({}, generators)

    def collect(self, samples: list[Any]) -> tuple[list[Any], Any]:
        """Copies the samples when PyTorch would collate them, because the stream may use their memory again."""
        self.batches += 1
        state = None
        if get_worker_info() is not None and self.interval is not None and self.batches % self.interval == 0:
            state = (copy.deepcopy(_stream_of_worker().state_dict()), states_of({}))
        return copy_sample(samples), state


def _state_at_start(stream: Any) -> Any:
    """Returns None for a stream of `datasets` that still has the state of an earlier epoch, from which it does not go on."""
    state = copy.deepcopy(stream.state_dict())
    is_outdated = type(stream).__module__.startswith("datasets.") and state.get("epoch", stream.epoch) != stream.epoch
    return None if is_outdated else state


def _stream_of_worker() -> Any:
    worker = get_worker_info()
    assert worker is not None
    return worker.dataset


@dataclass
class StreamReader:
    loader: DataLoader[Any]
    # Whether the stream starts again whenever it ends.
    repeats: bool
    on_trainer: bool
    # Whether a state that the stream has loaded would apply to all its later passes. A copy then loads it.
    keeps_loaded_state: bool = False

    def read(
        self, dataset: Any, seed: int, epoch: int, interval: int | None = None, start: Bookmark | None = None, offset: int = 0
    ) -> Generator[StreamBatch]:
        """Yields the batches of an epoch.

        Args:
            dataset: The loader's dataset, or what stands for it.
            interval: The number of each worker's batches from one bookmark to the next. Without it, there are none.
            start: Where to begin.
            offset: What is added to the epoch for `set_epoch`.
        """
        workers = self.loader.num_workers
        first, index, number = (0, 0, 0) if start is None else (start["repetition"], start["index"], start["number"])
        states = [] if start is None else copy.deepcopy(start["states"])
        for repetition in itertools.count(first) if self.repeats else [0]:
            stream = copy_stream(dataset) if states and self.keeps_loaded_state else dataset
            key = (seed, "stream", epoch, repetition)
            seed_generators(*key)
            if hasattr(stream, "set_epoch"):
                stream.set_epoch(epoch + offset + repetition)
            if workers == 0 and states and states[0] is not None:
                stream.load_state_dict(copy.deepcopy(states[0]))
            elif workers == 0 and interval is not None and number == 0 and not self.keeps_loaded_state:
                # The stream may go on from where the previous epoch has left it.
                states = [_state_at_start(stream)]
            batches = self._open(stream, _Worker(self.loader.worker_init_fn, states or None, interval))
            while True:
                if index > 0:
                    # Without workers the stream draws from the global generators, which each trainer has used differently meanwhile.
                    seed_generators(*key, index - 1)
                samples, state = next(batches, (None, None))
                if samples is None:
                    break
                batch = StreamBatch(samples)
                # A new loader begins with its first worker, so a bookmark needs a whole round in which each has given its state.
                if len(states) == max(1, workers) and interval is not None and index % (interval * len(states)) == 0:
                    place = Bookmark(
                        epoch=epoch, repetition=repetition, index=index, number=number, states=states, fingerprint=batch.fingerprint()
                    )
                    batch, states = StreamBatch(samples, place), []
                index, number = index + 1, number + 1
                if workers == 0 and interval is not None and index % interval == 0:
                    state = copy.deepcopy(stream.state_dict())
                states = [] if state is None else [*states, state]
                yield batch._replace(repetition=repetition)
            if index == 0:
                raise UsageError(f"the stream gives no samples in epoch {epoch + 1}; its __iter__ must start from the beginning each time")
            index, states = 0, []

    def _open(self, stream: Any, worker: _Worker) -> Any:
        settings = {name: getattr(self.loader, name) for name in _LOADER_SETTINGS}
        generator = torch.Generator().manual_seed(torch.initial_seed())
        loader = DataLoader(stream, collate_fn=worker.collect, worker_init_fn=worker.start, generator=generator, **settings)
        with loader_attributes(loader, script_workers(loader) if self.on_trainer else {}), spawning_workers():
            return iter(loader)
