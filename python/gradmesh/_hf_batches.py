"""Counts the labels, tokens and operations of the batches that Hugging Face's Trainer computes on one trainer."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch

from gradmesh_engine.compat.torch import without_compiling
from gradmesh_engine.script.job import Job
from gradmesh_engine.script.step import Step


@dataclass
class Work:
    """What one trainer has computed in a step."""

    operations: int = 0
    tokens: int = 0
    # What one of TRL's trainers has measured in each micro-batch.
    metrics: list[dict[str, Any]] = field(default_factory=list)


class LabelCounts:
    """The Trainer offers the loss the number of labels in the whole step. Many losses ignore it, and their batches then count equally.

    Args:
        is_used: Whether the loss divides by that number, or None to find that out.
    """

    def __init__(self, is_used: bool | None) -> None:
        self.is_used = is_used

    @contextlib.contextmanager
    def offering(self, step: Step, labels: Any, batches: int) -> Iterator[Any]:
        """Yields the number for a step whose `batches` are all like this one. The weight makes up for those that are not."""

        def use() -> None:
            self.is_used = True
            step.weight = float(labels)

        if labels is None:
            yield None
        elif self.is_used is None and isinstance(labels, torch.Tensor):
            self.is_used = False
            with without_compiling():
                yield _reporting_use(labels * batches, use)
        else:
            if self.is_used is not False:
                use()
            yield labels * batches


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


def sum_over_trainers(job: Job, values: list[float]) -> list[int]:
    """If the group changes meanwhile, the other trainers are taken to have the same values."""
    group = job.runner.group()
    means = job.mean(torch.tensor(values, dtype=torch.float64), weight=1).tolist()
    return [round(mean * (1 if group is None else group[1])) for mean in means]
