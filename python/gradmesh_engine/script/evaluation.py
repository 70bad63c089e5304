"""Divides the batches of a validation among the trainers, for `job.evaluate`."""

import functools
import hashlib
import itertools
import zlib
from array import array
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import IterableDataset

from ..data.reader import BatchReader, SeededIndices, data_loader_in, script_workers
from ..errors import AbortedError, UsageError
from ..node.channel import bytes_of
from ..node.program import seed_generators
from ..waits import script_clock
from .gradients.collectives import Allreduce
from .objects import packing

# Each trainer sends all others a float64 for each of these floats. With more results, computing them again is faster.
MAX_SHARED_FLOATS = 2**24
# A value travels together with its size if it can be compressed to this many words of four bytes. That is not tried for a large one.
_INLINE_WORDS = 256
_MAX_COMPRESSED_FLOATS = 2**13


@dataclass(frozen=True)
class Evaluators:
    """The replicas that run the same code between two steps, and the index of this trainer's."""

    allreduce: Allreduce
    index: int
    count: int
    # The replicas whose results do not count, because their code differs or they are absent.
    left_out: frozenset[int] = frozenset()
    # It finds those. All replicas call it together, also after their batches, which may import further code.
    select: Callable[[Evaluators], Evaluators] = lambda evaluators: evaluators
    # It sums over the parts of a sharded replica, of which only the first contributes to `allreduce`.
    over_parts: Allreduce | None = None

    @functools.cached_property
    def counted(self) -> list[int]:
        return [index for index in range(self.count) if index not in self.left_out]

    def computes(self, number: int) -> bool:
        """Whether a batch is in this trainer's share."""
        return self.counted[number % len(self.counted)] == self.index

    def compared(self) -> Evaluators:
        return self.select(self)

    def collect(self, own: Any) -> list[Any]:
        """Returns the values that count and have arrived."""
        values = gather(own, self, may_inline=False)
        return [values[index] for index in self.counted if values[index] is not None]


class Batches:
    """The batches of a loader, each with the same random numbers on any trainer. Only those that are asked for are read, if possible.

    Args:
        limit: The number of batches after which the loader is left.
        is_indexed: Whether a DataLoader in it may be given chosen batches. Otherwise all are read.
    """

    def __init__(self, loader: Iterable[Any], seed: int, on_trainer: bool, on_gpu: bool, limit: int | None, is_indexed: bool) -> None:
        self._loader, self._seed, self._on_trainer, self._on_gpu = loader, seed, on_trainer, on_gpu
        seed_generators(seed, "evaluation")
        self._limit = limit
        self._indices = _indices_of(loader, limit) if is_indexed else None
        # The number of batches. That of a stream is known once it has been read.
        self.count = None if self._indices is None else len(self._indices)

    def digest(self) -> str:
        """Returns a value that differs if another trainer's loader has other batches."""
        text = repr(self._indices if self._indices is not None else self._limit or self.count)
        return hashlib.sha256(text.encode()).hexdigest()

    def apply(self, function: Callable[[int, Any], Any], is_wanted: Callable[[int], bool]) -> dict[int, Any]:
        """Returns the function's results for some of the batches, by their numbers."""
        known = self.count
        results = {number: function(number, batch) for number, batch in self.read(is_wanted)}
        if known and not self.count and isinstance(self._loader, Iterator):
            raise UsageError(
                "job.evaluate() has to compute another trainer's batches, but its iterator is used up; pass a loader or a list"
            )
        return results

    def read(self, is_wanted: Callable[[int], bool]) -> Generator[tuple[int, Any]]:
        """Yields some of the batches with their numbers, and seeds the generators for the computation of each."""
        for number, batch in self._read(is_wanted):
            seed_generators(self._seed, "evaluation", number, cuda=self._on_gpu)
            yield number, batch

    def _read(self, is_wanted: Callable[[int], bool]) -> Iterator[tuple[int, Any]]:
        if self._indices is None:
            return self._read_stream(is_wanted)
        return self._read_indexed(self._indices, [number for number in range(len(self._indices)) if is_wanted(number)])

    def _read_indexed(self, indices: list[list[Any]], numbers: list[int]) -> Iterator[tuple[int, Any]]:
        data_loader = data_loader_in(self._loader)
        attributes = script_workers(data_loader) if self._on_trainer else {}

        def seeded(number: int) -> SeededIndices:
            return SeededIndices(indices[number], [(self._seed, "evaluation", "batch", number)])

        reader = BatchReader(self._loader, seeded, attributes)
        try:
            for place, number in enumerate(numbers, 1):
                yield number, reader.get(number, lambda place=place: itertools.islice(numbers, place, None))  # type: ignore[misc]
            reader.end_epoch()
        finally:
            reader.close()

    def _read_stream(self, is_wanted: Callable[[int], bool]) -> Iterator[tuple[int, Any]]:
        seed_generators(self._seed, "evaluation")
        self.count = 0
        for batch in itertools.islice(self._loader, self._limit):
            if is_wanted(self.count):
                yield self.count, batch
            self.count += 1
            # A stream that shuffles must not depend on which batches this trainer has computed.
            seed_generators(self._seed, "evaluation", "batch", self.count)


