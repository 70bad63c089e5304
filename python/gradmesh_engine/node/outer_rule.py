"""Runs a user's outer update rule on a trainer's arenas. training/plugins/python-rule.ts is the strategy that calls it."""

import linecache
import os
import sys
import types
from typing import Any

import torch

from ..errors import UsageError
from ..user_functions import signature_of
from .channel import Channel, shared_tensor
from .protocol import ApplyRule, Message, OpenRule, Reply, parse_request
from .replies import Empty, Pipes

# Errors show the lines of files in this folder. It does not exist, because the rule arrives as text.
_FOLDER = "<plug-in>"
# The arguments that `update` gets besides its tensors, if it declares them.
_OPTIONAL_ARGUMENTS = ("name", "round")


class OuterRuleService:
    source: str | None = _FOLDER

    def handle(self, message: Message) -> tuple[Reply, bytes]:
        request = parse_request(message)
        if isinstance(request, OpenRule):
            return self._open(request), b""
        assert isinstance(request, ApplyRule)
        return self._update(request), b""

    def _open(self, request: OpenRule) -> Pipes:
        kind = _load_class(request.file, request.source)
        self._buffers: list[str] = request.buffers
        if list(getattr(kind, "buffers", ())) != self._buffers or getattr(kind, "h", request.h) != request.h:
            raise UsageError(f"{request.file} must set h and buffers to literal values in the class OuterRule, each on one line")
        self._rule = kind(**request.options)
        declared = signature_of(self._rule.update).parameters
        self._optional = [name for name in _OPTIONAL_ARGUMENTS if name in declared]
        self._tensors = request.tensors
        return {"pid": os.getpid(), "pipes": Channel.serve_in_thread(self)}

    @torch.no_grad()
    def _update(self, request: ApplyRule) -> Empty:
        parameters, change = shared_tensor(request.parameters), shared_tensor(request.change)
        buffers = shared_tensor(request.buffers).view(len(self._buffers), len(parameters))
        for tensor in self._tensors:
            own = slice(tensor["offset"], tensor["offset"] + tensor["size"])
            parameter, gradient, *state = (values[own].view(tensor["shape"]) for values in (parameters, change, *buffers))
            optional = {"name": tensor["name"], "round": request.round}
            returned = self._rule.update(parameter, -gradient, *state, **{name: optional[name] for name in self._optional})
            if returned is not None:
                raise UsageError("OuterRule.update() must change its parameter in place, as with sub_(), and return nothing")
        return {}


def _load_class(file: str, source: str) -> Any:
    path = os.path.join(_FOLDER, file)
    linecache.cache[path] = (len(source), None, source.splitlines(keepends=True), path)
    module = sys.modules["outer_rule"] = types.ModuleType("outer_rule")
    exec(compile(source, path, "exec"), module.__dict__)
    return module.OuterRule
