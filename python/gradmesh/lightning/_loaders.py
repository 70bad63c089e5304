"""What Lightning's loops get in place of the script's loaders."""

import copy
import math
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.interface import IteratedLoader, Job, reads_chosen_samples

from .._adapters.common import pickled_as

# Lightning's loops get this in place of a batch. No precision converts its type.
NO_SAMPLES = torch.empty(0, dtype=torch.int64)
# These samplers have drawn all that they need from the global generator when they give their first index.
_SHUFFLING = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


class StandIn:
    """Stands for a loader. Lightning gets the batches of `iterate`, while the script's hooks get the loader's own.

    Unlike in one process, a hook's pass over the loader does not advance the generator from which later epochs draw their order.
    """

    def __init__(self, loader: Any, count: int, iterate: Callable[[StandIn], Iterator[Any]]) -> None:
        self.loader, self._count, self._iterate = loader, count, iterate

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Any]:
        return self._iterate(self) if compat.is_the_caller() else iter(self.loader)

    def __getattr__(self, name: str) -> Any:
        # The job sets the sampler's epoch and keeps the loader's state.
        if compat.is_the_caller() or name.startswith("_") or name in ("loader", "state_dict", "load_state_dict"):
            raise AttributeError(name)
        return getattr(self.loader, name)

    def __getitem__(self, key: Any) -> Any:
        return (self.loader.combined.iterables if isinstance(self.loader, SeveralLoaders) else self.loader)[key]

    def __reduce_ex__(self, protocol: Any) -> Any:
        return pickled_as(self.loader)

    @property
    def dataset(self) -> Any:
        return self.loader.dataset

    @property
    def batch_size(self) -> Any:
        return self.loader.batch_size


class SeveralLoaders:
    """Makes one loader of a `CombinedLoader`, whose batches have one of each."""

    def __init__(self, combined: Any) -> None:
        self.combined = combined

    def __len__(self) -> int:
        lengths = [len(loader) if has_length(loader) else math.inf for loader in self.combined.flattened]
        length = min(lengths) if compat.combination_mode(self.combined) == "min_size" else max(lengths)
        if length == math.inf:
            raise NotImplementedError("one of the loaders has no length")
        return int(length)

    def __iter__(self) -> Iterator[Any]:
        """It starts no loader before its first batch, because Lightning tries `iter` on it, which would draw random numbers."""
        # A CombinedLoader is its own iterator, and a hook may begin a second pass.
        for batch, *_ in copy.copy(self.combined):
            yield batch


class EarlyStart:
    """Lightning starts its loader before `on_train_start`, so the hooks before the first batch draw and seed after the loader."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        before = torch.get_rng_state()
        torch.empty((), dtype=torch.int64, device="cpu").random_()
        sampler: Any = loader.batch_sampler.sampler if type(loader.batch_sampler) is BatchSampler else None
        # Workers ask for their first batches at once.
        has_order = loader.num_workers > 0 and type(sampler) in _SHUFFLING and sampler.generator is None
        if has_order:
            next(iter(sampler), None)
        self._before_order = before if has_order else None

    def hand_to(self, job: Job) -> None:
        """Runs after `on_train_start`."""
        job.start_loader_early(self._before_order)


def as_one_loader(given: Any) -> Any:
    kind = compat.imported("utilities").CombinedLoader
    combined = given if isinstance(given, kind) else kind(given, "max_size_cycle")
    is_single = any(loader is combined.iterables for loader in combined.flattened)
    # Lightning itself refuses this mode for training.
    return given if is_single or compat.combination_mode(combined) == "sequential" else SeveralLoaders(combined)


def loader_for_job(loader: Any, count: int) -> Any:
    """`count` is the number of batches in an epoch."""
    if isinstance(loader, SeveralLoaders):
        return IteratedLoader(loader, count, loader.combined.flattened)
    return loader if reads_chosen_samples(loader) else IteratedLoader(loader, count, [loader])


def original_of(loader: Any) -> Any:
    return loader.loader if isinstance(loader, StandIn) else loader


def put_back_loaders(trainer: Any) -> None:
    for combined in compat.combined_loaders(trainer):
        combined.flattened = [original_of(loader) for loader in combined.flattened]
        if isinstance(combined.iterables, SeveralLoaders):
            compat.take_loaders_from(combined.iterables.combined, combined)


def has_length(loader: Any) -> bool:
    try:
        return len(loader) >= 0
    except TypeError, NotImplementedError:
        return False
