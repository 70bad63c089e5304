"""Stops a job whose trainers each update an attached tensor in their own way, as from their parts of a batch.

The job replaces such a tensor with the main trainer's, which is not that of one process either. A tensor that only the main trainer
changes is right after that, and so is a plain number, which may be a duration.
"""

import copy
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from ...compat.torch import portable_state
from ...differences import differences, report_difference
from ..objects.attached import Attached
from ..objects.object_state import name_of
from ..objects.pending_tensors import PendingTensor

# Unlike devices round differently, by up to this part of a tensor's norm.
_TOLERANCE = 0.01


class Repairs:
    """Compares the attached objects of a running script with the state that is about to replace them.

    Attributes:
        is_expected: Whether the next state comes between two steps, which no failure has interrupted.
    """

    def __init__(self, attached: Attached, is_enabled: bool) -> None:
        self.is_expected = False
        self._attached, self._is_enabled = attached, is_enabled
        self._norms: dict[tuple[Any, ...], str] = {}

    def note_equal(self) -> None:
        """Runs when this trainer has the same objects as the others."""
        self.is_expected = False
        if self._is_enabled and differences.stops:
            self._norms = {path: repr(_norm_of(tensor)) for path, tensor in self._own_tensors()}

    def before_load(self, states: list[Any]) -> None:
        if not (self._is_enabled and differences.stops and self.is_expected):
            return
        incoming = dict(_tensors_in(states, ()))
        for path, own in self._own_tensors():
            if path not in incoming or repr(norm := _norm_of(own)) == self._norms.get(path):
                continue
            other = copy.deepcopy(incoming[path])
            if own.shape == other.shape and _norm_of(own - other.to(own)) > _TOLERANCE * max(norm, _norm_of(other)):
                report_difference(
                    f"each trainer has given a tensor of the attached {name_of(self._attached.others[path[0]])} other values; "
                    "update it from the whole batch, with job.mean() or job.all_gather()"
                )
                return

    def _own_tensors(self) -> Iterator[tuple[tuple[Any, ...], torch.Tensor]]:
        return _tensors_in([None if isinstance(value, Optimizer) else portable_state(value) for value in self._attached.others], ())


def _tensors_in(state: Any, path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], Any]]:
    if isinstance(state, PendingTensor) or (type(state) is torch.Tensor and _is_measurable(state)):
        yield path, state
    elif isinstance(state, Mapping | list | tuple | deque):
        for key, item in state.items() if isinstance(state, Mapping) else enumerate(state):
            yield from _tensors_in(item, (*path, key))


def _is_measurable(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() and tensor.element_size() > 1 and tensor.layout == torch.strided and not tensor.is_meta


def _norm_of(tensor: torch.Tensor) -> float:
    return float(torch.linalg.vector_norm(tensor.detach()))
