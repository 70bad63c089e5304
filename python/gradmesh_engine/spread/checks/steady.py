"""Runs a part without its trace when nothing that decides its operators has changed since a traced one.

A forward pass runs the same operators if these are the same: its module's snapshot, its modes, its arguments apart from the values in
their tensors, the libraries that it enters (libraries.py), and the values that it reads from tensors (replay.py). The traced part has
changed nothing, so the steady one will not either. Each process decides this for its own parts, and reports the recorded summary.
"""

import contextlib
import functools
import math
import sys
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import repeat
from typing import Any

import torch
from torch import nn

from ...compat.torch_calls import watching_members
from ..copies.arguments import Arguments
from ..doubts import is_out_of_memory
from .effects import Generators, forbidding_effects
from .invocation import invoke
from .libraries import Profile, Surroundings
from .normalization import Normalizer, Sums
from .part import Part, Subject, as_numbers, collectors
from .replay import Recorder, Replay
from .rows import flatten_output
from .trace import Summary, Trace

# One part in this many is traced all the same, in case it depends on something that nobody watches.
_CHECK_PARTS = 512
_FEW_SITUATIONS, _MAX_SITUATIONS = 4, 1024
# A part that reads other values again and again is not worth recording.
_MAX_RECORDINGS = 4
# Smaller weights arrive before the call.
_MIN_GATED_BUCKETS = 4


class Weights:
    """Those that are still on their way to a trainer. The script has all of its own."""

    def outstanding(self) -> list[list[torch.Tensor]]:
        """Returns the tensors of each bucket that has not arrived."""
        return []

    def wait_for(self, tensor: torch.Tensor) -> None:
        """Returns when the tensor has its values."""


