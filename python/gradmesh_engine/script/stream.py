"""Reads the samples of an IterableDataset by their positions in an epoch."""

import itertools
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from ..compat.torch import INDEXED_DATASET
from ..data.batches import are_equal
from ..data.reader import BatchReader, SeededIndices
from ..data.sampler import DIGEST_SAMPLES
from ..errors import UsageError
from ..node.program import seed_generators
from .randomness import Randomness
from .samples import EpochSize, MicroBatch, Samples, StepLayout

_COUNTING_SECONDS = 30


class _KeptSamples:
    """The samples of the current step, by their positions. It stands for the stream while the loader collates them."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self.first = 0
        self.samples: list[Any] = []

    def __getitem__(self, position: int) -> Any:
        return self.samples[position - self.first]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class StreamSamples(Samples):
    """A stream cannot be read from the middle. Every trainer therefore reads all of it with the same seed, and keeps its own part.

    Args:
        known: The size that an earlier loader or another trainer has found.
    """

    def __init__(self, loader: Any, layout: StepLayout, randomness: Randomness, known: EpochSize | None) -> None:
        super().__init__(loader, layout, randomness)
        assert self.data_loader.batch_size is not None
        self._loader_batch_size = self.data_loader.batch_size
        batch_size = self._loader_batch_size * layout.batches
        if layout.steps_per_epoch is not None:
            count = batch_size * layout.steps_per_epoch
        else:
            count = self._count() if known is None else known.count
        self.size = EpochSize(count, batch_size)
        self.summary = [f"stream: every trainer reads the {count} samples of an epoch, and trains on its own part"]
        self._epoch: int | None = None
        self._stream: Iterator[Any] = iter(())
        self._kept = _KeptSamples(self.data_loader.dataset)
        self._reader = BatchReader(loader, self._indices_of, {"dataset": self._kept, "num_workers": 0, **INDEXED_DATASET})

    def edges(self, epoch: int, step: int) -> list[int]:
        start = step * self.size.batch_size
        end = min(start + self.size.batch_size, self.size.count)
        return [*range(start, end, self._loader_batch_size), end]

    def get(self, micro_batch: MicroBatch, upcoming: Callable[[], Iterable[MicroBatch]] = tuple) -> Any:
        epoch, kept = micro_batch.epoch, self._kept
        # The step's samples are kept, because it is divided anew if a trainer fails.
        step = self.batch_at(epoch, micro_batch.positions.start)
        if epoch != self._epoch or step.start < kept.first:
            self._epoch, self._stream = epoch, self._read(self._randomness.seed, epoch)
            kept.first, kept.samples = 0, []
        if step.start > kept.first or not kept.samples:
            skipped = step.start - kept.first - len(kept.samples)
            kept.first, kept.samples = step.start, list(itertools.islice(self._stream, skipped, skipped + len(step)))
            if len(kept.samples) < len(step):
                raise UsageError(
                    f"the stream ended before sample {self.size.count} in epoch {epoch + 1}; pass steps_per_epoch to job.steps()"
                )
        return self._reader.get(micro_batch)

    def check_repeatable(self, epoch: int) -> None:
        if not are_equal(self._head(), self._head()):
            raise UsageError(
                "the stream gives other samples each time, even with the same seed, so the trainers would disagree; "
                "shuffle with a fixed seed and set_epoch(), or with the global generators of torch, random or NumPy"
            )

    def digest(self) -> str:
        return self._digest_of((), [self._head()])

    def close(self) -> None:
        """A DataLoader stops its workers when its iterator is freed."""
        super().close()
        self._epoch, self._stream = None, iter(())

    def _indices_of(self, micro_batch: MicroBatch) -> SeededIndices:
        seed = (self._randomness.seed, "variant" if micro_batch.is_variant else "train", micro_batch.epoch, micro_batch.positions)
        return SeededIndices(micro_batch.positions, [seed])

    def _head(self) -> Any:
        seed = self._randomness.job_seed
        samples = list(itertools.islice(self._read(seed, 0), min(self._loader_batch_size, DIGEST_SAMPLES)))
        seed_generators(seed)
        return self.data_loader.collate_fn(samples)

    def _count(self) -> int:
        dataset = self.data_loader.dataset
        if hasattr(dataset, "__len__"):
            count = len(dataset)
            return count - count % self._loader_batch_size if self.data_loader.drop_last else count
        deadline, count = time.monotonic() + _COUNTING_SECONDS, 0
        for _ in self._read(self._randomness.seed, 0):
            count += 1
            if time.monotonic() > deadline:
                raise UsageError(f"the stream has no length and did not end in {_COUNTING_SECONDS} s; pass steps_per_epoch to job.steps()")
        return count

    def _read(self, seed: int, epoch: int) -> Iterator[Any]:
        """Yields the samples in the order in which the script's loader would. Its workers may each read a part of the stream."""
        loader = self.data_loader
        settings = {name: getattr(loader, name) for name in ("num_workers", "worker_init_fn", "drop_last", "multiprocessing_context")}
        for repetition in range(1) if self.layout.steps_per_epoch is None else itertools.count():
            seed_generators(seed, "stream", epoch, repetition)
            if hasattr(loader.dataset, "set_epoch"):
                loader.dataset.set_epoch(epoch + repetition)
            generator = torch.Generator().manual_seed(torch.initial_seed())
            batches = DataLoader(loader.dataset, self._loader_batch_size, collate_fn=list, generator=generator, **settings)
            index = -1
            for index, batch in enumerate(batches):
                yield from batch
                # Without workers the stream draws from the global generators, which each trainer has used differently meanwhile.
                seed_generators(seed, "stream", epoch, repetition, index)
            if index < 0:
                raise UsageError(f"the stream gives no samples in epoch {epoch + 1}; its __iter__ must start from the beginning each time")
