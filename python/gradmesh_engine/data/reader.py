"""Makes a `DataLoader` read the samples that the trainer chooses. Model files and scripts both read their batches through this."""

import collections
import contextlib
import faulthandler
import functools
import hashlib
import itertools
import multiprocessing
import sys
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate

from ..compat.accelerate import prepared_loader_class
from ..compat.torch import PERSISTENT_ITERATOR, forked_workers, ignore_worker_signals, loader_attributes
from ..errors import UsageError, is_lost_worker, logger
from ..node.program import seed_generators
from .batch_memory import CollateIntoMemory
from .lengths import CollateInParts, Sorting

# The seeds of the workers follow from this many of their first batches.
_SEEDING_BATCHES = 6


class SeededIndices(list[Any]):
    """The indices of one batch. A loop over them seeds the global generators for each, so a sample's transforms are the same anywhere.

    Args:
        indices: What the dataset is indexed with.
        seeds: For each index, the key of its random numbers. Samples beyond the last key continue with its numbers.
        collate_seed: The key of the random numbers after the last sample. Without it, those of that sample continue.
        sorting: The request for `CollateInParts`.
    """

    def __init__(
        self,
        indices: Iterable[Any],
        seeds: list[tuple[object, ...]],
        collate_seed: tuple[object, ...] | None = None,
        sorting: Sorting | None = None,
    ) -> None:
        super().__init__(indices)
        self.seeds, self.collate_seed = seeds, collate_seed
        self.sorting = sorting

    def __iter__(self) -> Iterator[Any]:
        for index, seed in itertools.zip_longest(super().__iter__(), self.seeds):
            if seed is not None:
                seed_generators(*seed)
            yield index
        if self.collate_seed is not None:
            seed_generators(*self.collate_seed)

    def __reduce__(self) -> tuple[Any, ...]:
        return _seeded_on_arrival, (self[:], self.seeds, self.collate_seed, self.sorting)

    def seed_batch(self) -> None:
        """Seeds the generators for code that handles the batch as a whole, such as a dataset's `__getitems__`."""
        seed_generators("batch", *self.seeds[0], self.collate_seed)


def _seeded_on_arrival(
    indices: list[Any], seeds: list[tuple[object, ...]], collate_seed: tuple[object, ...] | None, sorting: Sorting | None
) -> SeededIndices:
    """A worker unpickles the indices right before it reads them."""
    batch = SeededIndices(indices, seeds, collate_seed)
    batch.seed_batch()
    CollateInParts.request = sorting
    return batch


def data_loader_in(loader: object) -> DataLoader[Any]:
    """Returns the DataLoader that does the reading for a loader, which may be a wrapper such as timm's `PrefetchLoader`.

    Raises:
        UsageError: If there is not exactly one.
    """
    found = {id(inner): inner for inner in data_loaders_in(loader)}
    if len(found) != 1 or not isinstance(loader, Iterable):
        raise UsageError(
            f"job.steps() takes a DataLoader, or an object that iterates over one in an attribute, but not a {type(loader).__name__}"
        )
    return next(iter(found.values()))


def data_loaders_in(value: object, depth: int = 3) -> list[DataLoader[Any]]:
    # Accelerate's wrapper pretends to be the DataLoader that it holds.
    attributes = getattr(value, "__dict__", {})
    if isinstance(value, DataLoader) and "batch_sampler" in attributes:
        return [value]
    wrapped = [item for item in attributes.values() if isinstance(item, Iterable) and not isinstance(item, type)]
    return [inner for item in wrapped for inner in data_loaders_in(item, depth - 1)] if depth > 0 else []


def can_collate_in_parts(loader: object) -> bool:
    """Whether a loader may pad, and does no more with the result of its `collate_fn` than to pin or move it."""
    iterate: Any = getattr(type(loader), "__iter__", None)
    is_stock = iterate is DataLoader.__iter__ or iterate is getattr(prepared_loader_class(), "__iter__", False)
    inner = data_loader_in(loader)
    return is_stock and type(inner).__iter__ is DataLoader.__iter__ and inner.collate_fn is not default_collate


