"""Computes one part of a call, in the script's process or on a trainer, and leaves no trace of it but its autograd graph."""

import collections
import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from ...compat.torch import without_compiling
from ...compat.torch_calls import enclosing_recurrent_layers, is_compiled_in_place, is_setting, plain_call, unobserved
from ...introspection import graph_nodes, storage_address
from ..copies.arguments import Arguments
from ..copies.modes import Modes
from ..copies.pickling import plain
from ..copies.snapshot import Snapshot, keeping_memory, refuse_change
from ..doubts import Doubt
from .changes import Changes
from .effects import Generators, forbidding_effects
from .invocation import Outcome, invoke
from .normalization import Normalizer, Sums
from .rows import Layout, flatten_output
from .statistics import Statistics
from .trace import Summary, Trace
from .uses import Uses

# The traces of the running parts, with None for a steady one. A trainer's patches of tensors report to the last.
active_traces: list[Trace | None] = []
# A larger buffer may be on its way to a trainer while the script's part runs, so no part may change it.
SMALL_BUFFER_BYTES = 2**20


@dataclass
class Part:
    """What a part has computed."""

    output: Outcome
    tensors: list[torch.Tensor]
    # The description of the output without its tensors.
    form: list[Any]
    summary: Summary
    denominators: list[float]
    # The running statistics of batch normalization as this part would leave them.
    statistics: list[torch.Tensor]
    # The state in which it has left the generator of single random numbers.
    shared_noise: torch.Tensor
    # A steady part has none.
    trace: Trace | None = None
    # Whether other parts will have this very summary.
    is_recorded: bool = False
    is_compiled: bool = False
    # Whether a change in any library that it has entered would be noticed.
    is_watched: bool = False
    # Its copies of the dictionaries among the arguments.
    containers: list[Any] = field(default_factory=list)
    changes: Changes = field(default_factory=Changes)
    normalizer: Normalizer | None = None


