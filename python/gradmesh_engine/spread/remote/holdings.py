"""A trainer's copies of the script's tensors and modules."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import nn

from ...compat.transformers import register_recorded_outputs
from ..checks.effects import seed_noise
from ..checks.part import Subject
from ..copies.arguments import Arguments
from ..copies.modes import Modes
from ..copies.pickling import load_module
from ..copies.snapshot import Snapshot
from ..copies.wire import allocate
from ..doubts import describe_error, is_out_of_memory
from ..exchange.arrivals import Arrivals, Replica
from ..messages import Call, Request


class UnfitError(Exception):
    """This trainer cannot load the module, although another one might."""


@dataclass
class Copy:
    code: bytes
    tensors: list[torch.Tensor]
    # The module and what the script calls, once they are loaded.
    modules: tuple[nn.Module, ...] = ()
    state: Snapshot | None = None
    # The number of pickles that had been loaded when the snapshot was last compared.
    loads: int = 0


class Holdings:
    """The script names all of them by numbers, and says when each may be freed."""

    def __init__(self, device: torch.device) -> None:
        self.tensors: dict[int, torch.Tensor] = {}
        self.buckets: dict[int, Replica] = {}
        self.copies: dict[int, Copy] = {}
        self._device = device
        self._modes: Modes | None = None
        self._loads = 0

    def make_room(self, request: Request) -> None:
        for allocation in request.allocations:
            values = allocate(allocation.form, self._device)
            if allocation.key in self.tensors:
                # Earlier graphs keep the old memory, as they do in the script.
                self.tensors[allocation.key].requires_grad_(False).data = values
            else:
                self.tensors[allocation.key] = nn.Parameter(values, False) if allocation.is_parameter else values
        for form in request.new_buckets:
            self.buckets[form.id] = Replica.of(form, [self.tensors[key] for key in form.keys])

    def open(self, call: Call, blobs: Sequence[bytes], inputs: list[torch.Tensor], arrivals: Arrivals) -> tuple[Subject, Arguments]:
        """Prepares the process and the module for a call. Raises `UnfitError`."""
        code, noise, *pickled_arguments = blobs
        if call.keys is not None:
            self.copies[call.module] = Copy(code, [self.tensors[key] for key in call.keys])
        copy = self.copies[call.module]
        if call.modes != self._modes:
            call.modes.adopt()
            self._modes = call.modes
        try:
            _set_flags([*copy.tensors, *inputs], call.needs_gradient)
            arguments = Arguments.load(pickled_arguments, inputs, self._device)
            self._loads += arguments.outline is None
            # Loading a class again, for another module or for the arguments, replaces its methods in this copy too.
            if copy.state is None or (copy.loads != self._loads and copy.state.find_change() is not None):
                arrivals.read()
                self._load(copy)
            copy.loads = self._loads
        except Exception as error:
            if isinstance(error, ConnectionError) or is_out_of_memory(error):
                raise
            raise UnfitError(describe_error(error)) from error
        assert copy.state is not None
        shared_noise = torch.frombuffer(bytearray(noise), dtype=torch.uint8)
        seed_noise(call.seed, self._device)
        module, outer = copy.modules
        return Subject(module, outer, copy.state, self._device, call.modes, shared_noise, is_trainer=True, method=call.method), arguments

    def _load(self, copy: Copy) -> None:
        self._loads += 1
        copy.modules = load_module(copy.code, copy.tensors, self._device)
        copy.state = Snapshot(copy.modules[0], "self").record()
        # Both ends name the tensors by their places.
        copy.state.tensors = copy.tensors
        register_recorded_outputs([copy.modules[0], *copy.state.modules])


def _set_flags(tensors: list[torch.Tensor], flags: list[bool]) -> None:
    if [tensor.requires_grad for tensor in tensors] != flags:
        for tensor, flag in zip(tensors, flags, strict=True):
            tensor.requires_grad_(flag)
