"""Intercepts the script's calls of modules, hands each to its `Site`, and tells the link how long they take."""

import contextlib
import gc
import itertools
import threading
import time
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ...compat.torch import checking_gradient_inputs
from ...compat.torch_calls import current_backward_pass, intercepting_calls, is_compiled_in_place, without_compiler
from ..checks.part import active_traces
from .graph import note_gradient_input
from .link import Link
from .models import Model
from .sites import Host, Site
from .trainers import Trainers

# The first calls of a site are timed exactly, for which the script waits for its GPU.
_TIMED_CALLS = 4
# Calls that follow each other more quickly are reported together.
_REPORT_SECONDS = 0.05


@dataclass
class Meter:
    """The calls of a site since its last report. They were all divided, or all whole."""

    site: Site
    total: int = 0
    calls: int = 0
    since: float = 0.0
    is_divided: bool = False
    forward_seconds: float | None = None


class Divider:
    def __init__(self, link: Link, trainers: int | None, has_local_batch_norm: bool) -> None:
        self._host = Host(link, Trainers(link), None if trainers is None else trainers - 1, has_local_batch_norm)
        self._thread: int | None = threading.main_thread().ident
        self._models: dict[int, tuple[Model, dict[tuple[bool, bool], Meter]]] = {}
        self._keys = itertools.count()
        # Inside a call: the modules that may be divided on their own, by id, and the parameters of the outermost one.
        self._candidates: dict[int, str] | None = None
        self._outermost = 0
        self._patches = contextlib.ExitStack()
        self._patches.enter_context(intercepting_calls(self))
        self._patches.enter_context(checking_gradient_inputs(note_gradient_input))
        gc.callbacks.append(self._before_collection)
        self._patches.callback(gc.callbacks.remove, self._before_collection)

    def close(self, goes_on: bool = False) -> None:
        """If the script `goes_on`, it may still read outputs and gradients."""
        if goes_on:
            self._host.fetch_outputs()
            self._host.accumulation.settle()
        for _, meters in list(self._models.values()):
            for meter in meters.values():
                self._report(meter, None)
        self._patches.close()

    def disconnect(self) -> None:
        self._host.trainers.close()

    def forget(self) -> None:
        """Makes a forked process compute all of its calls whole."""
        self._thread = None
        self._host.trainers.forget()

    def is_interested(self, module: nn.Module) -> bool:
        if self._candidates is not None and id(module) not in self._candidates:
            return False
        if threading.get_ident() != self._thread or current_backward_pass() is not None or active_traces:
            return False
        return id(module) in self._models or next(module.parameters(), None) is not None

    @contextlib.contextmanager
    def calling(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[list[Any]]:
        outer, eager = self._candidates, without_compiler(module)
        model, meter = self._meter_of(module, eager)
        if outer is None:
            self._outermost = model.parameters
        began = time.perf_counter()
        self._candidates = {}
        try:
            result = meter.site.divide(eager, args, kwargs)
            if meter.calls > 0 and (meter.is_divided or result or began - meter.since > _REPORT_SECONDS):
                self._report(meter, began)
            if meter.calls == 0:
                meter.since, meter.is_divided = began, bool(result)
            meter.calls, meter.total = meter.calls + 1, meter.total + 1
            if not result and meter.site.is_refused and eager is module:
                self._candidates = model.heavy_children(module, self._outermost)
            is_timed = not result and (meter.total <= _TIMED_CALLS or not torch.cuda.is_initialized())
            began = _time_when_idle() if is_timed else began
            yield result
            if is_timed:
                meter.forward_seconds = _time_when_idle() - began
            if meter.total == 1:
                # The link can then ask for a trial of the next call.
                self._send(meter, 0, None)
        finally:
            self._candidates = outer

    def _meter_of(self, module: nn.Module, eager: nn.Module) -> tuple[Model, Meter]:
        if id(module) not in self._models:
            name = (self._candidates or {}).get(id(module), type(eager).__name__)
            self._models[id(module)] = Model(next(self._keys), name, eager, eager is not module or is_compiled_in_place(module)), {}
            weakref.finalize(module, self._forget_model, id(module))
            for trainer in self._host.trainers.live():
                trainer.announce_libraries()
        model, meters = self._models[id(module)]
        mode = module.training, torch.is_grad_enabled()
        if mode not in meters:
            purpose = ("training", "training mode without gradients", "evaluation mode with gradients", "evaluation")
            site = Site(next(self._keys), f"{model.name} in {purpose[2 * (not mode[0]) + (not mode[1])]}", model, self._host)
            meters[mode] = Meter(site)
            device = next(eager.parameters()).device
            uuid = getattr(torch.cuda.get_device_properties(device), "uuid", None) if device.type == "cuda" else None
            self._host.link.send({"type": "site", "site": site.key, "name": site.name, "trains": mode[1], "gpu": uuid and str(uuid)})
        return model, meters[mode]

    def _report(self, meter: Meter, now: float | None) -> None:
        """Reports the calls before this moment. Their time includes all that the script has done between them."""
        if meter.calls > 0:
            self._send(meter, meter.calls, now and now - meter.since)
            meter.calls = 0

    def _send(self, meter: Meter, calls: int, seconds: float | None) -> None:
        report = {"type": "calls", "site": meter.site.key, "calls": calls, "isDivided": meter.is_divided, "seconds": seconds}
        self._host.link.send({**report, "forwardSeconds": meter.forward_seconds, "isRefused": meter.site.is_refused})
        meter.forward_seconds = None

    def _forget_model(self, identity: int) -> None:
        model, meters = self._models.pop(identity)
        model.forget_state()
        for meter in meters.values():
            self._report(meter, None)
        for trainer in self._host.trainers.live():
            trainer.freed.append(("module", model.key))

    def _before_collection(self, phase: str, info: dict[str, int]) -> None:
        """Lets go of all modules before a full collection, which a script uses to free a model."""
        if phase == "start" and info["generation"] == 2 and self._candidates is None and threading.get_ident() == self._thread:
            self._host.finished.clear()
            for model, _ in list(self._models.values()):
                model.forget_state()


def _time_when_idle() -> float:
    if torch.cuda.is_initialized() and not torch.cuda.is_current_stream_capturing():
        torch.cuda.current_stream().synchronize()
    return time.perf_counter()
