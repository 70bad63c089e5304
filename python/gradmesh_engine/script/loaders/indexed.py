"""Reads the samples of a dataset with indices, in the order of its loader's sampler."""

import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils import data

from ...data import fingerprint
from ...data.copies import copy_sample
from ...data.fingerprint import Fingerprint, fingerprint_of
from ...data.generators import generators_in, preserving, reseed, seeded, set_states, states_of
from ...data.order import CHUNK_SAMPLES, Order
from ...data.reader import BatchReader, SeededIndices, script_workers
from ...data.sampler import check_repeatable, check_unsharded
from ...differences import report_difference
from ...errors import UsageError
from ...wording import other_commands, worded
from .randomness import samplers_of
from .samples import EpochSize, MicroBatch, Reading, Samples, StepLayout

# The most positions that an epoch of a job can have. The epoch of an endless sampler is this long.
_MAX_SAMPLES = 2**31 - 1
# Trainers compare the start of an order up to this position.
_HEAD = range(2**16)
# These are repeatable, and their lengths are exact.
_STOCK_SAMPLERS = (
    data.SequentialSampler,
    data.RandomSampler,
    data.SubsetRandomSampler,
    data.WeightedRandomSampler,
    data.DistributedSampler,
)


class _EndlessError(Exception):
    """The sampler has given too many samples to count on."""


