"""Gives a script the same random numbers on every trainer, whatever each one has drawn meanwhile."""

import contextlib
import hashlib
import itertools
import random
import sys
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from ..compat.torch import set_initial_seed
from ..data.sampler import seed_samplers
from ..errors import UsageError
from ..node.program import seed_generators

# The states of the global generators and of a loader's own ones, by name.
_States = dict[str, Any]


class Randomness:
    """Dropout and transforms follow from a seed and the position in the job. The order of samples is drawn as in an ordinary loop.

    For the order, the generators start each epoch in the state in which the previous epoch's order has left them. Nothing else that the
    script draws changes it, because that may differ between trainers.

    Args:
        job_seed: The job's `--seed`.
        uses_own: Whether the script's seed and generators count. Otherwise the order follows from `job_seed` and the epoch too.
        reads_any_epoch: Whether the order of other epochs than the script's current one may be needed, as in an asynchronous job.
    """

    def __init__(self, job_seed: int, uses_own: bool, reads_any_epoch: bool) -> None:
        self.job_seed, self.uses_own, self._reads_any_epoch = job_seed, uses_own, reads_any_epoch
        self.seed = torch.initial_seed() if uses_own else job_seed
        # It rises when orders that were drawn before are no longer valid.
        self.revision = 0
        # An epoch ends after this many batches, and the sampler draws nothing for the others.
        self.max_batches: int | None = None
        # The states at the start of some epochs.
        self._starts: dict[int, _States] = {}
        self._epoch_seed: int | None = None
        # The seeds with which the loader's generators were left, by name.
        self._left: dict[str, int] = {}

    def begin(self) -> None:
        """Takes the global generators as they are before the first epoch."""
        self._starts = {0: _states_of({})}

    def leave(self) -> None:
        """Gives the code after the last epoch the global generators as the orders of an ordinary loop leave them."""
        _set_states({}, self._starts[max(self._starts)])
        # A later stage takes its seed from there, and must not repeat this one's dropout and transforms.
        set_initial_seed(random.Random(self.seed).getrandbits(32))

    def begin_epoch(self, epoch: int) -> None:
        seed_generators(self.seed, "epoch", epoch)
        self._epoch_seed = torch.initial_seed()

    @contextlib.contextmanager
    def set_aside(self, step: int, on_gpu: bool) -> Iterator[None]:
        """Encloses code in which the trainers draw different numbers. Afterwards their generators are equal again."""
        with _preserving({}):
            yield
            seed_generators(self.seed, "aside", step, cuda=on_gpu)

    def follow_script(self, loader: DataLoader[Any], epoch: int, is_drawn: bool) -> None:
        """Takes over the generators that are new, or that the script has seeded since the previous epoch.

        Args:
            is_drawn: Whether another trainer has done that for this epoch, and this one has got its state.
        """
        if not self.uses_own:
            return
        generators = _generators_of(loader)
        start = self._starts[0 if self._reads_any_epoch else epoch]
        may_change = not (is_drawn or self._reads_any_epoch)
        if may_change and torch.initial_seed() != self._epoch_seed:
            start.update(_states_of({}))
        for name, generator in generators.items():
            was_seeded = name in self._left and (generator.initial_seed() != self._left[name] or _is_unused(generator))
            if name not in start or (may_change and was_seeded):
                start[name] = generator.get_state()

    def draw_order(self, loader: DataLoader[Any], epoch: int) -> list[list[Any]]:
        """Returns the batches of indices of an epoch."""
        if not self.uses_own:
            return self.draw_from_job_seed(loader, epoch)
        for current in range(max(known for known in self._starts if known <= epoch), epoch + 1):
            _set_states(_generators_of(loader), self._starts[current])
            for sampler in _samplers_of(loader):
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(current)
            # A DataLoader draws the seed of its workers before its order.
            if current == 0 or not loader.persistent_workers:
                torch.empty((), dtype=torch.int64, device="cpu").random_(generator=loader.generator)
            batches = _batches_of(loader, self.max_batches)
            self._starts[current + 1] = _states_of(_generators_of(loader))
        self._starts = {known: states for known, states in self._starts.items() if known == 0 or abs(known - epoch) <= 2}
        self._left = {name: generator.initial_seed() for name, generator in _generators_of(loader).items()}
        return batches

    def end_epoch(self, loader: DataLoader[Any], epoch: int) -> None:
        """A trainer that has had no samples must draw the epoch's order too, because the next one follows from it."""
        if self.uses_own and not self._reads_any_epoch and epoch + 1 not in self._starts:
            with _preserving({}):
                self.draw_order(loader, epoch)

    def draw_from_job_seed(self, loader: DataLoader[Any], epoch: int) -> list[list[Any]]:
        """Returns an order that does not depend on the script's seeds."""
        with _preserving(_generators_of(loader)):
            seed_samplers(_samplers_of(loader), self.job_seed, epoch)
            return _batches_of(loader, self.max_batches)

    def state_at(self, epoch: int) -> dict[str, Any]:
        """Returns what another trainer needs to continue in this epoch."""
        known = 0 if self._reads_any_epoch else max(known for known in self._starts if known <= epoch)
        return {"seed": self.seed, "epoch": known, "generators": dict(sorted(self._starts[known].items()))}

    def digest(self, epoch: int) -> bytes:
        """Returns a value that differs if another process would draw other numbers."""
        states = self.state_at(epoch)["generators"] if self.uses_own else {}
        values = [state.tolist() if isinstance(state, torch.Tensor) else state for state in states.values()]
        return hashlib.sha256(repr((self.seed, values)).encode()).digest()

    def load(self, state: dict[str, Any], epoch: int) -> None:
        """Continues in an epoch with the result of `state_at`."""
        self.seed = state["seed"]
        self._starts = {min(epoch, state["epoch"]): state["generators"]}
        # A stream has no order, so its epochs have left the states as they were.
        self._starts.setdefault(0 if self._reads_any_epoch else epoch, state["generators"])
        self._left = {}
        self.revision += 1