@dataclass
class Work:
    """One part of a call."""

    subject: Subject
    arguments: Arguments
    inputs: Sequence[torch.Tensor]
    rows: int
    # The places of the denominators that the script needs. A steady part has no others.
    denominators: Sequence[int]
    # It changes with the forms of the module's tensors, and with those that need gradients.
    arrangement: Hashable
    weights: Weights = field(default_factory=Weights)
    sums: Sums | None = None

    def trace(self, observing: Callable[[Trace], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext) -> Part:
        return self.subject.compute(self.arguments, self.inputs, self.rows, None, self.weights.wait_for, observing, self.sums)


@dataclass
class _Recording:
    summary: Summary
    replay: Replay
    # Those that follow from shapes. The others are NaN.
    denominators: list[float]
    # The first access to each member of a module, and for the id of each tensor, how many of them precede its first use.
    accesses: list[tuple[nn.Module, str]]
    accesses_before: dict[int, int]
    has_run: bool = False


@dataclass
class _Situation:
    """The recordings of the parts that differ only in the values that they read."""

    recordings: list[_Recording] = field(default_factory=list)
    # The number of further parts that are traced without a recording.
    resting: int = 0


class Recordings:
    """Those of one snapshot of a module. They end with it, and when a library changes."""

    def __init__(self) -> None:
        self._surroundings: Surroundings | None = None
        self._situations: dict[Hashable, _Situation] = {}
        self._parts = 0
        self._can_compile = True

    @staticmethod
    def of(subject: Subject) -> Recordings:
        recordings: Recordings = subject.derived(Recordings, Recordings)
        return recordings

    def surroundings(self) -> Surroundings | None:
        """Returns what the recorded parts depend on, unless that has changed."""
        if self._surroundings is not None and self._surroundings.has_changed():
            self._surroundings, self._situations = None, {}
        return self._surroundings

    def compute(self, work: Work) -> Part:
        """Does what `Subject.compute` does, without a trace if it can."""
        self._parts += 1
        # A module that changes in every call, or whose call an outer one watches, gains nothing from a recording.
        if self._parts == 1 or any(collectors()):
            return work.trace()
        self.surroundings()
        situation = self._situation_of(work)
        sources = [*work.subject.state.tensors, *work.inputs]
        for recording in situation.recordings:
            for place in recording.replay.sources:
                work.weights.wait_for(sources[place])
            if (denominators := recording.replay.run(sources)) is not None:
                return self._run(work, recording, denominators) if self._parts % _CHECK_PARTS else _check(work, recording, situation)
        if situation.resting > 0 or sys.getprofile() is not None:
            situation.resting -= 1
            return work.trace()
        return self._record(work, situation)

    def _situation_of(self, work: Work) -> _Situation:
        forms = tuple((t.shape, t.stride(), t.dtype, t.device, t.requires_grad) for t in work.inputs)
        key = work.subject.method, work.arguments.pickled, forms, work.subject.modes, tuple(work.denominators), work.arrangement
        if (situation := self._situations.get(key)) is None:
            if len(self._situations) >= _MAX_SITUATIONS:
                del self._situations[next(iter(self._situations))]
            # Among many shapes, most may never return.
            situation = self._situations[key] = _Situation(resting=int(len(self._situations) >= _FEW_SITUATIONS))
        return situation

    def _record(self, work: Work, situation: _Situation) -> Part:
        subject = work.subject
        recorder = Recorder([*subject.state.tensors, *work.inputs], subject.statistics().tensors)
        profile = Profile((Trace.__torch_dispatch__.__code__, Normalizer.find_moments.__code__))
        accesses_before: dict[int, int] = {}

        def before_first_use(tensor: torch.Tensor) -> None:
            accesses_before[id(tensor)] = len(profile.accesses)
            work.weights.wait_for(tensor)

        def observing(trace: Trace) -> contextlib.AbstractContextManager[None]:
            trace.recorder, trace.before_first_use = recorder, before_first_use
            return profile.watching()

        part = work.trace(observing)
        assert part.trace is not None
        self._surroundings = self._surroundings or Surroundings()
        self._surroundings.extend(profile, subject.state)
        part.is_watched = profile.is_pure() and not part.changes.has_written
        replay = recorder.replay(work.denominators) if part.is_watched and part.shared_noise is subject.shared_noise else None
        if replay is None or len(situation.recordings) == _MAX_RECORDINGS:
            situation.recordings, situation.resting = [], _CHECK_PARTS
            return part
        counts = [math.nan if isinstance(value, torch.Tensor) else value for value in part.trace.denominators]
        # The script's recordings must not keep its module alive.
        accesses = [(module, name) for (_, name), module in profile.accesses.items()] if subject.is_trainer else []
        situation.recordings.append(_Recording(part.summary, replay, counts, accesses, accesses_before))
        part.is_recorded = True
        return part

    def _run(self, work: Work, recording: _Recording, found: dict[int, torch.Tensor]) -> Part:
        subject = work.subject
        args, kwargs = work.arguments.with_tensors(work.inputs)
        # A compiler would break its graph at each layer that exchanges its sums.
        normalizer = Normalizer(work.sums or Sums()) if recording.summary.layers else None
        statistics, is_compiled = subject.statistics(), self._can_compile and subject.is_compiled() and normalizer is None
        normalizing = contextlib.nullcontext() if normalizer is None else normalizer.running()
        for buffer in statistics.tensors if work.weights.outstanding() else ():
            work.weights.wait_for(buffer)
        generators = Generators(subject.device) if is_compiled else None
        gates = _gates(recording, work.weights, is_compiled)
        # A compiler prints and writes its caches.
        guard = contextlib.nullcontext() if is_compiled else forbidding_effects(subject.is_trainer)
        try:
            with statistics.restoring() as after, gates, subject.running(None, is_compiled), guard, normalizing:
                output, containers = invoke(subject.callee(is_compiled), args, kwargs)
        except Exception as error:
            if generators is None or not subject.is_trainer or is_out_of_memory(error):
                raise
            # This machine may lack a compiler. An error of the module itself comes again.
            self._can_compile = False
            generators.restore()
            return self._run(work, recording, found)
        if is_compiled and subject.is_trainer and not recording.has_run and subject.state.find_change() is not None:
            # The compiler has marked the parameters, which the next traced part would take for its own change.
            subject.state.record()
        recording.has_run = True
        tensors, form = flatten_output(output, subject.state.seen, containers)
        denominators = as_numbers([found.get(place, count) for place, count in enumerate(recording.denominators)])
        part = Part(output, tensors, form, recording.summary, denominators, after, subject.shared_noise, is_compiled=is_compiled)
        part.is_recorded = part.is_watched = True
        part.containers, part.normalizer = containers, normalizer
        return part


def _check(work: Work, recording: _Recording, situation: _Situation) -> Part:
    """Traces a part that should be steady. If it is not, none of its kind is trusted again."""
    part = work.trace()
    if (part.summary.signature, repr(part.summary.factors)) != (recording.summary.signature, repr(recording.summary.factors)):
        situation.recordings, situation.resting = [], sys.maxsize
    return part


@contextlib.contextmanager
def _gates(recording: _Recording, weights: Weights, is_compiled: bool) -> Iterator[None]:
    """Waits for each bucket at the last access to a module's member before the first use of any of its tensors."""
    buckets = weights.outstanding()
    gates: dict[nn.Module, dict[str, list[torch.Tensor]]] = {}
    for tensors in buckets:
        count = 0
        if len(buckets) >= _MIN_GATED_BUCKETS and not is_compiled:
            count = min(map(recording.accesses_before.get, map(id, tensors), repeat(len(recording.accesses))))
        if count == 0:
            weights.wait_for(tensors[0])
        else:
            module, name = recording.accesses[count - 1]
            gates.setdefault(module, {}).setdefault(name, []).append(tensors[0])

    def open_gate(awaited: dict[str, list[torch.Tensor]], name: str) -> None:
        for tensor in awaited.pop(name, ()):
            weights.wait_for(tensor)

    with contextlib.ExitStack() as undo:
        for module, awaited in gates.items():
            undo.enter_context(watching_members(module, functools.partial(open_gate, awaited)))
        yield