def evaluate(function: Callable[[int, Any], Any], batches: Batches, evaluators: Evaluators | None) -> list[Any]:
    """Returns the results of all batches. This trainer computes its share, and then all that no other trainer has delivered."""
    results: dict[int, Any] = {}
    if evaluators is not None:
        started = script_clock.now()
        own = batches.apply(function, evaluators.computes)
        # One process would compute all batches.
        script_clock.set(started + (script_clock.now() - started) * (batches.count or 0) / max(1, len(own)))
        while (compared := evaluators.compared()).left_out > evaluators.left_out:
            # A batch has imported code that differs. The remaining trainers divide the work again, so that all get the same results.
            evaluators = compared
            own |= batches.apply(function, lambda number: compared.computes(number) and number not in own)  # noqa: B023
        digest = batches.digest()
        for other_digest, delivered in compared.collect((digest, own)):
            if other_digest == digest:
                results |= delivered
    if len(results) != batches.count:
        results |= batches.apply(function, lambda number: number not in results)
    ordered = [results[number] for number in range(len(results))]
    if evaluators is None:
        # A script that works alone must also work on several trainers.
        _packed(ordered[:1])
    return ordered


def gather(own: Any, evaluators: Evaluators, may_inline: bool = True, rows: torch.Tensor | None = None) -> list[Any]:
    """Returns each replica's value. It has None for one that is elsewhere in the script, and for all others after a failure.

    Args:
        may_inline: Whether small values take one sum instead of two. The first one is then larger.
        rows: The sum of the replicas' `inline_rows`, if the caller has that already.
    """
    packed = None
    if rows is None:
        packed = _packed(own)
        rows = _rows_of(packed, evaluators.index, evaluators.count, may_inline)
        rows = evaluators.allreduce(rows.flatten()).view(rows.shape)
    sizes = rows[:, 0]
    alone = [own if index == evaluators.index else None for index in range(evaluators.count)]
    # The sizes are NaN after a failure.
    if not float(sizes.sum()) <= MAX_SHARED_FLOATS:
        return alone
    # Compressed data never begin with zeros.
    if may_inline and all(size == 0 or first_word != 0 for size, first_word in rows[:, :2].tolist()):
        return [own if index == evaluators.index else _read_inline(row) for index, row in enumerate(rows)]
    # The last value shows whether the sum was interrupted, since a result may be NaN too.
    values, lengths = torch.zeros(int(sizes.sum()) + 1), sizes.long().tolist()
    place = values[:-1].split(lengths)[evaluators.index]
    packed = packed or _packed(own)
    # Only the first part of a sharded replica contributes to the sums, and the value of another part may be larger.
    if packed.floats <= len(place):
        packed.write(place, place, [])
    values = evaluators.allreduce(values.double()).float()
    if values[-1].isnan():
        return alone
    return [own if index == evaluators.index else packing.unpack(part) for index, part in enumerate(values[:-1].split(lengths))]


def from_main(own: Any, allreduce: Allreduce, count: int) -> Any:
    """Returns the value of the only replica that passes one, or None unless all `count` have called this.

    It may meet another sum of a replica that has left its loops. training/trainer/loops/batch-statistics.ts knows it by its length.

    Raises:
        AbortedError: If the group changes meanwhile.
    """
    row = torch.zeros(1, 1 + _INLINE_WORDS, dtype=torch.float64, device="cpu") if own is None else inline_rows(own, 0, 1)
    summed = allreduce(torch.cat([row[0], row.new_ones(1)]))
    if summed[-1].isnan():
        raise AbortedError
    if summed[-1] != count:
        return None
    rows = torch.stack([summed[:-1], torch.zeros_like(row[0])])
    value = gather(own, Evaluators(allreduce, int(own is None), 2), rows=rows)[0]
    if value is None:
        raise AbortedError
    return value


def inline_rows(own: Any, index: int, count: int) -> torch.Tensor:
    """Returns a row for each replica. That of this one has the size of its value, and the value itself if it is small."""
    return _rows_of(_packed(own), index, count, may_inline=True)


def _rows_of(packed: packing.PackedState, index: int, count: int, may_inline: bool) -> torch.Tensor:
    rows = torch.zeros(count, 1 + may_inline * _INLINE_WORDS, dtype=torch.float64, device="cpu")
    rows[index, 0] = packed.floats
    if may_inline:
        _write_inline(packed, rows[index, 1:])
    return rows


def _write_inline(packed: packing.PackedState, words: torch.Tensor) -> None:
    """Writes nothing if the value does not fit."""
    if packed.floats > _MAX_COMPRESSED_FLOATS:
        return
    floats = torch.empty(packed.floats, dtype=torch.float32, device="cpu")
    packed.write(floats, floats, [])
    data = bytearray(zlib.compress(bytes_of(floats)))
    if len(data) <= 4 * _INLINE_WORDS:
        words.copy_(torch.frombuffer(data.ljust(4 * _INLINE_WORDS, b"\0"), dtype=torch.int32))


def _read_inline(row: torch.Tensor) -> Any:
    size, *words = map(int, row.tolist())
    if size == 0:
        return None
    data = zlib.decompressobj().decompress(array("i", words), 4 * _MAX_COMPRESSED_FLOATS)
    return packing.unpack(torch.frombuffer(bytearray(data), dtype=torch.float32))


def _packed(results: Any) -> packing.PackedState:
    return packing.PackedState(results, origin="a result of the function in job.evaluate()").without_room()


def _indices_of(loader: Iterable[Any], limit: int | None) -> list[list[Any]] | None:
    """Returns None unless the loader can read chosen batches."""
    try:
        data_loader = data_loader_in(loader)
    except UsageError:
        return None
    if isinstance(data_loader.dataset, IterableDataset) or data_loader.batch_sampler is None:
        return None
    return [list(batch) for batch in itertools.islice(data_loader.batch_sampler, limit)]
