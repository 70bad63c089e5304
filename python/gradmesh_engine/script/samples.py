"""Reads the samples of a script's loader by their positions in an epoch."""

import hashlib
import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader

from ..data.reader import BatchReader, SeededIndices, data_loader_in, trainer_workers
from ..data.sampler import DIGEST_SAMPLES, check_repeatable, check_unsharded, digest_text
from ..errors import UsageError
from .randomness import Randomness


@dataclass(frozen=True)
class MicroBatch:
    """Samples that a script computes at once. They are consecutive in the order of an epoch."""

    epoch: int
    positions: range
    # With `--ranks`: the process that would compute this batch under torchrun.
    rank: int | None = None
    # Whether it only keeps a part of a sharded model in step with the others, and has no weight.
    is_filler: bool = False
    # Whether the loader gets other random numbers for the batch as a whole, which shows whether it uses any.
    is_variant: bool = False


@dataclass(frozen=True)
class StepLayout:
    """How the batches of a loader make up steps."""

    # The most samples that a trainer computes at once.
    micro_batch_size: int | None = None
    # For an IterableDataset that starts again whenever it ends.
    steps_per_epoch: int | None = None
    # With `ranks`, a step has `accumulation` whole batches for each rank. Otherwise the trainers divide that many batches.
    ranks: int | None = None
    accumulation: int = 1
    # Whether the script defines its loss on a micro-batch instead of on the step's batch, as Hugging Face's Trainer does.
    has_micro_batch_loss: bool = False
    # Whether a last step with fewer batches is still divided by `accumulation`, as in Lightning and Accelerate.
    shrinks_short_step: bool = False
    # An epoch has only this many of the batches of a loader with a sampler.
    max_batches: int | None = None
    # A batch is cut only between groups of this many samples.
    group_size: int = 1
    # The number of consecutive steps that have the same samples.
    phases: int = 1

    @property
    def batches(self) -> int:
        """The number of the loader's batches in a full step."""
        return (self.ranks or 1) * self.accumulation


@dataclass(frozen=True)
class EpochSize:
    """The job divides an epoch of `count` positions into steps of `batch_size`, and each step among the trainers."""

    count: int
    batch_size: int

    @property
    def steps(self) -> int:
        return math.ceil(self.count / self.batch_size)


