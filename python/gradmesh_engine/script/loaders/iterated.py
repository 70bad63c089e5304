"""Reads a loader that can only be iterated. Each trainer reads all of it with the same random numbers, and keeps its own rows."""

import bisect
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ...compat.torch import PERSISTENT_ITERATOR
from ...data.copies import copy_sample
from ...data.fingerprint import Fingerprint, fingerprint_of
from ...data.generators import States, preserving, set_states, states_of
from ...data.iterated_loader import IteratedLoader, copy_rows, count_rows
from ...data.reader import spawning_workers
from ...data.sampler import check_unsharded
from ...errors import UsageError, logger
from ...wording import ranks_flag
from .samples import EpochSize, MicroBatch, Reading, Samples, StepLayout


class IteratedSamples(Samples):
    """It makes no other pass than the one that is trained, because a pass may change the loader.

    Args:
        epoch: The epoch that the script is in.
        is_first: Whether this process has had no loader in an earlier epoch.
    """

    def __init__(self, loader: IteratedLoader, layout: StepLayout, reading: Reading, epoch: int, is_first: bool) -> None:
        super().__init__(loader, layout, reading)
        if self._randomness.reads_any_epoch:
            raise UsageError("an asynchronous strategy needs one DataLoader with a batch_size or a batch_sampler; use allreduce or diloco")
        check_unsharded(loader.samplers)
        self._count = min(len(loader), layout.max_batches or len(loader))
        self._first_epoch = 0 if is_first else epoch
        self._iterator: Iterator[Any] = iter(())
        # The epoch of the open pass with the digest of its random numbers, and the revision for which that was last compared.
        self._opened: tuple[int, bytes] | None = None
        self._revision = -1
        # The global generators as the pass has left them.
        self._states: States = {}
        # The step whose batches are kept.
        self._step = -1
        self._batches: list[Any] = []
        self._edges = [0]
        self._fingerprint: Fingerprint = []
        self._move_to(epoch, 0)
        reading.step_size = reading.step_size or self._edges[-1]
        self.size = EpochSize(math.ceil(self._count / layout.batches) * reading.step_size, reading.step_size)
        self.summary = ["loader: every trainer reads all batches and keeps its part; progress counts each step as the first one's size"]
        if is_first and layout.ranks is None and count_rows(self._batches[0]) is None:
            logger.warning(
                "the loader's batches do not have one row for each sample, so they stay whole, and each counts as one sample; "
                f"only {layout.accumulation} of the trainers can work in a step; "
                f"to use N, pass {ranks_flag()}, which multiplies the global batch by N"
            )

    def _seek(self, epoch: int, step: int) -> bool:
        return len(self.edges(epoch, step)) > 1

    def edges(self, epoch: int, step: int) -> list[int]:
        self._move_to(epoch, step + self.layout.first_step)
        return self._edges

    def get(self, micro_batch: MicroBatch, upcoming: Callable[[], Iterable[MicroBatch]] = tuple) -> Any:
        positions = micro_batch.positions
        index = bisect.bisect_right(self._edges, positions.start) - 1
        start, end = self._edges[index : index + 2]
        assert positions.stop <= end, "a micro-batch lies within one batch"
        if len(positions) == end - start:
            return copy_sample(self._batches[index])
        return copy_rows(self._batches[index], slice(positions.start - start, positions.stop - start))

    def joinable(self, whole: MicroBatch) -> MicroBatch:
        return MicroBatch(whole.epoch, max(itertools.starmap(range, itertools.pairwise(self._edges)), key=len))

    def fingerprint(self, epoch: int) -> Fingerprint:
        """Covers the epoch's first batch. To `DataCheck`, a loader that shuffles has data that change in each epoch."""
        self._move_to(epoch, max(0, self._step))
        return self._fingerprint

    def check_repeatable(self, epoch: int) -> None:
        """The trainers compare their fingerprints instead."""

    def end_epoch(self, epoch: int, goes_on: bool) -> None:
        if self._opened is not None and not self._randomness.is_past(epoch):
            self._randomness.end_pass(self.loader, epoch, self._states)
        self.close()

    def close(self) -> None:
        self._iterator = iter(())
        self._opened = None
        self._step = -1

    def _move_to(self, epoch: int, step: int) -> None:
        is_open = self._opened is not None and self._opened[0] == epoch
        if self._revision != self._randomness.revision:
            self._revision = self._randomness.revision
            is_open = self._opened == (epoch, self._randomness.digest(epoch))
        if is_open and step == self._step:
            return
        with preserving({}), spawning_workers():
            if is_open and step > self._step:
                set_states({}, self._states)
            else:
                self._open(epoch)
            while self._step < step:
                self._read_step()
            self._states = states_of({})

    def _open(self, epoch: int) -> None:
        self.close()
        for inner in self.loader.data_loaders:
            # Persistent workers draw their seed only in their first epoch, which this trainer may have missed or may repeat.
            if epoch == self._first_epoch:
                vars(inner)[PERSISTENT_ITERATOR] = None
            elif inner.persistent_workers and vars(inner)[PERSISTENT_ITERATOR] is None:
                iter(inner)
        self._randomness.begin_pass(self.loader, epoch)
        for owner in (*self.loader.parts, *self.loader.samplers):
            if hasattr(owner, "set_epoch"):
                owner.set_epoch(epoch + self._reading.epoch_offset)
        self._iterator = iter(self.loader)
        self._opened = (epoch, self._randomness.digest(epoch))
        self._edges = [0]

    def _read_step(self) -> None:
        self._step += 1
        first = self._step * self.layout.batches
        self._batches = []
        for number in range(first, min(first + self.layout.batches, self._count)):
            try:
                batch = next(self._iterator)
            except StopIteration:
                raise UsageError(f"the loader has ended after {number} of {self._count} batches; correct its length or its limit") from None
            # The loader may use the same memory for its next batch.
            self._batches.append(batch if self.layout.batches == 1 else copy_sample(batch))
        self._edges = list(itertools.accumulate((count_rows(batch) or 1 for batch in self._batches), initial=self._edges[-1]))
        if self._step == 0:
            self._fingerprint = fingerprint_of(self._batches[:1])
