"""Gives a port and its original the same random numbers, so that chance explains no difference between them.

A job seeds the global generators by its position, whereas an ordinary loop lets them run on. Here both scripts get the same seed at the
points that they have in common: after a loader's batch, a backward pass and an update, and for each sample that a loader reads.
"""

import contextlib
import functools
import operator
import sys
import threading
import traceback
import weakref
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader, get_worker_info

from ..compat.patching import replaced
from ..compat.torch import forked_workers, intercepting_batches, intercepting_reads
from ..data.generators import States, generators_in, preserving, seeded, set_states, states_of
from ..data.reader import SeededIndices, may_fork_workers
from ..node.program import seed_generators

_JOB_READERS = ("gradmesh_engine.data.", "gradmesh_engine.script.loaders.")


def fingerprint(generators: dict[str, Any] | None = None) -> int:
    """Returns a number that is the same in two processes if these generators and the global ones have the same states."""
    states = [*states_of(generators or {}).values(), torch.cuda.is_initialized() and torch.cuda.get_rng_state()]
    return zlib.crc32(repr([state.tolist() if isinstance(state, torch.Tensor) else state for state in states]).encode())


def generators_of(dataset: object, collate: object) -> dict[str, Any]:
    return generators_in([dataset, collate], depth=8)


def read_seeded(indices: Any, generators: dict[str, Any], read: Callable[[Any], Any]) -> Any:
    """Reads a batch with random numbers that follow from its indices, and leaves all generators as they were."""
    is_batch = isinstance(indices, list) and len(indices) > 0
    keys = [("sample", _key_of(index)) for index in (indices[:] if is_batch else [indices])]
    with preserving({}), seeded(generators, keys):
        seed_generators("batch", keys[0])
        return read(SeededIndices(indices[:], list(keys), getattr(indices, "collate_seed", None)) if is_batch else indices)


def _key_of(index: Any) -> object:
    try:
        return operator.index(index)
    except TypeError:
        return repr(index)


class Draws:
    """The part that both scripts have.

    Attributes:
        is_enabled: It is false for a loader that can only be iterated. Such a loader may draw from the global generators at any time,
            so it needs them to run on.
        key, next_key: What the seed follows from, now and after the next update.
        in_passes: The `fingerprint` at each backward pass of the next update before which the script has drawn.
        between: The fingerprints that its other draws have left, as in a validation, in their order.
    """

    def __init__(self) -> None:
        self.is_enabled = True
        self.key = self.next_key = 0
        self.in_passes: set[int] = set()
        self.between: dict[int, None] = {}
        self.has_updated = False
        # The fingerprint right after the latest seeding.
        self._unused: int | None = None
        self._generators: weakref.WeakKeyDictionary[object, dict[str, Any]] = weakref.WeakKeyDictionary()

    @property
    def is_active(self) -> bool:
        return self.is_enabled

    @property
    def has_seeded(self) -> bool:
        return self._unused is not None

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        begin_pass = DataLoader.__iter__

        def iterate(loader: DataLoader[Any]) -> Any:
            # Only a forked worker has this process's patches.
            if loader.num_workers > 0 and may_fork_workers(loader):
                vars(loader).update(forked_workers())
            return self._begin_pass(loader, begin_pass)

        with intercepting_reads(self._read), intercepting_batches(self._next_batch), replaced(DataLoader, __iter__=iterate):
            yield

    def seed(self) -> None:
        if not self.is_enabled:
            return
        seed_generators("verify", self.key, cuda=torch.cuda.is_initialized())
        self._unused = _seeded_fingerprint(self.key, torch.cuda.is_initialized())

    def begin_pass(self) -> None:
        """Runs when a port gets a micro-batch. Without shared seeds, its draws count from the job's own seed."""
        if not self.is_enabled:
            self._unused = fingerprint()

    def before_backward(self) -> None:
        if (state := fingerprint()) != self._unused:
            self.in_passes.add(state)

    def end_update(self) -> None:
        self.key, self.in_passes, self.has_updated = self.next_key, set(), True
        self.seed()

    def note_other_draws(self) -> bool:
        """Runs outside the training's passes. Returns whether the script has drawn since the latest seeding."""
        state = fingerprint()
        has_drawn = self._unused not in (None, state)
        if has_drawn and self.has_updated:
            self.between[state] = None
        return has_drawn

    def _begin_pass(self, loader: DataLoader[Any], begin: Callable[[DataLoader[Any]], Any]) -> Any:
        return begin(loader)

    def _read(self, owner: object, dataset: object, collate: object, indices: Any, read: Callable[[Any], Any]) -> Any:
        if not self.is_active:
            return read(indices)
        if owner not in self._generators:
            self._generators[owner] = generators_of(dataset, collate)
        generators = self._generators[owner]
        if not self.has_updated and get_worker_info() is None:
            # The first epoch's order may follow from what such a read leaves in the generators.
            before, batch = fingerprint(generators), read(indices)
            if fingerprint(generators) == before:
                return batch
        return read_seeded(indices, generators, read)

    def _next_batch(self, take: Callable[[], Any]) -> Any:
        is_for_job = any(frame.f_globals.get("__name__", "").startswith(_JOB_READERS) for frame, _ in traceback.walk_stack(sys._getframe()))
        if is_for_job or not (self.is_enabled and self.has_updated and _is_main_thread()):
            return take()
        self.note_other_draws()
        try:
            return take()
        finally:
            self.seed()


