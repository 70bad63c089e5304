"""Intercepts the script's calls of modules, hands each to its `Site`, and tells the link how long they take."""

import contextlib
import gc
import itertools
import threading
import time
import weakref
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from ...compat.torch import checking_gradient_inputs
from ...compat.torch_calls import current_backward_pass, intercepting_calls, intercepting_method, without_compiler
from ..checks.part import active_traces
from ..messages import Freed
from .data_parallel import divide_chunks
from .graph import note_gradient_input
from .host import Host
from .link import Link
from .meters import Meter
from .methods import Methods
from .models import Model
from .noise import Precedent
from .sites import Site
from .trainers import Trainers

# It stands for the calls that `DataParallel` makes, where the name of a method is expected.
_REPLICA = "<replica>"


class _LightCall:
    """Encloses a call that is too short for anything but counting it. A generator would take several times as long."""

    def __init__(self, divider: Divider) -> None:
        self._divider, self._outer = divider, divider.candidates

    def __enter__(self) -> list[Any]:
        self._divider.candidates = {}
        return []

    def __exit__(self, *_error: object) -> None:
        self._divider.candidates = self._outer


class Divider:
    def __init__(self, link: Link, trainers: int | None, has_local_batch_norm: bool) -> None:
        self._host = Host(link, Trainers(link), None if trainers is None else trainers - 1, has_local_batch_norm)
        self._thread: int | None = threading.main_thread().ident
        self._models: dict[int, tuple[Model, dict[tuple[bool, bool, str], tuple[Site, Meter]]]] = {}
        self._keys = itertools.count()
        # Inside a call: the paths of the modules that may be divided on their own, by id.
        self.candidates: dict[int, str] | None = None
        self._has_other_threads = False
        self._patches = contextlib.ExitStack()
        self._patches.enter_context(intercepting_calls(self))
        self._patches.enter_context(checking_gradient_inputs(note_gradient_input))
        self._methods = self._patches.enter_context(contextlib.closing(Methods(self)))
        self._patches.enter_context(intercepting_method(nn.DataParallel, "forward", self))
        gc.callbacks.append(self._before_collection)
        self._patches.callback(gc.callbacks.remove, self._before_collection)

    def close(self, goes_on: bool = False) -> None:
        """If the script `goes_on`, it may still read outputs and gradients."""
        if goes_on:
            self._host.fetch_outputs()
            self._host.accumulation.settle()
        for _, sites in list(self._models.values()):
            for _, meter in sites.values():
                meter.report(None)
        self._patches.close()

    def disconnect(self) -> None:
        self._host.trainers.close()

    def forget(self) -> None:
        """Makes a forked process compute all of its calls whole."""
        self._thread = None
        self._host.trainers.forget()

    def is_interested(self, module: nn.Module, method: str = "") -> bool:
        if self.candidates is not None and id(module) not in self.candidates:
            return False
        if current_backward_pass() is not None or active_traces or not isinstance(module, nn.Module):
            return False
        if threading.get_ident() != self._thread:
            self._note_other_thread(module)
            return False
        if isinstance(module, nn.DataParallel):
            return bool(method) and len(module.device_ids) > 1
        return id(module) in self._models or next(module.parameters(), None) is not None

    def calling(
        self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], method: str = ""
    ) -> contextlib.AbstractContextManager[list[Any]]:
        own, kind = (module.module, _REPLICA) if isinstance(module, nn.DataParallel) else (module, method)
        known = self._models.get(id(own))
        found = known and known[1].get((own.training, torch.is_grad_enabled(), kind))
        if found and self._host.forced is None and found[1].skips_call():
            return _LightCall(self)
        return self._calling(module, args, kwargs, method)

    @contextlib.contextmanager
    def _calling(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], method: str) -> Iterator[list[Any]]:
        outer, wrapper = self.candidates, module if isinstance(module, nn.DataParallel) else None
        model, site, meter = self._site_of(module, method) if wrapper is None else self._site_of(module := wrapper.module, _REPLICA)
        self.candidates = {}
        try:
            if meter.is_new():
                self._methods.look_for_caller(module, is_inside_call=outer is not None)
            began, device = meter.begin(module)
            model.rhythm.expect(meter.calls_per_step * (1 if wrapper is None else len(wrapper.device_ids)))
            with model.noise.following(device) as precedent:
                if wrapper is None:
                    result = site.divide(module, args, kwargs, precedent)
                else:
                    result = divide_chunks(wrapper, args, kwargs, lambda own, named: site.divide(module, own, named, Precedent()))
                own_seconds = time.perf_counter() - began
                if result and wrapper is None and torch.is_grad_enabled():
                    meter.calls_per_step = max(model.rhythm.lengths, default=meter.calls_per_step)
                if method and wrapper is None and not result:
                    # The modules that it calls go on as they have before it was found.
                    self.candidates = outer
                    if site.is_refused:
                        self._methods.give_up(type(module), method)
                        yield []
                        return
                elif not result and site.is_refused and wrapper is None and without_compiler(module) is module:
                    self.candidates = model.blocks_of(module)
                with meter.counting(began, device, is_divided=bool(result), is_refused=site.is_refused):
                    # The report of the calls before this one has left by now.
                    self._host.link.own_seconds += own_seconds
                    yield result
                if wrapper is None and meter.has_had_one_call():
                    site.examine_early(module, args, kwargs)
        finally:
            self.candidates = outer

    def _note_other_thread(self, module: nn.Module) -> None:
        if not self._has_other_threads and self._thread is not None and module.training and torch.is_grad_enabled():
            self._has_other_threads = True
            self._host.link.send({"type": "threads"})

    def _site_of(self, module: nn.Module, method: str) -> tuple[Model, Site, Meter]:
        if id(module) not in self._models:
            name = (self.candidates or {}).get(id(module), type(without_compiler(module)).__name__)
            self._models[id(module)] = Model(next(self._keys), name), {}
            weakref.finalize(module, self._forget_model, id(module))
            for trainer in self._host.trainers.live():
                trainer.announce_libraries()
        model, sites = self._models[id(module)]
        model.name = (self.candidates or {}).get(id(module), model.name)
        mode = module.training, torch.is_grad_enabled(), method
        if mode not in sites:
            purpose = ("training", "training mode without gradients", "evaluation mode with gradients", "evaluation")
            is_replica, method = method == _REPLICA, "" if method == _REPLICA else method
            name = f"{model.name}{method and f'.{method}()'} in {purpose[2 * (not mode[0]) + (not mode[1])]}"
            site = Site(next(self._keys), name, model, self._host, method, is_replica)
            sites[mode] = site, Meter(site.key, self._host.link, trains=mode[1])
            device = next(module.parameters()).device
            uuid = getattr(torch.cuda.get_device_properties(device), "uuid", None) if device.type == "cuda" else None
            self._host.link.send({"type": "site", "site": site.key, "name": site.name, "trains": mode[1], "gpu": uuid and str(uuid)})
        return model, *sites[mode]

    def _forget_model(self, identity: int) -> None:
        model, sites = self._models.pop(identity)
        model.forget_state()
        for site, meter in sites.values():
            meter.report(None)
            self._host.latest.pop(site.key, None)
        for trainer in self._host.trainers.live():
            trainer.freed.append(Freed("module", model.key))

    def _before_collection(self, phase: str, info: dict[str, int]) -> None:
        """Lets go of all modules before a full collection, which a script uses to free a model."""
        if phase == "start" and info["generation"] == 2 and self.candidates is None and threading.get_ident() == self._thread:
            self._host.finished.clear()
            for model, _ in list(self._models.values()):
                model.forget_state()
