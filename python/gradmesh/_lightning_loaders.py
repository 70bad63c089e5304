"""What Lightning's loops get in place of the script's loaders."""

from collections.abc import Callable, Iterator
from typing import Any

import torch

from gradmesh_engine.compat import lightning as compat

from ._adapter import pickled_as

# Lightning's loops get this in place of a batch. No precision converts its type.
NO_SAMPLES = torch.empty(0, dtype=torch.int64)


class StandIn:
    """Stands for a loader. Lightning gets the batches of `iterate`, while the script's hooks get the loader's own."""

    def __init__(self, loader: Any, count: int, iterate: Callable[["StandIn"], Iterator[Any]]) -> None:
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

    def __reduce_ex__(self, protocol: Any) -> Any:
        return pickled_as(self.loader)

    @property
    def dataset(self) -> Any:
        return self.loader.dataset

    @property
    def batch_size(self) -> Any:
        return self.loader.batch_size


def original_of(loader: Any) -> Any:
    return loader.loader if isinstance(loader, StandIn) else loader


def put_back_loaders(trainer: Any) -> None:
    for combined in compat.combined_loaders(trainer):
        combined.flattened = [original_of(loader) for loader in combined.flattened]


def has_length(loader: Any) -> bool:
    try:
        return len(loader) >= 0
    except (TypeError, NotImplementedError):
        return False
