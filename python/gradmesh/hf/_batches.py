"""Finds out whether a loss uses the number of labels that Hugging Face's Trainer offers it."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from gradmesh_engine.compat.torch import without_compiling
from gradmesh_engine.interface import Step


class LabelCounts:
    """The Trainer offers the loss the number of labels in the whole step. Many losses ignore it, and their batches then count equally.

    Args:
        is_used: Whether the loss divides by that number, or None to find that out.
    """

    def __init__(self, is_used: bool | None) -> None:
        self.is_used = is_used

    @contextlib.contextmanager
    def offering(self, step: Step, labels: Any, number: Any) -> Iterator[Any]:
        """Yields the `number`. If the loss uses it, the micro-batch counts by its own `labels`."""

        def use() -> None:
            self.is_used = True
            step.weight = float(labels)

        if labels is None:
            yield None
        elif self.is_used is None and isinstance(labels, torch.Tensor):
            self.is_used = False
            with without_compiling():
                yield _reporting_use(number, use)
        else:
            if self.is_used is not False:
                use()
            yield number


def _reporting_use(number: torch.Tensor, report: Callable[[], None]) -> torch.Tensor:
    class Watched(torch.Tensor):
        @classmethod
        def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            result = super().__torch_function__(function, types, args, kwargs)  # type: ignore[no-untyped-call]
            # Wrappers of a model inspect and move all its arguments.
            if getattr(function, "__name__", "") in ("__get__", "to", "detach", "dim", "size", "is_floating_point"):
                return result
            report()
            return result.as_subclass(torch.Tensor) if isinstance(result, cls) else result

    return number.as_subclass(Watched)