class Samples(ABC):
    """Maps the job's positions to a loader's samples."""

    size: EpochSize
    # Sentences for the job's log.
    summary: list[str]
    _reader: BatchReader[MicroBatch]

    def __init__(self, loader: Any, layout: StepLayout, randomness: Randomness) -> None:
        self.loader, self.layout, self._randomness = loader, layout, randomness
        self.data_loader = data_loader_in(loader)

    @abstractmethod
    def edges(self, epoch: int, step: int) -> list[int]:
        """Returns the positions at which the loader's batches of a step start, and then the end of the last one."""

    @abstractmethod
    def digest(self) -> str:
        """Returns a value that differs if another node has other data."""

    @abstractmethod
    def check_repeatable(self, epoch: int) -> None:
        """Checks that all trainers will read the same samples."""

    def batch_at(self, epoch: int, position: int) -> range:
        """Returns all samples of the step that has one of the job's positions."""
        edges = self.edges(epoch, position // self.size.batch_size)
        return range(edges[0], edges[-1])

    def locate(self, epoch: int, start: int, end: int) -> range:
        """Returns the samples of some of the job's positions in one step. A batch of another size is divided in the same proportions."""
        batch = self.batch_at(epoch, start)
        origin, positions = self._step_around(start)
        size = self.layout.group_size
        groups = math.ceil(len(batch) / size)
        return batch[(start - origin) * groups // positions * size : (end - origin) * groups // positions * size]

    def batches_at(self, epoch: int, position: int) -> list[range]:
        """Returns the loader's batches in the step that has one of the job's positions."""
        return [range(*batch) for batch in itertools.pairwise(self.edges(epoch, position // self.size.batch_size))]

    def ranks_at(self, epoch: int, start: int, end: int) -> list[list[MicroBatch]]:
        """Returns the batches of each rank that belongs to some of the job's positions in one step.

        Rank 0 comes last, because only its batches change the buffers, and the others must not see that.
        """
        assert self.layout.ranks is not None
        batches = self.batches_at(epoch, start)
        ranks = min(self.layout.ranks, len(batches))
        origin, positions = self._step_around(start)
        own = [rank for rank in reversed(range(ranks)) if start <= origin + rank * positions // ranks < end]
        return [[MicroBatch(epoch, batch, rank) for batch in batches[rank::ranks]] for rank in own]

    def get(self, micro_batch: MicroBatch, upcoming: Callable[[], Iterable[MicroBatch]] = tuple) -> Any:
        """Returns what the loader yields for these samples."""
        return self._reader.get(micro_batch, upcoming)

    def end_epoch(self) -> None:
        self._reader.end_epoch()

    def close(self) -> None:
        """Stops the workers."""
        self._reader.close()

    def _step_around(self, position: int) -> tuple[int, int]:
        """Returns the job's first position in a step, and its number of positions."""
        origin = position - position % self.size.batch_size
        return origin, min(self.size.batch_size, self.size.count - origin)

    def _digest_of(self, order: tuple[object, ...], batches: Iterable[Any]) -> str:
        sizes = (self.size.batch_size, self.size.count)
        ranks = () if self.layout.ranks is None else (self.layout.ranks,)
        digest = hashlib.sha256(repr((*sizes, *order, *ranks)).encode())
        for batch in batches:
            digest.update(digest_text(batch))
        return digest.hexdigest()


@dataclass
class _Order:
    """The indices of an epoch's samples, and the positions at which its batches start and end."""

    indices: torch.Tensor
    edges: list[int]

    @classmethod
    def of(cls, batches: list[list[Any]]) -> "_Order":
        if not batches or not all(batches):
            raise UsageError("the loader gives no samples, or an empty batch; check the dataset, the sampler and drop_last")
        if not all(hasattr(index, "__index__") for index in batches[0]):
            raise UsageError("the loader's sampler must give integer indices")
        indices = torch.tensor([int(index) for batch in batches for index in batch], dtype=torch.int64, device="cpu")
        return cls(indices, [0, *itertools.accumulate(map(len, batches))])


class IndexedSamples(Samples):
    """Every trainer runs the loader's whole batch sampler with the same random numbers, and reads only its own part of each step.

    Args:
        epoch: The epoch that the script is in.
        known: The size that an earlier loader or another trainer has found.
        on_trainer: Whether a trainer runs the script.
        keeps_workers: Whether the loader's workers are persistent in any case.
    """

    def __init__(
        self,
        loader: Any,
        layout: StepLayout,
        randomness: Randomness,
        epoch: int,
        known: EpochSize | None,
        on_trainer: bool,
        keeps_workers: bool,
    ) -> None:
        super().__init__(loader, layout, randomness)
        batch_sampler = self.data_loader.batch_sampler
        check_unsharded([batch_sampler, getattr(batch_sampler, "sampler", None)])
        self._on_trainer = on_trainer
        randomness.max_batches = layout.max_batches
        self._orders: dict[tuple[int, int], _Order] = {}
        self.size, self.summary = self._measure(self._order(epoch), known)
        attributes = trainer_workers(self.data_loader, self.data_loader.pin_memory) if on_trainer else {}
        self._reader = BatchReader(loader, self._indices_of, attributes | ({"persistent_workers": True} if keeps_workers else {}))

    def edges(self, epoch: int, step: int) -> list[int]:
        edges, batches = self._order(epoch).edges, self.layout.batches
        steps = math.ceil((len(edges) - 1) / batches) * self.layout.phases
        if steps != self.size.steps:
            raise UsageError(f"the loader gives {steps} steps in epoch {epoch + 1}, but it must always give {self.size.steps}")
        first = step // self.layout.phases * batches
        return edges[first : first + batches + 1]

    def check_repeatable(self, epoch: int) -> None:
        check_repeatable(self._order(epoch).indices, _Order.of(self._randomness.draw_order(self.data_loader, epoch)).indices)

    def digest(self) -> str:
        """Covers an order and a few samples that depend only on the job's seed, so that it is the same in any epoch."""
        loader, seed = self.data_loader, self._randomness.job_seed
        indices = _Order.of(self._randomness.draw_from_job_seed(loader, 0)).indices
        positions = range(0, len(indices), len(indices) // DIGEST_SAMPLES + 1)
        batches = [SeededIndices([int(indices[position])], [(seed, "train", 0, position)]) for position in positions]
        # A dataset may open its files in its workers, which must not inherit them from this process.
        workers = {"num_workers": 1, "worker_init_fn": loader.worker_init_fn} if loader.num_workers > 0 else {}
        single = DataLoader(loader.dataset, batch_sampler=[], collate_fn=_CollateOne(loader.collate_fn), **workers)  # type: ignore[arg-type]
        reader: BatchReader[int] = BatchReader(single, batches.__getitem__, trainer_workers(single, pinned=False))
        samples = [reader.get(index, lambda index=index: range(index + 1, len(batches))) for index in range(len(batches))]  # type: ignore[misc]
        reader.close()
        return self._digest_of((indices[:: len(indices) // 1000 + 1].tolist(),), samples)

    def _measure(self, order: _Order, known: EpochSize | None) -> tuple[EpochSize, list[str]]:
        edges = [*order.edges[: -1 : self.layout.batches], len(order.indices)]
        sizes = [end - start for start, end in itertools.pairwise(edges) for _ in range(self.layout.phases)]
        samples = sum(sizes)
        if all(size == sizes[0] for size in sizes[:-1]) and sizes[-1] <= sizes[0]:
            return EpochSize(samples, sizes[0]), []
        # The job's steps have one size. The last is full too, because otherwise a few trainers could get all of a large batch.
        batch_size = math.ceil(samples / len(sizes))
        size = known if known is not None and known.steps == len(sizes) else EpochSize(len(sizes) * batch_size, batch_size)
        counted = "" if size.count == samples else f"; progress counts the {samples} samples of an epoch as {size.count}"
        return size, [f"batches: {min(sizes)} to {max(sizes)} samples in the first epoch{counted}"]

    def _order(self, epoch: int) -> _Order:
        key = (epoch, self._randomness.revision)
        if key not in self._orders:
            # An asynchronous job may still read from the previous epoch.
            self._orders = dict(list(self._orders.items())[-1:])
            self._orders[key] = _Order.of(self._randomness.draw_order(self.data_loader, epoch))
        return self._orders[key]

    def _indices_of(self, micro_batch: MicroBatch) -> SeededIndices:
        epoch, positions, seed = micro_batch.epoch, micro_batch.positions, self._randomness.seed
        indices = self._order(epoch).indices[positions.start : positions.stop].tolist()
        seeds: list[tuple[object, ...]] = [(seed, "train", epoch, position) for position in positions]
        return SeededIndices(indices, seeds, (seed, "variant") if micro_batch.is_variant else None)


@dataclass
class _CollateOne:
    """Collates a single sample for the digest. A `collate_fn` that mixes pairs of samples may refuse that."""

    collate: Callable[[Any], Any]

    def __call__(self, samples: Any) -> Any:
        try:
            return self.collate(samples)
        except Exception:
            return samples
