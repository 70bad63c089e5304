"""Tells a listener whenever autograd has finished the gradient of a parameter."""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch.utils.hooks import RemovableHandle

from ..model.tensors import Slot


class GradientHooks:
    """The hooks stay from step to step, because registering one takes longer than the backward pass of a small layer."""

    def __init__(self, slots: list[Slot]) -> None:
        self._slots = slots
        self._handles: dict[int, RemovableHandle] = {}
        self._listener: Callable[[int], None] | None = None

    @property
    def has_listener(self) -> bool:
        return self._listener is not None

    def listen(self, listener: Callable[[int], None]) -> None:
        """The listener gets the index of each parameter that requires a gradient now."""
        for index, slot in enumerate(self._slots):
            if index not in self._handles and slot.tensor.requires_grad:
                self._handles[index] = slot.tensor.register_post_accumulate_grad_hook(partial(self._on_gradient, index))
        self._listener = listener

    @contextlib.contextmanager
    def calling(self, listener: Callable[[int], None]) -> Iterator[None]:
        """Like `listen`, for the backward passes that it encloses."""
        self.listen(listener)
        try:
            yield
        finally:
            self._listener = None

    def remove(self) -> None:
        for handle in self._handles.values():
            handle.remove()
        self._handles = {}

    def _on_gradient(self, index: int, _parameter: torch.Tensor) -> None:
        if self._listener is not None:
            self._listener(index)