class IndexedSamples(Samples):
    """Every trainer runs the loader's whole batch sampler with the same random numbers, and reads only its own part of each step.

    Args:
        epoch: The epoch that the script is in.
        known: The size that an earlier loader or another trainer has found.
    """

    def __init__(self, loader: Any, layout: StepLayout, reading: Reading, epoch: int, known: EpochSize | None) -> None:
        super().__init__(loader, layout, reading)
        data_loader = self.data_loader
        batch_sampler, sampler = samplers = samplers_of(data_loader)
        check_unsharded(samplers)
        self._is_stock = type(batch_sampler) is data.BatchSampler and type(sampler) in _STOCK_SAMPLERS
        # A generator or `itertools.cycle` cannot start again.
        self._is_single_pass = any(isinstance(each, Iterator) and type(each).__module__ in ("builtins", "itertools") for each in samplers)
        self._orders: dict[tuple[int, int], Order] = {}
        # The step that the script has got to in its epoch, and the first indices of the previous epoch.
        self._step = 0
        self._previous_head: list[Any] | None = None
        self.summary = []
        self.seeds_this_process = data_loader.num_workers == 0
        self.size = self._measure(epoch, known)
        self._is_endless = self.size.count + self.size.batch_size > _MAX_SAMPLES
        if self._is_endless:
            if self._randomness.reads_any_epoch:
                raise UsageError("the sampler does not end, but an asynchronous strategy trains whole epochs; pass steps_per_epoch")
            self.summary.append("sampler: it seems to be endless, so the epoch lasts until max_steps, --steps or a break")
        # With ranks, plain Python must draw what the trainers do.
        if (reading.on_trainer or layout.ranks is not None) and data_loader.num_workers == 0:
            self._generators = self._dataset_generators()
        attributes = script_workers(data_loader) if reading.on_trainer else {}
        if reading.on_trainer and data_loader.num_workers == 1 and data_loader.worker_init_fn is None:
            attributes["worker_init_fn"] = functools.partial(_seed_dataset, attributes.get("worker_init_fn"))
        if self._randomness.reads_any_epoch:
            attributes["persistent_workers"] = True
        self._reader = BatchReader(loader, self._indices_of, attributes)
        # A wrapper that prefetches would otherwise read the next batch with the random numbers of the present one.
        self._reader.on_read_ahead = lambda micro_batch: reseed(self._generators, *self._seed_key(micro_batch))

    def _seek(self, epoch: int, step: int) -> bool:
        self._step = step
        return self._randomness.reads_any_epoch or len(self.edges(epoch, step)) > 1

    def edges(self, epoch: int, step: int) -> list[int]:
        order, batches = self._order(epoch), self.layout.batches
        if self.layout.first_step > 0:
            step = (step + self.layout.first_step) % self.size.steps
        edges = order.edges(step // self.layout.phases * batches, batches)
        if not self._is_endless:
            self._check_length(order, epoch)
        # The loader may read ahead beyond the end of a sampler that only seemed to be endless.
        return edges or [0]

    def end_epoch(self, epoch: int, goes_on: bool) -> None:
        super().end_epoch(epoch, goes_on)
        if self._is_single_pass or self._randomness.reads_any_epoch or self._randomness.is_past(epoch):
            return
        taken = (self._step // self.layout.phases + 1) * self.layout.batches
        is_plain = self._is_stock and self.data_loader.num_workers == 0 and self.layout.first_step == 0
        is_left = (self.is_left_by_break or self.layout.stops_at_length) and self.loader is self.data_loader
        is_unfinished = self._step + 1 < self.size.steps or is_left
        if is_plain and is_unfinished and self.size.count <= CHUNK_SAMPLES:
            # A `RandomSampler` draws once more at its end, which a loop with `break` does not reach.
            if self.layout.steps_per_epoch is None:
                taken = min(taken, _length_of(self.data_loader.batch_sampler))
            self._randomness.end_epoch(self.data_loader, epoch, self._draw(epoch, taken))
            return
        if not goes_on:
            return
        order = self._order(epoch)
        if self._is_endless:
            order = self._draw(epoch, taken)
        self._randomness.end_epoch(self.data_loader, epoch, order)
        if not self._is_endless:
            self._check_length(order, epoch)

    def check_repeatable(self, epoch: int) -> None:
        if not (self._is_stock or self._is_single_pass):
            head = self._order(epoch).indices(_HEAD)
            self._release()
            check_repeatable(_marks_of(head) == _marks_of(self._draw(epoch).indices(_HEAD)))

    def fingerprint(self, epoch: int) -> Fingerprint:
        """Covers an order and a few samples that depend only on the job's seed, so that it is the same in any epoch."""
        if self._is_single_pass:
            head = self._order(epoch).indices(_HEAD)
        else:
            self._release()
            limit = math.ceil(len(_HEAD) * self.layout.batches / self.size.batch_size)
            head = self._randomness.order_from_job_seed(self.data_loader, 0, functools.partial(self._batches, limit, 0)).indices(_HEAD)
            self._set_epoch(epoch + self._reading.epoch_offset)
        positions = range(0, len(head), math.ceil(len(head) / fingerprint.SAMPLES))
        indices, order = {position: head[position] for position in positions}, _marks_of(head)

        def read() -> Fingerprint:
            with preserving({}), seeded(self._dataset_generators(), "fingerprint"):
                return [order + marks for marks in fingerprint_of(self._read_singly(indices))]

        # An asynchronous trainer stores its state all the time.
        self.read_again = read if self.data_loader.num_workers == 0 and not self._randomness.reads_any_epoch else None
        return read()

    def _read_singly(self, indices: dict[int, Any]) -> Iterator[Any]:
        """Yields a batch for each of these indices, which are given by their positions."""
        loader, seed = self.data_loader, self._randomness.job_seed
        batches = [SeededIndices([index], [(seed, "train", 0, position)]) for position, index in indices.items()]
        workers: dict[str, Any] = {}
        if loader.num_workers > 0:
            # A dataset may open its files in its workers, which must not inherit them from this process.
            workers = {name: getattr(loader, name) for name in ("worker_init_fn", "multiprocessing_context", "timeout")}
            workers["num_workers"] = 1
        single = data.DataLoader(loader.dataset, batch_sampler=[], collate_fn=_CollateOne(loader.collate_fn), **workers)
        # The seed of the worker is the same in each epoch, and takes nothing from the script's generator.
        unseeded = {"generator": torch.Generator()}
        reader: BatchReader[int] = BatchReader(single, batches.__getitem__, script_workers(single) | unseeded)
        for index in range(len(batches)):
            yield reader.get(index, functools.partial(range, index + 1, len(batches)))
        reader.close()

    def _dataset_generators(self) -> dict[str, Any]:
        return generators_in([self.data_loader.dataset, self.data_loader.collate_fn], depth=7)

    def _indices_of(self, micro_batch: MicroBatch) -> SeededIndices:
        epoch, positions, seed = micro_batch.epoch, micro_batch.samples, self._randomness.seed
        # Seeding takes longer than indexing tensors. The code that handles the whole batch sees only the first seed and the last.
        seeded_at = (positions[0], positions[-1]) if len(positions) > 2 and _only_indexes(self.data_loader) else positions
        seeds: list[tuple[object, ...]] = [(seed, "train", epoch, position) for position in seeded_at]
        runs = [positions] if isinstance(positions, range) else [range(position, position + 1) for position in positions]
        indices = itertools.chain.from_iterable(map(self._order(epoch).indices, runs))
        return SeededIndices(indices, seeds, (seed, "variant") if micro_batch.is_variant else None, micro_batch.sorting)

    # The size of an epoch

    def _measure(self, epoch: int, known: EpochSize | None) -> EpochSize:
        layout, (batch_sampler, sampler) = self.layout, samplers_of(self.data_loader)
        if self._is_stock and layout.steps_per_epoch is None and layout.phases == 1 and len(batch_sampler) > 0:
            batches = min(len(batch_sampler), layout.max_batches or len(batch_sampler))
            count = min(len(sampler), batches * batch_sampler.batch_size)
            step_size = min(count, batch_sampler.batch_size * layout.batches)
            return EpochSize(count if count <= _MAX_SAMPLES else _MAX_SAMPLES - _MAX_SAMPLES % step_size, step_size)
        order = self._order(epoch)
        edges = order.edges(0, layout.batches)
        if not edges:
            raise UsageError("the loader gives no samples; check the dataset, the sampler and drop_last")
        if order.count is None and known is not None:
            return known
        try:
            return self._size_of(self._finite_sizes(order), known)
        except _EndlessError:
            return EpochSize(_MAX_SAMPLES - _MAX_SAMPLES % edges[-1], edges[-1])

    def _finite_sizes(self, order: Order) -> Iterator[int]:
        # A sampler may repeat the samples of a small dataset often, but not this often unless its length says so.
        limit = CHUNK_SAMPLES + (0 if self._is_single_pass else min(16 * _length_of(self.data_loader.dataset), 2**24))
        is_limited = self.layout.steps_per_epoch is not None or self.layout.max_batches is not None
        batches, samples = _length_of(self.data_loader.batch_sampler), 0
        for number, size in enumerate(order.sizes()):
            samples += size
            is_announced = number < 2 * batches and batches * size <= _MAX_SAMPLES
            if samples > limit and order.count is None and not (is_limited or is_announced):
                raise _EndlessError
            yield size

    def _check_length(self, order: Order, epoch: int) -> None:
        if order.count is None:
            return
        steps = math.ceil(order.count / self.layout.batches) * self.layout.phases
        if steps != self.size.steps:
            remedy = worded("pass steps_per_epoch to job.steps()", f"give its sampler a fixed length, or use {other_commands()}")
            raise UsageError(f"the loader gives {steps} steps in epoch {epoch + 1}, but it must always give {self.size.steps}; {remedy}")

    # The order of an epoch

    def _order(self, epoch: int) -> Order:
        key = (epoch, 0 if self._is_single_pass else self._randomness.revision)
        if key not in self._orders:
            if self._is_single_pass and self._orders:
                raise UsageError("the sampler is an iterator, which cannot start a second epoch; use one epoch, or a class with __iter__")
            is_next = (epoch - 1, key[1]) in self._orders
            # An asynchronous job may still read from the previous epoch.
            self._orders = dict(list(self._orders.items())[-1:]) if self._randomness.reads_any_epoch else {}
            self._orders[key] = self._draw(epoch)
            if self.layout.steps_per_epoch is not None:
                self._check_progress(self._orders[key].indices(_HEAD), is_next)
        return self._orders[key]

    def _check_progress(self, head: list[Any], is_next: bool) -> None:
        previous, self._previous_head = self._previous_head, _marks_of(head)
        if is_next and previous == self._previous_head and self.size.count < _length_of(self.data_loader.dataset):
            report_difference("the sampler starts again in each epoch and gives the same samples; give it set_epoch(), or use one epoch")

    def _draw(self, epoch: int, limit: int | None = None) -> Order:
        run = functools.partial(self._batches, limit, self._reading.epoch_offset)
        return self._randomness.order(self.data_loader, epoch, run, self._is_single_pass)

    def _batches(self, limit: int | None, offset: int, epoch: int, start: Callable[[], None]) -> Iterator[Iterable[Any]]:
        """Runs the sampler for an epoch. It draws nothing for the batches after a limit."""
        layout, batch_sampler = self.layout, self.data_loader.batch_sampler
        assert batch_sampler is not None

        def passes() -> Iterator[Iterable[Any]]:
            for repetition in itertools.count():
                self._set_epoch(epoch + offset + repetition)
                start()
                is_empty = True
                for batch in batch_sampler:
                    is_empty = False
                    yield batch
                if is_empty or layout.steps_per_epoch is None:
                    return

        wanted = layout.steps_per_epoch and math.ceil(layout.steps_per_epoch / layout.phases) * layout.batches
        return itertools.islice(passes(), min(filter(None, (limit, wanted, layout.max_batches)), default=None))

    def _set_epoch(self, epoch: int) -> None:
        for sampler in samplers_of(self.data_loader):
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)

    def _release(self) -> None:
        """Two passes at once could take twice the memory, or disturb each other. The pass that is trained must also come last."""
        for order in self._orders.values():
            order.rewind()


def _only_indexes(loader: data.DataLoader[Any]) -> bool:
    """Whether reading a sample runs none of the script's code, and so draws no random numbers."""
    if type(loader) is not data.DataLoader or type(loader.dataset) is not data.TensorDataset:
        return False
    return all(type(tensor) is torch.Tensor for tensor in loader.dataset.tensors)


def _seed_dataset(initialize: Callable[[int], None] | None, worker: int) -> None:
    """A script with one worker need not seed its dataset's generators there, but a job has such a worker on each trainer."""
    info = data.get_worker_info()
    assert info is not None
    generators = generators_in([info.dataset], depth=7)
    with seeded(generators, info.seed):
        states = states_of(generators)
    set_states(generators, states)
    if initialize is not None:
        initialize(worker)


def _marks_of(indices: list[Any]) -> list[fingerprint.Mark]:
    return fingerprint_of([repr(fingerprint_of([indices]))])[0]


def _length_of(value: Any) -> int:
    """Returns 0 if it is unknown. An endless sampler often has a `__len__` that fails."""
    try:
        return len(value)
    except TypeError, OverflowError, NotImplementedError, ValueError:
        return 0


@dataclass
class _CollateOne:
    """Collates a single sample. A `collate_fn` that mixes pairs of samples may refuse that."""

    collate: Callable[[Any], Any]

    def __call__(self, samples: Any) -> Any:
        try:
            return self.collate(copy_sample(samples))
        except Exception:
            return samples
