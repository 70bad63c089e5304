"""Gives a script the same random numbers on every trainer, whatever each one has drawn meanwhile."""

import contextlib
import ctypes
import functools
import hashlib
import random
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from ...compat.torch import PERSISTENT_ITERATOR, set_initial_seed
from ...data.generators import States, generators_in, preserving, seeded, set_states, state_of, states_of
from ...data.iterated_loader import IteratedLoader
from ...data.order import Order
from ...data.sampler import seed_samplers
from ...data.sampler_state import sampler_state
from ...node.program import seed_generators

# Runs a sampler for an epoch, and calls a function wherever a DataLoader would start its iterator.
RunSampler = Callable[[int, Callable[[], None]], Iterator[Iterable[Any]]]
# The loaders with persistent workers that any stage has used.
_started: weakref.WeakSet[DataLoader[Any]] = weakref.WeakSet()
# The script's own seed, for each that the end of a stage has put in its place.
_script_seeds: dict[int, int] = {}


@contextlib.contextmanager
def showing_script_seed() -> Iterator[None]:
    """Encloses code that derives an order from `torch.initial_seed()`, as Accelerate's sampler does."""
    seed = torch.initial_seed()
    if seed in _script_seeds:
        set_initial_seed(ctypes.c_int64(_script_seeds[seed]).value)
    yield
    if seed in _script_seeds:
        set_initial_seed(seed)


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
        self.job_seed, self.uses_own, self.reads_any_epoch = job_seed, uses_own, reads_any_epoch
        self.seed = torch.initial_seed() if uses_own else job_seed
        # It rises when orders that were drawn before are no longer valid.
        self.revision = 0
        # The states at the start of some epochs.
        self._starts: dict[int, States] = {}
        self._epoch_seed: int | None = None
        # With this, `mesh verify` gives an epoch's code other numbers.
        self.after_epoch_seed: Callable[[], None] = lambda: None
        # The seeds with which the loader's generators were left, by name. Those of Python and NumPy only tell their states.
        self._left: dict[str, Any] = {}
        # Whether an ordinary loop would have started the loader's persistent workers before the first epoch.
        self._has_workers = False
        # Whether this process has had such a loader, and whether the script builds one for each epoch.
        self._has_had_loader = self._renews_workers = False
        # The names of the global generators from which the latest order was drawn.
        self.order_sources: set[str] = set()
        # If the loader's first pass began before the job: whether it has drawn its seed, and PyTorch's generator if it also has its order.
        self._has_first_seed = False
        self._after_first_order: torch.Tensor | None = None

    def begin(self) -> None:
        """Takes the global generators as they are before the first epoch."""
        self._starts = {0: states_of({})}

    def start_early(self, before_order: torch.Tensor | None) -> None:
        """Call it before `begin` if the loader has drawn its first seed already, and other code may have drawn since.

        Args:
            before_order: If the loader has drawn its order too, the state of PyTorch's generator before both.
        """
        if before_order is None:
            self._has_first_seed = True
        else:
            self._after_first_order = torch.get_rng_state()
            torch.set_rng_state(before_order)

    @property
    def is_seeded_by_script(self) -> bool:
        """Whether the code before the epoch's steps has seeded the global generators."""
        return torch.initial_seed() != self._epoch_seed

    def leave(self) -> None:
        """Gives the code after the last epoch the global generators as the orders of an ordinary loop leave them."""
        set_states({}, self._starts[max(self._starts)])
        # A later stage takes its seed from there, and must not repeat this one's dropout and transforms.
        following = random.Random(self.seed).getrandbits(32)
        own = torch.initial_seed()
        _script_seeds[following] = _script_seeds.get(own, own)
        set_initial_seed(following)

    def draw_before(self, epoch: int, draw: Callable[[], None]) -> None:
        """Advances PyTorch's generator for an epoch's order. All trainers that have finished the previous epoch must do the same."""
        if epoch in self._starts:
            with torch.random.fork_rng(devices=[]):
                torch.set_rng_state(self._starts[epoch]["torch"])
                draw()
                self._starts[epoch] = self._starts[epoch] | {"torch": torch.get_rng_state()}

    def begin_epoch(self, epoch: int) -> None:
        seed_generators(self.seed, "epoch", epoch)
        self.after_epoch_seed()
        self._epoch_seed = torch.initial_seed()

    @contextlib.contextmanager
    def set_aside(self, step: int, on_gpu: bool) -> Iterator[None]:
        """Encloses code in which the trainers draw different numbers. Afterwards their generators are equal again."""
        with preserving({}):
            yield
            seed_generators(self.seed, "aside", step, cuda=on_gpu)

    def follow_script(self, loader: DataLoader[Any], epoch: int, is_drawn: bool) -> None:
        """Takes over the generators that are new, or that the script has seeded since the previous epoch.

        Args:
            is_drawn: Whether another trainer has done that for this epoch, and this one has got its state.
        """
        if not self.uses_own:
            return
        generators = self._generators_of(loader)
        if loader.persistent_workers:
            if epoch == 0 and not is_drawn:
                self._has_workers = loader in _started or getattr(loader, PERSISTENT_ITERATOR) is not None
            if self._has_had_loader and not self.reads_any_epoch:
                self._renews_workers = loader not in _started
            self._has_had_loader = True
            _started.add(loader)
        # A loaded state may be that of an earlier epoch.
        start = self._starts.setdefault(0 if self.reads_any_epoch else epoch, self.state_at(epoch)["generators"])
        may_change = not (is_drawn or self.reads_any_epoch)
        if may_change and self.is_seeded_by_script:
            seeded_states = states_of({})
            if epoch == 0 and self._after_first_order is not None:
                self._after_first_order = seeded_states.pop("torch")
            start.update(seeded_states)
        for name, generator in generators.items():
            was_seeded = name in self._left and (_seed_of(generator) != self._left[name] or _is_unused(generator))
            if name not in start or (may_change and was_seeded):
                start[name] = state_of(generator)

    def order(self, loader: DataLoader[Any], epoch: int, run: RunSampler, keeps_all: bool) -> Order:
        """Returns the order of an epoch."""
        keeps_all |= self.reads_any_epoch
        if not self.uses_own:
            return self.order_from_job_seed(loader, epoch, run, keeps_all)
        for current in range(max(known for known in self._starts if known <= epoch), epoch + 1):
            was_used = not self._renews_workers if current > 0 else self._has_workers
            has_seed = (was_used and loader.persistent_workers) or (current == 0 and self._has_first_seed)
            begin = functools.partial(run, current, functools.partial(_draw_worker_seed, loader, has_seed))
            order = Order(begin, self._generators_of(loader), self._starts[current], keeps_all)
            order.edges(0, 1)
            self.order_sources = _sources_of(order, self._starts[current], loader, has_seed)
            # The script finds its own generators as an ordinary loop would have left them.
            with preserving({}):
                set_states(order.generators, order.states)
            self._left = {name: _seed_of(generator) for name, generator in self._generators_of(loader).items()}
            if current < epoch or self.reads_any_epoch or order.count is not None:
                self.end_epoch(loader, current, order)
        return order

    def end_epoch(self, loader: DataLoader[Any], epoch: int, order: Order) -> None:
        """Draws the rest of an epoch's order, because the next one follows from it."""
        if not self.uses_own:
            return
        states = order.finish()
        if epoch == 0 and self._after_first_order is not None:
            states = states | {"torch": self._after_first_order}
        # A sampler may create a generator for each pass.
        created = {name: each for name, each in self._generators_of(loader).items() if each is not order.generators.get(name)}
        self._set_next_start(epoch, states | {name: state_of(generator) for name, generator in created.items()})

    def begin_pass(self, loader: IteratedLoader, epoch: int) -> None:
        """Sets the global generators and those of a loader that has no order, for its pass in an epoch."""
        generators = self._generators_of(loader)
        if self.uses_own:
            states = self._starts[epoch]
            shuffling = [own for own in loader.samplers if isinstance(own, RandomSampler | SubsetRandomSampler | WeightedRandomSampler)]
            self.order_sources = {"torch" for sampler in shuffling if sampler.generator is None}
        else:
            seed_generators(self.job_seed, "sampler", epoch)
            with seeded(generators, self.job_seed, "sampler", epoch):
                states = states_of(generators)
        set_states(generators, states)

    def end_pass(self, loader: IteratedLoader, epoch: int, global_states: States) -> None:
        if self.uses_own:
            generators = self._generators_of(loader)
            self._left = {name: _seed_of(generator) for name, generator in generators.items()}
            self._set_next_start(epoch, states_of(generators) | global_states)

    def _set_next_start(self, epoch: int, states: States) -> None:
        self._starts[epoch + 1] = states
        self._starts = {known: states for known, states in self._starts.items() if known == 0 or abs(known - epoch) <= 2}

    def end_stream_epoch(self, loader: DataLoader[Any], epoch: int, passes: int) -> None:
        """A stream has no order, but its loader draws a seed for each pass, on which a model that is built afterwards depends."""

        def run(_epoch: int, start: Callable[[], None]) -> Iterator[Iterable[Any]]:
            for _ in range(1 if loader.persistent_workers else passes):
                start()
            yield [0]

        if self.uses_own and not self.is_past(epoch):
            self.end_epoch(loader, epoch, self.order(loader, epoch, run, keeps_all=False))

    def order_from_job_seed(self, loader: DataLoader[Any], epoch: int, run: RunSampler, keeps_all: bool = False) -> Order:
        """Returns an order that does not depend on the script's seeds."""
        generators = self._generators_of(loader)
        with preserving({}), seeded(generators, self.job_seed, "sampler", epoch):
            seed_samplers(samplers_of(loader), self.job_seed, epoch)
            states = states_of(generators)
        return Order(functools.partial(run, epoch, lambda: None), generators, states, keeps_all)

    def _generators_of(self, loader: DataLoader[Any]) -> dict[str, Any]:
        if isinstance(loader, IteratedLoader):
            return generators_in(loader.parts, depth=7) | _states_in(loader.samplers)
        generators = _states_in(samplers_of(loader))
        for name, owner in zip(("loader", "batch_sampler", "sampler"), (loader, *samplers_of(loader)), strict=True):
            usual = getattr(owner, "generator", None)
            found = {"": usual} if isinstance(usual, torch.Generator) else {}
            if owner is not loader:
                found |= generators_in(owner, depth=1)
            for path, generator in found.items():
                if not any(generator is other for other in generators.values()):
                    generators[name + path] = generator
        return generators

    def is_past(self, epoch: int) -> bool:
        """Whether a later epoch's state has been loaded, as can happen while the last local step waits for its round."""
        return min(self._starts) > epoch

    def state_at(self, epoch: int) -> dict[str, Any]:
        """Returns what another trainer needs to continue in this epoch."""
        known = 0 if self.reads_any_epoch else max(known for known in self._starts if known <= epoch)
        state = {"seed": self.seed, "epoch": known, "generators": dict(sorted(self._starts[known].items()))}
        flags = {"hasWorkers": self._has_workers, "renewsWorkers": self._renews_workers, "hasFirstSeed": self._has_first_seed}
        if self._after_first_order is not None:
            state["afterFirstOrder"] = self._after_first_order
        return state | {name: True for name, is_set in flags.items() if is_set}

    def digest(self, epoch: int) -> bytes:
        """Returns a value that differs if another process would draw other numbers."""
        states = self.state_at(epoch)["generators"] if self.uses_own else {}
        values = [state.tolist() if isinstance(state, torch.Tensor) else state for state in states.values()]
        return hashlib.sha256(repr((self.seed, values)).encode()).digest()

    def load(self, state: dict[str, Any], epoch: int) -> None:
        """Continues in an epoch with the result of `state_at`."""
        self.seed = state["seed"]
        self._has_workers = state.get("hasWorkers", False)
        self._renews_workers = state.get("renewsWorkers", False)
        self._has_first_seed = state.get("hasFirstSeed", False)
        self._after_first_order = state.get("afterFirstOrder")
        self._starts = {min(epoch, state["epoch"]): state["generators"]}
        if self.reads_any_epoch:
            self._starts.setdefault(0, state["generators"])
        self._left = {}
        self.revision += 1


