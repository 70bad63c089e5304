"""Records the few operators that lead from a part's arguments to the values that its Python code reads, and to its denominators.

A steady part runs only those before its call. If they give the recorded values, such as "no token is padding", the call will take the
recorded branches. A part that reads a value which depends on a parameter or on noise cannot be foreseen like this, and is always traced.
"""

import functools
import math
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from ...compat.torch_calls import unobserved
from ...compat.torch_tensors import tree_leaves, tree_map_only, written_tensors
from ...introspection import storage_address

# More operators than this are no cheap check.
_MAX_STEPS = 64
_MAX_CONSTANT_VALUES = 4096
# These return a Python value that depends only on shapes and settings.
_METADATA = ("is_same_size", "_fused_sdp_choice", "_has_compatible", "is_contiguous", "sym_", "_use_", "is_pinned")


class _Slot(NamedTuple):
    """Stands for a tensor among recorded arguments."""

    number: int


class _Step(NamedTuple):
    function: Callable[..., Any]
    args: Sequence[Any]
    kwargs: dict[str, Any]
    inputs: list[int]
    results: list[int]
    # The Python value that it has returned, or the place of the denominator that it gives.
    read: Any = None
    denominator: int | None = None


class Replay:
    def __init__(self, steps: list[_Step], sources: int) -> None:
        self._steps = steps
        # The places of the module's tensors and the arguments that it reads.
        self.sources = sorted({slot for step in steps for slot in step.inputs if slot < sources})

    def run(self, sources: Sequence[torch.Tensor]) -> dict[int, torch.Tensor] | None:
        """Returns the denominators by place, or None if the call would read another value."""
        values = {slot: sources[slot] for slot in self.sources}
        denominators = {}

        filled = functools.partial(_filled, values)

        with unobserved():
            for step in self._steps:
                result = step.function(*map(filled, step.args), **{name: filled(value) for name, value in step.kwargs.items()})
                if step.denominator is not None:
                    denominators[step.denominator] = result
                elif step.read is not None and not _is_same_number(result, step.read):
                    return None
                elif step.results:
                    values.update(zip(step.results, [result] if isinstance(result, torch.Tensor) else result, strict=True))
        return denominators


def _filled(values: dict[int, torch.Tensor], value: Any) -> Any:
    return values[value.number] if type(value) is _Slot else [_filled(values, item) for item in value] if type(value) is list else value


def _is_same_number(a: Any, b: Any) -> bool:
    return bool(a == b) and (not isinstance(a, float) or math.copysign(1, a) == math.copysign(1, b))


class Recorder:
    """Follows the tensors that depend only on the arguments and the buffers.

    Args:
        sources: The module's tensors and the arguments.
        changing: Those that the part writes to.
    """

    def __init__(self, sources: Sequence[torch.Tensor], changing: Sequence[torch.Tensor]) -> None:
        # Whether the operators to come can be told from the recorded reads.
        self.is_foreseeable = True
        self._sources = len(sources)
        excluded = set(map(id, changing))
        known = {t: slot for slot, t in enumerate(sources) if not (isinstance(t, nn.Parameter) or id(t) in excluded)}
        self._slots: Any = WeakIdKeyDictionary(known)
        # For each slot, the first one that has the same memory. A write through any of them changes all.
        self._memories = list(range(len(sources)))
        self._memory_at: dict[int, int] = {}
        self._spoiled: set[int] = set()
        self._steps: list[_Step] = []
        self._unknown_denominators: set[int] = set()

    def note(
        self, operator: Any, args: Sequence[Any], kwargs: dict[str, Any], tensors: list[torch.Tensor], result: Any, writes: bool
    ) -> None:
        name, is_read = operator.__name__, isinstance(result, bool | int | float | complex)
        if is_read and name.startswith(_METADATA):
            return
        self.is_foreseeable &= not _has_varying_shape(operator, tensors)
        if name.startswith("lift_fresh") and result.numel() <= _MAX_CONSTANT_VALUES:
            # `torch.tensor` has made it from Python's values.
            return self._add(_Step(result.clone().clone, [], {}, [], []), [], [result])
        inputs = None if torch.Tag.nondeterministic_seeded in operator.tags else self._known(tensors)
        if inputs is None:
            self.is_foreseeable &= not is_read
            for tensor in written_tensors(operator, args, kwargs) if writes else ():
                self._spoiled.add(self._memory_at.get(storage_address(tensor), -1))
            return None
        results = [value for value in tree_leaves(result) if isinstance(value, torch.Tensor)]
        if writes and not results:
            self._spoiled.update(self._memories[slot] for slot in inputs)
        step = _Step(operator, self._with_slots(args), self._with_slots(kwargs), inputs, [], result if is_read else None)
        return self._add(step, tensors, results)

    def note_denominator(self, place: int, function: Callable[..., Any], args: list[Any]) -> None:
        inputs = self._known([value for value in args if isinstance(value, torch.Tensor)])
        if inputs is None:
            self._unknown_denominators.add(place)
        else:
            self._steps.append(_Step(function, self._with_slots(args), {}, inputs, [], denominator=place))

    def replay(self, denominators: Collection[int]) -> Replay | None:
        """Returns what gives the reads and these denominators, if anything does."""
        varying = {self._memories[slot] for slot in range(self._sources)}
        for step in self._steps:
            if not varying.isdisjoint(self._memories[slot] for slot in step.inputs):
                varying.update(self._memories[slot] for slot in step.results)
        needed: set[int] = set()
        kept = []
        for step in reversed(self._steps):
            inputs = {self._memories[slot] for slot in step.inputs}
            is_wanted = step.denominator in denominators or (step.read is not None and not varying.isdisjoint(inputs))
            if is_wanted or any(self._memories[slot] in needed for slot in step.results):
                needed |= inputs
                kept.append(step)
        is_complete = self.is_foreseeable and self._unknown_denominators.isdisjoint(denominators)
        return Replay(kept[::-1], self._sources) if is_complete and len(kept) <= _MAX_STEPS else None

    def _known(self, tensors: Sequence[torch.Tensor]) -> list[int] | None:
        slots = []
        for tensor in tensors:
            slot = self._slots.get(tensor)
            if slot is None or self._memories[slot] in self._spoiled:
                return None
            slots.append(slot)
        return slots

    def _with_slots(self, values: Any) -> Any:
        return tree_map_only(torch.Tensor, lambda tensor: _Slot(self._slots[tensor]), values)

    def _add(self, step: _Step, tensors: list[torch.Tensor], results: list[torch.Tensor]) -> None:
        shared = {storage_address(tensor): self._memories[slot] for tensor, slot in zip(tensors, step.inputs, strict=True)}
        for result in results:
            slot, address = len(self._memories), storage_address(result)
            self._memories.append(shared.get(address, slot) if address else slot)
            self._slots[result], self._memory_at[address] = slot, self._memories[slot]
            step.results.append(slot)
        self._steps.append(step)


def _has_varying_shape(operator: Any, tensors: list[torch.Tensor]) -> bool:
    """Whether the shape of an operator's result depends on values, which Python can then read without any operator."""
    if operator.__name__.startswith("index."):
        return any(index.dtype in (torch.bool, torch.uint8) for index in tensors[1:])
    return torch.Tag.dynamic_output_shape in operator.tags or any(word in operator.__name__ for word in ("_pack_", "_packed_", "nested"))