class OriginalDraws(Draws):
    """The original's samplers keep their own states of the global generators, and start each later epoch as the port's do.

    Attributes:
        order: The states from which the port has drawn its order, if the next update begins an epoch.
        has_port_order: Whether the present epoch's order can differ from the port's only through a mistake.
        loader: The loader that has begun a pass last.
    """

    def __init__(self, has_noise: Callable[[], bool]) -> None:
        super().__init__()
        self.order: States | None = None
        self.has_port_order = True
        self.loader: DataLoader[Any] | None = None
        self._has_noise = has_noise
        self._has_optimizer = False
        self._sampler_states: States | None = None
        self._seed = 0

    @property
    def is_active(self) -> bool:
        """Nothing watches a port while it builds its model, so the original is left alone until it has an optimizer."""
        return self.is_enabled and self._has_optimizer

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        construct = Optimizer.__init__

        @functools.wraps(construct)
        def constructed(*args: Any, **kwargs: Any) -> None:
            construct(*args, **kwargs)
            self._has_optimizer = True

        with super().installed(), replaced(Optimizer, __init__=constructed):
            yield

    def _begin_pass(self, loader: DataLoader[Any], begin: Callable[[DataLoader[Any]], Any]) -> Any:
        self.loader = loader
        if not (self.is_active and _is_main_thread()):
            return begin(loader)
        follows_port = self.has_updated
        if not self.has_updated and self._sampler_states is not None:
            if torch.initial_seed() != self._seed:
                # The script has set a seed of its own.
                self._sampler_states = None
            elif self.note_other_draws() or self._has_noise():
                # In plain Python, those draws would have changed the order.
                follows_port, self.has_port_order = True, False
        if follows_port and self.order is not None:
            self._sampler_states = (self._sampler_states or {}) | self.order
            self.has_port_order = self.has_updated
        with self._sampling():
            return begin(loader)

    def _next_batch(self, take: Callable[[], Any]) -> Any:
        with self._sampling() if self.is_active and _is_main_thread() else contextlib.nullcontext():
            return take()

    @contextlib.contextmanager
    def _sampling(self) -> Iterator[None]:
        self.note_other_draws()
        set_states({}, self._sampler_states or {})
        try:
            yield
        finally:
            self._sampler_states = states_of({})
            self.seed()
            self._seed = torch.initial_seed()


@functools.lru_cache(maxsize=2)
def _seeded_fingerprint(_key: int, _has_cuda: bool) -> int:
    """Call it right after seeding."""
    return fingerprint()


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
