"""Times the calls of a site, and counts how many there are in a step. The link decides from that whether to divide them."""

import contextlib
import time
import weakref
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from ...compat.torch_calls import address_of, gradient_of, version_of
from ..copies.streams import synchronize
from .link import Link

# The first calls of a site are timed exactly, for which the script waits for its GPU.
_TIMED_CALLS = 4
# Calls that follow each other more quickly are reported together.
_REPORT_SECONDS = 0.25
# After a call that is this much shorter than the link would divide, so many are only counted.
_LIGHT_SECONDS, _SKIPPED_CALLS = 0.002, 63


class Meter:
    """The calls since its last report were all divided, or all whole."""

    def __init__(self, site: int, link: Link, trains: bool) -> None:
        # The calls from one update of the weights to the next, as far as they are known.
        self.calls_per_step = 1
        self._site, self._link, self._trains = site, link, trains
        self._total = self._calls = self._skipping = 0
        self._since = 0.0
        self._is_divided = self._is_refused = False
        self._forward_seconds: float | None = None
        # What one trained weight was like at the latest call, and the number of calls since that has changed.
        self._weight: tuple[Any, ...] = ()
        self._gradient: weakref.ref[torch.Tensor] | None = None
        self._unchanged_calls = 0

    def is_new(self) -> bool:
        return self._total < _TIMED_CALLS

    def has_had_one_call(self) -> bool:
        return self._total == 1

    def skips_call(self) -> bool:
        if self._skipping == 0:
            return False
        self._skipping, self._calls, self._total = self._skipping - 1, self._calls + 1, self._total + 1
        return True

    def begin(self, module: nn.Module) -> tuple[float, torch.device]:
        """Returns the time, and the module's device."""
        first = next(module.parameters())
        trained = next((weight for weight in module.parameters() if weight.requires_grad), None) if self._trains else None
        if trained is not None and not nn.parameter.is_lazy(trained) and not self._is_divided:
            self._count_step(trained)
        began = time.perf_counter()
        # The link can divide this call only if it knows how long a whole one takes.
        if self._total <= _TIMED_CALLS:
            self.report(began)
        return began, first.device

    @contextlib.contextmanager
    def counting(self, began: float, device: torch.device, is_divided: bool, is_refused: bool) -> Iterator[None]:
        """Encloses what remains of a call, which is all of a whole one."""
        if self._is_divided or is_divided or began - self._since > _REPORT_SECONDS:
            self.report(began)
        if self._calls == 0:
            self._since, self._is_divided = began, is_divided
        self._calls, self._total, self._is_refused = self._calls + 1, self._total + 1, is_refused
        is_timed = not is_divided and (self._total <= _TIMED_CALLS or device.type != "cuda")
        began = _time_when_idle(device) if is_timed else began
        yield
        if is_timed:
            self._forward_seconds = _time_when_idle(device) - began
            if self._total >= _TIMED_CALLS and self._forward_seconds < _LIGHT_SECONDS and not is_refused:
                self._skipping = _SKIPPED_CALLS
        if self._total <= 2 and not is_divided:
            # The link can then ask for a trial of the next call.
            self._send(0, None)

    def report(self, now: float | None) -> None:
        """Reports the calls before this moment. Their time includes all that the script has done between them."""
        if self._calls > 0:
            self._send(self._calls, now and now - self._since)
            self._calls = 0

    def _count_step(self, weight: torch.Tensor) -> None:
        """A fused optimizer leaves the version as it is, but its script frees the gradients."""
        gradient, state = gradient_of(weight), (id(weight), version_of(weight), address_of(weight))
        if state != self._weight or (self._gradient is not None and self._gradient() is not gradient):
            self.calls_per_step, self._unchanged_calls = max(1, self._unchanged_calls), 0
        self._unchanged_calls += 1
        self.calls_per_step = max(self.calls_per_step, self._unchanged_calls)
        self._weight, self._gradient = state, None if gradient is None else weakref.ref(gradient)

    def _send(self, calls: int, seconds: float | None) -> None:
        counts = {"site": self._site, "calls": calls, "callsPerStep": self.calls_per_step}
        flags = {"isDivided": self._is_divided, "isRefused": self._is_refused}
        totals = {"ownSeconds": self._link.own_seconds, "rowSeconds": self._link.row_seconds}
        self._link.send({"type": "calls", **counts, **flags, **totals, "seconds": seconds, "forwardSeconds": self._forward_seconds})
        self._forward_seconds = None


def _time_when_idle(device: torch.device) -> float:
    if device.type == "cuda" and not torch.cuda.is_current_stream_capturing():
        synchronize(device)
    return time.perf_counter()
