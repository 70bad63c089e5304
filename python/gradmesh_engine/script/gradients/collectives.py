"""Combines values of the trainers that take a step together. The only primitive is a sum, to which an absent trainer adds zeros."""

import json
import zlib
from collections.abc import Callable
from typing import Any

import torch

from ...errors import PeerLostError, UsageError, logger

# It gives NaN in all places if the group of trainers changes meanwhile.
Allreduce = Callable[[torch.Tensor], torch.Tensor]


def _sum(allreduce: Allreduce, values: torch.Tensor, caller: int = 0) -> tuple[torch.Tensor, int] | None:
    """Returns the sums of `values` and of `caller`, or None if the group has changed."""
    sums = allreduce(torch.cat([values.detach().to("cpu", torch.float64).flatten(), torch.tensor([caller], dtype=torch.float64)]))
    return None if sums[-1].isnan() else (sums[:-1].view(values.shape), int(sums[-1]))


def mean(
    allreduce: Allreduce, value: torch.Tensor, weight: float, callers: int | None, name: str, may_be_fewer: bool, needs_all: bool
) -> torch.Tensor:
    """Returns the weighted mean of the trainers' values.

    Args:
        callers: The number of trainers that must take part. Within a step it is None, because some may have no samples.
        name: The script's call, for messages.
        may_be_fewer: Whether this trainer has left a loop, which the others may not have done.
        needs_all: Whether this trainer's own value is no substitute if the group changes.

    Raises:
        PeerLostError: If a value that is needed has been lost. A script cannot go back, so this trainer gives up its state and restarts.
            The job then continues with the state of a trainer that has got the mean, or else from its last checkpoint.
    """
    own = value.detach().to("cpu", torch.float64).flatten()
    # A trainer without samples may have NaN.
    weighted = own * weight if weight > 0 else torch.zeros_like(own)
    result = _sum(allreduce, torch.cat([weighted, own.new_tensor([weight])]), int(callers is not None))
    if result is None:
        if needs_all:
            raise PeerLostError("a trainer was lost during job.mean(), so this one restarts; the job may return to its last checkpoint")
        if callers is not None:
            logger.info(f"{name} uses this trainer's own value once, because the group of trainers has changed during the call")
        return value.detach()
    sums, count = result
    if count != (callers or 0):
        if may_be_fewer:
            return value.detach()
        raise UsageError(f"only some of the trainers have called {name}; call it outside of conditions such as 'if job.is_main'")
    return (sums[:-1] / sums[-1]).view(value.shape).to(value)


def broadcast(allreduce: Allreduce, value: Any) -> Any:
    """Returns the JSON value of the only trainer that passes one, or None if that trainer is absent or the group has changed."""
    data = b"" if value is None else zlib.compress(json.dumps(value).encode())
    length = _sum(allreduce, torch.zeros(0), len(data))
    if length is None or length[1] == 0:
        return None
    result = _sum(allreduce, torch.tensor(list(data.ljust(length[1], b"\0"))))
    return None if result is None else json.loads(zlib.decompress(bytes(result[0].long().tolist())))


class AllGather(torch.autograd.Function):
    """Each trainer's gradients are multiplied by its weight later, so the rows' gradients are summed with the weights of all trainers."""

    @staticmethod
    def forward(context: Any, rows: torch.Tensor, allreduce: Allreduce, offset: int, total: int, weight: Callable[[], float]) -> Any:
        context.allreduce, context.own, context.weight = allreduce, slice(offset, offset + len(rows)), weight
        padded = rows.new_zeros(total, *rows.shape[1:])
        padded[context.own] = rows
        result = _sum(allreduce, padded)
        # The step will be repeated, so any plausible rows let the script finish this attempt.
        return rows[torch.arange(total) % len(rows)] if result is None else result[0].to(rows)

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[Any, ...]:
        weight = context.weight()
        result = _sum(context.allreduce, gradient.double() * weight)
        own = gradient[context.own] if result is None else (result[0][context.own] / weight).to(gradient)
        return own, None, None, None, None
