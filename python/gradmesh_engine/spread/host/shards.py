"""A tensor that a trainer holds for the script, and the recipe by which the script can compute it too."""

import weakref
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch

from ..copies.streams import wait_for_mark
from ..messages import FetchShard, Freed
from .link import Link


class Recipe:
    """It computes its tensor at most once, and holds nothing on a trainer."""

    def __init__(self, compute: Callable[[], torch.Tensor]) -> None:
        self._compute: Callable[[], torch.Tensor] | None = compute
        self._tensor: torch.Tensor | None = None

    def __call__(self) -> torch.Tensor:
        if self._compute is not None:
            self.settle(self._compute())
        assert self._tensor is not None
        return self._tensor

    def settle(self, tensor: torch.Tensor) -> None:
        self._tensor, self._compute = tensor, None

    def is_settled(self) -> bool:
        return self._compute is None


class Holder(Protocol):
    link: Link
    id: str
    freed: list[Freed]
    shards: weakref.WeakValueDictionary[int, Shard]

    def request(self, task: Any, device: torch.device, given: Sequence[Any] = (), blobs: Sequence[bytes] = ()) -> Any: ...


class Shard:
    """The trainer frees the tensor with this object. Without a `key`, it has none."""

    def __init__(self, trainer: Holder, key: int | None, device: torch.device, patience_seconds: float) -> None:
        self.trainer, self.key, self.device, self.patience_seconds = trainer, key, device, patience_seconds
        self.recipe = Recipe(lambda: torch.empty(0))
        # What the trainer has sent.
        self.arrived: torch.Tensor | None = None
        self._request: Any = None
        if key is not None:
            trainer.shards[key] = self
            weakref.finalize(self, trainer.freed.append, Freed("shard", key))

    def is_only_on(self, trainer: Holder) -> bool:
        return trainer is self.trainer and self.key is not None and self.arrived is None and not self.recipe.is_settled()

    def without_hold(self) -> Shard:
        """Returns one that the script would have to compute itself, so that the trainer can free its own."""
        shard = Shard(self.trainer, None, self.device, self.patience_seconds)
        shard.recipe = self.recipe
        return shard

    def ask(self) -> None:
        if self._request is None and self.key is not None and self.is_only_on(self.trainer):
            self._request = self.trainer.request(FetchShard(self.key), self.device)

    def get(self, shape: Sequence[int] | None = None) -> torch.Tensor:
        self.ask()
        if self._request is not None:
            self._request.wait(self.patience_seconds)
        if self.arrived is not None and shape in (None, self.arrived.shape):
            wait_for_mark(None, self.device, [self.arrived])
            self.recipe.settle(self.arrived)
        return self.recipe()
