"""Reads the samples of a script's loader by their positions in an epoch."""

import hashlib
import itertools
import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from ...data.fingerprint import Fingerprint
from ...data.generators import seeded
from ...data.lengths import Sorting
from ...data.reader import BatchReader, can_collate_in_parts, data_loader_in
from ...data.stream_reader import Bookmark
from ...waits import loading
from .randomness import Randomness, samplers_of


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
    # The seeds of a loader's workers follow from the text of the fields above.
    # For a trial: the positions of samples that are not consecutive. `positions` then only has their number.
    picks: tuple[int, ...] | None = field(default=None, repr=False)
    # It makes the loader yield what `CollateInParts` returns.
    sorting: Sorting | None = field(default=None, repr=False)

    @property
    def samples(self) -> Sequence[int]:
        return self.picks or self.positions


@dataclass(frozen=True)
class StepLayout:
    """How the batches of a loader make up steps."""

    # The most samples that a trainer computes at once.
    micro_batch_size: int | None = None
    # The length of an epoch, for a stream or a sampler that then starts again whenever it ends.
    steps_per_epoch: int | None = None
    # With `ranks`, a step has `accumulation` whole batches for each rank. Otherwise the trainers divide that many batches.
    ranks: int | None = None
    accumulation: int = 1
    # Whether a last step with fewer batches is still divided by `accumulation`, as in Lightning and Accelerate.
    shrinks_short_step: bool = False
    # An epoch has only this many of the batches of a loader with a sampler.
    max_batches: int | None = None
    # Whether the framework stops at the loader's length, without asking for another batch.
    stops_at_length: bool = False
    # A batch is cut only between groups of this many samples.
    group_size: int = 1
    # The number of consecutive steps that have the same samples.
    phases: int = 1
    # Whether a step's gradient is the sum of its accumulated batches' instead of their mean, because the script divides its loss itself.
    sums_batches: bool = False
    # The epoch begins with this step of the loader's order. The script has to leave it after the loader's last one.
    first_step: int = 0
    # The name of the framework's class, if the script is unchanged. See whole_batches.py.
    adapted: str | None = None
    # Whether batch normalization uses the statistics of all trainers, and whether the job may choose that. See normalization.py.
    syncs_batch_norm: bool = False
    may_sync_batch_norm: bool = False
    # Whether a short batch is divided in pairs of samples, because batch normalization may fail on a single one.
    pairs_samples: bool = False
    # Whether one trainer computes all batches of a step.
    keeps_steps_whole: bool = False
    # Whether a trial may have any samples of the loader, and whether a step may compute its own in another order. See padding.py.
    may_pick: bool = True
    may_sort: bool = False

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


@dataclass
class Reading:
    """What all loaders of a job have in common."""

    randomness: Randomness
    # Whether `mesh train` runs the script. Its trainers compare their fingerprints and pass on bookmarks.
    on_trainer: bool = False
    # Where a stream can resume for the current step. It is part of the shared state.
    bookmark: Bookmark | None = None
    # For a loader that is iterated: the number of samples in the run's first step. It is shared too.
    step_size: int | None = None
    # The digest of the run's data.
    digest: str = ""
    # What the script adds to the epoch when it calls `set_epoch` itself. It is part of the shared state too.
    epoch_offset: int = 0
    # The number with which the latest epoch has left its sampler, and whether the script has given it that.
    left_epoch: int = 0
    is_numbered_by_script: bool = False

    def follow_set_epoch(self, loader: DataLoader[Any], epoch: int, is_drawn: bool) -> None:
        """Looks whether the script has called `set_epoch` since the previous epoch. With `is_drawn`, the loaded offset holds."""
        number = _epoch_of(loader)
        self.is_numbered_by_script = number > 0 and number != self.left_epoch
        if self.is_numbered_by_script and not is_drawn:
            self.epoch_offset = number - epoch

    def leave(self, loader: DataLoader[Any]) -> None:
        self.left_epoch = _epoch_of(loader)

    def end_stage(self, loader: DataLoader[Any]) -> None:
        """Takes back the job's own number, which a later stage could not tell from one of the script."""
        if self.left_epoch > 0 and not self.is_numbered_by_script and _epoch_of(loader) == self.left_epoch:
            for owner in _numbered_parts(loader):
                owner.set_epoch(0)


def _numbered_parts(loader: DataLoader[Any]) -> list[Any]:
    owners = [loader.dataset] if isinstance(loader.dataset, IterableDataset) else samplers_of(loader)
    return [owner for owner in owners if hasattr(owner, "set_epoch")]


