"""Lets a script on a slow device compute no rows. An earlier call with the same operators gives the form of the output."""

import dataclasses
import weakref
from collections.abc import Hashable
from dataclasses import dataclass

import torch

from ..checks.effects import Generators
from ..checks.part import Part
from ..checks.rows import flatten_output, rebuild_output
from ..checks.trace import Trace
from ..copies.pickling import plain
from ..copies.snapshot import Snapshot
from .call import Rule
from .models import Shipment

# The script computes a row in one of this many calls, whose operators show whether it has patched a library.
_CHECK_CALLS = 256


@dataclass
class Template:
    # Its tensors are empty.
    part: Part
    rule: Rule
    has_noise: bool

    def advance_generator(self, device: torch.device) -> None:
        """The trainers' seeds follow from the script's generators, so those must move if the call has noise."""
        if self.has_noise:
            torch.rand(1, device=device)


class Templates:
    """Those of one kind of call, by the variant of the trainers' parts. They last until the module changes."""

    def __init__(self) -> None:
        self._templates: dict[Hashable, Template] = {}
        self._state: weakref.ref[Snapshot] | None = None
        self._uses = 0

    def are_usable(self, state: Snapshot) -> bool:
        if self._state is None or self._state() is not state:
            self._templates, self._state = {}, weakref.ref(state)
        return bool(self._templates) and self._uses < _CHECK_CALLS

    def take(self, variant: Hashable) -> Template | None:
        self._uses += 1
        return self._templates.get(variant)

    def add(self, variant: Hashable, shipment: Shipment, own: Part, rule: Rule) -> None:
        """Takes the script's part directly after it has been computed."""
        subject, before = shipment.subject, shipment.generators
        self._uses = 0
        # Only the script's own part gives a gradient to a value without rows, and moves its generator of single random numbers.
        is_needed = any(join.how == "same" and tensor.requires_grad for tensor, join in zip(own.tensors, rule.joins, strict=True))
        if is_needed or own.trace.shared_noise is not subject.shared_noise:
            return
        after = Generators(subject.device)
        pairs = [(before.cpu, after.cpu), (before.gpu, after.gpu)]
        has_noise = any(a is not None and b is not None and not torch.equal(a, b) for a, b in pairs)
        empty = [(tensor, plain(tensor).new_empty(0).requires_grad_(tensor.requires_grad)) for tensor in own.tensors]
        output = rebuild_output(own.output, empty, subject.own_objects())
        tensors, _ = flatten_output(output, subject.state.seen)
        part = dataclasses.replace(own, output=output, tensors=tensors, numbers=[], statistics=[], trace=Trace([], [], before.cpu))
        self._templates[variant] = Template(part, rule, has_noise)
