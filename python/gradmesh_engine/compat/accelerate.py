"""The private names of Accelerate that the adapters use, and their patch."""

import sys
from contextlib import AbstractContextManager
from typing import Any

from torch.utils.data import IterableDataset

from .patching import replaced


def prepared_objects(accelerator: Any) -> list[Any]:
    """Returns the models, optimizers and schedulers of `prepare`, and the objects of `register_for_checkpointing`."""
    optimizers = [prepared.optimizer for prepared in accelerator._optimizers]
    return [*accelerator._models, *optimizers, *accelerator._schedulers, *accelerator._custom_objects]


def prepared_loader_class() -> type | None:
    """Returns the class in which `prepare` wraps a DataLoader, without importing Accelerate."""
    return getattr(sys.modules.get("accelerate.data_loader"), "DataLoaderShard", None)


def leaving_streams_unprepared(accelerator: Any) -> AbstractContextManager[None]:
    """`prepare` seeds a loader's sampler, but it would wrap a stream to divide it among Accelerate's own processes."""
    prepare = accelerator.prepare
    return replaced(accelerator, prepare=lambda loader: loader if isinstance(loader.dataset, IterableDataset) else prepare(loader))