class BatchReader[Key: Hashable]:
    """Takes the place of a loader's batch sampler. Everything else is the loader's own: its class, its workers and its `collate_fn`.

    The loader is changed only while it is asked for a batch, so other code can use it in between.

    Args:
        loader: A DataLoader, or a wrapper of one.
        indices_of: Returns the indices of the batch that has a key.
        attributes: Further attributes that the DataLoader has while it reads, such as those of `trainer_workers`.
    """

    def __init__(self, loader: Iterable[Any], indices_of: Callable[[Key], SeededIndices], attributes: Mapping[str, Any]) -> None:
        self._loader, self._indices_of = loader, indices_of
        self._data_loader = data_loader_in(loader)
        # The workers' seeds must not use up numbers of the script's generator.
        self._worker_seeds = torch.Generator()
        self._attributes = {
            "batch_sampler": _Sampler(self._data_loader.batch_sampler, self._next_indices),
            "generator": self._worker_seeds,
            "in_order": True,
            PERSISTENT_ITERATOR: None,
            **attributes,
        }
        self._has_workers: bool = attributes.get("num_workers", self._data_loader.num_workers) > 0
        # Whether code of the script handles the batches in this process, where it may draw random numbers.
        self._handles_batches = not self._has_workers or type(loader) is not DataLoader
        self._wraps_collate = "collate_fn" not in attributes and can_collate_in_parts(loader)
        self._batches: Iterator[Any] | None = None
        # A subclass may keep its iterator in one of these, as that of ultralytics does.
        self._unset = [name for name, value in vars(self._data_loader).items() if value is None and name not in self._attributes]
        # The batches that the loader has been given and has not delivered yet, and those that it may be given next.
        self._reading: collections.deque[tuple[Key, SeededIndices]] = collections.deque()
        self._planned: Iterator[Key] = iter(())
        # It is called before the loader reads a later batch than the one that it is asked for.
        self.on_read_ahead: Callable[[Key], object] = lambda _key: None

    def get(self, key: Key, upcoming: Callable[[], Iterable[Key]] = tuple) -> Any:
        """Returns a batch. The loader may read the `upcoming` ones ahead. A wrong guess costs the time to read them.

        If a worker has died, the workers are replaced once.
        """
        try:
            return self._get(key, upcoming)
        except RuntimeError as error:
            if not is_lost_worker(error):
                raise
        logger.info("restarting the data workers: one ended, for example because memory ran out; if this recurs, lower num_workers")
        self.close()
        return self._get(key, upcoming)

    def start_workers(self) -> None:
        """Forks persistent workers now. They cannot use CUDA if this process has initialized it."""
        if self._has_workers:
            self._start(iter(()))

    def end_epoch(self) -> None:
        """Lets the loader's iterator run to its end, as it does in an ordinary loop."""
        self._planned = iter(())
        if self._batches is not None and not self._reading:
            with loader_attributes(self._data_loader, self._attributes), contextlib.suppress(StopIteration):
                _next_batch(self._batches)
        self._forget_iterator()

    def close(self) -> None:
        """Stops the workers. A DataLoader does that when its iterator is freed."""
        self._forget_iterator()
        self._attributes[PERSISTENT_ITERATOR] = None

    def _get(self, key: Key, upcoming: Callable[[], Iterable[Key]]) -> Any:
        def wanted() -> Iterator[Key]:
            yield key
            yield from upcoming()

        # Without workers, an iterator that holds no batch can go on with any.
        goes_on = self._reading[0][0] == key if self._reading else not self._has_workers
        if goes_on and self._batches is not None:
            self._planned = itertools.islice(wanted(), len(self._reading), None)
            # A wrapper that reads ahead has ended if it found no further batch.
            with contextlib.suppress(StopIteration):
                return self._next()
        elif self._reading and self._has_workers and not self._attributes.get("persistent_workers", self._data_loader.persistent_workers):
            # Dropping the batches of a wrong guess is faster than starting other workers.
            self._planned = wanted()
            with contextlib.suppress(StopIteration):
                for _ in range(len(self._reading)):
                    self._next()
                return self._next()
        # No other trainer and no other epoch starts its workers with these batches. The trials of the loss are the same on all.
        batches = list(itertools.islice(wanted(), _SEEDING_BATCHES if self._has_workers else 0))
        first = repr((self._indices_of(key).seeds[0], batches)).encode()
        self._worker_seeds.manual_seed(int.from_bytes(hashlib.blake2b(first, digest_size=8).digest(), "little"))
        self._start(wanted())
        try:
            return self._next()
        except StopIteration:
            raise UsageError(self._misbehaves("fewer")) from None

    def _start(self, wanted: Iterator[Key]) -> None:
        self._forget_iterator()
        self._planned = wanted
        if self._wraps_collate:
            self._attributes["collate_fn"] = CollateInParts(self._data_loader.collate_fn)
        with loader_attributes(self._data_loader, self._attributes), spawning_workers():
            self._batches = iter(self._loader)

    def _next(self) -> Any:
        assert self._batches is not None
        if self._reading and self._handles_batches:
            self._reading[0][1].seed_batch()
        try:
            with loader_attributes(self._data_loader, self._attributes):
                batch = _next_batch(self._batches)
        except BaseException:
            self._forget_iterator()
            raise
        if not self._reading:
            raise UsageError(self._misbehaves("more or other"))
        self._reading.popleft()
        return batch

    def _next_indices(self) -> SeededIndices:
        key = next(self._planned)
        indices = self._indices_of(key)
        if self._reading:
            self.on_read_ahead(key)
        elif self._handles_batches:
            indices.seed_batch()
        if not self._has_workers:
            CollateInParts.request = indices.sorting
        self._reading.append((key, indices))
        return indices

    def _forget_iterator(self) -> None:
        self._batches = None
        self._reading.clear()
        for name in self._unset:
            if isinstance(vars(self._data_loader).get(name), Iterator):
                setattr(self._data_loader, name, None)

    def _misbehaves(self, amount: str) -> str:
        return (
            f"{type(self._loader).__name__} yields {amount} batches than its batch sampler gives, so the trainers cannot divide them; "
            "make its __iter__ yield one batch for each one of the DataLoader"
        )