def samplers_of(loader: DataLoader[Any]) -> list[Any]:
    return [loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None)]


def _states_in(samplers: list[Any]) -> dict[str, Any]:
    states = map(sampler_state, samplers)
    return {f"sampler {number}": state for number, state in enumerate(states) if state is not None}


def _draw_worker_seed(loader: DataLoader[Any], has_seed: bool) -> None:
    """A DataLoader does this before it draws its order."""
    if not has_seed:
        torch.empty((), dtype=torch.int64, device="cpu").random_(generator=loader.generator)


def _sources_of(order: Order, start: States, loader: DataLoader[Any], has_seed: bool) -> set[str]:
    """Returns the global generators that a sampler has used. The seed for the loader's workers does not count."""
    with preserving(order.generators):
        set_states(order.generators, start)
        _draw_worker_seed(loader, has_seed)
        unused = states_of({})
    sources = set() if torch.equal(unused.pop("torch"), order.states["torch"]) else {"torch"}
    return sources | {name for name, state in unused.items() if state != order.states.get(name, state)}


def _seed_of(generator: Any) -> Any:
    return generator.initial_seed() if isinstance(generator, torch.Generator) else state_of(generator)


def _is_unused(generator: Any) -> bool:
    if not isinstance(generator, torch.Generator):
        return False
    fresh = torch.Generator(generator.device).manual_seed(generator.initial_seed())
    return torch.equal(generator.get_state(), fresh.get_state())
