"""Lets a script on a slow device compute no rows. An earlier call with the same operators gives the form of the output."""

import dataclasses
import weakref
from collections.abc import Hashable
from typing import NamedTuple

from ..checks.part import Part, Subject
from ..checks.rows import flatten_output, rebuild_output
from ..checks.steady import Recordings
from ..copies.pickling import plain
from .rules import Rule

# The script computes a row in one of this many calls, in case its part depends on something that nobody watches.
_CHECK_CALLS = 256


class Template(NamedTuple):
    # Its tensors are empty.
    part: Part
    rule: Rule


class Templates:
    """Those of one kind of call, by the variant of the trainers' parts. They last until the module or a library changes."""

    def __init__(self) -> None:
        self._templates: dict[Hashable, Template] = {}
        self._surroundings: weakref.ref[object] | None = None
        self._uses = 0

    def are_usable(self, subject: Subject) -> bool:
        surroundings = Recordings.of(subject).surroundings()
        if self._surroundings is None or self._surroundings() is not surroundings or surroundings is None:
            self._templates, self._surroundings = {}, None if surroundings is None else weakref.ref(surroundings)
        return bool(self._templates) and self._uses < _CHECK_CALLS

    def take(self, variant: Hashable) -> Template | None:
        """After a miss, none is usable until the script has computed a part."""
        template = self._templates.get(variant)
        self._uses = _CHECK_CALLS if template is None else self._uses + 1
        return template

    def add(self, variant: Hashable, subject: Subject, own: Part, rule: Rule) -> None:
        """Takes the script's part directly after it has been computed."""
        self.are_usable(subject)
        self._uses = 0
        # Only the script's own part gives a gradient to a value without rows, and moves its generator of single random numbers.
        is_needed = any(join.how == "same" and tensor.requires_grad for tensor, join in zip(own.tensors, rule.joins, strict=True))
        if is_needed or own.shared_noise is not subject.shared_noise or not own.is_watched or own.normalizer or own.containers:
            return
        empty = [(tensor, plain(tensor).new_empty(0).requires_grad_(tensor.requires_grad)) for tensor in own.tensors]
        output = rebuild_output(own.output, empty, subject.own_objects())
        tensors, _ = flatten_output(output, subject.state.seen)
        self._templates[variant] = Template(dataclasses.replace(own, output=output, tensors=tensors, statistics=[], trace=None), rule)