def _next_batch(batches: Iterator[Any]) -> Any:
    """A loader that counts its batches itself does not expect its sampler to end, which Python reports as a RuntimeError."""
    try:
        return next(batches)
    except RuntimeError as error:
        if isinstance(error.__cause__, StopIteration):
            raise StopIteration from None
        raise


def trainer_workers(loader: DataLoader[Any], pinned: bool) -> dict[str, Any]:
    """Returns the attributes for a loader's workers on a trainer. They are forked, and their batches do not pass through /dev/shm."""
    if loader.num_workers == 0:
        return {}
    ignore_worker_signals()
    # The workers of a stream take over the tasks of those that have ended.
    tasks = (loader.prefetch_factor or 1) * (loader.num_workers if isinstance(loader.dataset, IterableDataset) else 1)
    collate = CollateIntoMemory(CollateInParts(loader.collate_fn), batches_per_worker=tasks, pinned=pinned)
    return {"collate_fn": collate, "worker_init_fn": functools.partial(_start_worker, loader.worker_init_fn), **forked_workers()}


def _start_worker(own_init: Callable[[int], None] | None, index: int) -> None:
    # PyTorch has just replaced the handlers that print the Python stack after a native crash.
    if faulthandler.is_enabled() and sys.__stderr__ is not None:
        faulthandler.disable()
        faulthandler.enable(sys.__stderr__)
    if own_init is not None:
        own_init(index)


def may_fork_workers(loader: DataLoader[Any]) -> bool:
    """Returns false if the script has chosen another start method than forking, and than Python's default."""
    context = loader.multiprocessing_context
    method = multiprocessing.get_start_method(allow_none=True) if context is None else context.get_start_method()
    return method == "fork" or (context is None and method in (None, multiprocessing.get_all_start_methods()[0]))


def script_workers(loader: DataLoader[Any]) -> dict[str, Any]:
    """Like `trainer_workers`, unless the script has chosen another start method than forking."""
    if loader.num_workers == 0 or may_fork_workers(loader):
        return trainer_workers(loader, loader.pin_memory)
    ignore_worker_signals()
    return {}


@contextlib.contextmanager
def spawning_workers() -> Iterator[None]:
    """Lets a worker that is not forked import gradmesh, which a trainer has loaded from outside its module path."""
    folder = str(Path(__file__).parents[2])
    is_missing = folder not in sys.path
    if is_missing:
        sys.path.insert(0, folder)
    try:
        yield
    finally:
        if is_missing:
            sys.path.remove(folder)


class _Sampler:
    """Stands for a batch sampler. Unlike a generator, it can go on after it has run out, when further batches are planned."""

    def __init__(self, original: Any, next_indices: Callable[[], SeededIndices]) -> None:
        self._original, self._next_indices = original, next_indices

    def __iter__(self) -> _Sampler:
        return self

    def __next__(self) -> SeededIndices:
        return self._next_indices()

    def __len__(self) -> int:
        return len(self._original)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)