@dataclass
class Subject:
    """A module with all that its calls depend on."""

    module: nn.Module
    # What the script calls, which is a wrapper if it has compiled the module.
    outer: nn.Module
    state: Snapshot
    device: torch.device
    modes: Modes
    # The state of the generator of single random numbers.
    shared_noise: torch.Tensor
    is_trainer: bool
    # The method to call, if it is not the module itself.
    method: str = ""

    def own_objects(self) -> Mapping[int, Any]:
        """Returns the objects that an output may refer to, by id."""
        return collections.ChainMap(self.state.objects, {id(self.module): self.module})

    def statistics(self) -> Statistics:
        found: Statistics = self.derived(Statistics, lambda: Statistics.of([self.module, *self.state.modules], self.modes.has_local_norm))
        return found

    def callee(self, is_compiled: bool = False) -> Callable[..., Any]:
        module = self.outer if is_compiled else self.module
        return getattr(module, self.method) if self.method else functools.partial(plain_call, module)

    def is_compiled(self) -> bool:
        return self.outer is not self.module or self.state.has_compiled_parts or is_compiled_in_place(self.module)

    def compute(
        self,
        arguments: Arguments,
        inputs: Sequence[torch.Tensor],
        rows: int,
        layout: Layout | None = None,
        before_first_use: Callable[[torch.Tensor], None] | None = None,
        observing: Callable[[Trace], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext,
        sums: Sums | None = None,
    ) -> Part:
        """Traces a part. Raises `Doubt` if the call changes anything that `Changes` cannot hold.

        Args:
            layout: With it, the trace has the steps for a trial.
            observing: It encloses the module's call and nothing else.
            sums: What batch normalization learns about the other rows.
        """
        values = args, kwargs = arguments.with_tensors(inputs)
        # An enclosing call may collect values through a context variable, as transformers does with hidden states.
        given = Snapshot((values, collectors()), "the arguments", is_arguments=True).record()
        statistics, sources, changes = self.statistics(), [*self.state.tensors, *inputs], Changes()
        with_rows = None if layout is None else [tensor for tensor, dim in zip(inputs, layout, strict=True) if dim is not None]
        trace = Trace(sources, statistics.tensors, self.shared_noise, with_rows)
        trace.before_first_use, trace.writable = before_first_use, _small_buffers_in(self.state.tensors)
        trace.uses = Uses(self.state.tensors, inputs)
        for buffer in statistics.tensors if before_first_use is not None else ():
            before_first_use(buffer)  # type: ignore[misc]
        normalizer = Normalizer(sums or Sums())
        is_local = sums is None and self.modes.has_local_norm
        normalizing = contextlib.nullcontext() if is_local else normalizer.running(trace.note_update)
        try:
            with statistics.restoring() as after, self.guarding(inputs, changes), normalizing, self.running(trace), observing(trace):
                output, containers = invoke(self.callee(), args, kwargs)
        finally:
            _undo_writes(trace, changes)
            is_changed = given.find_change() is not None
            if is_changed:
                given.restore()
        if is_changed:
            refuse_change("its arguments or a context variable")
        tensors, form = flatten_output(output, self.state.seen, containers)
        # Code such as `squeeze()` treats a single row differently.
        summary = _summary_of(trace, [rows == 1, form, changes.description], sources, tensors, len(normalizer.moments), self.modes)
        part = Part(output, tensors, form, summary, as_numbers(trace.denominators), after, trace.shared_noise, trace)
        part.containers, part.changes, part.normalizer = containers, changes, normalizer if normalizer.moments else None
        return part

    @contextlib.contextmanager
    def running(self, trace: Trace | None, is_compiled: bool = False) -> Iterator[None]:
        """Applies the call's modes, and the trace if there is one. Compiled code runs eagerly, unless the part `is_compiled`."""
        layers = (self.module, *self.state.modules)
        with contextlib.ExitStack() as undo:
            undo.enter_context(self.modes.applied(self.device))
            if not is_compiled and (trace is not None or self.is_compiled()):
                undo.enter_context(without_compiling())
            if self.derived(nn.RNNBase, lambda: any(isinstance(layer, nn.RNNBase) for layer in layers)):
                undo.enter_context(enclosing_recurrent_layers(contextlib.nullcontext if trace is None else trace.inside_layer))
            active_traces.append(trace)
            undo.callback(active_traces.pop)
            with trace or contextlib.nullcontext():
                yield

    @contextlib.contextmanager
    def repeating(self, stand_ins: dict[int, torch.Tensor], is_compiled: bool) -> Iterator[Callable[[], None]]:
        """Encloses the passes of parts that the script's process computes again. It yields a function to call between the two.

        The forward pass sees the attributes that the module had at the call, and the backward pass the present ones. Both see the
        `stand_ins` in place of the tensors with those ids.
        """
        generators, present = Generators(self.device), Snapshot(self.module, "self").record()
        with contextlib.ExitStack() as undo:
            undo.enter_context(self.state.as_recorded(stand_ins))
            # Compiled code draws other noise from the same seed.
            if not is_compiled:
                undo.enter_context(without_compiling())
            undo.enter_context(self.statistics().restoring())
            undo.callback(generators.restore)
            forward = undo.enter_context(contextlib.ExitStack())
            forward.enter_context(self.running(None, is_compiled))

            def end_forward() -> None:
                forward.close()
                undo.enter_context(present.as_recorded(stand_ins))

            yield end_forward

    def repeat(self, arguments: Arguments, inputs: Sequence[torch.Tensor], is_compiled: bool) -> list[torch.Tensor]:
        """Returns a part's tensors. Any thread may call it, inside of `repeating`."""
        with self.modes.applied(self.device), contextlib.nullcontext() if is_compiled else Trace([], [], self.shared_noise):
            output, containers = invoke(self.callee(is_compiled), *arguments.with_tensors(inputs))
        return [plain(tensor) for tensor in flatten_output(output, self.state.seen, containers)[0]]

    @contextlib.contextmanager
    def guarding(self, inputs: Sequence[torch.Tensor] = (), changes: Changes | None = None) -> Iterator[None]:
        """Prevents or undoes the block's effects. Raises `Doubt` for any that the `changes` do not take."""
        generators = Generators(self.device) if self.is_trainer else None
        with forbidding_effects(self.is_trainer), keeping_memory([*self.state.tensors, *map(plain, inputs)]):
            try:
                with self.state.without_resources():
                    yield
            except BaseException:
                self.state.restore()
                raise
            if (changed := self.state.find_change()) is not None:
                try:
                    refuse_change(changed) if changes is None else changes.take_edits(self.state)
                finally:
                    self.state.restore()
        # In the script's process, another thread may draw at any time.
        if generators is not None and generators.has_python_drawn():
            raise Doubt("its forward draws from the generator of Python or NumPy; use that of PyTorch")

    def derived(self, key: object, make: Callable[[], Any]) -> Any:
        """Returns a value that lasts as long as the snapshot holds."""
        derived = self.state.derived
        return derived[key] if key in derived else derived.setdefault(key, make())


def collectors() -> list[Any]:
    return [value for key, value in contextvars.copy_context().items() if type(value) in (dict, list) and not is_setting(key)]


def as_numbers(values: Sequence[Any]) -> list[float]:
    """Takes numbers and tensors of one element, and waits once for a GPU."""
    on_gpu = [value.detach().double().reshape(()) for value in values if isinstance(value, torch.Tensor) and value.is_cuda]
    read = iter(torch.stack(on_gpu).tolist() if on_gpu else ())
    return [next(read) if isinstance(value, torch.Tensor) and value.is_cuda else float(value) for value in values]


def _summary_of(
    trace: Trace, form: list[Any], sources: Sequence[torch.Tensor], outputs: Sequence[torch.Tensor], layers: int, modes: Modes
) -> Summary:
    places = {id(tensor): place for place, tensor in enumerate(sources)}
    last = max(trace.used.values(), default=0)
    used = {key: trace.used.get(key, last) for key in (*trace.used, *map(id, outputs)) if key in places}
    others = [key for key, place in places.items() if key not in used and sources[place].requires_grad]
    leaves = {id(node.variable) for node in _nodes_below(outputs) if hasattr(node, "variable")} if others else set()
    unseen = [places[key] for key in others if key in leaves]
    trace.uses.note("", outputs, {})
    trace.uses.note_graph(_nodes_below(outputs))
    casts = [] if modes.autocast is None else trace.uses.casts(getattr(torch, modes.autocast))
    order = [places[key] for key in used]
    return Summary(
        trace.signature(form),
        trace.pattern(form),
        trace.numbers,
        trace.factors,
        order,
        list(used.values()),
        unseen,
        layers,
        casts,
        trace.uses.lookups(),
    )


def _nodes_below(outputs: Sequence[torch.Tensor]) -> Iterator[Any]:
    yield from graph_nodes(map(plain, outputs))


def _small_buffers_in(tensors: Sequence[torch.Tensor]) -> dict[int, torch.Tensor]:
    """Returns those that have all of their memory, by its address."""
    small = (t for t in tensors if type(t) is torch.Tensor and not t.requires_grad and t.nbytes < SMALL_BUFFER_BYTES)
    return {storage_address(tensor): tensor for tensor in small if tensor.untyped_storage().nbytes() == tensor.nbytes}


def _undo_writes(trace: Trace, changes: Changes) -> None:
    with unobserved():
        for address, before in trace.written.items():
            buffer = trace.writable[address]
            changes.buffers.append((buffer, buffer.clone()))
            buffer.data.copy_(before)
    changes.has_written |= bool(trace.written)