def _epoch_of(loader: DataLoader[Any]) -> int:
    numbers = (getattr(owner, "epoch", None) for owner in _numbered_parts(loader))
    return next((number for number in numbers if isinstance(number, int)), 0)


class Samples(ABC):
    """Maps the job's positions to a loader's samples."""

    size: EpochSize
    # Sentences for the job's log.
    summary: list[str]
    # Whether the data are a stream that resumes from its state, and whether they are one that `seek` has to read from its start.
    has_state = seeks_slowly = False
    # Whether the script has left its latest loop over steps without asking for another one.
    is_left_by_break = False
    # Whether `get` seeds the global generators of this process, and leaves them as the script's transforms have.
    seeds_this_process = False
    _reader: BatchReader[MicroBatch]

    def __init__(self, loader: Any, layout: StepLayout, reading: Reading) -> None:
        self.loader, self.layout, self._reading, self._randomness = loader, layout, reading, reading.randomness
        self.data_loader = data_loader_in(loader)
        self.can_sort = can_collate_in_parts(loader)
        # Takes the fingerprint again within the epoch, if that is cheap and disturbs nothing.
        self.read_again: Callable[[], Fingerprint] | None = None
        # The generators of transforms that run in this process. They would give all trainers the same numbers.
        self._generators: dict[str, Any] = {}

    def seek(self, epoch: int, position: int) -> bool:
        """Moves on to the step that has one of the job's positions. Returns false if the data end before it."""
        with loading.running():
            return self._seek(epoch, position // self.size.batch_size)

    @abstractmethod
    def _seek(self, epoch: int, step: int) -> bool: ...

    @abstractmethod
    def edges(self, epoch: int, step: int) -> list[int]:
        """Returns the positions at which the loader's batches of a step start, and then the end of the last one."""

    @abstractmethod
    def fingerprint(self, epoch: int) -> Fingerprint:
        """Reads a few samples at the start of an epoch. They are the same ones in each."""

    @abstractmethod
    def check_repeatable(self, epoch: int) -> None:
        """Checks that all trainers will read the same samples."""

    def digest(self) -> str:
        """Returns the value by which a run recognizes its data."""
        return self._reading.digest

    def matches(self, checked: dict[str, Any]) -> bool:
        """Whether the loader fits the description that the job's first trainer has given. `DataCheck` compares the samples."""
        script = checked["script"]
        return self.size == EpochSize(checked["count"], script["batchSize"]) and self.layout.ranks == script.get("ranks")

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
        with seeded(self._generators, *self._seed_key(micro_batch)):
            return self._reader.get(micro_batch, upcoming)

    def _seed_key(self, micro_batch: MicroBatch) -> tuple[object, ...]:
        return self._randomness.seed, micro_batch.epoch, micro_batch.positions, micro_batch.is_variant

    def joinable(self, whole: MicroBatch) -> MicroBatch:
        """Returns those of a step's samples from which `get` can make any batch, as the check of the loss needs."""
        return whole

    def end_epoch(self, epoch: int, goes_on: bool) -> None:
        """Runs after the loop over steps. `goes_on` is false if the job ends within this epoch."""
        self._reader.end_epoch()

    def close(self) -> None:
        """Stops the workers."""
        self._reader.close()

    def _step_around(self, position: int) -> tuple[int, int]:
        """Returns the job's first position in a step, and its number of positions."""
        origin = position - position % self.size.batch_size
        return origin, min(self.size.batch_size, self.size.count - origin)

    def _size_of(self, batch_sizes: Iterable[int], known: EpochSize | None) -> EpochSize:
        """Returns the size of an epoch whose batches have these sizes."""
        batches, phases = iter(batch_sizes), self.layout.phases
        counts: Counter[int] = Counter()
        for last in iter(lambda: sum(itertools.islice(batches, self.layout.batches)), 0):
            counts[last] += phases
        steps, samples, largest = counts.total(), sum(size * count for size, count in counts.items()), max(counts)
        if samples == (steps - 1) * largest + last:
            return EpochSize(samples, largest)
        # The job's steps have one size. The last is full too, because otherwise a few trainers could get all of a large batch.
        batch_size = math.ceil(samples / steps)
        size = known if known is not None and known.steps == steps else EpochSize(steps * batch_size, batch_size)
        counted = "" if size.count == samples else f"; progress counts the {samples} samples of an epoch as {size.count}"
        self.summary.append(f"batches: {min(counts)} to {largest} samples in the first epoch{counted}")
        return size

    def digest_of(self, marks: object) -> str:
        ranks = () if self.layout.ranks is None else (self.layout.ranks,)
        return hashlib.sha256(repr((self.size.batch_size, self.size.count, marks, *ranks)).encode()).hexdigest()
