"""Reads the samples of an IterableDataset by their positions in an epoch."""

import functools
import itertools
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ...compat.datasets import Finish, split_stream
from ...compat.torch import INDEXED_DATASET
from ...data import fingerprint
from ...data.copies import copy_sample, copy_stream
from ...data.fingerprint import Fingerprint, count_differences, fingerprint_of
from ...data.generators import generators_in, preserving
from ...data.reader import BatchReader, SeededIndices
from ...data.stream_reader import Bookmark, StreamBatch, StreamReader
from ...differences import report_difference
from ...errors import UsageError, logger
from ...node.program import seed_generators
from ...wording import worded
from ..objects.packing import PackedState
from .samples import EpochSize, MicroBatch, Reading, Samples, StepLayout

_COUNTING_SECONDS = 30
# The length of a stream does not say how many short batches its workers end with. Up to this length, they are counted.
_COUNTED_LENGTH = 4096
# A stream's state may be large, so it is taken only after this many batches of each worker.
_BOOKMARK_INTERVAL = 16


class _KeptSamples:
    """The samples of the current step, by their positions. It stands for the stream while the loader collates them."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self.first = 0
        self.samples: list[Any] = []
        self.finish: Finish | None = None

    def __getitems__(self, positions: Iterable[int]) -> list[Any]:
        # A collate_fn may change its samples, and they are needed again if the step is repeated.
        samples = [copy_sample(self.samples[position - self.first]) for position in positions]
        return samples if self.finish is None else self.finish(samples)

    def __getattr__(self, name: str) -> Any:
        if name in ("state_dict", "load_state_dict"):
            raise AttributeError(name)
        return getattr(self._stream, name)


class StreamSamples(Samples):
    """Every trainer reads the stream with the same seed, and collates its own part of each step.

    Args:
        known: The size that an earlier loader or another trainer has found.
    """

    def __init__(self, loader: Any, layout: StepLayout, reading: Reading, known: EpochSize | None) -> None:
        super().__init__(loader, layout, reading)
        data_loader = self.data_loader
        assert data_loader.batch_size is not None
        self._batch_size, self._stream = data_loader.batch_size, data_loader.dataset
        self._source = StreamReader(data_loader, layout.steps_per_epoch is not None, reading.on_trainer)
        self._kept = _KeptSamples(self._stream)
        self._generators = generators_in([data_loader.collate_fn], depth=4) if reading.on_trainer else {}
        # Whether short batches are filled up from the next ones.
        self._merges = False
        self.summary = []
        with preserving({}):
            if reading.on_trainer and data_loader.num_workers == 0:
                self._defer_work()
            self.size = self._measure(known)
            self.has_state = reading.on_trainer and self._can_resume()
        self.seeks_slowly = not self.has_state
        self.summary.insert(0, f"stream: every trainer reads the {self.size.count} samples of an epoch, and trains on its own part")
        if data_loader.persistent_workers:
            self.summary.append("stream: its workers start anew in each epoch despite persistent_workers, as those of a new trainer would")
        # The seed and the epoch of the open stream, the number of its next batch, and the step whose samples are kept.
        self._opened: tuple[int, int] | None = None
        self._batches: Iterator[StreamBatch] = iter(())
        self._number, self._step = 0, -1
        self._repetition = 0
        self._edges: list[int] = []
        # The latest bookmark that has been read, and the latest one that is not after the start of the step.
        self._latest: Bookmark | None = None
        self._before_step: Bookmark | None = None
        self._reader = BatchReader(loader, self._indices_of, {"dataset": self._kept, "num_workers": 0, "timeout": 0, **INDEXED_DATASET})

    def _seek(self, epoch: int, step: int) -> bool:
        has_samples = len(self.edges(epoch, step)) > 1
        self._reading.bookmark = self._before_step
        return has_samples

    def edges(self, epoch: int, step: int) -> list[int]:
        if self._opened != (self._randomness.seed, epoch) or step < self._step:
            self._open(epoch, step * self.layout.batches)
        if step != self._step:
            self._read_step(epoch, step)
        return self._edges

    def get(self, micro_batch: MicroBatch, upcoming: Callable[[], Iterable[MicroBatch]] = tuple) -> Any:
        return super().get(micro_batch)

    def check_repeatable(self, epoch: int) -> None:
        first, again = self.fingerprint(epoch), self.fingerprint(epoch)
        if count_differences(first, again) > 0:
            raise UsageError(
                "the stream gives other samples each time, even with the same seed, so the trainers would disagree; "
                "shuffle with a fixed seed and set_epoch(), or with the global generators of torch, random or NumPy"
            )

    def fingerprint(self, epoch: int) -> Fingerprint:
        with preserving({}):
            samples = self._head(self.data_loader.dataset, fingerprint.SAMPLES)
            # Hugging Face's copies share their epoch.
            if hasattr(self.data_loader.dataset, "set_epoch"):
                self.data_loader.dataset.set_epoch(epoch + self._reading.epoch_offset)
            return fingerprint_of(samples)

    def end_epoch(self, epoch: int, goes_on: bool) -> None:
        """A DataLoader stops its workers when its iterator is freed."""
        super().end_epoch(epoch, goes_on)
        self._randomness.end_stream_epoch(self.data_loader, epoch, self._repetition + 1)
        self._opened, self._batches = None, iter(())

    def close(self) -> None:
        super().close()
        self._opened, self._batches = None, iter(())

    def _indices_of(self, micro_batch: MicroBatch) -> SeededIndices:
        seed = (self._randomness.seed, "variant" if micro_batch.is_variant else "train", micro_batch.epoch, micro_batch.positions)
        return SeededIndices(micro_batch.samples, [seed], sorting=micro_batch.sorting)

    # Reading

    def _open(self, epoch: int, wanted: int) -> None:
        """Starts the stream as closely as possible before the batch with this number."""
        seed, bookmark = self._randomness.seed, self._reading.bookmark
        interval = _BOOKMARK_INTERVAL if self.has_state else None
        read = functools.partial(self._source.read, seed=seed, epoch=epoch, interval=interval, offset=self._reading.epoch_offset)
        stream, start = self._stream, None
        if self.has_state and bookmark is not None and bookmark["epoch"] == epoch and bookmark["number"] <= wanted:
            if _begins_at(read(copy_stream(stream), start=bookmark), bookmark):
                start = bookmark
            elif bookmark["number"] > 0:
                logger.info("reading the stream from the start of the epoch, because its saved state leads to other samples")
        self._opened, self._step, self._latest = (seed, epoch), -1, None
        self._number = 0 if start is None else start["number"]
        self._repetition = 0 if start is None else start["repetition"]
        self._batches = read(stream, start=start)
        if self._merges:
            self._batches = _merged(self._batches, self._batch_size, self._number)

    def _next_batch(self) -> list[Any]:
        """Returns no samples at the end of the stream."""
        batch, known = next(self._batches, StreamBatch([])), self._reading.bookmark
        self._number += 1
        if batch.repetition > 0 and self._repetition == 0 and self.layout.adapted is not None:
            report_difference("the stream has started again within an epoch, which one process would have ended there; give it a __len__")
        self._repetition = max(self._repetition, batch.repetition)
        own = batch.bookmark
        if own is not None and known is not None and (own["epoch"], own["number"]) == (known["epoch"], known["number"]):
            if count_differences(own["fingerprint"], known["fingerprint"]) > 0:
                report_difference("the stream gives other samples on a trainer that has joined or resumed; complete its state_dict()")
            own = known
        self._latest = own or self._latest
        return batch.samples

    def _read_step(self, epoch: int, step: int) -> None:
        """Keeps the samples of the whole step, because it is divided anew if a trainer fails."""
        for _ in range(self._number, step * self.layout.batches):
            self._next_batch()
        batches = [self._next_batch()]
        self._before_step = self._latest
        batches += [self._next_batch() for _ in range(1, self.layout.batches)]
        first = step * self.layout.batches * self._batch_size
        if step == self.size.steps - 1 and not self._source.repeats:
            # The workers may end with more short batches than in the first epoch.
            batches[-1] += [sample for _ in range(1, self.data_loader.num_workers) for sample in self._next_batch()]
            if self._next_batch():
                report_difference(
                    f"the stream has more than the {self.size.count} samples of an epoch, and the rest is left out; "
                    "give it a __len__ that no epoch exceeds, and let each worker read only its own part"
                )
        self._edges = list(itertools.accumulate((len(batch) for batch in batches if batch), initial=first))
        self._step, self._kept.first, self._kept.samples = step, first, list(itertools.chain(*batches))

    # What the stream allows

    def _head(self, stream: Any, count: int) -> list[Any]:
        # A transform's generator is shared with the copy.
        with preserving(generators_in(stream, depth=4)):
            batches = self._source.read(copy_stream(stream), self._randomness.job_seed, 0)
            return list(itertools.islice((sample for batch in batches for sample in batch.samples), count))

    def _measure(self, known: EpochSize | None) -> EpochSize:
        loader, step_size = self.data_loader, self._batch_size * self.layout.batches
        if self.layout.steps_per_epoch is not None:
            return EpochSize(step_size * self.layout.steps_per_epoch, step_size)
        length = len(loader.dataset) if hasattr(loader.dataset, "__len__") else None
        has_short_batches = loader.num_workers > 1 and not loader.drop_last
        if length is not None and (not has_short_batches or length > _COUNTED_LENGTH):
            self._merges = has_short_batches
            if has_short_batches:
                self.summary.append("stream: the short last batches of its workers are merged")
            count = length - length % self._batch_size if loader.drop_last else length
            return EpochSize(count, step_size)
        if known is not None:
            return known
        sizes = list(self._count(math.inf if length is not None else _COUNTING_SECONDS))
        if all(size == self._batch_size for size in sizes[:-1]):
            return EpochSize(sum(sizes), step_size)
        return self._size_of(sizes, None)

    def _count(self, seconds: float) -> Iterator[int]:
        deadline = time.monotonic() + seconds
        batches = self._source.read(copy_stream(self._stream), self._randomness.seed, 0)
        # A stream with a length may still be endless.
        limit = None if seconds < math.inf else self.data_loader.num_workers * len(self.data_loader)
        with preserving(generators_in(self._stream, depth=4)):
            for batch in itertools.islice(batches, limit):
                if time.monotonic() > deadline:
                    remedy = worded("pass steps_per_epoch to job.steps()", "give its dataset a __len__()")
                    raise UsageError(f"the stream has no length and did not end in {seconds} s; {remedy}")
                yield len(batch.samples)

    def _defer_work(self) -> None:
        """Leaves the decoding and tokenizing of each sample to the trainer that gets it, if that gives the same samples."""
        try:
            parts = split_stream(self._stream)
            if parts is None:
                return
            source, finish = parts
            count = min(self._batch_size, fingerprint.SAMPLES)
            expected, samples = self._head(self._stream, count), self._head(source, count)
            seed_generators(self._randomness.job_seed, "stream", 0, 0)
            found = finish(samples)
            is_same = fingerprint_of(found) == fingerprint_of(expected) and _types_of(found[0]) == _types_of(expected[0])
        except Exception:
            # An error of the stream itself occurs again when it is read.
            is_same = False
        if is_same:
            self._stream, self._kept.finish = source, finish
        self.summary.append(f"stream: each trainer decodes and maps {'only its own' if is_same else 'all'} samples")

    def _can_resume(self) -> bool:
        if not (hasattr(self._stream, "state_dict") and hasattr(self._stream, "load_state_dict")):
            return False
        try:
            with preserving(generators_in(self._stream, depth=4)):
                obstacle = self._try_state()
        except Exception as error:
            obstacle = f"cannot be used ({type(error).__name__}: {error})"
        if obstacle is not None:
            self.summary.append(f"stream: a new trainer reads it from the start of the epoch, because its state_dict() {obstacle}")
        return obstacle is None

    def _try_state(self) -> str | None:
        """Resumes a copy of the stream after each worker's first batch, and returns what is wrong with the result."""
        read = functools.partial(self._source.read, seed=self._randomness.job_seed, epoch=0, interval=1)
        workers = max(1, self.data_loader.num_workers)
        expected = list(itertools.islice(read(copy_stream(self._stream)), workers, 2 * workers + 1))
        start = expected[0].bookmark if expected else None
        if start is None:
            return "cannot be tried with fewer than two batches for each worker"
        if os.getcwd() + os.sep in repr(start["states"]):
            return "has paths that differ between nodes"
        resumed = copy_stream(self._stream)
        found = list(itertools.islice(read(resumed, start=start), len(expected)))
        if _digest_of(found) != _digest_of(expected):
            return "does not restore it exactly, as with a shuffle buffer"
        self._source.keeps_loaded_state = self.data_loader.num_workers == 0 and _begins_at(read(resumed), start)
        return None


def _types_of(sample: dict[str, Any]) -> dict[str, Any]:
    return {name: (type(value), getattr(value, "dtype", None), getattr(value, "shape", None)) for name, value in sample.items()}


def _digest_of(batches: list[StreamBatch]) -> str:
    return PackedState([(batch.fingerprint(), batch.bookmark) for batch in batches], origin="it").digest([])


def _begins_at(batches: Iterator[StreamBatch], bookmark: Bookmark) -> bool:
    try:
        first = next(batches, None)
    except UsageError:
        # The stream is at its end.
        return False
    return first is not None and count_differences(first.fingerprint(), bookmark["fingerprint"]) == 0


def _merged(batches: Iterator[StreamBatch], size: int, number: int) -> Iterator[StreamBatch]:
    """Fills up short batches. The first one has this number."""
    waiting: list[Any] = []
    for samples, bookmark, repetition in batches:
        is_aligned = not waiting and bookmark is not None and bookmark["number"] == number
        waiting += samples
        if len(waiting) >= size:
            yield StreamBatch(waiting[:size], bookmark if is_aligned else None, repetition)
            waiting, number = waiting[size:], number + 1
    if waiting:
        yield StreamBatch(waiting)