def _samplers_of(loader: DataLoader[Any]) -> list[Any]:
    return [loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None)]


def _generators_of(loader: DataLoader[Any]) -> dict[str, torch.Generator]:
    generators: dict[str, torch.Generator] = {}
    for name, owner in zip(("loader", "batch_sampler", "sampler"), (loader, *_samplers_of(loader)), strict=True):
        generator = getattr(owner, "generator", None)
        if isinstance(generator, torch.Generator) and not any(generator is other for other in generators.values()):
            generators[name] = generator
    return generators


def _batches_of(loader: DataLoader[Any], max_batches: int | None) -> list[list[Any]]:
    assert loader.batch_sampler is not None
    if max_batches is not None:
        return [list(batch) for batch in itertools.islice(loader.batch_sampler, max_batches)]
    # A sampler may repeat the samples of a small dataset often, but not this often.
    limit = 2**20 + 16 * len(loader.dataset) if hasattr(loader.dataset, "__len__") else None
    batches = [list(batch) for batch in itertools.islice(loader.batch_sampler, limit)]
    if len(batches) == limit:
        raise UsageError("the loader's sampler does not end, but an epoch has to; use a sampler that gives one epoch at a time")
    return batches


def _is_unused(generator: torch.Generator) -> bool:
    fresh = torch.Generator(generator.device).manual_seed(generator.initial_seed())
    return torch.equal(generator.get_state(), fresh.get_state())


def _states_of(generators: dict[str, torch.Generator]) -> _States:
    states: _States = {"torch": torch.get_rng_state(), "python": random.getstate()}
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        algorithm, key, *rest = numpy.random.get_state()
        states["numpy"] = (algorithm, key.tolist(), *rest)
    return states | {name: generator.get_state() for name, generator in generators.items()}


def _set_states(generators: dict[str, torch.Generator], states: _States) -> None:
    torch.set_rng_state(states["torch"])
    random.setstate(states["python"])
    if "numpy" in states and "numpy" in sys.modules:
        sys.modules["numpy"].random.set_state(states["numpy"])
    for name, generator in generators.items():
        if name in states:
            generator.set_state(states[name])


@contextlib.contextmanager
def _preserving(generators: dict[str, torch.Generator]) -> Iterator[None]:
    states = _states_of(generators)
    try:
        yield
    finally:
        _set_states(generators, states)
