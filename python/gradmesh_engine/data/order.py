"""Draws the order of an epoch from a batch sampler, a chunk at a time."""

import itertools
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from ..errors import UsageError
from .generators import States, preserving, set_states, states_of

# A chunk takes 8 MB for its indices, and at most 4 MB for the ends of its batches.
CHUNK_SAMPLES = 2**20
_KEPT_CHUNKS = 2


class _Chunk:
    """Consecutive batches, from the one with the number `first`, whose first sample is at the position `start`."""

    def __init__(self, first: int, start: int) -> None:
        self.first, self.start = first, start
        self.indices: Any = array("q")
        self.edges = array("I", [0])

    @property
    def next_batch(self) -> int:
        return self.first + len(self.edges) - 1

    @property
    def stop(self) -> int:
        return self.start + len(self.indices)

    def add(self, batch: Iterable[Any]) -> None:
        indices = list(batch)
        if not indices:
            raise UsageError("the loader gives an empty batch; check its batch sampler")
        if isinstance(self.indices, array):
            try:
                self.indices.fromlist(indices)
            except TypeError, OverflowError:
                # A dataset may have other keys, such as names, or pairs of an index and an image size.
                self.indices = self.indices.tolist()
        if isinstance(self.indices, list):
            self.indices += indices
        self.edges.append(len(self.indices))


class Order:
    """The batches of one pass over a sampler. Whatever else draws random numbers meanwhile has no effect on them, nor they on it.

    Args:
        begin: Starts the pass. It is called again if a batch is needed that is no longer kept.
        generators: The sampler's own generators.
        states: Their states and those of the global generators before the pass.
        keeps_all: Whether batches are needed in any order, or the pass cannot be repeated.
    """

    def __init__(
        self, begin: Callable[[], Iterator[Iterable[Any]]], generators: Mapping[str, Any], states: States, keeps_all: bool = False
    ) -> None:
        self._begin, self.generators, self._start, self._keeps_all = begin, generators, states, keeps_all
        # The number of batches, once the sampler has ended.
        self.count: int | None = None
        self.rewind()

    def rewind(self) -> None:
        """Frees the sampler's iterator too, which may hold a list of all samples."""
        self._batches: Iterator[Iterable[Any]] | None = None
        self._chunks: list[_Chunk] = []
        self.states, self._has_ended = self._start, False

    def edges(self, first: int, count: int) -> list[int]:
        """Returns the positions at which some batches start, and the end of the last one. There are fewer if the sampler ends."""
        edges: list[int] = []
        for chunk in self._chunks_from(lambda chunk: chunk.first <= first):
            if chunk.next_batch > first:
                edges[-1:] = [chunk.start + edge for edge in chunk.edges[max(0, first - chunk.first) : first + count + 1 - chunk.first]]
            if chunk.next_batch >= first + count:
                break
        return edges

    def indices(self, positions: range) -> list[Any]:
        indices: list[Any] = []
        for chunk in self._chunks_from(lambda chunk: chunk.start <= positions.start):
            indices += chunk.indices[max(0, positions.start - chunk.start) : positions.stop - chunk.start]
            if chunk.stop >= positions.stop:
                break
        return indices

    def sizes(self) -> Iterator[int]:
        """Yields the size of each batch."""
        for chunk in self._chunks_from(lambda chunk: chunk.first == 0):
            yield from (end - start for start, end in itertools.pairwise(chunk.edges))

    def finish(self) -> States:
        """Draws the remaining batches, and returns the states in which the sampler leaves the generators."""
        while not self._has_ended:
            self._draw()
        return self.states

    def _chunks_from(self, is_early_enough: Callable[[_Chunk], bool]) -> Iterator[_Chunk]:
        if self._chunks and not is_early_enough(self._chunks[0]):
            self.rewind()
        yield from list(self._chunks)
        while not self._has_ended:
            yield self._draw()

    def _draw(self) -> _Chunk:
        chunk = _Chunk(self._chunks[-1].next_batch, self._chunks[-1].stop) if self._chunks else _Chunk(0, 0)
        with preserving(self.generators):
            set_states(self.generators, self.states)
            if self._batches is None:
                self._batches = self._begin()
            for batch in self._batches:
                chunk.add(batch)
                if len(chunk.indices) >= CHUNK_SAMPLES:
                    break
            else:
                self._batches, self._has_ended, self.count = None, True, chunk.next_batch
            self.states = states_of(self.generators)
        self._chunks.append(chunk)
        if not (self._keeps_all or self._has_ended):
            del self._chunks[:-_KEPT_CHUNKS]
        return chunk
